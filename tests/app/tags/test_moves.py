"""Tests for `TagMoves` and `Imports`, by which the holders of a tag learn that it has moved, and who has imported it.

The nodes of a `Cluster` have a fake store, and share a fake clock and a gossip that loses nothing. A node's `pull` has
the registry confirm the tag. In an air gap, `load` imports an archive, and `copy` pulls from the peers.
"""

import re
from collections.abc import Iterator
from random import Random
from types import SimpleNamespace

import gevent
import pytest
from gevent.event import Event

from app.access.access import Access
from app.content.values import Image
from app.oci.admission import Admission
from app.oci.key import Digest, Key, parse_image_name
from app.oci.platform import own_platform
from app.source import TagState
from app.tags.confirmations import Confirmations
from app.tags.imports import Imports
from app.tags.moves import TagMoves
from lab.fakes.clock import FakeClock
from lab.fakes.permissive import make_admission, make_air_gaps
from lab.fakes.store import FakeStore
from lab.images import TestImage, build_image, build_index

NAME = "reg.test/app:main"
TAG = parse_image_name(NAME)
OLD = build_image([b"old"], own_platform())
NEW = build_image([b"new"], own_platform())
FOREIGN = build_image([b"new"], "linux/riscv64")


class Node:
    """One mirror, wired as in `app/node/node.py`. It is its own fake directory."""

    cluster_size = 1  # so that a broadcast has no random delay

    def __init__(self, cluster: Cluster, admission: Admission) -> None:
        self.cluster = cluster
        self.admission = admission
        self.name = f"node-{len(cluster.nodes)}"
        self.store = FakeStore()
        self.first_sync = Event()
        self.first_sync.set()
        self.start()

    def start(self) -> None:
        clock = self.cluster.clock
        self.keys: set[int] = set()
        self.confirmations = Confirmations(self.store, clock, self.cluster.air_gaps)
        self.imports = Imports(self.confirmations, self, self.admission)
        self.moves = TagMoves(self.confirmations, self, Access([b"key"], clock), self.admission, Random(0), clock)
        self.imports.found.connect(self.moves.record_confirmation)
        self.superseded: set[Digest] = set()
        self.moves.image_superseded.connect(lambda _tag, digest: self.superseded.add(digest))
        self.imports.start()
        self.moves.start()
        self._report_change()

    def stop(self) -> None:
        self.moves.stop()
        self.imports.stop()

    def restart(self) -> None:
        self.stop()
        self.start()

    # -- containerd --

    def pull(self, image: TestImage, *, began_s_ago: float = 0) -> None:
        self._store(image)
        self.confirmations.record_confirmation(TAG, image.digest, began_s_ago)
        self.moves.record_confirmation(TAG)
        self._report_change()

    def request_manifest(self, image: TestImage, *, began_s_ago: float = 0) -> None:
        """Begin a pull, which gets this image's digest from the registry."""
        self.moves.record_digest(TAG, image.digest, self.cluster.clock() - began_s_ago)
        self.cluster.pass_time(1)

    def load(self, image: TestImage) -> None:
        self._store(image, is_imported=True)
        self._report_change()

    def tag_by_hand(self, image: TestImage) -> None:
        self.delete()
        self._store(image)
        self._report_change()

    def copy(self, image: TestImage, *, source: Node, restarts_meanwhile: bool = False) -> None:
        self.imports.record_resolution(TAG, image.digest)
        self.confirmations.record_confirmation(TAG, image.digest, source.age_s)
        if restarts_meanwhile:
            self._store_blobs(image)
            self.confirmations.save(TAG, image.digest)  # containerd's store repeats the write until it has the manifest
            self.restart()
        self._store(image)
        self._report_change()

    def delete(self) -> None:
        self.store.drop_image(NAME)
        self._report_change()

    def _store_blobs(self, image: TestImage) -> None:
        for blob in image.blobs.values():
            if blob.digest not in self.store.contents:
                self.store.put_blob(blob.content, sources=(), committed_at=self.cluster.clock())

    def _store(self, image: TestImage, *, is_imported: bool = False) -> None:
        self._store_blobs(image)
        self.store.inventory.put_image(Image(NAME, image.target, self.cluster.clock(), is_imported=is_imported))
        self.store.report_changes()
        self.confirmations.save(TAG, image.digest)

    def _report_change(self) -> None:
        self.imports.record_change(TAG)
        self.moves.record_change(TAG)
        self.cluster.pass_time(1)

    # -- what its peers would learn --

    @property
    def state(self) -> TagState:
        return self.confirmations.state(TAG, self.store.resolve(TAG))

    @property
    def age_s(self) -> float | None:
        return self.confirmations.age_s(TAG, self.store.resolve(TAG))

    @property
    def is_marked(self) -> bool:
        return self.state.outdated_s is not None

    @property
    def is_superseded(self) -> bool:
        return self.confirmations.is_superseded(TAG, self.store.resolve(TAG))

    # -- the directory --

    def announce(self, fingerprint: int, popularity_key: int | None = None) -> None:
        self.keys.add(fingerprint)

    def withdraw(self, fingerprint: int) -> None:
        self.keys.discard(fingerprint)

    def candidates(self, fingerprint: int) -> list[SimpleNamespace]:
        holders = [peer for peer in self._peers() if peer.store.inventory.images()]
        return [SimpleNamespace(name=peer.name) for peer in holders if fingerprint in {TAG.fingerprint, *peer.keys}]

    def peers_showing(self, tag: Key, digest: Digest) -> dict[str, bool]:
        return {peer.name: False for peer in self._peers() if tag in peer.store.inventory.tags(digest)}

    def try_broadcast(self, topic: str, payload: bytes) -> bool:
        if self.cluster.has_budget:
            self.broadcast(topic, payload)
        return self.cluster.has_budget

    def broadcast(self, topic: str, payload: bytes) -> None:
        self.cluster.broadcast_count += 1
        for peer in self._peers():
            peer.moves.receive(topic, payload)

    def _peers(self) -> list[Node]:
        return [node for node in self.cluster.nodes if node is not self]


class Cluster:
    def __init__(self) -> None:
        self.clock = FakeClock()
        self.clock.now = 10_000.0
        self.air_gaps = make_air_gaps()
        self.nodes: list[Node] = []
        self.broadcast_count = 0
        self.has_budget = True

    def add(self, count: int, admission: Admission | None = None) -> list[Node]:
        for _ in range(count):
            self.nodes.append(Node(self, admission or make_admission()))
        return self.nodes[-count:]

    def pass_time(self, seconds: float) -> None:
        """Let the background tasks finish, before and after the clock has advanced."""
        for step_s in 0, seconds:
            self.clock.now += step_s
            for node in self.nodes:
                node.moves.record_change(TAG)  # wakes its task, whose pause is by the real clock
            for _ in range(10):
                gevent.idle()


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    for node in cluster.nodes:
        node.stop()


@pytest.fixture
def air_gap(cluster: Cluster) -> Cluster:
    cluster.air_gaps = make_air_gaps("_default")
    return cluster


# -- with a registry --


def test_a_rollout_withdraws_no_key_until_the_old_manifest_goes(cluster: Cluster) -> None:
    """Each withdrawal makes all peers fetch the node's filter."""
    first, second = cluster.add(2)
    for node in first, second:
        node.pull(OLD)

    first.pull(NEW)
    second.pull(NEW)
    assert second.keys == {TAG.mark_fingerprint(OLD.digest)}

    second.moves.record_removal(OLD.digest)
    assert second.keys == set()


def test_a_tag_that_never_moves_is_never_broadcast(cluster: Cluster) -> None:
    for node in cluster.add(3):
        node.pull(OLD)

    assert cluster.broadcast_count == 0


def test_one_broadcast_marks_the_old_image_with_the_time_of_the_new_one(cluster: Cluster) -> None:
    old, first, second = cluster.add(3)
    old.pull(OLD)

    first.pull(NEW)
    second.pull(NEW)
    old.restart()

    assert old.state.outdated_s == pytest.approx(first.age_s)
    assert not first.is_marked
    assert cluster.broadcast_count == 1


@pytest.mark.parametrize("has_restarted", [False, True], ids=["a new node pulls", "a restarted holder pulls"])
def test_marks_go_when_the_tag_moves_back_after_its_canary_was_deleted(cluster: Cluster, has_restarted: bool) -> None:
    old, canary, puller = cluster.add(3)
    old.pull(OLD)
    if has_restarted:
        puller.pull(OLD)
    canary.pull(NEW)
    canary.delete()
    if has_restarted:
        puller.restart()

    puller.pull(OLD)

    assert not old.is_marked
    assert not puller.is_marked


def test_marks_go_although_the_mirror_that_sees_the_rollback_has_heard_no_news(cluster: Cluster) -> None:
    old, canary = cluster.add(2)
    old.pull(OLD)
    canary.pull(NEW)
    old.restart()
    canary.restart()

    canary.pull(OLD)

    assert not old.is_marked
    assert not old.is_superseded
    assert not old.keys


def test_an_image_that_returns_to_the_cluster_is_news_again(cluster: Cluster) -> None:
    old, canary = cluster.add(2)
    old.pull(OLD)
    canary.pull(NEW)
    old.delete()
    canary.delete()
    canary.store.drop_blob(NEW.digest)
    (newcomer,) = cluster.add(1)
    newcomer.pull(OLD)  # it has heard nothing, and sees no other image

    canary.pull(NEW)
    canary.pull(NEW)

    assert newcomer.is_marked
    assert cluster.broadcast_count == 2


def test_a_mark_from_before_the_clock_was_set_back_goes_with_the_next_news(cluster: Cluster) -> None:
    old, canary = cluster.add(2)
    old.pull(OLD)
    canary.pull(NEW)
    old.confirmations.clock = lambda: cluster.clock() - 3600
    cluster.pass_time(1)

    canary.pull(OLD)

    assert not old.is_marked


def test_a_slow_pull_that_stores_the_old_image_after_the_news_is_marked(cluster: Cluster) -> None:
    old, new, slow = cluster.add(3)
    old.pull(OLD)
    cluster.pass_time(100)
    new.pull(NEW)

    slow.pull(OLD, began_s_ago=50)

    assert slow.is_marked
    assert not new.is_marked


def test_a_holder_with_a_later_confirmation_contradicts_the_news_of_a_slow_pull(cluster: Cluster) -> None:
    new, slow = cluster.add(2)
    new.pull(NEW)

    slow.pull(OLD, began_s_ago=50)

    assert slow.is_marked
    assert not new.is_marked


def test_replicas_that_disagree_cause_few_broadcasts_and_the_last_move_is_still_told(cluster: Cluster) -> None:
    witness, puller = cluster.add(2)
    witness.pull(OLD)

    for image in [NEW, OLD] * 4 + [NEW]:
        puller.pull(image)
    assert cluster.broadcast_count == 4

    cluster.pass_time(15)
    assert witness.is_marked


def test_news_waits_for_the_gossips_budget_and_outlasts_its_image(cluster: Cluster) -> None:
    old, new = cluster.add(2)
    old.pull(OLD)
    cluster.has_budget = False
    new.pull(NEW)
    new.delete()
    assert not old.is_marked

    cluster.has_budget = True
    cluster.pass_time(1)

    assert old.is_marked


def test_a_stopping_mirror_sends_the_news_that_waits(cluster: Cluster) -> None:
    old, new = cluster.add(2)
    old.pull(OLD)
    cluster.has_budget = False
    new.pull(NEW)

    new.moves.send_waiting_news()
    new.stop()
    cluster.pass_time(1)

    assert old.is_superseded


def test_a_mirror_that_stops_before_it_knows_its_peers_images_sends_its_news(cluster: Cluster) -> None:
    (node,) = cluster.add(1)
    node.first_sync.clear()
    node.pull(NEW)

    node.moves.send_waiting_news()

    assert cluster.broadcast_count == 1


def test_in_a_large_cluster_a_node_waits_whether_another_one_sends_the_same_news(cluster: Cluster) -> None:
    old, patient, quick = cluster.add(3)
    patient.cluster_size = 5000  # its delay is about 2 s, and a pull takes 1 s
    old.pull(OLD)

    patient.pull(NEW)
    assert cluster.broadcast_count == 0
    quick.pull(NEW)
    cluster.pass_time(1)

    assert cluster.broadcast_count == 1


def test_an_excluded_tag_is_not_broadcast(cluster: Cluster) -> None:
    old, new = cluster.add(2, make_admission(filters=[re.compile("/app:main$")]))
    old.pull(OLD)

    old.request_manifest(NEW)
    new.request_manifest(NEW)
    new.pull(NEW)

    assert cluster.broadcast_count == 0
    assert not old.keys


def test_with_a_registry_an_import_marks_nothing(cluster: Cluster) -> None:
    old, importer = cluster.add(2)
    old.pull(OLD)

    importer.load(NEW)

    assert not old.is_marked
    assert not importer.keys


# -- early news --


def test_early_news_marks_an_image_and_does_not_supersede_it(cluster: Cluster) -> None:
    old, puller = cluster.add(2)
    old.pull(OLD)

    puller.request_manifest(NEW)
    old.restart()

    assert old.is_marked
    assert not old.is_superseded
    assert not old.superseded


def test_the_stored_image_supersedes_what_its_early_news_has_marked(cluster: Cluster) -> None:
    old, puller = cluster.add(2)
    old.pull(OLD)
    puller.request_manifest(NEW)

    puller.pull(NEW, began_s_ago=1)

    assert old.is_superseded
    assert old.superseded == {OLD.digest}


def test_a_rollout_causes_one_broadcast_of_each_kind(cluster: Cluster) -> None:
    nodes = cluster.add(5)
    for node in nodes:
        node.pull(OLD)

    for node in nodes:
        node.request_manifest(NEW)
    for node in nodes:
        node.pull(NEW, began_s_ago=5)

    assert cluster.broadcast_count == 2


def test_a_tag_that_has_not_moved_causes_no_early_news(cluster: Cluster) -> None:
    holder, puller = cluster.add(2)
    holder.pull(OLD)

    puller.request_manifest(OLD)

    assert cluster.broadcast_count == 0


def test_a_node_without_peers_marks_its_own_image(cluster: Cluster) -> None:
    (node,) = cluster.add(1)
    node.first_sync.clear()
    node.pull(OLD)

    node.request_manifest(NEW)

    assert node.is_marked


@pytest.mark.parametrize("puller_index", [0, 1, 2], ids=["the holder", "the node that tried it", "another node"])
def test_the_marks_of_a_broken_push_go_with_the_next_pull_after_its_rollback(
    cluster: Cluster, puller_index: int
) -> None:
    nodes = holder, victim, _other = cluster.add(3)
    holder.pull(OLD)
    victim.request_manifest(NEW)

    nodes[puller_index].pull(OLD)

    assert not holder.is_marked


@pytest.mark.parametrize("is_old_one_first", [True, False], ids=["in order", "the older pull has waited for a slot"])
def test_of_a_nodes_own_pulls_the_one_with_the_latest_digest_marks_its_image(
    cluster: Cluster, is_old_one_first: bool
) -> None:
    (node,) = cluster.add(1)
    node.first_sync.clear()
    requests = [(OLD, 50), (NEW, 0)]

    for image, began_s_ago in requests if is_old_one_first else reversed(requests):
        node.request_manifest(image, began_s_ago=began_s_ago)
    node.pull(OLD, began_s_ago=52)

    assert node.is_marked


def test_early_news_deletes_no_mark(cluster: Cluster) -> None:
    old, canary, puller = cluster.add(3)
    old.pull(OLD)
    canary.pull(NEW)

    puller.request_manifest(OLD)

    assert old.is_marked
    assert canary.is_marked


def test_a_pull_that_has_waited_long_for_its_manifest_marks_no_later_image(cluster: Cluster) -> None:
    new, slow = cluster.add(2)
    new.pull(NEW)

    slow.request_manifest(OLD, began_s_ago=50)

    assert not new.is_marked


# -- in an air gap --


def test_an_import_marks_the_copies_of_another_build(air_gap: Cluster) -> None:
    importer, user = air_gap.add(2)
    importer.load(OLD)
    user.copy(OLD, source=importer)

    importer.load(NEW)

    assert user.state == TagState(outdated_s=pytest.approx(importer.age_s), is_import=False, is_native=True)
    assert importer.state == TagState(is_import=True, is_native=True)


@pytest.mark.parametrize(
    ("held", "imported", "is_marked"),
    [
        pytest.param(OLD, FOREIGN, False, id="the import is for another platform"),
        pytest.param(FOREIGN, NEW, False, id="the held image is"),
        pytest.param(OLD, build_index({"linux/riscv64": FOREIGN, own_platform(): NEW}), True, id="an index for both"),
        pytest.param(OLD, build_index({own_platform(): OLD}), False, id="the same build with another digest"),
    ],
)
def test_an_import_marks_only_other_builds_for_its_platforms(
    air_gap: Cluster, held: TestImage, imported: TestImage, is_marked: bool
) -> None:
    holder, importer = air_gap.add(2)
    holder.load(held)

    importer.load(imported)

    assert holder.is_marked is is_marked


def test_a_holder_tells_its_peers_that_its_import_is_for_another_platform(air_gap: Cluster) -> None:
    (importer,) = air_gap.add(1)

    importer.load(FOREIGN)

    assert importer.state == TagState(is_import=True, is_native=False)


def test_an_import_stays_one_through_a_pull_and_a_restart(air_gap: Cluster) -> None:
    (importer,) = air_gap.add(1)
    importer.load(OLD)
    air_gap.pass_time(100)

    importer.copy(OLD, source=importer)
    importer.restart()

    assert importer.state.is_import
    assert importer.age_s == pytest.approx(103)  # each of the three steps takes a second
    assert importer.keys == {TAG.import_fingerprint}


def test_an_importer_that_pulls_another_build_has_only_a_copy(air_gap: Cluster) -> None:
    first, second = air_gap.add(2)
    first.load(OLD)
    second.load(NEW)

    first.copy(NEW, source=second)
    first.restart()

    assert not first.state.is_import
    assert not first.keys


def test_a_tag_that_is_set_by_hand_to_an_earlier_copy_is_an_import_of_now(air_gap: Cluster) -> None:
    importer, user = air_gap.add(2)
    for image in OLD, NEW:
        importer.load(image)
        user.copy(image, source=importer)

    user.tag_by_hand(OLD)
    user.restart()

    assert user.state.is_import
    assert user.age_s < importer.age_s
    assert importer.is_marked


def test_a_pull_that_goes_back_to_an_earlier_copy_is_no_import(air_gap: Cluster) -> None:
    importer, user = air_gap.add(2)

    for image in OLD, NEW, OLD:
        importer.load(image)
        user.copy(image, source=importer)

    assert not user.state.is_import
    assert not importer.is_marked


def test_a_pull_that_outlasts_a_restart_of_the_mirror_is_no_import(air_gap: Cluster) -> None:
    importer, user = air_gap.add(2)
    importer.load(OLD)
    user.copy(OLD, source=importer)
    importer.load(NEW)

    user.copy(NEW, source=importer, restarts_meanwhile=True)

    assert not user.state.is_import


def test_a_restart_repeats_no_broadcast_of_an_import(air_gap: Cluster) -> None:
    foreign, importer = air_gap.add(2)
    foreign.load(FOREIGN)
    importer.load(NEW)

    importer.restart()

    assert air_gap.broadcast_count == 1


def test_an_import_is_not_broadcast_for_the_platform_of_its_attestations(air_gap: Cluster) -> None:
    old, importer = air_gap.add(2)
    old.load(OLD)

    importer.load(build_index({own_platform(): NEW, "unknown/unknown": build_image([b"proof"], "unknown/unknown")}))

    assert air_gap.broadcast_count == 1


def test_an_excluded_import_is_not_advertised(air_gap: Cluster) -> None:
    (importer,) = air_gap.add(1, make_admission(filters=[re.compile("/app:main$")]))

    importer.load(OLD)

    assert not importer.keys


def test_a_deleted_import_leaves_the_filter(air_gap: Cluster) -> None:
    (importer,) = air_gap.add(1)
    importer.load(OLD)

    importer.delete()

    assert not importer.keys


def test_imports_from_before_the_air_gap_was_known_are_advertised(cluster: Cluster) -> None:
    (importer,) = cluster.add(1)
    importer.load(OLD)
    importer.confirmations.air_gaps = make_air_gaps("_default")

    importer.imports.record_new_air_gap()
    cluster.pass_time(1)

    assert importer.keys == {TAG.import_fingerprint}


def test_an_import_is_broadcast_even_if_a_pull_of_its_tag_finds_the_air_gap(cluster: Cluster) -> None:
    importer, old_holder = cluster.add(2)
    old_holder.load(OLD)
    cluster.pass_time(10)
    importer.load(NEW)
    importer.confirmations.air_gaps = old_holder.confirmations.air_gaps = make_air_gaps("_default")

    importer.imports.record_new_air_gap()
    importer.imports.record_resolution(TAG, NEW.digest)
    cluster.pass_time(10)

    assert cluster.broadcast_count == 1
    assert old_holder.is_marked
