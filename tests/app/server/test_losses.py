"""When lost workers are a finding, and when the master gives up."""

import signal
from dataclasses import dataclass, field

import pytest

from app.server.losses import WorkerEnd, WorkerLosses
from app.server.watchdog import WATCHDOG_TIMEOUT_S

KILLED = WorkerEnd(-signal.SIGKILL, has_served=True, was_frozen=False)
FROZEN = WorkerEnd(-signal.SIGKILL, has_served=True, was_frozen=True)


@dataclass
class History:
    """A master's losses, with a clock that the test moves."""

    now: float = 0.0
    losses: WorkerLosses = field(init=False)

    def __post_init__(self) -> None:
        self.losses = WorkerLosses(lambda: self.now)

    def lose(self, count: int, end: WorkerEnd = KILLED, *, interval_s: float = 1) -> WorkerLosses:
        for _ in range(count):
            self.now += interval_s
            self.losses.record(end)
        return self.losses


@pytest.mark.parametrize("count", [0, 1, 2])
def test_few_losses_are_no_fault(count: int) -> None:
    """Up to two losses give no finding, and the master goes on."""
    losses = History().lose(count)

    assert losses.problem == ""
    assert losses.why_give_up() is None


@pytest.mark.parametrize(
    ("end", "words"),
    [
        (KILLED, "got SIGKILL, perhaps for lack of memory"),
        (FROZEN, "was killed because it stood still"),
        (WorkerEnd(-signal.SIGSEGV, has_served=True, was_frozen=False), "got signal 11 (Segmentation fault)"),
        (WorkerEnd(1, has_served=True, was_frozen=False), "exited with code 1"),
    ],
    ids=["kill", "watchdog", "crash", "exit"],
)
def test_third_loss_is_reported_with_its_cause(end: WorkerEnd, words: str) -> None:
    """The finding has the number of losses, and the cause of the last one."""
    history = History()
    history.lose(2)

    assert history.lose(1, end).problem == f"3 workers have ended in the last hour, and the last one {words}"


def test_finding_ends_after_an_hour() -> None:
    """A loss counts for an hour."""
    history = History()
    losses = history.lose(3, interval_s=1000)
    assert losses.problem

    history.now = 1000 + 3600

    assert losses.problem == ""


def test_count_is_limited() -> None:
    """If older losses were forgotten, the finding does not claim an exact number."""
    assert History().lose(500, interval_s=6).problem.startswith("at least 100 workers")


@pytest.mark.parametrize(
    ("number", "gives_up"),
    [(signal.SIGKILL, True), (signal.SIGSEGV, True), (signal.SIGTERM, False), (signal.SIGINT, False)],
)
def test_death_during_the_start(number: signal.Signals, gives_up: bool) -> None:
    """The master gives up if a worker is killed before it serves, but not if it was asked to stop."""
    losses = History().lose(1, WorkerEnd(-number, has_served=False, was_frozen=False))

    assert (losses.why_give_up() is not None) == gives_up


def test_burst_of_losses() -> None:
    """The master gives up at the tenth loss in quick succession."""
    history = History()
    assert history.lose(9).why_give_up() is None

    assert "10 workers have ended within 45 s" in str(history.lose(1).why_give_up())


def test_watchdog_alone_never_ends_the_master() -> None:
    """The master goes on even if each worker freezes as soon as it serves."""
    assert History().lose(50, FROZEN, interval_s=WATCHDOG_TIMEOUT_S).why_give_up() is None
