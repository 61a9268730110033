"""Tests for `PullWatcher`, which learns from containerd's pulls whether their registry works.

The mirror declines containerd's request for a tag, and containerd goes on to the registry. The mirror never sees what
happens there. So the watcher looks at the pull's lease, to which containerd adds the digest as soon as it has one. A
digest shows that the registry is up. If there is none after `CHECK_DELAY_S` (5 s), the watcher checks the registry, to
see the error. A check that times out marks the registry as *down*. That alone only changes what the operator sees. The
cluster resolves a tag only if the registry `has_outage` for the pod's secret, and a pull skips it only if it `hangs`.

Each check gets `node.upstream.result`, by default a digest, and `node.upstream.checked` lists the checked names.
"""

from collections.abc import Callable, Iterator

import gevent
import pytest

from app.oci.key import parse_image_name
from app.outages.health import ANONYMOUS, CHECK_TIMEOUT_S
from app.outages.watch import CHECK_DELAY_S, PullWatcher
from app.pulls.record import TagResolution
from app.pulls.resolve import ResolveRequest
from app.pulls.settings import ABANDONED_TIMEOUT_S
from lab.fakes.upstream import FakeUpstream
from tests.app.outages.check_results import (
    GOT_401,
    GOT_DIGEST,
    TIMED_OUT,
)
from tests.app.pulls.pulling_node import IMAGE, REGISTRY, TAG, PullingNode

#: Long enough for a pull without a digest to get its check.
UNTIL_CHECK_S = CHECK_DELAY_S + 1
#: The ID of the lease that belongs to the pull under test.
OWN_LEASE = "own"


class WatchingNode(PullingNode):
    """A node with a real `watcher`, on which the test plays containerd's pull of `TAG`."""

    def __init__(self) -> None:
        super().__init__()
        self.upstream = FakeUpstream(clock=self.clock)
        self.registries = self.upstream.registries
        self.watcher = PullWatcher(self.registries, self.clock)

    def begin_pull_at_registry(self, lease: str | None = OWN_LEASE, *, has_holder: bool = True) -> None:
        """Begin a pull whose lease has this ID, and let the mirror decline it. A *holder* is a node with the tag."""
        self.watcher.record_decline(self.resolve(TAG, lease), has_holder=has_holder)

    def add_digest_to_lease(self) -> None:
        self.add_to_lease(OWN_LEASE, IMAGE.digest)

    def let_another_pull_download_manifest(self) -> None:
        """Lock the manifest, as another pull's download does. Our pull then has its digest, but an empty lease."""
        self.store.locked.add(IMAGE.digest)

    def resolve_tag_from_cluster(self) -> None:
        """Let the mirror give the pull a digest from another node, as it does in an outage."""
        self.pulls.record_resolution(TAG, TagResolution(resolver="outage"))

    def run_watcher(self, after_s: float) -> None:
        """Let time pass. Then let the watcher start its checks, and see their results."""
        self.pass_time(after_s)
        self.watcher.update()
        gevent.idle()  # the checks run
        self.watcher.update()

    def end_pulls_and_run_watcher(self) -> None:
        self.end_all_leases()
        self.run_watcher(after_s=UNTIL_CHECK_S)

    def registry_status(self) -> str:
        """Return what the operator sees: "up", "down", or "unreachable" if it is down and has never worked."""
        summary = self.registries.summary()
        assert list(summary) == [REGISTRY]
        return summary[REGISTRY]


@pytest.fixture
def node() -> Iterator[WatchingNode]:
    node = WatchingNode()
    yield node
    node.watcher.stop()
    node.upstream.stop()


# -- only a pull without a digest causes a check, and only one --


#: Two ways in which containerd shows that a pull has its digest, and only waits for a download.
with_each_sign_of_a_digest = pytest.mark.parametrize(
    "show_digest", [WatchingNode.add_digest_to_lease, WatchingNode.let_another_pull_download_manifest]
)


@with_each_sign_of_a_digest
def test_a_pull_that_only_waits_for_downloads_causes_no_check(
    node: WatchingNode, show_digest: Callable[[WatchingNode], None]
) -> None:
    node.begin_pull_at_registry()

    show_digest(node)
    node.run_watcher(after_s=4 * CHECK_DELAY_S)
    node.store_image()
    node.end_pulls_and_run_watcher()

    assert node.upstream.checked == []
    assert node.registry_status() == "up"


@pytest.mark.parametrize("lease", [OWN_LEASE, None], ids=["with a lease", "without a lease"])
def test_a_pull_that_ends_without_a_digest_causes_exactly_one_check(node: WatchingNode, lease: str | None) -> None:
    node.upstream.result = GOT_401
    node.begin_pull_at_registry(lease=lease)

    node.end_pulls_and_run_watcher()
    node.run_watcher(after_s=UNTIL_CHECK_S)  # must not check again

    assert node.upstream.checked == [TAG]


@pytest.mark.parametrize("has_holder", [True, False], ids=["some node has the tag", "no node has it"])
def test_a_pull_that_hangs_causes_a_check_after_a_delay(node: WatchingNode, has_holder: bool) -> None:
    """containerd 1.x never comes back to the mirror from a registry that hangs."""
    node.upstream.result = TIMED_OUT
    node.begin_pull_at_registry(has_holder=has_holder)
    node.run_watcher(after_s=CHECK_DELAY_S - 1)
    assert node.upstream.checked == []

    node.run_watcher(after_s=2)  # now a second past the delay
    assert node.upstream.checked == [TAG]
    assert node.registries.hangs(TAG)


def test_the_late_success_of_a_checked_pull_ends_the_outage(node: WatchingNode) -> None:
    node.upstream.result = TIMED_OUT
    node.begin_pull_at_registry()
    node.run_watcher(after_s=UNTIL_CHECK_S)
    node.run_watcher(after_s=UNTIL_CHECK_S)  # must not check again
    assert node.upstream.checked == [TAG]
    assert node.registries.is_down(TAG)

    node.store_image()
    node.end_pulls_and_run_watcher()

    assert not node.registries.is_down(TAG)


def test_a_refused_secret_causes_no_check_if_the_next_secret_works(node: WatchingNode) -> None:
    """The kubelet tries a pod's pull secrets one after the other, each in a pull of its own."""
    node.begin_pull_at_registry(lease="first")
    node.end_all_leases()
    node.pass_time(0.2)

    node.begin_pull_at_registry(lease="second")
    node.store_image()
    node.end_pulls_and_run_watcher()

    assert node.upstream.checked == []


# -- an image whose digest came from other nodes (the cluster) says nothing about the registry --


def test_a_pull_that_the_cluster_has_resolved_does_not_end_the_outage(node: WatchingNode) -> None:
    node.begin_pull_at_registry()
    node.upstream.begin_outage(found_by_pull_of=TAG)

    node.resolve_tag_from_cluster()
    node.store_image()
    node.end_pulls_and_run_watcher()

    assert node.registry_status() == "unreachable"  # still down, and no pull has ever worked there


def test_a_pull_that_hangs_on_a_busy_node(node: WatchingNode) -> None:
    """An image whose tag the cluster has resolved does not end the outage, even if other pulls confuse the mirror.

    While our pull hangs at the registry, another one downloads the manifest. So ours seems to have got its digest.
    """
    node.upstream.result = TIMED_OUT
    node.begin_pull_at_registry()
    node.run_watcher(after_s=UNTIL_CHECK_S)
    node.let_another_pull_download_manifest()
    node.run_watcher(after_s=1)

    # containerd gives up on the registry, and asks the mirror again. Another pull has just created a lease, and since
    # leases name no image, the mirror can't tell to which of the two this request belongs.
    node.resolve(TAG, lease="of another pull")
    node.resolve_tag_from_cluster()
    node.store_image()
    node.end_pulls_and_run_watcher()

    assert node.registries.is_down(TAG)


# -- a pull that hangs for `CHECK_TIMEOUT_S` (100 s) is itself a sign of trouble, if nothing else explains the wait --


def test_a_very_long_wait_marks_the_registry_as_down_only_in_the_status(node: WatchingNode) -> None:
    """The registry hangs only for pulls that log in, so the check, which has no secret, gets a 401.

    The operator should see the trouble. But as no check has failed, pulls must still go to the registry.
    """
    node.upstream.result = GOT_401
    node.begin_pull_at_registry()
    node.run_watcher(after_s=CHECK_TIMEOUT_S - 1)
    assert node.registry_status() == "up"

    node.run_watcher(after_s=2)  # now a second past the time limit
    assert node.registry_status() == "down"
    cluster_may_resolve_tag = node.registries.health_of(TAG).has_outage(TAG, secret_id=ANONYMOUS, now=node.clock())
    assert not cluster_may_resolve_tag
    pulls_may_skip_registry = node.registries.hangs(TAG)
    assert not pulls_may_skip_registry

    # A later pull works, while the first still hangs.
    node.registries.record_pull(TAG, began_at=node.clock())
    node.run_watcher(after_s=UNTIL_CHECK_S)
    assert node.registry_status() == "up"


@with_each_sign_of_a_digest
def test_a_very_long_wait_for_a_download_is_no_outage(
    node: WatchingNode, show_digest: Callable[[WatchingNode], None]
) -> None:
    node.begin_pull_at_registry()

    show_digest(node)
    node.run_watcher(after_s=UNTIL_CHECK_S)
    node.run_watcher(after_s=CHECK_TIMEOUT_S)

    assert not node.registries.is_down(TAG)


@pytest.mark.parametrize(
    "end_wait",
    [
        pytest.param(WatchingNode.let_another_pull_download_manifest, id="it waits for another pull's download"),
        pytest.param(WatchingNode.end_all_leases, id="it has ended"),
    ],
)
def test_a_checked_pull_is_no_sign_of_a_hang_once_it_has_stopped_waiting_for_the_registry(
    node: WatchingNode, end_wait: Callable[[WatchingNode], None]
) -> None:
    node.upstream.result = GOT_401
    node.begin_pull_at_registry()
    node.run_watcher(after_s=UNTIL_CHECK_S)

    end_wait(node)
    node.run_watcher(after_s=CHECK_TIMEOUT_S)

    assert node.registry_status() == "up"


def test_a_pull_without_a_lease_is_no_sign_of_a_hang_although_its_check_is_late(node: WatchingNode) -> None:
    node.upstream.result = GOT_401
    node.begin_pull_at_registry(lease=None)

    node.run_watcher(after_s=CHECK_TIMEOUT_S + 1)

    assert node.registry_status() == "up"


def test_a_very_long_wait_is_no_outage_if_the_check_gets_a_digest(node: WatchingNode) -> None:
    """containerd may wait for a plugin that verifies images, before it adds the digest to the lease."""
    node.upstream.result = GOT_DIGEST
    node.begin_pull_at_registry()

    node.run_watcher(after_s=UNTIL_CHECK_S)
    node.run_watcher(after_s=CHECK_TIMEOUT_S)

    assert not node.registries.is_down(TAG)


# -- limits on what is watched --


def test_invented_names_do_not_displace_the_pull_of_a_tag_with_a_holder(node: WatchingNode) -> None:
    """Any pod can pull made-up names. They must not hide an outage for a tag with which the cluster could help."""
    node.begin_pull_at_registry(has_holder=True)

    for number in range(600):  # more than the 512 pulls that are watched
        invented = ResolveRequest(parse_image_name(f"r{number}.test/app:v1"), node.clock())
        node.watcher.record_decline(invented, has_holder=False)
    node.run_watcher(after_s=UNTIL_CHECK_S)

    assert TAG in node.upstream.checked


def test_a_pull_whose_lease_is_left_behind_is_not_watched_for_ever(node: WatchingNode) -> None:
    """A watcher with a pull asks for its next update soon, and an idle watcher never."""
    node.begin_pull_at_registry(has_holder=False)
    next_update_in_s = node.watcher.update()
    assert next_update_in_s < ABANDONED_TIMEOUT_S

    node.clock.now += ABANDONED_TIMEOUT_S + 1

    next_update_in_s = node.watcher.update()
    assert next_update_in_s > ABANDONED_TIMEOUT_S


def test_a_lease_that_was_not_read_causes_no_check(node: WatchingNode) -> None:
    """On a busy node, the polls are late, and the lease may have got its digest long ago."""
    node.begin_pull_at_registry()

    node.clock.now += UNTIL_CHECK_S
    node.run_watcher(after_s=0)
    assert not node.upstream.checked

    node.run_watcher(after_s=1)  # a poll finds the lease empty
    assert node.upstream.checked == [TAG]


def test_a_lease_that_was_not_read_is_no_sign_of_a_hang(node: WatchingNode) -> None:
    node.upstream.result = GOT_401
    node.begin_pull_at_registry()

    node.clock.now += CHECK_TIMEOUT_S + 1
    node.run_watcher(after_s=0)

    assert not node.registries.is_down(TAG)
