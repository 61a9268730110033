"""The monitor counts the bytes of held requests, and records who has kept a pull waiting."""

import pytest

from app.pulls.monitor import PullMonitor
from app.source import Query
from tests.app.pulls.scene import IMAGE, MB, PullScene


class MonitoredScene(PullScene):
    """A pull that has requested its first layer."""

    def __init__(self) -> None:
        super().__init__()
        self.monitor = PullMonitor(self.pulls, self.clock)
        self.pull = self.begin()
        self.request(IMAGE.layers[0])
        self.layer = self.pull.parts[IMAGE.layers[0].digest]

    def record_request(self, request: Query) -> None:
        self.monitor.record_request(request)

    def update(self) -> None:
        self.monitor.tick()


def test_late_ticks_are_recorded() -> None:
    """The pull knows for how long its own mirror has stood still."""
    scene = MonitoredScene()
    with scene.monitor.track_wait(scene.pull, scene.layer, lambda: 0, lambda: 0):
        scene.wait(2)
        scene.clock.now += 3
        scene.wait(1)
    assert scene.pull.starved_s == pytest.approx(3)


@pytest.mark.parametrize(("unread", "unread_s"), [(0, 0), (MB, 2)])
def test_a_body_stands_still(unread: int, unread_s: float) -> None:
    """The pause counts as containerd's only if the mirror has more bytes ready."""
    scene = MonitoredScene()
    with scene.monitor.track_wait(scene.pull, scene.layer, lambda: MB, lambda: unread):
        scene.wait(2.2)
        assert scene.layer.from_peers == MB
    assert scene.pull.unread_s == pytest.approx(unread_s)
    assert not scene.monitor.waits_for_containerd(scene.pull)
