"""The judge of the seeds: what fails at once, and what counts towards a rate."""

from dataclasses import replace
from math import comb

import pytest

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.judge import Judgement, MissKind, SeedRun, judge_outcome, max_misses
from lab.simulation.pulls.scenario import (
    MB,
    NO_DEADLINE,
    Attempt,
    Ending,
    Fault,
    Host,
    Image,
    Listing,
    Mishap,
    Mistake,
    Outcome,
    Pull,
    PullResult,
    RegistryFault,
    Scenario,
    Suffering,
    with_broken_pod,
)
from lab.simulation.pulls.truth import wrong_digests

_IMAGE = Image("app", [10 * MB])
_HERD = Scenario([Host(link=12 * MB)] * 4, [_IMAGE], [Pull(host, "app") for host in range(4)], uplink=10 * MB)
_SLOW_HOLDER = replace(_HERD, pulls=[Pull(0, "app"), Pull(1, "app", 5)], faults=[Fault(Mishap.CRAWL, 4, 90, 0)])


def _outcome(scenario: Scenario, **last_pull: object) -> Outcome:
    """Return an outcome in which each pull takes a second, but the last one has these fields."""
    *others, last = (PullResult(pull, seconds=1) for pull in scenario.pulls)
    return Outcome(scenario, [*others, replace(last, **last_pull)])


def _judge(outcome: Outcome) -> tuple[set[MissKind], bool]:
    """Return the kinds of the misses, and whether the seed fails."""
    judgement = judge_outcome(outcome, _outcome(outcome.scenario))
    return {kind for kind, _ in judgement.misses}, bool(judgement.failures)


def test_a_broken_pod_must_get_no_image() -> None:
    """Its failed attempts don't count, but an image does."""
    scenario = with_broken_pod(_HERD, host=0, mistake=Mistake.MISSING_TAG)
    broken_pull = PullResult(scenario.broken_pulls[0], failures=["not found"])
    outcome = replace(_outcome(scenario), broken_pulls=[broken_pull])
    assert _judge(outcome) == (set(), False)

    broken_pull.attempts.append(Attempt("app:broken", began_s=1, image="app"))

    assert _judge(outcome) == (set(), True)


@pytest.mark.parametrize(
    ("scenario", "field", "limit", "kind"),
    [
        (_SLOW_HOLDER, "seconds", 12, MissKind.TIME),
        (_HERD, "seconds", 5, MissKind.TIME),
        (_HERD, "registry_bytes", 10.5 * MB, MissKind.COPIES),
    ],
)
def test_limits(scenario: Scenario, field: str, limit: float, kind: MissKind) -> None:
    """A value above its limit is a miss, and one above three times the limit also fails the seed."""
    results = [_judge(_outcome(scenario, **{field: factor * limit})) for factor in (1, 1.1, 3, 3.1)]
    assert results == [(set(), False), ({kind}, False), ({kind}, False), ({kind}, True)]


def test_a_wrong_listing() -> None:
    """A wrong list of pulls is only a miss."""
    outcome = replace(_outcome(_HERD), listings={0: Listing(entries=[], counted_failures=1)})
    assert _judge(outcome) == ({MissKind.LISTING}, False)


def test_failures() -> None:
    """A wrong image, a failed pull and an error in a mirror each fail the seed."""
    assert _judge(_outcome(_HERD, attempts=[Attempt("app", 0, image="other")])) == (set(), True)
    assert _judge(_outcome(_HERD, failures=["unexpected EOF"])) == (set(), True)
    assert _judge(replace(_outcome(_HERD), errors=["KeyError"])) == (set(), True)


@pytest.mark.parametrize(
    ("held", "away", "right"),
    [(["old", "new"], [], {"new"}), (["old", "new", "old"], [], {"old"}), (["old", "new"], [1], {"old", "new"})],
    ids=["moved", "moved back", "the new holder is away"],
)
def test_the_image_of_an_outage(held: list[str], away: list[int], right: set[str]) -> None:
    """Only the latest confirmation among the holders that can respond is right, and only after a failed request."""

    def pull(host: int, image: str, at_s: float) -> PullResult:
        attempt = Attempt("a.test/app:v1", at_s, resolved_s=at_s, ended_s=at_s, ending=Ending.DONE, image=image)
        if host == 3:
            attempt = replace(attempt, refused_s=at_s, is_resolved_by_mirror=True)
        return PullResult(Pull(host, "app", at_s, True), attempts=[attempt])

    pushed = [replace(_IMAGE, name=name, pushed_to="app", pushed_at_s=at_s) for at_s, name in enumerate(held)]
    scenario = replace(_HERD, images=[_IMAGE, *pushed], registry_faults=[RegistryFault(503, 20, 100)])
    earlier = [pull(host, image, host) for host, image in enumerate(held)]
    sufferings = [Suffering(Mishap.CRASH, host, 40) for host in away]
    for image in "old", "new", "never pushed":
        outcome = Outcome(scenario, [*earlier, pull(3, image, 50)], sufferings=sufferings)
        assert any(wrong_digests(outcome)) is (image not in right)
        outcome.pulls[-1].attempts[0].refused_s = float("inf")
        assert any(wrong_digests(outcome))


@pytest.mark.parametrize(("cut_at_s", "failures", "fails"), [(2, 1, False), (2, 2, True), (0.5, 1, True), (4, 1, True)])
def test_a_failure_without_a_network(cut_at_s: float, failures: int, fails: bool) -> None:
    """An attempt may fail only if its machine has lost its network since the pull without mirrors ended."""
    outcome = _outcome(_HERD, failures=["timeout"] * failures, attempts=[Attempt("app", 3, ending=Ending.FAILED)])
    outcome.sufferings.append(Suffering(Mishap.CUT, 3, cut_at_s))
    assert _judge(outcome) == (set(), fails)


@pytest.mark.parametrize(("image", "fails"), [("app", False), ("", True)])
def test_a_slow_pull_after_a_wrong_secret(image: str, fails: bool) -> None:
    """It is only a miss if the wrong secret has cost the deadline, which needs an attempt with a digest."""
    attempt = Attempt("app", 5, ending=Ending.NEXT_SECRET, image=image)
    assert _judge(_outcome(_SLOW_HOLDER, seconds=60, attempts=[attempt])) == ({MissKind.TIME}, fails)


@pytest.mark.parametrize("count", [200, 500, 1000])
def test_chances_of_a_run(count: int) -> None:
    """A run practically always passes if one seed in 200 misses, and nearly always fails if one in 20 does."""

    def chance_to_pass(rate: float) -> float:
        return sum(comb(count, k) * rate**k * (1 - rate) ** (count - k) for k in range(max_misses(count) + 1))

    assert chance_to_pass(0.005) > 0.999
    assert chance_to_pass(0.05) < 0.1


def test_a_run_counts_seeds_by_kind() -> None:
    """Several misses of a seed count once, each kind has its own limit, and one seed too many fails the run."""
    run = SeedRun(200)
    for seed in range(5):
        run.record(seed, Judgement(misses=[(MissKind.TIME, "a"), (MissKind.TIME, "b"), (MissKind.COPIES, "c")]))
    assert run.can_pass
    run.record(5, Judgement(misses=[(MissKind.TIME, "a")]))
    assert not run.can_pass
    assert "copies: missed in 5 of 6 seeds (83.3%), the limit is 5 of 200: [0, 1, 2, 3, 4]" in run.summary()


def test_one_failure_fails_a_run() -> None:
    """No rate applies to failures."""
    run = SeedRun(1000)
    run.record(7, Judgement(failures=["wrong image"]))
    assert not run.can_pass


@pytest.mark.parametrize(("scenario", "options"), [(_SLOW_HOLDER, NO_DEADLINE), (_HERD, {"herd": "false"})])
def test_changed_options(simulator: Simulator, scenario: Scenario, options: dict[str, str]) -> None:
    """The limits stay when the deadline or shared downloads are turned off, so a scenario that needs them fails."""
    assert not simulator.problems(simulator.run(scenario))
    assert simulator.judge(simulator.run_with_options(scenario, options)).failures
