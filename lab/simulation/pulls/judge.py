"""Decides whether a seed has passed, and whether a run of many seeds has.

A *failure* must never happen: a wrong image, a pull that fails because of the mirrors, or an error in a mirror.
A *miss* only costs time or copies, or shows in the list of pulls. Some random seed always finds one, and a rule for
each would make the product unreadable. So a run limits how often misses happen, and only a gross one is a failure.

The yardstick is the *baseline*: the outcome of the same scenario without mirrors. The *promise* is what the product's
deadline guarantees: a pull takes at most twice its time in the baseline, plus 10 s. *Copies* count how often the
registry has sent the images, where the ideal is once for the whole cluster.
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
#: Pulls that begin within this time of each other compete for the registry, and so may overtake each other.
_TOGETHER_S = 3
#: The last pull may end this much later than its downloads explain: in a healthy cluster, and in a hindered one.
_HEALTHY_MARGIN_S = 3
_HINDERED_MARGIN_S = 15
#: The copies that a cluster without faults may need: usually, and if some hosts have a reason to use the registry.
_MAX_COPIES = 1.05
_MAX_COPIES_WITH_FALLBACKS = 2
#: Manifests and configs are not in `Scenario.size`, and may come from the registry more than once. This is their room.
_METADATA_BYTES = 50_000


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


def judge_outcome(outcome: Outcome, baseline: Outcome) -> Judgement:
    """Apply the limits that hold for every seed."""
    if outcome.errors:
        return Judgement(failures=outcome.errors)

    judgement = Judgement(
        failures=[*_failed_pulls(outcome, baseline), *wrong_digests(outcome)],
        misses=[(MissKind.LISTING, problem) for problem in wrong_listings(outcome)],
    )
    _judge_promise(outcome, baseline, judgement)
    _judge_last_pull(outcome, judgement)
    _judge_copies(outcome, judgement)
    return judgement


def _failed_pulls(outcome: Outcome, baseline: Outcome) -> Iterator[str]:
    """Yield the pulls that have failed more often because of the mirrors."""
    # Each peer that sends wrong bytes may cost one attempt.
    lying_peers = sum(fault.mishap is Mishap.LIE for fault in outcome.scenario.faults)
    for result, baseline_result in zip(outcome.pulls, baseline.pulls, strict=True):
        offline_failures = _count_offline_failures(outcome, result, baseline_result)
        if len(result.failures) > len(baseline_result.failures) + lying_peers + offline_failures:
            yield f"{result.pull} has failed: {result.failures}"


def _count_offline_failures(outcome: Outcome, result: PullResult, baseline_result: PullResult) -> int:
    """Count the attempts that have failed because the machine lost its network after the baseline's pull had ended.

    The mirrors are not to blame for these. A few milliseconds decide whether a reboot interrupts a pull, and so whether
    the pull is repeated during a later fault.
    """
    baseline_end_s = baseline_result.pull.at_s + baseline_result.seconds
    later_cuts = [
        fault
        for fault in outcome.applied_faults
        if fault.mishap is Mishap.CUT and fault.host == result.pull.host and fault.from_s > baseline_end_s
    ]
    failed_attempts = [attempt for attempt in result.attempts if attempt.ending is Ending.FAILED]
    return sum(cut.from_s <= attempt.began_s < cut.to_s for attempt in failed_attempts for cut in later_cuts)


def _judge_promise(outcome: Outcome, baseline: Outcome, judgement: Judgement) -> None:
    """Add a miss for each pull that takes longer than promised."""
    # A pull that the image verifier rejects spends its time in the kubelet's back-off, so it is no yardstick.
    yardsticks = [result for result in baseline.pulls if not result.pull.rejections]
    for result in _pulls_with_deadline(outcome):
        began_together = [other for other in yardsticks if abs(other.pull.at_s - result.pull.at_s) <= _TOGETHER_S]
        max_s = promised_s(without_s=max(other.seconds for other in began_together))
        if result.seconds <= max_s:
            continue

        # A pull may also queue behind an earlier one, so a miss is gross only in comparison with the slowest of all.
        gross_s = _GROSS_FACTOR * promised_s(without_s=max(other.seconds for other in yardsticks))
        is_gross = result.seconds > gross_s and not _has_fallen_back_with_wrong_secret(outcome, result.pull.host)
        text = f"{result.pull} takes {result.seconds:.1f} s, the promise is {max_s:.1f} s"
        judgement.add_miss(MissKind.TIME, text, is_gross=is_gross)


def _pulls_with_deadline(outcome: Outcome) -> Iterator[PullResult]:
    """Yield the pulls for which the promise can be tested."""
    scenario = outcome.scenario
    # A deadline needs the registry's speed, which the mirrors know once the first pull has ended. That only matters if
    # there are faults.
    speed_known_s = min(result.pull.at_s + result.seconds for result in outcome.pulls) if scenario.faults else 0.0
    faulty_hosts = {fault.host for fault in scenario.faults}

    for result in outcome.pulls:
        pull = result.pull
        # A fault of the pull's own host hits the baseline at another byte, so the two times can't be compared.
        # A fault that names no host may hit any.
        may_have_fault = pull.host in faulty_hosts or None in faulty_hosts
        # A failed attempt ends the deadline; see `DeadlineState.WAIVED`.
        has_deadline = scenario.hosts[pull.host].options.get("max_slowdown") != "off" and not result.failures
        if has_deadline and pull.at_s >= speed_known_s and not may_have_fault:
            yield result


def _has_fallen_back_with_wrong_secret(outcome: Outcome, host: int) -> bool:
    """Return whether an attempt of this host has got its digest, and has then failed with a wrong secret.

    The attempt with the next secret has no deadline. So it stays with a slow holder, and may keep containerd's download
    slots from the host's other pulls. Only the holder's speed limits that delay, so it is never more than a miss.
    """
    attempts = (attempt for result in outcome.pulls if result.pull.host == host for attempt in result.attempts)
    return any(attempt.image and attempt.ending is Ending.NEXT_SECRET for attempt in attempts)


def _judge_last_pull(outcome: Outcome, judgement: Judgement) -> None:
    """Add a miss if the last pull ends too long after the last fault has healed."""
    scenario = outcome.scenario

    # A tag that no node has must wait for the end of an outage, and for the kubelet's next attempt.
    outages = [fault for fault in scenario.registry_faults if fault.status != BREAKS_BODIES]
    retries_s = [outage.at_s + outage.for_s + BACK_OFF_S for outage in outages]
    healed_s = max([scenario.healed_s, *retries_s])

    # A healthy cluster must be about as fast as a single host. With faults, without shared downloads (`--herd false`)
    # or with an upload limit, it must only be as fast as without mirrors.
    options = scenario.hosts[0].options
    if scenario.troubles or "herd" in options or "upload_rate" in options:
        downloads_s = scenario.slowest_s + _HINDERED_MARGIN_S
    else:
        downloads_s = 2 * scenario.fastest_s + _HEALTHY_MARGIN_S

    max_s = healed_s + downloads_s
    last_s = max((result.pull.at_s + result.seconds for result in outcome.pulls), default=0)
    if last_s > max_s:
        text = f"the last pull ends after {last_s:.1f} s, the limit is {max_s:.1f} s"
        judgement.add_miss(MissKind.TIME, text, is_gross=last_s > _GROSS_FACTOR * max_s)


def _judge_copies(outcome: Outcome, judgement: Judgement) -> None:
    """Add a miss if the registry has sent layers more than once, although the hosts could have shared them."""
    scenario = outcome.scenario
    options = scenario.hosts[0].options
    if scenario.troubles or "herd" in options:
        return

    # An upload limit makes the peers slow, so one late host may try the registry, unless it has no deadline.
    is_throttled = "upload_rate" in options and options.get("max_slowdown") != "off"
    # A busy host may have no download slot for a layer that the others await from it. They then use the registry.
    may_fall_back = is_throttled or scenario.has_busy_hosts
    max_copies = _MAX_COPIES_WITH_FALLBACKS if may_fall_back else _MAX_COPIES
    max_copies += _METADATA_BYTES / scenario.size

    if outcome.copies > max_copies:
        text = f"the registry has sent {outcome.copies:.2f} copies without a fault, the limit is {max_copies:.2f}"
        judgement.add_miss(MissKind.COPIES, text, is_gross=outcome.copies > _GROSS_FACTOR * max_copies)
