"""When layers are linked, and which. tests/integration/test_keeping.py shows what containerd does with the links."""

import re
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import gevent
import pytest
from gevent.event import Event

from app.content.containerd.records import Links
from app.content.values import Disk, Image, NotFound, StoreUnavailable
from app.oci.admission import Admission
from app.oci.key import Digest, Key, parse_image_name
from app.pulls.table import Pulls
from app.retention.linker import MAX_LAYERS, MAX_TRACKED_LAYERS
from app.retention.retention import LayerRetention
from app.source import Client, Kind, Query
from app.telemetry.metrics import Metrics
from lab.fakes.clock import FakeClock
from lab.fakes.permissive import make_admission, make_air_gaps
from lab.fakes.store import FakeStore
from lab.images import TestImage, build_image, build_index

_MEMBER = SimpleNamespace(name="node")
SOURCE = ("registry.test", "team/app")
IMAGE = build_image([b"one", b"three"])
LAYERS = frozenset(layer.digest for layer in IMAGE.layers)
PERCENT = 10_000
DISK = 100 * PERCENT


class StoreOnDisk(FakeStore):
    """Has the further methods of `ContainerdStore`."""

    def __init__(self) -> None:
        super().__init__()
        self.other_bytes: int | None = 0  # what else is on the disk; None if the disk can't be measured
        self.adopted: set[Digest] = set()

    def adopt(self, digest: Digest, _size: int) -> None:
        self.adopted.add(digest)

    def disk(self) -> Disk | None:
        if self.other_bytes is None:
            return None
        return Disk(DISK, DISK - self.other_bytes - sum(each.size for each in self.contents.values()))

    def leave_free(self, percent: int) -> None:
        """Let something else fill the disk."""
        self.other_bytes = 0
        self.other_bytes = self.disk().free - percent * PERCENT


class FakeApi:
    """Responds like `ContainerdApi`. `before_call` can fail or block."""

    def __init__(self, store: FakeStore) -> None:
        self._store = store
        self.records: dict[Digest, Links] = {}
        self.calls: list[str] = []
        self.before_call: Callable[[], object] = lambda: None

    def links(self, manifest: Digest) -> Links:
        self._call("links")
        if manifest not in self.records:
            raise NotFound(str(manifest))
        return self.records[manifest]

    def link(
        self,
        manifest: Digest,
        *,
        keep: Collection[Digest] = (),
        drop: Collection[Digest] = (),
        forget: Collection[Digest] = (),
    ) -> None:
        self._call("link")
        old, named = self.records[manifest], {*keep, *drop, *forget}
        kept, dropped = (old.by_mirror - named).union(keep), (old.dropped - named).union(drop)
        self.records[manifest] = replace(old, by_mirror=kept, dropped=dropped)

    def collect_garbage(self) -> None:
        self._call("collect_garbage")
        kept = {layer for each in self.records.values() for layer in each.by_mirror}
        for layer in {layer for each in self.records.values() for layer in each.dropped} - kept:
            if layer in self._store.contents:
                self._store.drop_blob(layer)

    def _call(self, name: str) -> None:
        self.calls.append(name)
        self.before_call()


class Scene:
    """A retention, and a containerd whose steps the test makes."""

    def __init__(self) -> None:
        self.store, self.clock = StoreOnDisk(), FakeClock()
        self.api = FakeApi(self.store)
        self.holders: dict[Digest, int] = {}
        self.restart(make_admission())

    def restart(self, admission: Admission, *, is_on: bool = True) -> None:
        self.pulls = Pulls(self.store, self.clock, Metrics(), make_admission(), make_air_gaps(), Random(1), self.clock)
        self.retention = LayerRetention(
            *(self.api, self.store, self.pulls, admission, self.clock),
            is_on=is_on,
            min_free_percent=25,
            directory=SimpleNamespace(candidates=self._candidates, membership=SimpleNamespace(local=lambda: _MEMBER)),
            metrics=Metrics(),
        )
        for digest in self.store.contents:
            self.retention.queue_blob(digest)
        self.retention.catch_up()

    def _candidates(self, fingerprint: int) -> list[SimpleNamespace]:
        """Return the holders. All have this node's name, so that only their number counts."""
        return [_MEMBER] * sum(count for layer, count in self.holders.items() if layer.fingerprint == fingerprint)

    def request(self, kind: Kind, digest: Digest) -> None:
        query = Query(kind, Key(*SOURCE, digest), download_start=0, client=Client(acts_like_containerd=True))
        self.pulls.record_request(query)
        self.retention.hold_until_linked(query)

    def store_manifest(self, image: TestImage = IMAGE) -> None:
        self.retention.queue_blob(self.store.put_blob(image.blobs[image.digest].content))

    def record(self, *linked: Digest, image: TestImage = IMAGE) -> None:
        self.api.records[image.digest] = Links(frozenset(linked), frozenset(), frozenset({SOURCE}))

    def begin_pull(self, image: TestImage = IMAGE) -> None:
        """Make the steps of a containerd that discards, up to its request for the config."""
        self.request(Kind.MANIFEST, image.digest)
        self.store_manifest(image)
        self.record(image.config.digest, image=image)
        self.request(Kind.BLOB, image.config.digest)

    def pull(self, *layers: bytes, copies: int = 0, repository: str = "") -> TestImage:
        """Make a whole pull of an image whose layers have this many other holders."""
        image = build_image(list(layers))
        self.holders.update(dict.fromkeys((layer.digest for layer in image.layers), copies))
        self.begin_pull(image)
        name = f"registry.test/team/{repository or image.digest.hex}:{image.digest.hex}"
        self.store.put_image(name, image, updated_at=self.clock.now)
        for digest in image.blobs:
            self.pulls.record_blob(digest)
        self.pulls.record_image(parse_image_name(name), Image(name, image.target, self.clock.now))
        self.clock.now += 10
        self.pulls.update()
        self.retention.catch_up()
        return image

    def has(self, *images: TestImage) -> list[bool]:
        return [layer.digest in self.store.contents for image in images for layer in image.layers]

    def repeat_pull(self, first: Digest) -> None:
        """Make the steps of an attempt that finds the manifest's file, but no record, up to its first download."""
        resolve = Query(Kind.MANIFEST, Key(*SOURCE, IMAGE.digest))
        self.pulls.record_request(resolve)
        self.retention.hold_until_linked(resolve)
        self.record(IMAGE.config.digest)
        self.request(Kind.BLOB, first)

    def kept(self, image: TestImage = IMAGE) -> frozenset[Digest]:
        return self.api.records[image.digest].by_mirror


@pytest.fixture
def scene() -> Iterator[Scene]:
    scene = Scene()
    yield scene
    scene.retention.stop()


def _fail() -> None:
    raise StoreUnavailable("containerd refuses")


def test_linked_before_the_first_response(scene: Scene) -> None:
    """The layers are linked when the first request for a blob returns. Later requests don't call containerd."""
    scene.begin_pull()
    assert scene.kept() == LAYERS
    for layer in LAYERS:
        scene.request(Kind.BLOB, layer)
    assert scene.api.calls == ["links", "link"]


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("first", [IMAGE.config.digest, IMAGE.layers[-1].digest], ids=["config", "layer"])
def test_attempt_that_reuses_files(scene: Scene, is_restarted: bool, first: Digest) -> None:
    """The next attempt has a new record without links, although it downloads no manifest, and no file changes."""
    scene.begin_pull()
    if is_restarted:
        scene.restart(make_admission())
    for _ in range(2):
        scene.repeat_pull(first)
        assert scene.kept() == LAYERS


def test_containerd_refuses_in_a_later_attempt(scene: Scene) -> None:
    """Layer retention tries again in the background, although it had finished with this manifest."""
    scene.begin_pull()
    scene.retention.catch_up()
    scene.api.before_call = _fail
    scene.repeat_pull(IMAGE.config.digest)
    scene.api.before_call = lambda: None
    scene.retention.catch_up()
    assert scene.kept() == LAYERS


def test_pull_that_the_mirror_did_not_see(scene: Scene) -> None:
    """A manifest that appears without a request is linked as soon as containerd has linked its config."""
    scene.store_manifest()
    assert scene.retention.catch_up() < 0.1
    scene.record()
    assert scene.retention.catch_up() < 0.1
    assert not scene.kept()
    scene.record(IMAGE.config.digest)
    scene.retention.catch_up()
    assert scene.kept() == LAYERS


def test_containerd_that_links_the_layers(scene: Scene) -> None:
    """Nothing is written if containerd keeps the layers, also not in the moment before it links them."""
    scene.store_manifest()
    scene.record()
    scene.retention.catch_up()
    scene.record(IMAGE.config.digest, *LAYERS)
    scene.retention.catch_up()
    scene.restart(make_admission(), is_on=False)
    assert set(scene.api.calls) == {"links"}


@pytest.mark.parametrize("image", [build_image([]), build_index({"linux/amd64": IMAGE})], ids=["no layers", "index"])
def test_nothing_to_link(scene: Scene, image: TestImage) -> None:
    """An index and an image without layers get no links."""
    scene.store_manifest(image)
    scene.record(*image.blobs, image=image)
    assert scene.retention.catch_up() > 10
    assert "link" not in scene.api.calls


def test_manifest_that_is_never_linked(scene: Scene) -> None:
    """After a minute, layer retention stops asking about a manifest that belongs to no pull."""
    scene.store_manifest()
    for _ in range(100):
        scene.clock.now += scene.retention.catch_up()
    assert len(scene.api.calls) < 20


def test_many_layers(scene: Scene) -> None:
    """A manifest gets a limited number of links."""
    image = build_image([b"%d" % number for number in range(MAX_LAYERS + 1)])
    scene.begin_pull(image)
    assert len(scene.kept(image)) == MAX_LAYERS


def test_many_manifests_with_many_layers(scene: Scene) -> None:
    """All manifests together get a limited number of links, and the longest ones give way."""
    scene.store.other_bytes = -10 * DISK  # room for the manifests
    before, layers = scene.pull(b"before"), [b"%d" % number for number in range(MAX_LAYERS - 1)]
    for number in range(MAX_TRACKED_LAYERS // MAX_LAYERS + 1):
        scene.store_manifest(image := build_image([*layers, b"top %d" % number]))
        scene.record(image.config.digest, image=image)
    scene.retention.catch_up()
    assert scene.kept(before)
    assert scene.kept(scene.pull(b"after"))
    assert (
        MAX_TRACKED_LAYERS - MAX_LAYERS
        < sum(len(each.by_mirror) for each in scene.api.records.values())
        <= MAX_TRACKED_LAYERS
    )


def test_config_that_is_never_linked(scene: Scene) -> None:
    """A manifest whose config has a layer's type is not read again and again."""
    scene.store_manifest()
    scene.record(IMAGE.layers[0].digest)
    for _ in range(3):
        scene.retention.catch_up()
    assert scene.api.calls.count("links") == 1


@pytest.mark.parametrize(
    ("admission", "is_on", "is_kept"),
    [
        (make_admission(registries={"registry.test"}), True, True),
        (make_admission(strict=("registry.test/",)), True, True),
        (make_admission(registries={"other.test"}), True, False),
        (make_admission(filters=[re.compile("/team/")]), True, False),
        (make_admission(), False, False),
    ],
)
def test_only_what_may_be_served(scene: Scene, admission: Admission, is_on: bool, is_kept: bool) -> None:
    """Layers that the node may not serve any more are freed, and are not kept in later pulls."""
    scene.begin_pull()
    scene.restart(admission, is_on=is_on)
    assert (bool(scene.kept()), "collect_garbage" not in scene.api.calls) == (is_kept, is_kept)
    scene.begin_pull()
    assert bool(scene.kept()) is is_kept


def test_containerd_refuses(scene: Scene) -> None:
    """After an error, the pull goes on without further calls. Layer retention tries again in the background."""
    scene.api.before_call = _fail
    scene.begin_pull()
    for layer in LAYERS:
        scene.request(Kind.BLOB, layer)
    assert scene.api.calls == ["links"]
    scene.clock.now += 1000
    scene.retention.catch_up()
    assert scene.retention.problem
    scene.api.before_call = lambda: None
    scene.retention.catch_up()
    assert (scene.kept(), scene.retention.problem) == (LAYERS, "")


def test_containerd_hangs(scene: Scene) -> None:
    """Only one request of a pull waits for a containerd that hangs. The links are set when it responds."""
    responds = Event()
    scene.api.before_call = responds.wait
    scene.begin_pull()
    for layer in LAYERS:
        scene.request(Kind.BLOB, layer)
    assert scene.api.calls == ["links"]
    responds.set()
    gevent.idle()
    assert scene.kept() == LAYERS


def test_requests_of_peers_never_wait(scene: Scene) -> None:
    """Only downloads of this node's containerd wait, and only for their own image."""
    scene.request(Kind.MANIFEST, IMAGE.digest)
    scene.store_manifest()
    scene.retention.hold_until_linked(Query(Kind.BLOB, Key(*SOURCE, IMAGE.config.digest), forwarded_by="n2"))
    scene.request(Kind.BLOB, Digest.of(b"of another image"))
    assert not scene.api.calls


def test_summary(scene: Scene) -> None:
    """A shared layer counts once. An image is incomplete if it lacks a layer after its pull."""
    other = build_image([b"one", b"missing"])
    for image in (IMAGE, other):
        scene.begin_pull(image)
    scene.store.put_image("registry.test/team/app:1", IMAGE)
    assert scene.retention.summary() == {"kept_bytes": 8, "dropped_layers": 0, "incomplete_images": 0}
    for tag in ("2", "latest"):
        scene.store.put_name(f"registry.test/team/app:{tag}", other.target)
    assert scene.retention.summary() == {"kept_bytes": 8, "dropped_layers": 0, "incomplete_images": 1}
    scene.store.drop_blob(IMAGE.digest)
    assert scene.retention.summary() == {"kept_bytes": 3, "dropped_layers": 0, "incomplete_images": 1}


def _layer(letter: bytes, percent: int = 10) -> bytes:
    return letter * percent * PERCENT


def test_disk_fills_later(scene: Scene) -> None:
    """Only as many layers go as the reserve needs: first those that many nodes have, and last copies last."""
    images = [scene.pull(_layer(letter), copies=copies) for letter, copies in ((b"a", 1), (b"b", 5), (b"c", 0))]
    for free, left in ((26, [1, 1, 1]), (24, [1, 0, 1]), (16, [0, 0, 1]), (0, [0, 0, 0])):
        scene.store.leave_free(free)
        scene.retention.catch_up()
        assert scene.has(*images) == left


def test_replaced_images_go_first(scene: Scene) -> None:
    """An old release goes before an older image that has no successor, even if that has more copies."""
    images = [
        scene.pull(_layer(b"a"), copies=5),
        *(scene.pull(_layer(each), repository="shop") for each in (b"b", b"c")),
    ]
    for left, reported in ([True, False, True], 0), ([False, False, True], 1):
        scene.store.leave_free(20)
        scene.retention.catch_up()
        assert (scene.has(*images), scene.retention.summary()["dropped_layers"]) == (left, reported)


def test_a_drop_leaves_the_kubelet_its_turn(scene: Scene) -> None:
    """The large layer has more copies. But without it, the disk would be too empty for the kubelet to remove images."""
    large = scene.pull(_layer(b"a"), copies=5, repository="shop")
    small, latest = (scene.pull(each * int(0.7 * PERCENT), repository="shop") for each in (b"b", b"c"))
    scene.store.leave_free(25)
    scene.retention.catch_up()
    assert scene.has(large, small, latest) == [True, False, True]


def test_rollback(scene: Scene) -> None:
    """An old release that is pulled again is the latest one."""
    images = [scene.pull(_layer(each), repository="shop") for each in (b"a", b"b", b"a")]
    scene.store.leave_free(20)
    scene.retention.catch_up()
    assert scene.has(*images) == [True, False, True]


def test_release_on_a_dropped_base(scene: Scene) -> None:
    """containerd does not download the base again, so it is still reported after the old release is removed."""
    old, new = scene.pull(_layer(b"a")), build_image([_layer(b"a"), b"new"])
    scene.store.leave_free(20)
    scene.begin_pull(new)
    scene.store.put_name("registry.test/team/app:2", new.target)
    scene.retention.catch_up()
    scene.store.drop_blob(old.digest)
    scene.restart(make_admission())
    assert scene.retention.summary()["dropped_layers"] == 1


def test_claims_drop_no_layer_of_a_running_pull(scene: Scene) -> None:
    """That would make no room before the pull ends."""
    scene.begin_pull(image := build_image([_layer(b"a"), _layer(b"b", 50)]))
    scene.pulls.record_blob(scene.store.put_blob(_layer(b"a")))
    scene.retention.catch_up()
    assert len(scene.kept(image)) == 2


def test_room_before_the_first_response(scene: Scene) -> None:
    """Pulls that run at once get room for their layers and the unpacked files, before they download one."""
    old = scene.pull(_layer(b"a"))
    scene.store.leave_free(60)
    scene.begin_pull(build_image([_layer(b"b")]))
    assert scene.has(old) == [True]
    scene.begin_pull(build_image([_layer(b"c")]))
    assert scene.has(old) == [False]


def test_unpacked_layers_need_no_room(scene: Scene) -> None:
    """A new image on a large base does not count the base, although the store lacks its blob."""
    base, other = scene.pull(_layer(b"a", 20), copies=1), scene.pull(_layer(b"b"))
    scene.store.leave_free(24)
    scene.retention.catch_up()
    scene.begin_pull(build_image([_layer(b"a", 20), b"new"]))
    assert scene.has(base, other) == [False, True]


@pytest.mark.parametrize("is_named", [False, True])
def test_layers_that_a_pull_holds(scene: Scene, is_named: bool) -> None:
    """A drop that frees nothing yet is not followed by more."""
    layers = [_layer(letter) for letter in (b"a", b"b", b"c")]
    scene.api.collect_garbage = lambda: None
    scene.begin_pull(image := build_image(layers))
    for layer in layers:
        scene.pulls.record_blob(scene.store.put_blob(layer))
    if is_named:
        scene.pulls.record_image(Key(*SOURCE, image.digest), Image("", image.target, scene.clock.now))
    scene.store.leave_free(20)
    for _ in layers:
        scene.retention.catch_up()
    assert len(scene.kept(image)) == 2


def test_layers_of_running_pulls_go_last(scene: Scene) -> None:
    """containerd frees them only at the end of the pull. Their links go before that if the disk stays too full."""
    old, new = scene.pull(_layer(b"a")), build_image([_layer(b"b")])
    scene.holders[new.layers[0].digest] = 5
    scene.begin_pull(new)
    scene.pulls.record_blob(scene.store.put_blob(_layer(b"b")))
    for kept in (1, 0):
        scene.store.leave_free(20)
        scene.retention.catch_up()
        assert (len(scene.kept(old)), len(scene.kept(new))) == (0, kept)


def test_dropped_layers_are_remembered(scene: Scene) -> None:
    """A shared layer loses all its links. It counts as dropped, also after a restart, until its images are removed."""
    images = [scene.pull(_layer(b"a"), top) for top in (b"1", b"2")]
    scene.store.leave_free(20)
    scene.retention.catch_up()
    scene.restart(make_admission())
    assert scene.retention.summary() == {"kept_bytes": 2, "dropped_layers": 1, "incomplete_images": 2}
    for image in images:
        scene.store.drop_blob(image.digest)
    assert scene.retention.summary()["dropped_layers"] == 0


def test_disk_is_watched_only_for_kept_layers(scene: Scene) -> None:
    """A small disk is measured often, but only while there is something to drop."""
    scene.pull(_layer(b"a"))
    assert scene.retention.catch_up() < 0.1
    scene.store.leave_free(0)
    scene.retention.catch_up()
    assert scene.retention.catch_up() > 10


def test_disk_that_cannot_be_measured(scene: Scene) -> None:
    """No layer is kept on a disk that the mirror can't see."""
    scene.store.other_bytes = None
    assert scene.has(scene.pull(b"one")) == [False]


@pytest.mark.parametrize("call", ["link", "collect_garbage"])
def test_containerd_refuses_to_drop(scene: Scene, call: str) -> None:
    """Layer retention tries again soon."""
    image = scene.pull(_layer(b"a"))
    scene.store.leave_free(0)
    scene.api.before_call = lambda: scene.api.calls[-1] == call and _fail()
    assert scene.retention.catch_up() <= 1
    scene.api.before_call = lambda: None
    scene.retention.catch_up()
    assert scene.has(image) == [False]


def test_image_with_the_same_config(scene: Scene) -> None:
    """Its pull requests no blob. So its manifest is linked at once, before the other image may be removed."""
    scene.request(Kind.MANIFEST, IMAGE.digest)
    scene.store_manifest()
    scene.record(IMAGE.config.digest)
    scene.retention.catch_up()
    assert scene.kept() == LAYERS


def test_files_of_another_namespace(scene: Scene) -> None:
    """Layers whose records are gone get new ones, also if the image comes again while the manifest's file stays."""
    scene.store.put_image("registry.test/team/app:1", IMAGE)
    for tell in (scene.retention.queue_blob, scene.retention.queue_if_tracked):
        scene.store.adopted.clear()
        scene.record(IMAGE.config.digest)
        tell(IMAGE.digest)
        scene.retention.catch_up()
        assert (scene.kept(), scene.store.adopted) == (LAYERS, LAYERS)
