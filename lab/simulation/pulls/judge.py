"""Decides whether a seed has passed, and whether a run of many seeds has.

A *failure* must never happen: a wrong image, a pull that fails because of the mirrors, or an error in a mirror.
A *miss* only costs time or copies, or shows in the list of pulls. Some random seed always finds one, and a rule for
each would make the product unreadable. So a run limits how often misses happen, and only a gross one is a failure.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum

from lab.simulation.pulls.scenario import BACK_OFF_S, BREAKS_BODIES, Ending, Mishap, Outcome, PullResult, promised_s
from lab.simulation.pulls.truth import wrong_digests, wrong_listings

#: The share of all seeds that may have a miss of one kind. CONTRIBUTING.md has the measured rates.
_MAX_MISS_RATE = 0.005
#: How often a run may fail by chance if a kind of miss has exactly that rate.
_MAX_FALSE_ALARM_RATE = 0.001
#: A time or a number of copies is a failure if it exceeds its limit by this factor. Rare seeds with crawling holders
#: take nearly twice the promised time, so a factor of 2 could fail long runs by chance.
_GROSS_FACTOR = 3


class MissKind(Enum):
    TIME = "time"
    COPIES = "copies"
    LISTING = "list of pulls"


@dataclass
class Judgement:
    """What was wrong in one scenario."""

    failures: list[str] = field(default_factory=list)
    misses: list[tuple[MissKind, str]] = field(default_factory=list)

    def add_miss(self, kind: MissKind, text: str, *, is_gross: bool) -> None:
        self.misses.append((kind, text))
        if is_gross:
            self.failures.append(f"{kind.value}: more than {_GROSS_FACTOR} times the limit")


class SeedRun:
    """Counts the failures and misses in a run of `count` seeds."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._max_misses = max_misses(count)
        self._judged = 0
        self._failed: list[int] = []
        self._missed: dict[MissKind, list[int]] = {kind: [] for kind in MissKind}

    def record(self, seed: int, judgement: Judgement) -> None:
        """Count a seed once for each kind of miss, since one cause often delays several pulls."""
        self._judged += 1
        if judgement.failures:
            self._failed.append(seed)
        for kind in {kind for kind, _ in judgement.misses}:
            self._missed[kind].append(seed)

    @property
    def can_pass(self) -> bool:
        return not self._failed and all(len(seeds) <= self._max_misses for seeds in self._missed.values())

    def summary(self) -> Iterator[str]:
        """Yield a line with the rate and the seeds of each kind of miss, and one with the failed seeds."""
        for kind, seeds in self._missed.items():
            rate = f"{len(seeds)} of {self._judged} seeds ({len(seeds) / self._judged:.1%})"
            yield f"{kind.value}: missed in {rate}, the limit is {self._max_misses} of {self._count}: {seeds}"
        yield f"failed seeds: {self._failed}"


def max_misses(count: int) -> int:
    """Return how many of `count` seeds may have a miss of one kind.

    Seeds are independent, so the number of misses has a binomial distribution, and this is its upper quantile.
    With a fixed share as the limit, short runs would often fail by chance.
    """
    misses = 0
    chance_of_exactly = (1 - _MAX_MISS_RATE) ** count
    chance_of_more = 1 - chance_of_exactly
    while chance_of_more > _MAX_FALSE_ALARM_RATE:
        chance_of_exactly *= (count - misses) / (misses + 1) * _MAX_MISS_RATE / (1 - _MAX_MISS_RATE)
        chance_of_more -= chance_of_exactly
        misses += 1
    return misses


def judge_outcome(outcome: Outcome, without: Outcome) -> Judgement:
    """Apply the limits that hold for every seed. `without` is the outcome of the same scenario without mirrors."""
    if outcome.errors:
        return Judgement(outcome.errors)
    judgement = Judgement(
        failures=[*_failed_pulls(outcome, without), *wrong_digests(outcome)],
        misses=[(MissKind.LISTING, each) for each in wrong_listings(outcome)],
    )
    _judge_promise(outcome, without, judgement)
    _judge_last_pull(outcome, judgement)
    _judge_copies(outcome, judgement)
    return judgement


def _failed_pulls(outcome: Outcome, without: Outcome) -> Iterator[str]:
    """Yield the failures that the mirrors have caused. A peer that sends wrong bytes may cost one attempt."""
    lies = sum(fault.mishap is Mishap.LIE for fault in outcome.scenario.faults)
    for own, other in zip(outcome.pulls, without.pulls, strict=True):
        if len(own.failures) > len(other.failures) + lies + _offline_failures(outcome, own, other):
            yield f"{own.pull} has failed: {own.failures}"


def _offline_failures(outcome: Outcome, own: PullResult, without: PullResult) -> int:
    """Count the failed attempts that began on a machine without a network, which the pull `without` never met.

    A few milliseconds decide whether a reboot interrupts a pull, and so whether it is repeated in the next fault.
    """
    cuts = [it for it in outcome.sufferings if it.mishap is Mishap.CUT and it.host == own.pull.host]
    later = [it for it in cuts if it.from_s > without.pull.at_s + without.seconds]
    failed = [it for it in own.attempts if it.ending is Ending.FAILED]
    return sum(cut.from_s <= attempt.began_s < cut.to_s for attempt in failed for cut in later)


def _judge_promise(outcome: Outcome, without: Outcome, judgement: Judgement) -> None:
    """Add the pulls that break the promise of the deadline: twice the time without mirrors, plus 10 s.

    Pulls that begin together may overtake each other, so the slowest of them counts. A pull may also queue behind an
    earlier one, so a miss is gross only in comparison with the slowest pull of all.
    """
    accepted = [it for it in without.pulls if not it.pull.rejections]
    for own in _pulls_with_deadline(outcome):
        max_s = promised_s(max(it.seconds for it in accepted if abs(it.pull.at_s - own.pull.at_s) <= 3))
        if own.seconds > max_s:
            gross_s = _GROSS_FACTOR * promised_s(max(it.seconds for it in accepted))
            is_gross = own.seconds > gross_s and not _has_fallen_back_with_wrong_secret(outcome, own.pull.host)
            text = f"{own.pull} takes {own.seconds:.1f} s, the promise is {max_s:.1f} s"
            judgement.add_miss(MissKind.TIME, text, is_gross=is_gross)


def _pulls_with_deadline(outcome: Outcome) -> Iterator[PullResult]:
    """Yield the pulls for which the promise can be tested.

    A fault of the host itself would hit its pull at another byte. And there is no deadline before the registry's speed
    is known, or after a failed attempt; see `DeadlineState.WAIVED`.
    """
    scenario = outcome.scenario
    known_s = min(own.pull.at_s + own.seconds for own in outcome.pulls) if scenario.faults else 0.0
    faulty = {fault.host for fault in scenario.faults}
    for own in outcome.pulls:
        has_deadline = scenario.hosts[own.pull.host].options.get("max_slowdown") != "off"
        if has_deadline and own.pull.at_s >= known_s and faulty.isdisjoint({None, own.pull.host}) and not own.failures:
            yield own


def _has_fallen_back_with_wrong_secret(outcome: Outcome, host: int) -> bool:
    """Return whether an attempt of this host has got its digest, and has then failed with a wrong secret.

    The attempt with the next secret has no deadline, and may keep the download slots from the host's other pulls.
    Only the slow peer limits that delay, so it counts as a miss however long it is.
    """
    attempts = (attempt for each in outcome.pulls if each.pull.host == host for attempt in each.attempts)
    return any(each.image and each.ending is Ending.NEXT_SECRET for each in attempts)


def _judge_last_pull(outcome: Outcome, judgement: Judgement) -> None:
    """Add a miss if the cluster is much slower than a single host, or after faults, than without mirrors."""
    scenario = outcome.scenario
    # Hosts that share no downloads, or wait for upload slots, are slower.
    is_limited = bool({"herd", "upload_rate"} & scenario.hosts[0].options.keys())
    pulls_s = scenario.slowest_s + 15 if scenario.troubles or is_limited else 2 * scenario.fastest_s + 3
    # A tag that no node has must wait for the end of an outage, and for the kubelet's next attempt.
    retries_s = [it.at_s + it.for_s + BACK_OFF_S for it in scenario.registry_faults if it.status != BREAKS_BODIES]
    max_s = max([scenario.healed_s, *retries_s]) + pulls_s
    last_s = max((each.pull.at_s + each.seconds for each in outcome.pulls), default=0)
    if last_s > max_s:
        text = f"the last pull ends after {last_s:.1f} s, the limit is {max_s:.1f} s"
        judgement.add_miss(MissKind.TIME, text, is_gross=last_s > _GROSS_FACTOR * max_s)


def _judge_copies(outcome: Outcome, judgement: Judgement) -> None:
    """Add a miss if the registry has sent layers more than once, although there was no fault or change."""
    scenario = outcome.scenario
    options = scenario.hosts[0].options
    # An upload limit makes the peers slow, so a canary may leave. Without a deadline, it must cost no copy.
    is_throttled = "upload_rate" in options and options.get("max_slowdown") != "off"
    # A busy root may have no download slot for a layer. Its children then stop waiting, and use the registry.
    # Manifests and configs are not in `size`, and may come from the registry more than once.
    max_copies = (2 if is_throttled or scenario.has_busy_hosts else 1.05) + 50_000 / scenario.size
    if "herd" not in options and not scenario.troubles and outcome.copies > max_copies:
        text = f"the registry has sent {outcome.copies:.2f} copies without a fault, the limit is {max_copies:.2f}"
        judgement.add_miss(MissKind.COPIES, text, is_gross=outcome.copies > _GROSS_FACTOR * max_copies)
