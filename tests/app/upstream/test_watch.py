"""Tests for `PullWatcher`, which learns from containerd's pulls whether their registry works.

The mirror (Rykte on this node) leaves a tag to the registry, and never sees the response. If the registry hangs,
containerd may not come back either. So the watcher looks at the pull's *lease*, which containerd holds during the pull,
and to which it adds the digest as soon as it has one. A digest shows that the registry is up. If there is none after
`CHECK_DELAY_S` (5 s), the watcher lets containerd ask the registry again to see the error: a *check*.

Each check gets `node.upstream.result`: `WORKS` by default, `DENIES` (401), or `SILENT`, which hangs long enough to show
an outage. `upstream.checked` lists the checked names. By default, the pull's lease is called "own", and the tag has a
*holder*: some node has its image.
"""

from collections.abc import Callable, Iterator

import gevent
import pytest

from app.oci.key import parse_image_name
from app.pulls.record import TagResolution
from app.pulls.resolve import ResolveRequest
from app.pulls.settings import ABANDONED_TIMEOUT_S
from app.upstream.health import ANONYMOUS, CHECK_TIMEOUT_S
from app.upstream.result import CheckResult
from app.upstream.watch import CHECK_DELAY_S, PullWatcher
from lab.fakes.upstream import FakeUpstream
from tests.app.pulls.pulling_node import IMAGE, REGISTRY, TAG, PullingNode

#: Long enough for a pull without a digest to get its check.
UNTIL_CHECK_S = CHECK_DELAY_S + 1


class WatchingNode(PullingNode):
    def __init__(self) -> None:
        super().__init__()
        self.upstream = FakeUpstream(clock=self.clock)
        self.watcher = PullWatcher(self.upstream.registries, self.clock)

    def leave_tag_to_registry(self, lease: str | None = "own", *, has_holder: bool = True) -> None:
        """Begin a pull of `TAG`, whose first request the mirror declines."""
        self.watcher.record_decline(self.resolve(TAG, lease), has_holder=has_holder)

    def wait_for_slot(self) -> None:
        """Let the pull have its digest, but wait because of containerd's limit on concurrent downloads."""
        self.add_to_lease("own", IMAGE.digest)

    def wait_for_manifest(self) -> None:
        """Let another pull download the manifest. The lease of a pull that waits for it stays empty."""
        self.store.locked.add(IMAGE.digest)

    def wait_for_verifier(self) -> None:
        """An image verifier runs before the pull's lease gets the digest, so nothing shows this wait."""

    def run_watcher(self, after_s: float) -> None:
        """Let time pass. Then let the watcher start its checks, and see their results."""
        self.pass_time(after_s)
        self.watcher.update()
        gevent.idle()
        self.watcher.update()

    def end_pulls(self) -> None:
        """End all pulls, and give the watcher time for any check that they may cause."""
        self.end_all_leases()
        self.run_watcher(after_s=UNTIL_CHECK_S)


@pytest.fixture
def node() -> Iterator[WatchingNode]:
    node = WatchingNode()
    yield node
    node.watcher.stop()
    node.upstream.stop()


# -- only a pull without a digest causes a check, and only one --


@pytest.mark.parametrize("begin_wait", [WatchingNode.wait_for_slot, WatchingNode.wait_for_manifest])
def test_a_pull_that_only_waits_for_downloads_causes_no_check(
    node: WatchingNode, begin_wait: Callable[[WatchingNode], None]
) -> None:
    node.leave_tag_to_registry()

    begin_wait(node)
    node.run_watcher(after_s=4 * CHECK_DELAY_S)
    node.store_image()
    node.end_pulls()

    assert node.upstream.checked == []
    assert node.upstream.registries.summary() == {REGISTRY: "up"}


@pytest.mark.parametrize("lease", ["own", None], ids=["with a lease", "without a lease"])
def test_a_pull_that_ends_without_a_digest_causes_exactly_one_check(node: WatchingNode, lease: str | None) -> None:
    node.upstream.result = CheckResult.DENIES
    node.leave_tag_to_registry(lease=lease)

    node.end_pulls()
    node.run_watcher(after_s=UNTIL_CHECK_S)  # must not check again

    assert node.upstream.checked == [TAG]


@pytest.mark.parametrize("has_holder", [True, False])
def test_a_pull_that_hangs_causes_a_check_after_a_delay(node: WatchingNode, has_holder: bool) -> None:
    """containerd 1.x never comes back to the mirror from a registry that hangs."""
    node.upstream.result = CheckResult.SILENT
    node.leave_tag_to_registry(has_holder=has_holder)
    node.run_watcher(after_s=CHECK_DELAY_S - 1)
    assert node.upstream.checked == []

    node.run_watcher(after_s=2)  # now a second past the delay
    assert node.upstream.checked == [TAG]
    assert node.upstream.registries.hangs(TAG)


def test_the_late_success_of_a_checked_pull_ends_the_outage(node: WatchingNode) -> None:
    node.upstream.result = CheckResult.SILENT
    node.leave_tag_to_registry()
    node.run_watcher(after_s=UNTIL_CHECK_S)
    node.run_watcher(after_s=UNTIL_CHECK_S)  # must not check again
    assert node.upstream.checked == [TAG]
    assert node.upstream.registries.is_down(TAG)

    node.store_image()
    node.end_pulls()

    assert not node.upstream.registries.is_down(TAG)


def test_a_refused_secret_causes_no_check_if_the_next_secret_works(node: WatchingNode) -> None:
    """The kubelet tries a pod's pull secrets one after the other, each in a pull of its own."""
    node.leave_tag_to_registry(lease="first")
    node.end_all_leases()
    node.pass_time(0.2)

    node.leave_tag_to_registry(lease="second")
    node.store_image()
    node.end_pulls()

    assert node.upstream.checked == []


# -- an image whose digest came from other nodes (the cluster) says nothing about the registry --


def test_a_pull_that_the_cluster_has_resolved_does_not_end_the_outage(node: WatchingNode) -> None:
    node.leave_tag_to_registry()
    node.upstream.go_down(TAG)

    node.pulls.record_resolution(TAG, TagResolution("outage"))
    node.store_image()
    node.end_pulls()

    assert node.upstream.registries.summary() == {REGISTRY: "unreachable"}  # means "down, and has never worked"


def test_a_pull_that_hangs_on_a_busy_node(node: WatchingNode) -> None:
    """A pull that hangs at the registry may seem to have its digest, and to wait for another pull's manifest.

    If the cluster then resolves its tag, the stored image must not end the outage.
    """
    node.upstream.result = CheckResult.SILENT
    node.leave_tag_to_registry()
    node.run_watcher(after_s=UNTIL_CHECK_S)
    node.wait_for_manifest()
    node.run_watcher(after_s=1)

    # containerd gives up on the registry, and asks the mirror again. Another pull has just created a lease, and since
    # leases name no image, the mirror can't tell to which of the two this request belongs.
    node.resolve(TAG, lease="of another pull")
    node.pulls.record_resolution(TAG, TagResolution("outage"))
    node.store_image()
    node.end_pulls()

    assert node.upstream.registries.is_down(TAG)


# -- a pull that waits for longer than a check may (`CHECK_TIMEOUT_S`) --


def test_a_very_long_wait_marks_the_registry_as_down_only_in_the_status(node: WatchingNode) -> None:
    """The registry hangs only for pulls that log in, so the check, which has no secret, gets a 401.

    The operator should see that. But without a failed check, the cluster must not resolve tags (`has_outage`), and
    pulls must not skip the registry (`hangs`).
    """
    registries = node.upstream.registries
    node.upstream.result = CheckResult.DENIES
    node.leave_tag_to_registry()
    node.run_watcher(after_s=CHECK_TIMEOUT_S - 1)
    assert registries.summary() == {REGISTRY: "up"}

    node.run_watcher(after_s=2)  # now a second past the time limit
    assert registries.summary() == {REGISTRY: "down"}
    assert not registries.health_of(TAG).has_outage(TAG, ANONYMOUS, node.clock())
    assert not registries.hangs(TAG)

    # A later pull works, while the first still hangs.
    registries.record_pull(TAG, began_at=node.clock())
    node.run_watcher(after_s=UNTIL_CHECK_S)
    assert registries.summary() == {REGISTRY: "up"}


@pytest.mark.parametrize(
    "begin_wait", [WatchingNode.wait_for_slot, WatchingNode.wait_for_manifest, WatchingNode.wait_for_verifier]
)
def test_a_long_wait_for_anything_but_the_registry_is_no_outage(
    node: WatchingNode, begin_wait: Callable[[WatchingNode], None]
) -> None:
    """The first two waits show in containerd. The verifier's does not, but there the check gets a digest."""
    node.leave_tag_to_registry()

    begin_wait(node)
    node.run_watcher(after_s=UNTIL_CHECK_S)
    node.run_watcher(after_s=CHECK_TIMEOUT_S)

    assert not node.upstream.registries.is_down(TAG)


# -- limits on what is watched --


def test_invented_names_do_not_displace_the_pull_of_a_tag_with_a_holder(node: WatchingNode) -> None:
    node.leave_tag_to_registry(has_holder=True)

    for number in range(600):  # more than the 512 pulls that are watched
        invented = ResolveRequest(parse_image_name(f"r{number}.test/app:v1"), node.clock())
        node.watcher.record_decline(invented, has_holder=False)
    node.run_watcher(after_s=UNTIL_CHECK_S)

    assert TAG in node.upstream.checked


def test_a_pull_whose_lease_is_left_behind_is_not_watched_for_ever(node: WatchingNode) -> None:
    node.leave_tag_to_registry(has_holder=False)
    next_update_in_s = node.watcher.update()
    assert next_update_in_s < ABANDONED_TIMEOUT_S  # the watcher wants to look at the pull again

    node.clock.now += ABANDONED_TIMEOUT_S + 1

    next_update_in_s = node.watcher.update()
    assert next_update_in_s > ABANDONED_TIMEOUT_S  # it has nothing left to watch
