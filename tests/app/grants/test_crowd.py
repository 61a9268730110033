"""Tests for a *crowd*: many pulls at once on one node, each of which needs the lease that belongs to its manifest.

A lease names no image, and pulls that begin together could each own any of their leases. The mirror must still tell
them apart, without reading every lease for every pull. The tests drive the real grants and early news, and count the
calls of containerd. Time is simulated, and the rounds of `app/pulls/downloaders.py` run while a test sleeps.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import gevent
import pytest
from gevent.hub import Hub, set_hub

from app.content.values import Image
from app.grants.grantees import grantee_of
from app.oci.key import Digest, Key, Tag
from app.pulls.downloaders import MAX_AWAITED_READINGS
from app.source import Client, Kind, Query
from lab.fakes.store import FakeStore
from lab.fakes.upstream import FakeUpstream, make_names
from lab.images import build_image
from tests.app.names.resolving_node import Pod

#: More pulls than a request waits for.
CROWD = 10
#: Simulated time that is enough for a round, and for the pause before it.
ROUNDS_S = 1


class CountingStore(FakeStore):
    """Counts the calls of containerd, and the items in their responses."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: Counter[str] = Counter()
        self.items = 0
        self.listing_s = 0

    def leases(self) -> dict[str, float]:
        if self.listing_s:
            gevent.sleep(self.listing_s)
        self.calls["list"] += 1
        self.items += len(self.pulls)
        return super().leases()

    def digests_of_lease(self, lease: str) -> set[Digest]:
        self.calls["read"] += 1
        held = super().digests_of_lease(lease)
        self.items += len(held)
        return held

    def look_up(self, key: Key) -> Image:
        self.calls["image"] += 1
        self.items += 1
        return super().look_up(key)


class CrowdedNode:
    """A node whose pulls are known by their numbers. Each has a repository, an image and a password of its own."""

    def __init__(self) -> None:
        self.upstream = FakeUpstream()
        self.store = CountingStore()
        self.names = make_names(self.store, immutable="^$", upstream=self.upstream, shared_prefixes=())
        self.pulls = self.names.pulls
        self.early_news = []
        self.names.digest_given.connect(lambda tag, digest, _at: self.early_news.append((tag, digest)))

    def close(self) -> None:
        self.pulls.downloaders.stop()
        self.pulls.leases.stop()
        self.upstream.stop()

    def begin_at_once(self, count: int) -> None:
        """Create the leases of these pulls, and send their first requests. Each tag has an older image here."""
        for number in range(count):
            self.store.put_image(tag_of(number).image_name, build_image([b"old %d" % number]))
            self.store.pulls[str(number)] = self.upstream.clock(), set()
        queries = [Query(Kind.MANIFEST, tag_of(number), begins_pull=True) for number in range(count)]
        gevent.joinall([gevent.spawn(self.pulls.record_request, query) for query in queries], raise_error=True)
        self.upstream.clock.now += 0.1

    def open_download(self, number: int, *, of: int | None = None) -> None:
        """Add the pull's manifest, or that `of` another pull, to its lease. Its request may still wait for a slot."""
        digest = manifest_of(number if of is None else of).reference
        self.store.pulls[str(number)][1].add(digest)
        self.store.downloads[digest] = None

    def request_manifest(self, number: int) -> int:
        """Send the request, and return for how many readings of leases it has waited."""
        query = Query(Kind.MANIFEST, manifest_of(number), download_start=0, client=Client(acts_like_containerd=True))
        readings_before = self.store.calls["read"]
        self.names.record_login(query, Pod(f"password {number}"))
        self.names.record_request(query)
        return self.store.calls["read"] - readings_before

    def finish_rounds(self) -> None:
        gevent.sleep(ROUNDS_S)

    def store_image(self, number: int) -> None:
        image = image_of(number)
        del self.store.downloads[image.digest]
        self.store.put_image(tag_of(number).image_name, image)
        record = Image(tag_of(number).image_name, image.target, self.upstream.clock())
        self.pulls.record_image(tag_of(number), record)
        self.names.record_image(tag_of(number), record)

    def end_lease(self, number: int) -> None:
        del self.store.pulls[str(number)]

    def has_own_grant(self, number: int) -> bool:
        own = grantee_of(Pod(f"password {number}").ask_for_secret(), manifest_of(number))
        return set(self.names.resolver.grants.own_grantees(manifest_of(number))) == {own}


def tag_of(number: int) -> Key:
    return Key("registry.test", f"app{number}", Tag("v1"))


def image_of(number: int):
    return build_image([b"new %d" % number])


def manifest_of(number: int) -> Key:
    return replace(tag_of(number), reference=image_of(number).digest)


@pytest.fixture
def node(simulated_hub: Hub) -> Iterator[CrowdedNode]:
    real_hub = gevent.get_hub()
    set_hub(simulated_hub)
    try:
        with closing(CrowdedNode()) as node:
            yield node
    finally:
        set_hub(real_hub)


@pytest.mark.parametrize("count", [10, 110])
@pytest.mark.parametrize("is_queued", [True, False], ids=["the manifests wait for slots", "the registry is slow"])
def test_the_work_for_one_pull_does_not_grow_with_the_crowd(node: CrowdedNode, count: int, is_queued: bool) -> None:
    node.begin_at_once(count)
    for number in range(count if is_queued else 0):
        node.open_download(number)

    awaited_readings = []
    for number in range(count):
        node.open_download(number)
        awaited_readings.append(node.request_manifest(number))
        gevent.sleep(0.005)  # the time of a download
    node.finish_rounds()
    for number in range(count):
        node.store_image(number)
        node.end_lease(number)
    node.pulls.poll_leases()

    assert max(awaited_readings) <= 2 * MAX_AWAITED_READINGS  # one search is for the grant, and one for the news
    assert node.store.calls.total() <= 6 * count, node.store.calls
    assert node.store.items <= 6 * count
    assert all(node.has_own_grant(number) for number in range(count))
    assert set(node.early_news) == {(tag_of(number), image_of(number).digest) for number in range(count)}


def test_an_ended_lease_has_only_the_images_of_its_repository_looked_up(node: CrowdedNode) -> None:
    node.begin_at_once(CROWD)
    node.open_download(0)
    node.request_manifest(0)
    node.finish_rounds()

    node.end_lease(0)
    node.pulls.poll_leases()

    assert node.store.calls["image"] == 1


@pytest.mark.parametrize("has_ended", [False, True], ids=["two leases hold it", "the downloader is gone"])
def test_a_late_search_finds_nothing_if_another_pull_has_got_the_manifest(node: CrowdedNode, has_ended: bool) -> None:
    """Pull 1 has only waited for the download of pull 0, and must not get the credit for that pull's login."""
    node.begin_at_once(CROWD)
    node.open_download(0)
    search = node.pulls.downloaders.search(manifest_of(0))

    node.open_download(1, of=0)
    if has_ended:
        node.end_lease(0)
    node.finish_rounds()

    assert search.downloader is None
    assert not search.suspects


def test_a_late_search_finds_nothing_if_the_downloader_has_begun_unseen(node: CrowdedNode) -> None:
    """The tenant's first request came before the mirror's start. Pull 0 has only waited for its download."""
    node.store.pulls["99"] = node.upstream.clock(), set()
    node.open_download(99, of=0)
    node.pulls.poll_leases()
    node.begin_at_once(CROWD)
    query = Query(Kind.MANIFEST, manifest_of(0), download_start=0, client=Client(acts_like_containerd=True))
    node.names.record_login(query, Pod("the tenant's password"))

    node.open_download(0)
    node.finish_rounds()
    node.store_image(0)

    assert not node.names.resolver.grants.own_grantees(manifest_of(0))


def test_a_late_search_finds_nothing_if_a_listing_is_overdue(node: CrowdedNode) -> None:
    """containerd is too busy to list the tenant's lease. Pull 0 has only waited for the tenant's download."""
    node.begin_at_once(CROWD)
    node.store.listing_s = 60
    node.store.pulls["99"] = node.upstream.clock(), set()
    node.pulls.record_request(Query(Kind.MANIFEST, manifest_of(0), begins_pull=True))
    node.open_download(99, of=0)
    query = Query(Kind.MANIFEST, manifest_of(0), download_start=0, client=Client(acts_like_containerd=True))
    node.names.record_login(query, Pod("the tenant's password"))

    node.open_download(0)
    node.finish_rounds()
    node.store_image(0)

    assert not node.names.resolver.grants.own_grantees(manifest_of(0))


def test_a_lease_of_another_program_costs_no_grant(node: CrowdedNode) -> None:
    node.store.pulls["99"] = node.upstream.clock(), {manifest_of(99).reference}
    node.pulls.poll_leases()
    node.begin_at_once(CROWD)

    node.open_download(0)
    node.request_manifest(0)
    node.finish_rounds()
    node.store_image(0)

    assert node.has_own_grant(0)
