"""Tests for what the aggregator concludes from the reports of the pulling nodes.

A node that downloads from the registry reports a *sample*: so many bytes in so much time. From these, the aggregator
computes the *expected rate*, which is the speed that a node would get there. A node whose peers are too slow is *late*,
and the aggregator lets a few late nodes try the registry as *canaries*.
"""

from collections.abc import Callable

import pytest

from app.deadline.aggregator import RateAggregator
from app.deadline.messages import RateReport, RegistryRate
from app.deadline.settings import MAX_PAUSE_S, RATE_REPORT_PAUSE_S
from lab.fakes.clock import FakeClock

MB = 1_000_000
REGISTRY = "r"
#: A little more than the pause that a node must keep between two reports.
ROUND_S = RATE_REPORT_PAUSE_S + 0.001


def _sample_report(
    node: str, *, speed: float, seconds: float, number: int = 1, is_downloading: bool = True
) -> RateReport:
    return RateReport(
        node,
        REGISTRY,
        sample=number,
        received=int(speed * seconds),
        sample_ms=int(1000 * seconds),
        is_downloading=is_downloading,
    )


class ReportingNodes:
    """An aggregator, and nodes that report to it in rounds."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.aggregator = RateAggregator(self.clock)
        #: The expected rate just before the end of the latest `download`.
        self.rate_during_download = 0.0
        self._sample_number = 0

    def ask_for_expected_rate(self, node: str = "later") -> float:
        return self.aggregator.reply_to(RateReport(node, REGISTRY)).expected_rate

    def download(self, *speeds: float, seconds: float = 4.0) -> float:
        """Let one node for each speed download at the same time. Return the expected rate 10 s after their end."""
        self._sample_number += 1
        last_round = round(seconds / RATE_REPORT_PAUSE_S)
        for rounds in range(1, last_round + 1):
            self.clock.now += ROUND_S
            for index, speed in enumerate(speeds):
                report = _sample_report(
                    f"n{index}",
                    speed=speed,
                    seconds=rounds * RATE_REPORT_PAUSE_S,
                    number=self._sample_number,
                    is_downloading=rounds < last_round,
                )
                self.aggregator.reply_to(report)
            if rounds == last_round - 1:
                self.rate_during_download = self.ask_for_expected_rate()

        self.clock.now += 10
        return self.ask_for_expected_rate()

    def count_canaries(self, *, late_nodes: int, speed_of_each: Callable[[int], float], seconds: float) -> int:
        """Let nodes be late, and return how many become canaries. `speed_of_each` gets the number of canaries."""
        seconds_at_registry: dict[str, float] = {}  # for each canary
        for _ in range(round(seconds / RATE_REPORT_PAUSE_S)):
            self.clock.now += ROUND_S
            for canary in seconds_at_registry:
                seconds_at_registry[canary] += RATE_REPORT_PAUSE_S

            for node in (f"late{number}" for number in range(late_nodes)):
                if node in seconds_at_registry:
                    speed = speed_of_each(len(seconds_at_registry))
                    report = _sample_report(node, speed=speed, seconds=seconds_at_registry[node])
                else:
                    report = RateReport(node, REGISTRY, wanted_speed=5 * MB)
                if self.aggregator.reply_to(report).is_canary:
                    seconds_at_registry.setdefault(node, 0.0)
        return len(seconds_at_registry)


@pytest.fixture
def nodes() -> ReportingNodes:
    return ReportingNodes()


# -- the expected rate --


def test_without_a_sample_the_expected_rate_is_10_mb_per_second(nodes: ReportingNodes) -> None:
    assert nodes.download() == 10 * MB


def test_it_takes_three_slower_downloads_to_lower_the_expected_rate(nodes: ReportingNodes) -> None:
    nodes.download(20 * MB)

    rates = [nodes.download(2 * MB) for _ in range(3)]

    assert rates == pytest.approx([20 * MB, 20 * MB, 2 * MB], rel=0.01)


def test_short_downloads_do_not_lower_the_expected_rate(nodes: ReportingNodes) -> None:
    """A download of less than 2 s may be slow only because of its round trips."""
    nodes.download(20 * MB)

    rates = [nodes.download(8 * MB, seconds=1.2) for _ in range(5)]

    assert rates == pytest.approx([20 * MB] * 5, rel=0.01)


@pytest.mark.parametrize(
    ("speeds_mb", "during_mb", "afterwards_mb"),
    [
        pytest.param([5] * 4, 5, 20, id="shared uplink"),
        pytest.param([20, 20, 20, 2], 20, 20, id="fast registry"),
        pytest.param([2, 2], 20, 20, id="two slow nodes are too few to count"),
        pytest.param([2] * 3, 2, 6, id="slower registry"),
        pytest.param([1] * 20, 1, 20, id="many nodes"),
    ],
)
def test_the_expected_rate_is_what_concurrent_nodes_get_each_and_afterwards_what_they_got_together(
    nodes: ReportingNodes, speeds_mb: list[int], during_mb: int, afterwards_mb: int
) -> None:
    nodes.download(20 * MB)

    rate_afterwards = nodes.download(*(speed * MB for speed in speeds_mb))

    assert nodes.rate_during_download == pytest.approx(during_mb * MB, rel=0.05)
    assert rate_afterwards == pytest.approx(afterwards_mb * MB, rel=0.05)


@pytest.mark.parametrize(
    ("names", "apart_s", "expected_rate"),
    [
        pytest.param(["a", "b", "c"], 4, 3 * MB, id="three nodes"),
        pytest.param(["a", "b", "a"], 4, 20 * MB, id="only two different nodes"),
        pytest.param(["a", "b", "c"], 30, 20 * MB, id="too far apart"),
    ],
)
def test_three_slow_nodes_in_quick_succession_lower_the_expected_rate_to_the_best_of_theirs(
    nodes: ReportingNodes, names: list[str], apart_s: float, expected_rate: int
) -> None:
    nodes.download(20 * MB)

    for name, speed in zip(names, (3 * MB, 2 * MB, MB), strict=True):
        nodes.clock.now += apart_s
        nodes.aggregator.reply_to(_sample_report(name, speed=speed, seconds=3))
    nodes.clock.now += 0.5

    assert nodes.ask_for_expected_rate("late") == pytest.approx(expected_rate, rel=0.01)


def test_a_sample_that_ends_without_bytes_is_forgotten(nodes: ReportingNodes) -> None:
    """The registry has refused this download. `alone` is the measured rate for a single node."""
    running = RateReport("n1", REGISTRY, sample=1, received=3 * MB, sample_ms=9000, is_downloading=True)
    ended = RateReport("n1", REGISTRY, sample=1, received=0, sample_ms=9000)

    assert nodes.aggregator.reply_to(running).alone
    assert not nodes.aggregator.reply_to(ended).alone


# -- canaries --


@pytest.mark.parametrize(
    ("node_link", "shared_uplink", "expected_canaries"),
    [
        pytest.param(20 * MB, 16 * MB, 4, id="the uplink fills up"),
        pytest.param(20 * MB, 10_000 * MB, 100, id="wide uplink"),
        pytest.param(6 * MB, 10_000 * MB, 100, id="wide uplink, and a faster machine has pulled before"),
    ],
)
def test_late_nodes_follow_the_first_canary_only_until_the_downloads_become_too_slow(
    nodes: ReportingNodes, node_link: int, shared_uplink: int, expected_canaries: int
) -> None:
    nodes.download(20 * MB)

    canaries = nodes.count_canaries(
        late_nodes=100, speed_of_each=lambda count: min(node_link, shared_uplink / count), seconds=4
    )

    assert canaries == expected_canaries


@pytest.mark.parametrize(("wanted_speed", "follows"), [(5 * MB, True), (7 * MB, False)])
def test_a_node_follows_a_canary_only_if_its_certain_speed_is_enough(
    nodes: ReportingNodes, wanted_speed: int, follows: bool
) -> None:
    # The canary may have got 9 MB in this second, but its files show only 6.
    nodes.aggregator.reply_to(
        RateReport("canary", REGISTRY, sample=1, received=9 * MB, sample_ms=1000, unseen=3 * MB, wanted_speed=20 * MB)
    )
    nodes.clock.now += 1

    reply = nodes.aggregator.reply_to(RateReport("late", REGISTRY, wanted_speed=wanted_speed))

    assert reply.is_canary is follows


def test_a_canary_that_gets_nothing_is_replaced_after_some_seconds(nodes: ReportingNodes) -> None:
    nodes.download(20 * MB)

    assert nodes.count_canaries(late_nodes=100, speed_of_each=lambda _count: 0, seconds=6) == 2


# -- the load on the aggregator --


def test_thousands_of_nodes_are_counted_although_they_send_only_about_500_reports_a_second(
    nodes: ReportingNodes,
) -> None:
    next_report_at = {str(number): 0.0 for number in range(3000)}

    def report_when_due(seconds: int) -> list[RegistryRate]:
        replies = []
        for _ in range(10 * seconds):
            nodes.clock.now += 0.1
            for node, due_at in next_report_at.items():
                if due_at <= nodes.clock.now:
                    reply = nodes.aggregator.reply_to(RateReport(node, REGISTRY))
                    next_report_at[node] = nodes.clock.now + reply.pause_ms / 1000
                    replies.append(reply)
        return replies

    report_when_due(seconds=10)  # until the pauses have settled
    replies = report_when_due(seconds=20)

    assert len(replies) / 20 < 550
    assert replies[-1].nodes == 3000
    assert replies[-1].pause_ms <= 1000 * MAX_PAUSE_S
