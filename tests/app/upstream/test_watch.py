"""Which pulls cause a check, and which show that their registry works."""

from collections.abc import Iterator

import gevent
import pytest

from app.oci.key import Key, parse_image_name
from app.pulls.record import TagResolution
from app.pulls.resolve import ResolveRequest
from app.pulls.settings import ABANDONED_TIMEOUT_S
from app.upstream.health import ANONYMOUS, CHECK_TIMEOUT_S
from app.upstream.result import CheckResult
from app.upstream.watch import CHECK_DELAY_S, PullWatcher
from lab.fakes.upstream import FakeUpstream
from tests.app.pulls.scene import IMAGE, REGISTRY, TAG, PullScene


class WatchScene(PullScene):
    def __init__(self) -> None:
        super().__init__()
        self.upstream = FakeUpstream(clock=self.clock)
        self.watcher = PullWatcher(self.upstream.registries, self.clock)

    def watch(self, name: Key = TAG, lease: str | None = "own", *, has_holder: bool = True) -> None:
        """Begin a pull that the mirror has declined."""
        self.watcher.record_decline(self.start(name, lease), has_holder=has_holder)

    def run(self, seconds: float = CHECK_DELAY_S + 1) -> None:
        self.wait(seconds)
        self.watcher.update()
        gevent.idle()
        self.watcher.update()

    def end(self) -> None:
        self.store.pulls.clear()
        self.run()


@pytest.fixture
def scene() -> Iterator[WatchScene]:
    scene = WatchScene()
    yield scene
    scene.watcher.stop()
    scene.upstream.stop()


@pytest.mark.parametrize("waits_for", ["a slot", "a manifest"])
def test_a_healthy_registry_is_not_checked(scene: WatchScene, waits_for: str) -> None:
    """A pull whose lease shows that it only waits causes no check. Its image shows that the registry is up."""
    scene.watch()
    (scene.store.pulls["own"][1] if waits_for == "a slot" else scene.store.locked).add(IMAGE.digest)
    scene.run(20)
    scene.name()
    scene.end()
    assert scene.upstream.checked == []
    assert scene.upstream.registries.summary() == {REGISTRY: "up"}


@pytest.mark.parametrize("lease", ["own", None])
def test_a_pull_that_gets_no_digest(scene: WatchScene, lease: str | None) -> None:
    """One check finds out whether the registry fails, also for a client without a lease."""
    scene.upstream.result = CheckResult.DENIES
    scene.watch(lease=lease)
    scene.end()
    scene.run()
    assert scene.upstream.checked == [TAG]


@pytest.mark.parametrize("has_holder", [True, False])
def test_a_registry_that_hangs(scene: WatchScene, has_holder: bool) -> None:
    """containerd 1.x never comes back from it, so the wait causes a check."""
    scene.upstream.result = CheckResult.SILENT
    scene.watch(has_holder=has_holder)
    scene.run(CHECK_DELAY_S - 1)
    assert scene.upstream.checked == []
    scene.run(2)
    assert scene.upstream.checked == [TAG]
    assert scene.upstream.registries.hangs(TAG)


def test_a_digest_after_the_check(scene: WatchScene) -> None:
    """A slow pull is checked only once, and its success ends the outage that the check has found."""
    scene.upstream.result = CheckResult.SILENT
    scene.watch()
    scene.run()
    scene.run()
    assert (scene.upstream.checked, scene.upstream.registries.is_down(TAG)) == ([TAG], True)
    scene.name()
    scene.end()
    assert not scene.upstream.registries.is_down(TAG)


def test_a_wrong_secret_before_the_right_one(scene: WatchScene) -> None:
    """The pod has its image, so the refused request causes no check."""
    scene.watch()
    scene.store.pulls.clear()
    scene.wait(0.2)
    scene.watch(lease="second")
    scene.name()
    scene.end()
    assert scene.upstream.checked == []


def test_a_pull_that_the_cluster_resolves(scene: WatchScene) -> None:
    """Its image does not end the outage."""
    scene.watch()
    scene.upstream.go_down(TAG)
    scene.pulls.record_resolution(TAG, TagResolution("outage"))
    scene.name()
    scene.end()
    assert scene.upstream.registries.summary() == {REGISTRY: "unreachable"}


def test_invented_names_push_nothing_out(scene: WatchScene) -> None:
    """The pull of a tag that a node has gets its check, however many other names a tenant pulls."""
    scene.watch()
    for number in range(600):
        scene.watcher.record_decline(
            ResolveRequest(parse_image_name(f"r{number}.test/app:v1"), scene.clock()), has_holder=False
        )
    scene.run()
    assert TAG in scene.upstream.checked


def test_a_lease_that_is_left_behind(scene: WatchScene) -> None:
    """Its pull is not watched for ever."""
    scene.watch(has_holder=False)
    busy_s = scene.watcher.update()
    scene.clock.now += ABANDONED_TIMEOUT_S + 1
    assert scene.watcher.update() > ABANDONED_TIMEOUT_S > busy_s


def test_a_pull_that_hangs_on_a_busy_node(scene: WatchScene) -> None:
    """Its lease seems to await another pull's manifest. If the cluster resolves its tag, the outage still goes on."""
    scene.upstream.result = CheckResult.SILENT
    scene.watch()
    scene.run()
    scene.store.locked.add(IMAGE.digest)
    scene.run(1)
    scene.start(TAG, "of another pull")  # the request at the last entry, which may belong to the new lease too
    scene.pulls.record_resolution(TAG, TagResolution("outage"))
    scene.name()
    scene.end()
    assert scene.upstream.registries.is_down(TAG)


def test_a_registry_that_hangs_behind_its_login(scene: WatchScene) -> None:
    """A pull that waits very long shows the registry as down until a later pull works, but that resolves no tag."""
    registries = scene.upstream.registries
    scene.upstream.result = CheckResult.DENIES
    scene.watch()
    scene.run(CHECK_TIMEOUT_S - 1)
    assert registries.summary() == {REGISTRY: "up"}
    scene.run(2)
    assert registries.summary() == {REGISTRY: "down"}
    assert not registries.health_of(TAG).has_outage(TAG, ANONYMOUS, scene.clock())
    assert not registries.hangs(TAG)
    registries.record_pull(TAG, scene.clock())
    scene.run()
    assert registries.summary() == {REGISTRY: "up"}


@pytest.mark.parametrize("waits_for", ["a slot", "a manifest", "a verifier"])
def test_a_long_wait_that_is_no_hang(scene: WatchScene, waits_for: str) -> None:
    """The registry is not blamed if the lease shows another cause, or if the name's check has got a digest."""
    scene.watch()
    if waits_for != "a verifier":
        (scene.store.pulls["own"][1] if waits_for == "a slot" else scene.store.locked).add(IMAGE.digest)
    scene.run()
    scene.run(CHECK_TIMEOUT_S)
    assert not scene.upstream.registries.is_down(TAG)
