"""Decides whether a simulated scenario has passed, and whether a run of many random ones (*seeds*) has.

In a scenario, some hosts pull images while faults hit them. Each host runs a *mirror*, which gets layers from the
other hosts if it can. The judge compares the outcome with the *baseline*: the same scenario, run without mirrors.

A *failure* must never happen, and fails the run at once:

- A mirror has raised an error, or a pull has got a wrong image.
- A pod has got an image that a working registry would refuse it, or with a secret whose grant is withdrawn.
- A pull has failed more often than in the baseline.
- In an outage or an air gap, a pull has failed although a running host had the right image.

A *miss* harms no pod, but shows that the mirrors have done worse than they should:

- Time. If other hosts send too slowly, a mirror's *deadline* sends the pull to the registry. Its aim, the *promise*, is
  at most twice the baseline's time plus 10 s. So a pull that takes 20 s without mirrors may take 50 s with them.
- Copies. The registry should send each layer once for the whole cluster, which is 1.0 *copies*. A layer that is in
  several repositories may be sent once for each.
- Listing. A mirror's list of pulls should agree with what has happened.

The mirrors act on estimates, so among thousands of seeds, a few always have a miss. Special code for each such case
would make the product unreadable. Instead, a run limits how often misses happen: of 1,000 seeds, 13 may have a miss of
each kind. Only a *gross* miss, of more than three times the limit, is a failure by itself.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum

from lab.simulation.pulls.scenario import (
    BACK_OFF_S,
    BREAKS_BODIES,
    Ending,
    Mishap,
    Outcome,
    PullResult,
    Scenario,
    promised_s,
)
from lab.simulation.pulls.truth import leaked_images, needless_refusals, wrong_digests, wrong_listings

#: The share of all seeds that may have a miss of one kind. `make seeds` prints the actual rates.
_MAX_MISS_RATE = 0.005
#: How often a run may fail by chance if a kind of miss has exactly that rate.
_MAX_FALSE_ALARM_RATE = 0.001
#: A miss is gross if it exceeds its limit by this factor. Rare seeds in which the image's only sources are extremely
#: slow take nearly twice the promised time, so a factor of 2 could fail long runs by chance.
_GROSS_FACTOR = 3

#: Pulls that begin within this time of each other compete for the registry, so any of them may end up the slowest.
_TOGETHER_S = 3
#: The last pull may end this much later than its downloads explain: in a healthy cluster, and in any other.
_HEALTHY_MARGIN_S = 3
_HINDERED_MARGIN_S = 15

#: The copies that a cluster without faults may need: usually, and if some hosts have a reason to use the registry.
_MAX_COPIES = 1.05
_MAX_COPIES_WITH_FALLBACKS = 2
#: The registry may send this much on top, for manifests and configs. `Scenario.size` counts only layers.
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


def judge_outcome(outcome: Outcome, baseline: Outcome) -> Judgement:
    """Return the failures and misses of one scenario. `baseline` is its outcome without mirrors."""
    if outcome.errors:
        return Judgement(failures=outcome.errors)

    judgement = Judgement(
        failures=[
            *_failed_pulls(outcome, baseline),
            *wrong_digests(outcome),
            *needless_refusals(outcome),
            *leaked_images(outcome),
        ],
        misses=[(MissKind.LISTING, problem) for problem in wrong_listings(outcome)],
    )
    _judge_promise(outcome, baseline, judgement)
    _judge_last_pull(outcome, judgement)
    _judge_copies(outcome, judgement)
    return judgement


# -- No pull fails because of the mirrors --


def _failed_pulls(outcome: Outcome, baseline: Outcome) -> Iterator[str]:
    """Yield a message for each pull that has failed more often than in the baseline, and has no excuse."""
    # containerd notices wrong bytes only at the end of a layer, so each mirror that sends some may cost one attempt.
    lying_mirrors = sum(fault.mishap is Mishap.MIRROR_CORRUPTS for fault in outcome.scenario.faults)

    for result, baseline_result in zip(outcome.pulls, baseline.pulls, strict=True):
        offline_failures = _count_offline_failures(outcome, result, baseline_result)
        max_failures = len(baseline_result.failures) + lying_mirrors + offline_failures
        if len(result.failures) > max_failures:
            yield f"{result.pull} has failed: {result.failures}"


def _count_offline_failures(outcome: Outcome, result: PullResult, baseline_result: PullResult) -> int:
    """Count the attempts that have failed in a loss of the network that the baseline's pull was early enough to escape.

    For example, a host reboots at 5.00 s, and has no network from 6 s on. Without mirrors, its pull ends at 4.99 s.
    With them, it would end at 5.01 s, so it is repeated after the reboot, and fails. That is bad luck, and no defect.
    """
    baseline_end_s = baseline_result.pull.at_s + baseline_result.seconds
    cuts = outcome.faults_of(result.pull.host, mishaps=[Mishap.NO_NETWORK])
    later_cuts = [cut for cut in cuts if cut.from_s > baseline_end_s]

    failed_attempts = [attempt for attempt in result.attempts if attempt.ending is Ending.FAILED]
    return sum(cut.from_s <= attempt.began_s < cut.to_s for attempt in failed_attempts for cut in later_cuts)


# -- Each pull keeps the promise --


def _judge_promise(outcome: Outcome, baseline: Outcome, judgement: Judgement) -> None:
    """Add a miss for each pull that takes longer than promised."""
    # A pull that an image verifier rejects spends its time in the kubelet's back-off, which says nothing about speed.
    baseline_results = [result for result in baseline.pulls if not result.pull.rejections]

    for result in _pulls_with_promise(outcome):
        competitors = [other for other in baseline_results if abs(other.pull.at_s - result.pull.at_s) <= _TOGETHER_S]
        max_s = promised_s(without_mirrors_s=max(other.seconds for other in competitors))
        if result.seconds <= max_s:
            continue

        # The pull may also have queued behind a much earlier one. So only the baseline's slowest pull of all is a safe
        # measure for a failure.
        slowest_baseline_s = max(other.seconds for other in baseline_results)
        is_far_too_slow = result.seconds > _GROSS_FACTOR * promised_s(without_mirrors_s=slowest_baseline_s)

        text = f"{result.pull} takes {result.seconds:.1f} s, the promise is {max_s:.1f} s"
        judgement.add_miss(MissKind.TIME, text, is_gross=is_far_too_slow)


def _pulls_with_promise(outcome: Outcome) -> Iterator[PullResult]:
    """Yield the pulls that must keep the promise, and whose time can be compared with the baseline."""
    scenario = outcome.scenario
    faulty_hosts = {fault.host for fault in scenario.faults}
    may_hit_any_host = None in faulty_hosts

    # To notice that a fault has made another host slower than the registry, a mirror must know the registry's speed.
    # The cluster learns that from its first pull.
    speed_known_s = min(result.pull.at_s + result.seconds for result in outcome.pulls) if scenario.faults else 0.0

    for result in outcome.pulls:
        pull = result.pull
        # A fault of the pull's own host interrupts the two runs at different bytes, so their times are unrelated.
        is_comparable = pull.host not in faulty_hosts and not may_hit_any_host
        # After a failed attempt, a mirror no longer trusts the registry to be the way out; see `DeadlineState.WAIVED`.
        has_deadline = scenario.hosts[pull.host].has_deadline and not result.failures
        if is_comparable and has_deadline and pull.at_s >= speed_known_s:
            yield result


# -- The last pull ends soon after the last fault --


def _judge_last_pull(outcome: Outcome, judgement: Judgement) -> None:
    """Add a miss if the last pull ends too late. This also covers the pulls to which the promise does not apply."""
    max_s = _last_obstacle_s(outcome.scenario) + _max_download_s(outcome.scenario)
    # A pod that was deleted after its failures has no end. The rules for failures judge it.
    awaited = [result for result in outcome.pulls if len(result.failures) < result.pull.max_failures]
    last_s = max((result.pull.at_s + result.seconds for result in awaited), default=0)
    if last_s > max_s:
        text = f"the last pull ends after {last_s:.1f} s, the limit is {max_s:.1f} s"
        judgement.add_miss(MissKind.TIME, text, is_gross=last_s > _GROSS_FACTOR * max_s)


def _last_obstacle_s(scenario: Scenario) -> float:
    """Return the time from which all pulls can run undisturbed."""
    # A tag that no host has must wait for the end of the registry's outage, and then for the kubelet's next attempt.
    outages = [fault for fault in scenario.registry_faults if fault.status != BREAKS_BODIES]
    retries_at_s = [outage.at_s + outage.for_s + BACK_OFF_S for outage in outages]
    return max([scenario.healed_s, *retries_at_s])


def _max_download_s(scenario: Scenario) -> float:
    """Return how long all hosts together may need for their images, once nothing disturbs them."""
    typical_host = scenario.hosts[0]  # a seed gives the options below to all hosts or to none
    is_healthy = not scenario.troubles and typical_host.shares_downloads and not typical_host.has_upload_limit

    # A healthy cluster may take twice as long as a single download. Any other must only keep up with separate ones.
    if is_healthy:
        return 2 * scenario.single_host_s + _HEALTHY_MARGIN_S
    return scenario.one_by_one_s + _HINDERED_MARGIN_S


# -- Without faults, the registry sends each layer once --


def _judge_copies(outcome: Outcome, judgement: Judgement) -> None:
    """Add a miss if the registry has sent layers more than once, although the hosts could have shared them."""
    scenario = outcome.scenario
    typical_host = scenario.hosts[0]
    if scenario.troubles or not typical_host.shares_downloads:
        return

    # There are two good reasons for a second copy. An upload limit makes the other hosts slow, so a deadline may send a
    # pull to the registry. And a host with many pulls may be too busy to begin a layer that the others await from it.
    may_run_late = typical_host.has_upload_limit and typical_host.has_deadline
    may_fall_back = may_run_late or scenario.has_busy_hosts
    max_copies = _MAX_COPIES_WITH_FALLBACKS if may_fall_back else _MAX_COPIES
    max_copies *= scenario.size_by_repository / scenario.size
    max_copies += _METADATA_BYTES / scenario.size

    if outcome.copies > max_copies:
        text = f"the registry has sent {outcome.copies:.2f} copies without a fault, the limit is {max_copies:.2f}"
        judgement.add_miss(MissKind.COPIES, text, is_gross=outcome.copies > _GROSS_FACTOR * max_copies)


# -- In a run of many seeds, misses are rare --


class SeedRun:
    """Counts the failures and misses in a run of `count` seeds."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._max_misses = max_misses(count)
        self._judged_count = 0
        self._failed_seeds: list[int] = []
        self._seeds_by_miss: dict[MissKind, list[int]] = {kind: [] for kind in MissKind}

    def record(self, seed: int, judgement: Judgement) -> None:
        """Count a seed once for each kind of miss, since one cause often delays several pulls."""
        self._judged_count += 1
        if judgement.failures:
            self._failed_seeds.append(seed)
        for kind in {kind for kind, _ in judgement.misses}:
            self._seeds_by_miss[kind].append(seed)

    @property
    def can_pass(self) -> bool:
        are_misses_rare = all(len(seeds) <= self._max_misses for seeds in self._seeds_by_miss.values())
        return are_misses_rare and not self._failed_seeds

    def summary(self) -> Iterator[str]:
        """Yield a line with the rate and the seeds of each kind of miss, and one with the failed seeds."""
        for kind, seeds in self._seeds_by_miss.items():
            rate = f"{len(seeds)} of {self._judged_count} seeds ({len(seeds) / self._judged_count:.1%})"
            yield f"{kind.value}: missed in {rate}, the limit is {self._max_misses} of {self._count}: {seeds}"
        yield f"failed seeds: {self._failed_seeds}"


def max_misses(count: int) -> int:
    """Return how many of `count` seeds may have a miss of one kind.

    At the allowed rate, 1,000 seeds have 5 misses on average, but often 6 or 8. So the limit is the smallest number
    that chance exceeds in at most one run of 1,000, which is 13. The distribution is binomial.
    """
    misses = 0
    chance_of_exactly = (1 - _MAX_MISS_RATE) ** count
    chance_of_more = 1 - chance_of_exactly
    while chance_of_more > _MAX_FALSE_ALARM_RATE:
        # This factor leads from one term of the binomial distribution to the next.
        chance_of_exactly *= (count - misses) / (misses + 1) * _MAX_MISS_RATE / (1 - _MAX_MISS_RATE)
        chance_of_more -= chance_of_exactly
        misses += 1
    return misses
