"""Tests for `PullWatcher`: which pulls cause a check of their registry, and which show that it works.

The mirror does not see the registry's response to a tag. It goes by the pull's *lease* in containerd, which holds a
digest as soon as the tag is resolved. If a pull has no digest after `CHECK_DELAY_S`, the watcher starts a check.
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
        """Let the pull have its digest, but no download slot."""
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
        self.end_all_leases()
        self.run_watcher(UNTIL_CHECK_S)


@pytest.fixture
def node() -> Iterator[WatchingNode]:
    node = WatchingNode()
    yield node
    node.watcher.stop()
    node.upstream.stop()


@pytest.mark.parametrize("begin_wait", [WatchingNode.wait_for_slot, WatchingNode.wait_for_manifest])
def test_a_pull_that_only_waits_causes_no_check_and_its_image_shows_that_the_registry_is_up(
    node: WatchingNode, begin_wait: Callable[[WatchingNode], None]
) -> None:
    node.leave_tag_to_registry()

    begin_wait(node)
    node.run_watcher(20)
    node.store_image()
    node.end_pulls()

    assert node.upstream.checked == []
    assert node.upstream.registries.summary() == {REGISTRY: "up"}


@pytest.mark.parametrize("lease", ["own", None])
def test_a_pull_that_gets_no_digest_causes_one_check_with_or_without_a_lease(
    node: WatchingNode, lease: str | None
) -> None:
    node.upstream.result = CheckResult.DENIES
    node.leave_tag_to_registry(lease=lease)

    node.end_pulls()
    node.run_watcher(UNTIL_CHECK_S)  # must not check again

    assert node.upstream.checked == [TAG]


@pytest.mark.parametrize("has_holder", [True, False])
def test_a_pull_that_hangs_causes_a_check_after_a_delay(node: WatchingNode, has_holder: bool) -> None:
    """containerd 1.x never comes back to the mirror from a registry that hangs."""
    node.upstream.result = CheckResult.SILENT
    node.leave_tag_to_registry(has_holder=has_holder)
    node.run_watcher(CHECK_DELAY_S - 1)
    assert node.upstream.checked == []

    node.run_watcher(2)
    assert node.upstream.checked == [TAG]
    assert node.upstream.registries.hangs(TAG)


def test_a_slow_pull_is_checked_once_and_its_success_ends_the_outage(node: WatchingNode) -> None:
    node.upstream.result = CheckResult.SILENT
    node.leave_tag_to_registry()
    node.run_watcher(UNTIL_CHECK_S)
    node.run_watcher(UNTIL_CHECK_S)
    assert node.upstream.checked == [TAG]
    assert node.upstream.registries.is_down(TAG)

    node.store_image()
    node.end_pulls()

    assert not node.upstream.registries.is_down(TAG)


def test_a_refused_secret_causes_no_check_if_the_next_secret_of_the_pod_works(node: WatchingNode) -> None:
    node.leave_tag_to_registry(lease="first")
    node.end_all_leases()
    node.pass_time(0.2)

    node.leave_tag_to_registry(lease="second")
    node.store_image()
    node.end_pulls()

    assert node.upstream.checked == []


def test_a_pull_that_the_cluster_has_resolved_does_not_end_the_outage(node: WatchingNode) -> None:
    node.leave_tag_to_registry()
    node.upstream.go_down(TAG)

    node.pulls.record_resolution(TAG, TagResolution("outage"))
    node.store_image()
    node.end_pulls()

    assert node.upstream.registries.summary() == {REGISTRY: "unreachable"}


def test_a_pull_that_hangs_on_a_busy_node(node: WatchingNode) -> None:
    """The pull seems to await another pull's manifest. If the cluster resolves its tag, the outage still goes on."""
    node.upstream.result = CheckResult.SILENT
    node.leave_tag_to_registry()
    node.run_watcher(UNTIL_CHECK_S)
    node.wait_for_manifest()
    node.run_watcher(1)

    # The request at the last entry, which may belong to the new lease too.
    node.resolve(TAG, lease="of another pull")
    node.pulls.record_resolution(TAG, TagResolution("outage"))
    node.store_image()
    node.end_pulls()

    assert node.upstream.registries.is_down(TAG)


def test_a_very_long_wait_shows_the_registry_as_down_until_a_pull_works_but_resolves_no_tag(node: WatchingNode) -> None:
    """The registry hangs only behind its login, so the check without a secret gets its 401."""
    registries = node.upstream.registries
    node.upstream.result = CheckResult.DENIES
    node.leave_tag_to_registry()
    node.run_watcher(CHECK_TIMEOUT_S - 1)
    assert registries.summary() == {REGISTRY: "up"}

    node.run_watcher(2)
    assert registries.summary() == {REGISTRY: "down"}
    assert not registries.health_of(TAG).has_outage(TAG, ANONYMOUS, node.clock())
    assert not registries.hangs(TAG)

    registries.record_pull(TAG, node.clock())
    node.run_watcher(UNTIL_CHECK_S)
    assert registries.summary() == {REGISTRY: "up"}


@pytest.mark.parametrize(
    "begin_wait", [WatchingNode.wait_for_slot, WatchingNode.wait_for_manifest, WatchingNode.wait_for_verifier]
)
def test_a_long_wait_is_no_outage_if_it_has_another_cause_or_the_check_gets_a_digest(
    node: WatchingNode, begin_wait: Callable[[WatchingNode], None]
) -> None:
    node.leave_tag_to_registry()

    begin_wait(node)
    node.run_watcher(UNTIL_CHECK_S)
    node.run_watcher(CHECK_TIMEOUT_S)

    assert not node.upstream.registries.is_down(TAG)


def test_a_tag_that_a_node_has_gets_its_check_however_many_invented_names_are_pulled(node: WatchingNode) -> None:
    node.leave_tag_to_registry(has_holder=True)

    for number in range(600):
        invented = ResolveRequest(parse_image_name(f"r{number}.test/app:v1"), node.clock())
        node.watcher.record_decline(invented, has_holder=False)
    node.run_watcher(UNTIL_CHECK_S)

    assert TAG in node.upstream.checked


def test_a_pull_whose_lease_is_left_behind_is_not_watched_for_ever(node: WatchingNode) -> None:
    node.leave_tag_to_registry(has_holder=False)
    next_update_in_s = node.watcher.update()
    assert next_update_in_s < ABANDONED_TIMEOUT_S

    node.clock.now += ABANDONED_TIMEOUT_S + 1

    next_update_in_s = node.watcher.update()
    assert next_update_in_s > ABANDONED_TIMEOUT_S
