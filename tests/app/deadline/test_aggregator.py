"""What the aggregator concludes from the nodes' reports."""

from collections.abc import Callable
from math import inf

import pytest

from app.deadline.aggregator import RateAggregator
from app.deadline.messages import RateReport, RegistryRate
from app.deadline.peak_speed import PeakSpeed
from app.deadline.samples import SpeedSample
from app.deadline.settings import MAX_PAUSE_S, RATE_REPORT_PAUSE_S
from lab.fakes.clock import FakeClock

MB = 1_000_000


class Board:
    def __init__(self) -> None:
        self.clock = FakeClock()
        self.speeds = RateAggregator(self.clock)
        self._samples = 0

    def download(self, *speeds: float, seconds: float = 4.0, waiting: int = 0) -> RegistryRate:
        """Let one node for each speed download at the same time. Return the reply to a node that pulls later."""
        self._samples += 1
        steps = round(seconds / RATE_REPORT_PAUSE_S)
        for step in range(1, steps + 1):
            self.clock.now += RATE_REPORT_PAUSE_S + 0.001
            for node, speed in enumerate(speeds):
                figures = (
                    self._samples,
                    int(speed * step * RATE_REPORT_PAUSE_S),
                    int(1000 * step * RATE_REPORT_PAUSE_S),
                )
                self.speeds.reply_to(RateReport(f"n{node}", "r", *figures, is_downloading=step < steps))
            for node in range(waiting):
                self.speeds.reply_to(RateReport(f"child{node}", "r"))
            if step == steps - 1:
                self.during = self.speeds.reply_to(RateReport("later", "r"))
        self.clock.now += 10
        return self.speeds.reply_to(RateReport("later", "r"))

    def late(self, nodes: int, speed: Callable[[int], float], seconds: float) -> int:
        """Let nodes be late. `speed` returns what each of so many canaries gets. Return the number of canaries."""
        sample_s: dict[int, float] = {}
        for _ in range(round(seconds / RATE_REPORT_PAUSE_S)):
            self.clock.now += RATE_REPORT_PAUSE_S + 0.001
            sample_s = {node: each + RATE_REPORT_PAUSE_S for node, each in sample_s.items()}
            for node in range(nodes):
                report = RateReport(f"late{node}", "r", wanted_speed=5 * MB)
                if node in sample_s:
                    figures = 1, int(speed(len(sample_s)) * sample_s[node]), int(1000 * sample_s[node])
                    report = RateReport(report.node, "r", *figures, is_downloading=True)
                if self.speeds.reply_to(report).is_canary:
                    sample_s.setdefault(node, 0.0)
        return len(sample_s)


@pytest.fixture
def board() -> Board:
    return Board()


def test_nothing_is_known(board: Board) -> None:
    """Without a measurement the expected rate is 10 MB/s."""
    assert board.download().expected_rate == 10 * MB


def test_one_slow_download_does_not_lower_the_expected_rate(board: Board) -> None:
    """The expected rate is the highest of the latest speeds. It takes three slower downloads to replace it."""
    board.download(20 * MB)
    assert [board.download(2 * MB).expected_rate for _ in range(3)] == pytest.approx(
        [20 * MB, 20 * MB, 2 * MB], rel=0.01
    )


def test_short_downloads_do_not_lower_the_expected_rate(board: Board) -> None:
    """A download of less than 2 s may be slow only because of its round trips."""
    board.download(20 * MB)
    assert [board.download(8 * MB, seconds=1.2).expected_rate for _ in range(5)] == pytest.approx(
        [20 * MB] * 5, rel=0.01
    )


@pytest.mark.parametrize(
    ("speeds", "during", "after"),
    [([5] * 4, 5, 20), ([20, 20, 20, 2], 20, 20), ([2, 2], 20, 20), ([2] * 3, 2, 6), ([1] * 20, 1, 20)],
    ids=["shared uplink", "fast registry", "two slow nodes", "slower registry", "many nodes"],
)
def test_nodes_that_download_together(board: Board, speeds: list[int], during: int, after: int) -> None:
    """While several nodes download, the expected rate is what they get. Later, one node may get all of it."""
    board.download(20 * MB)
    later = board.download(*(each * MB for each in speeds))
    assert (board.during.expected_rate, later.expected_rate) == pytest.approx((during * MB, after * MB), rel=0.05)


@pytest.mark.parametrize(("nodes", "apart_s", "expected_rate"), [("abc", 4, 3), ("aba", 4, 20), ("abc", 30, 20)])
def test_nodes_that_download_one_after_another(board: Board, nodes: str, apart_s: float, expected_rate: int) -> None:
    """Three slow nodes within a short time lower the expected rate to the fastest one's, even if two have ended."""
    board.download(20 * MB)
    for node, speed in zip(nodes, (3 * MB, 2 * MB, MB), strict=True):
        board.clock.now += apart_s
        board.speeds.reply_to(RateReport(node, "r", 1, 3 * speed, 3000, is_downloading=True))
    board.clock.now += 0.5
    assert board.speeds.reply_to(RateReport("late", "r")).expected_rate == pytest.approx(expected_rate * MB, rel=0.01)


@pytest.mark.parametrize(
    ("link", "uplink", "canaries"),
    [(20, 16, 4), (20, 10_000, 100), (6, 10_000, 100)],
    ids=["full", "open", "open, and a larger machine has pulled before"],
)
def test_canaries(board: Board, link: int, uplink: int, canaries: int) -> None:
    """Of a hundred late nodes, one tries the registry. Others follow only until that makes the downloads too slow."""
    board.download(20 * MB)
    assert board.late(100, lambda canaries: min(link, uplink / canaries) * MB, seconds=4) == canaries


@pytest.mark.parametrize(("wanted_speed", "follows"), [(5 * MB, True), (7 * MB, False)])
def test_each_node_has_its_own_reason_to_follow(board: Board, wanted_speed: int, follows: bool) -> None:
    """A canary has surely got 6 MB/s, and perhaps 9. Only a node for which 6 is enough follows it."""
    board.speeds.reply_to(RateReport("canary", "r", 1, 9 * MB, 1000, unseen=3 * MB, wanted_speed=20 * MB))
    board.clock.now += 1
    assert board.speeds.reply_to(RateReport("late", "r", wanted_speed=wanted_speed)).is_canary is follows


def test_canaries_without_a_way_to_the_registry(board: Board) -> None:
    """Canaries that get nothing make room for others."""
    board.download(20 * MB)
    assert board.late(100, lambda _canaries: 0, seconds=6) == 2


def test_peak_speed() -> None:
    """A node's best speed limits its expected rate, but only after it has tried the registry, and not for ever."""
    peak_speed = PeakSpeed()
    for second, received in enumerate((0, 50 * MB, 60 * MB)):
        peak_speed.record_total(second, received)
    peak_speed.record_sample("r", SpeedSample(0, 0.0, 3.0, written_bytes=1000))
    assert peak_speed.max_expected_rate("r", 3) == inf
    peak_speed.record_sample("r", SpeedSample(1, 0.0, 3.0, written_bytes=30 * MB))
    assert peak_speed.max_expected_rate("r", 3) == pytest.approx(50 * MB, rel=0.1)
    assert peak_speed.max_expected_rate("other", 3) == peak_speed.max_expected_rate("r", 7200) == inf


def test_a_refused_download_is_no_measurement(board: Board) -> None:
    """A sample that ends without bytes is forgotten."""
    assert board.speeds.reply_to(RateReport("n1", "r", 1, 3 * MB, 9000, is_downloading=True)).alone
    assert not board.speeds.reply_to(RateReport("n1", "r", 1, 0, 9000)).alone


def test_reports_are_bounded(board: Board) -> None:
    """Thousands of pulling nodes are counted, although they send only 500 reports a second together."""
    due_at, reports = dict.fromkeys(range(3000), 0.0), 0
    for step in range(300):
        board.clock.now += 0.1
        for node in [node for node, at in due_at.items() if at <= board.clock.now]:
            reply = board.speeds.reply_to(RateReport(str(node), "r"))
            due_at[node] = board.clock.now + reply.pause_ms / 1000
            reports += step >= 100
    assert reports / 20 < 550
    assert reply.nodes == 3000
    assert reply.pause_ms <= 1000 * MAX_PAUSE_S
