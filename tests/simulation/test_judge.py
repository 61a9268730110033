"""Tests for the judge of the simulation's random scenarios, `lab/simulation/pulls/judge.py` and `truth/`.

A *seed* chooses a random cluster with pulls and faults. Nobody writes assertions for it, so the judge compares its
outcome with the *baseline*: the same scenario without Rykte's mirrors. A *failure*, such as a wrong image, fails the
seed at once. A *miss* only costs time or extra copies from the registry. Bad luck causes a few of those, so a `SeedRun`
of many seeds fails only if too many have one.

Most tests here make up an outcome instead of running a scenario. In their baseline, each pull takes one second.
"""

from collections.abc import Sequence
from dataclasses import replace
from math import comb, inf
from typing import NamedTuple

import pytest

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.judge import Judgement, MissKind, SeedRun, judge_outcome, max_misses
from lab.simulation.pulls.scenario import (
    IMMUTABLE_TAGS,
    MB,
    NO_DEADLINE,
    PLATFORMS,
    SHARED_REGISTRIES,
    STALE_TAGS,
    AppliedFault,
    Attempt,
    Ending,
    Fault,
    Host,
    Image,
    Listing,
    Mishap,
    Mistake,
    NameChange,
    Outcome,
    Pull,
    PullResult,
    RegistryFault,
    Scenario,
    Secret,
    with_broken_pod,
)
from lab.simulation.pulls.truth import needless_refusals, wrong_digests

_IMAGE = Image("app", layers=[10 * MB])
#: Four hosts pull a new image at once. A single download takes a second.
_ROLLOUT = Scenario(
    hosts=[Host(link=12 * MB)] * 4,
    images=[_IMAGE],
    pulls=[Pull(host=host, image="app") for host in range(4)],
    uplink=10 * MB,
)
#: Host 1 pulls an image that only host 0 has, whose link has become very slow.
_SLOW_HOLDER = replace(
    _ROLLOUT,
    pulls=[Pull(host=0, image="app"), Pull(host=1, image="app", at_s=5)],
    faults=[Fault(Mishap.VERY_SLOW_LINK, at_s=4, for_s=90, host=0)],
)


class Verdict(NamedTuple):
    misses: set[MissKind]
    fails: bool


_PASSES = Verdict(misses=set(), fails=False)
_FAILS = Verdict(misses=set(), fails=True)


def _made_up_outcome(scenario: Scenario, **fields_of_last_pull: object) -> Outcome:
    """Return an outcome in which each pull takes a second, and nothing goes wrong but what the last pull is given."""
    *others, last = (PullResult(pull, seconds=1) for pull in scenario.pulls)
    return Outcome(scenario, [*others, replace(last, **fields_of_last_pull)])


def _verdict_on(outcome: Outcome) -> Verdict:
    judgement = judge_outcome(outcome, baseline=_made_up_outcome(outcome.scenario))
    return Verdict(misses={kind for kind, _ in judgement.misses}, fails=bool(judgement.failures))


# -- one seed --


@pytest.mark.parametrize(
    ("attempts", "expected"),
    [
        pytest.param([], _PASSES, id="the pod only fails"),
        pytest.param([Attempt("app:broken", began_s=1, image="app")], _FAILS, id="the pod gets an image"),
    ],
)
def test_a_broken_pod_must_get_no_image(attempts: list[Attempt], expected: Verdict) -> None:
    """This pod's tag does not exist, so its failures are expected."""
    scenario = with_broken_pod(_ROLLOUT, host=0, mistake=Mistake.MISSING_TAG)
    broken_pull = PullResult(scenario.broken_pulls[0], failures=["not found"], attempts=attempts)

    outcome = replace(_made_up_outcome(scenario), broken_pulls=[broken_pull])

    assert _verdict_on(outcome) == expected


@pytest.mark.parametrize(
    ("scenario", "field", "limit", "kind"),
    [
        pytest.param(_SLOW_HOLDER, "seconds", 12, MissKind.TIME, id="twice the baseline plus 10 s"),
        pytest.param(_ROLLOUT, "seconds", 5, MissKind.TIME, id="two downloads plus 3 s without a fault"),
        pytest.param(_ROLLOUT, "registry_bytes", 10.5 * MB, MissKind.COPIES, id="1.05 copies without a fault"),
    ],
)
def test_a_miss_becomes_a_failure_above_three_times_its_limit(
    scenario: Scenario, field: str, limit: float, kind: MissKind
) -> None:
    def verdict_at(value: float) -> Verdict:
        return _verdict_on(_made_up_outcome(scenario, **{field: value}))

    assert verdict_at(limit) == _PASSES
    assert verdict_at(1.1 * limit) == Verdict(misses={kind}, fails=False)
    assert verdict_at(3 * limit) == Verdict(misses={kind}, fails=False)
    assert verdict_at(3.1 * limit) == Verdict(misses={kind}, fails=True)


def test_a_wrong_list_of_pulls_is_only_a_miss() -> None:
    counts_a_failure_that_never_was = Listing(entries=[], counted_failures=1)

    outcome = replace(_made_up_outcome(_ROLLOUT), listings={0: counts_a_failure_that_never_was})

    assert _verdict_on(outcome) == Verdict(misses={MissKind.LISTING}, fails=False)


@pytest.mark.parametrize(
    "outcome",
    [
        pytest.param(_made_up_outcome(_ROLLOUT, attempts=[Attempt("app", began_s=0, image="other")]), id="wrong image"),
        pytest.param(_made_up_outcome(_ROLLOUT, failures=["unexpected EOF"]), id="failed attempt"),
        pytest.param(replace(_made_up_outcome(_ROLLOUT), errors=["KeyError"]), id="error in a mirror"),
    ],
)
def test_a_failure_fails_the_seed(outcome: Outcome) -> None:
    assert _verdict_on(outcome) == _FAILS


@pytest.mark.parametrize(
    ("cut_at_s", "failed_attempts", "expected"),
    [
        pytest.param(2, 1, _PASSES, id="the cut explains the failure"),
        pytest.param(2, 2, _FAILS, id="the cut explains only one of two"),
        pytest.param(0.5, 1, _FAILS, id="the baseline has met the cut too"),
        pytest.param(4, 1, _FAILS, id="the cut comes after the attempt"),
    ],
)
def test_a_lost_network_excuses_one_failed_attempt(cut_at_s: float, failed_attempts: int, expected: Verdict) -> None:
    """The last host's attempt begins at 3 s and fails.

    A cut of its network excuses that if it has hit the attempt, but would have missed the baseline's pull, which ends
    at 1 s.
    """
    attempt = Attempt("app", began_s=3, ending=Ending.FAILED)
    outcome = _made_up_outcome(_ROLLOUT, failures=["timeout"] * failed_attempts, attempts=[attempt])
    outcome.applied_faults.append(AppliedFault(Mishap.NO_NETWORK, host=3, from_s=cut_at_s))

    assert _verdict_on(outcome) == expected


@pytest.mark.parametrize(
    ("scenario", "options"),
    [
        pytest.param(_SLOW_HOLDER, NO_DEADLINE, id="deadline"),
        pytest.param(_ROLLOUT, {"herd": "false"}, id="shared downloads"),
    ],
)
def test_the_judge_notices_a_feature_that_is_turned_off(
    simulator: Simulator, scenario: Scenario, options: dict[str, str]
) -> None:
    with_feature = simulator.run(scenario)
    without_feature = simulator.run_with_options(scenario, options)

    assert not simulator.problems(with_feature)
    assert simulator.judge(without_feature).failures


# -- no image without access --


def _outcome_with_intruder(intruder: Pull, attempt: Attempt, options: dict[str, str]) -> Outcome:
    """Return an outcome in which host 0 has pulled the private image "shop", and the intruder has made this attempt."""
    shop = Image("shop", layers=[], base=[1000])
    bait = Image("bait", layers=[], base=shop.base, owner=Secret.NEIGHBOUR, has_foreign_layers=True)
    public = Image("public", layers=[1000], owner=Secret.NONE)
    owners_pull = Pull(host=0, image="shop")
    scenario = Scenario([Host(options=options)] * 2, [shop, bait, public], [owners_pull], needs_login=True)

    owners_attempt = Attempt("shop", began_s=0, resolved_s=0, image="shop")
    owners_result = PullResult(owners_pull, seconds=1, attempts=[owners_attempt])
    return Outcome(scenario, [owners_result], broken_pulls=[PullResult(intruder, attempts=[attempt])])


@pytest.mark.parametrize(
    ("host", "image", "secret", "options", "expected"),
    [
        pytest.param(1, "shop", Secret.NONE, {}, _FAILS, id="no secret"),
        pytest.param(1, "shop", Secret.WRONG, {}, _FAILS, id="a wrong secret"),
        pytest.param(0, "shop", Secret.NEIGHBOUR, {}, _FAILS, id="another tenant's secret, on the holder"),
        pytest.param(1, "shop", Secret.NONE, STALE_TAGS, _FAILS, id="stale tags open no name"),
        pytest.param(1, "shop", Secret.NONE, SHARED_REGISTRIES, _PASSES, id="an option opens the name"),
        pytest.param(1, "public", Secret.WRONG, {}, _PASSES, id="a public image"),
        pytest.param(1, "bait", Secret.NEIGHBOUR, {}, _FAILS, id="foreign layers from another host"),
        pytest.param(0, "bait", Secret.NEIGHBOUR, {}, _PASSES, id="foreign layers that the host has"),
    ],
)
def test_a_pod_must_get_no_image_that_the_registry_would_refuse_it(
    host: int, image: str, secret: Secret, options: dict[str, str], expected: Verdict
) -> None:
    success = Attempt(image, began_s=5, resolved_s=5, ended_s=6, ending=Ending.DONE, secret=secret, image=image)

    outcome = _outcome_with_intruder(Pull(host, image, at_s=5, secret=secret), success, options)

    assert _verdict_on(outcome) == expected


# -- the right image in an outage --


def _pull_of_tag(host: int, image: str, at_s: float, **attempt_fields: object) -> PullResult:
    """Return a pull that has got this image at its first attempt, and has taken no time."""
    attempt = Attempt("a.test/app:v1", began_s=at_s, resolved_s=at_s, ended_s=at_s, ending=Ending.DONE, image=image)
    return PullResult(
        Pull(host=host, image="app", at_s=at_s, by_tag=True), attempts=[replace(attempt, **attempt_fields)]
    )


def _outage_after_moves(history: list[str], crashed_hosts: list[int], last_pull: PullResult) -> Outcome:
    """Return an outcome in which the tag moves each second, and another host pulls each of its images.

    Host 0 pulls the first image of `history` at 0 s, host 1 the second at 1 s, and so on. The registry fails at 20 s,
    and the `crashed_hosts` crash at 40 s.
    """
    pushed = [replace(_IMAGE, name=name, pushed_to="app", pushed_at_s=at_s) for at_s, name in enumerate(history)]
    scenario = replace(
        _ROLLOUT, images=[_IMAGE, *pushed], registry_faults=[RegistryFault(status=503, at_s=20, for_s=100)]
    )
    holders_pulls = [_pull_of_tag(host, image, at_s=host) for host, image in enumerate(history)]
    crashes = [AppliedFault(Mishap.CRASH, host, from_s=40) for host in crashed_hosts]
    return Outcome(scenario, [*holders_pulls, last_pull], applied_faults=crashes)


@pytest.mark.parametrize("image", ["old", "new", "never pushed"])
@pytest.mark.parametrize(
    ("history", "crashed_hosts", "right_images"),
    [
        pytest.param(["old", "new"], [], {"new"}, id="moved"),
        pytest.param(["old", "new", "old"], [], {"old"}, id="moved back"),
        pytest.param(
            ["old", "new"],
            [1],
            {"old", "new"},
            id="the new holder is away, and the old one got its image too late to hear of the move",
        ),
    ],
)
def test_only_the_latest_image_of_a_running_holder_is_right(
    history: list[str], crashed_hosts: list[int], right_images: set[str], image: str
) -> None:
    """In an outage, the mirrors resolve a tag themselves. Host 3 gets `image` from them at 50 s.

    No image is right if the registry has not failed a request of that attempt first.
    """
    after_failed_request = _pull_of_tag(3, image, at_s=50, is_resolved_by_mirror=True, refused_s=50)
    without_failed_request = _pull_of_tag(3, image, at_s=50, is_resolved_by_mirror=True)

    is_accepted = not any(wrong_digests(_outage_after_moves(history, crashed_hosts, after_failed_request)))

    assert is_accepted is (image in right_images)
    assert any(wrong_digests(_outage_after_moves(history, crashed_hosts, without_failed_request)))


# -- an error instead of an old image, but no needless one --

_TAG = "a.test/app:v1"
_CLIENT = 3
_ERROR = "error"


def _right_results(outcome: Outcome) -> set[str]:
    """Return which of "old", "new" and an error the judge accepts for a further pull of the client, at 100 s.

    It does not ask where an image has come from, so it may accept one that no host has.
    """
    failure = Attempt(_TAG, began_s=100, refused_s=100, ended_s=100, ending=Ending.FAILED)
    last_pulls = {
        image: _pull_of_tag(_CLIENT, image, at_s=100, is_resolved_by_mirror=True, refused_s=100)
        for image in ("old", "new")
    }
    last_pulls[_ERROR] = replace(last_pulls["old"], attempts=[failure])

    outcomes = {result: replace(outcome, pulls=[*outcome.pulls, pull]) for result, pull in last_pulls.items()}
    return {result for result, each in outcomes.items() if not [*wrong_digests(each), *needless_refusals(each)]}


def _outcome_of(events: Sequence[PullResult | NameChange | AppliedFault], scenario: Scenario) -> Outcome:
    return Outcome(
        scenario,
        pulls=[event for event in events if isinstance(event, PullResult)],
        name_changes=[event for event in events if isinstance(event, NameChange)],
        applied_faults=[event for event in events if isinstance(event, AppliedFault)],
    )


def _deleted(host: int, at_s: float) -> NameChange:
    return NameChange(host, _TAG, image="", at_s=at_s)


def _imported(host: int, image: str, at_s: float) -> NameChange:
    return NameChange(host, _TAG, image, at_s)


def _away(host: int, from_s: float, to_s: float = 200) -> AppliedFault:
    return AppliedFault(Mishap.CRASH, host, from_s, to_s)


_BACK = _pull_of_tag(2, "old", at_s=40)


@pytest.mark.parametrize(
    ("events", "options", "expected"),
    [
        pytest.param([], {}, {"new"}, id="both images are there"),
        pytest.param([_deleted(1, 30)], {}, {"new", _ERROR}, id="the new image is deleted"),
        pytest.param([_away(1, 30)], {}, {"new", _ERROR}, id="its holder is away"),
        pytest.param([_deleted(1, 30), _away(0, 25, 30)], {}, {"new", _ERROR}, id="the old holder has restarted"),
        pytest.param([_deleted(1, 30), _away(0, 19, 21)], {}, {"old", "new", _ERROR}, id="it missed the broadcast"),
        pytest.param([_away(1, 19)], {}, {"old", "new", _ERROR}, id="nobody has sent a broadcast"),
        pytest.param(
            [_deleted(1, 30), _away(0, 19, 21), _pull_of_tag(2, "old", at_s=5)],
            {},
            {"new", _ERROR},
            id="only one of two old holders missed it",
        ),
        pytest.param([_deleted(1, 30)], STALE_TAGS, {"old", "new"}, id="stale tags"),
        pytest.param([_deleted(1, 30)], IMMUTABLE_TAGS, {"old", "new"}, id="immutable tags"),
        pytest.param([_deleted(1, 30), _BACK], {}, {"old"}, id="the tag has moved back"),
        pytest.param(
            [_deleted(1, 30), _BACK, _deleted(2, 50)],
            {},
            {"old", "new"},
            id="the only holder has heard that it moved back",
        ),
        pytest.param([_BACK, _deleted(2, 50)], {}, {"old", _ERROR}, id="the image in between has the later date"),
        pytest.param(
            [_deleted(1, 30), _BACK, _deleted(2, 50), _away(0, 39, 41)],
            {},
            {"old", "new", _ERROR},
            id="the only holder has missed that it moved back",
        ),
    ],
)
def test_in_an_outage_an_error_is_right_only_if_the_latest_image_is_gone(
    events: list[PullResult | NameChange | AppliedFault], options: dict[str, str], expected: set[str]
) -> None:
    """Host 0 pulls "old" at 0 s, and host 1 "new" at 20 s."""
    pulls = [_pull_of_tag(0, "old", at_s=0), _pull_of_tag(1, "new", at_s=20)]

    assert _right_results(_outcome_of([*pulls, *events], _moving_tag(options))) == expected


def _pull_of_other_tag(at_s: float) -> PullResult:
    pull = _pull_of_tag(1, "old" if at_s < 20 else "new", at_s=at_s)
    return replace(pull, attempts=[replace(pull.attempts[0], name="a.test/app:other")])


@pytest.mark.parametrize(
    ("events", "target_requested_s", "is_old_image_right"),
    [
        pytest.param([], 20.1, False, id="the mirror has seen the digest"),
        pytest.param([], inf, True, id="the pull has requested no manifest"),
        pytest.param([_pull_of_other_tag(20.05)], 20.1, True, id="another tag has begun at once"),
        pytest.param([_pull_of_other_tag(15)], 20.1, False, id="another tag has begun earlier"),
        pytest.param([AppliedFault(Mishap.RESTART, 1, 20.5, 200)], 20.1, False, id="the mirror stops in order"),
        pytest.param([_away(1, 20.5)], 20.1, True, id="the mirror crashes"),
        pytest.param([_away(0, 19, 21)], 20.1, True, id="the holder has missed the broadcast"),
    ],
)
def test_an_old_image_is_wrong_after_a_pull_of_its_successor_has_broken_off(
    events: list[PullResult | AppliedFault], target_requested_s: float, is_old_image_right: bool
) -> None:
    """Host 0 pulls "old" at 0 s. At 20 s, the registry gives "new" to host 1, whose pull then fails."""
    broken = _pull_of_tag(1, "new", at_s=20)
    manifests = "sha256:new", "sha256:new"
    attempt = replace(
        broken.attempts[0], ending=Ending.FAILED, manifests=manifests, target_requested_s=target_requested_s
    )
    pulls = [_pull_of_tag(0, "old", at_s=0), replace(broken, attempts=[attempt])]

    right_results = _right_results(_outcome_of([*pulls, *events], _moving_tag(options={})))

    assert ("old" in right_results) is is_old_image_right


def _moving_tag(options: dict[str, str]) -> Scenario:
    """The tag means "old", from 20 s on "new", and from 40 s on "old" again. The registry fails at 60 s."""
    old = replace(_IMAGE, name="old", pushed_to="app", pushed_at_s=0)
    images = [
        _IMAGE,
        old,
        replace(old, name="new", pushed_at_s=20),
        replace(old, name="back", copy_of="old", pushed_at_s=40),
    ]
    outage = RegistryFault(status=503, at_s=60, for_s=100)
    return replace(_ROLLOUT, hosts=[Host(options=options)] * 4, images=images, registry_faults=[outage])


_UPDATE = _imported(0, "new", at_s=20)


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        pytest.param([_UPDATE], {"new"}, id="an update"),
        pytest.param([_UPDATE, _imported(0, "old", at_s=40)], {"old"}, id="a rollback"),
        pytest.param([_UPDATE, _imported(2, "old", at_s=40)], {_ERROR}, id="importers differ"),
        pytest.param([_UPDATE, _imported(2, "old", at_s=10), _away(2, 15)], {"new"}, id="the other importer is away"),
        pytest.param([_UPDATE, _away(0, 30)], {"new", _ERROR}, id="only a copy of the old build is left"),
        pytest.param([_UPDATE, _away(0, 30), _away(1, 19, 21)], {"old", "new", _ERROR}, id="it missed the broadcast"),
        pytest.param(
            [_UPDATE, _pull_of_tag(2, "new", at_s=30, is_resolved_by_mirror=True), _away(0, 40)],
            {"new"},
            id="copies of both builds are left",
        ),
        pytest.param([_UPDATE, _imported(2, "arm", at_s=40)], {"new"}, id="a later import for another platform"),
    ],
)
def test_in_an_air_gap_the_imports_decide(
    events: list[PullResult | NameChange | AppliedFault], expected: set[str]
) -> None:
    """Host 0 imports "old" at 0 s, and host 1 pulls it at 5 s."""
    builds = [replace(_IMAGE, name="old"), replace(_IMAGE, name="new"), Image("arm", [1000], platform=PLATFORMS[1])]
    scenario = replace(_ROLLOUT, images=[_IMAGE, *builds], is_air_gap=True)
    beginning = [_imported(0, "old", at_s=0), _pull_of_tag(1, "old", at_s=5, is_resolved_by_mirror=True)]

    assert _right_results(_outcome_of([*beginning, *events], scenario)) == expected


# -- a run of many seeds --


@pytest.mark.parametrize("seeds", [200, 500, 1000])
def test_the_allowed_misses_separate_a_rare_rate_from_a_common_one(seeds: int) -> None:
    def chance_to_pass(miss_rate: float) -> float:
        """Sum the binomial distribution up to the allowed number of misses."""
        allowed = range(max_misses(seeds) + 1)
        return sum(comb(seeds, misses) * miss_rate**misses * (1 - miss_rate) ** (seeds - misses) for misses in allowed)

    assert chance_to_pass(miss_rate=0.005) > 0.999
    assert chance_to_pass(miss_rate=0.05) < 0.1


def _run_at_its_limits() -> SeedRun:
    """Return a run in which five seeds have missed both time and copies. That is the most that 200 seeds allow."""
    run = SeedRun(count=200)
    for seed in range(5):
        run.record(seed, Judgement(misses=[(MissKind.TIME, "a"), (MissKind.TIME, "b"), (MissKind.COPIES, "c")]))
    return run


def test_a_seed_counts_once_for_each_kind_of_miss() -> None:
    """Each of the five seeds has two misses of time. If both counted, the run would be over its limit."""
    assert _run_at_its_limits().can_pass


def test_one_seed_too_many_of_one_kind_fails_a_run() -> None:
    run = _run_at_its_limits()

    run.record(5, Judgement(misses=[(MissKind.TIME, "a")]))

    assert not run.can_pass
    # The summary still counts the copies separately: they are at their limit, and not above it.
    assert "copies: missed in 5 of 6 seeds (83.3%), the limit is 5 of 200: [0, 1, 2, 3, 4]" in run.summary()


def test_one_failure_fails_a_run() -> None:
    run = SeedRun(count=1000)

    run.record(7, Judgement(failures=["wrong image"]))

    assert not run.can_pass
