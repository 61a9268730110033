"""Nodes that pull several images at once: each pull gets the right image, and the mirror lists it truthfully."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.scenario import (
    MB,
    NEW,
    OLD,
    STALE_TAGS,
    Fault,
    Host,
    Image,
    Layout,
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Scenario,
)
from lab.simulation.pulls.truth import wrong_digests, wrong_listings

#: When the second host begins to pull. By then, the first one has the old image, and its tag has moved.
AT_S = 10.0
_OLD_WEB = Image("old", [100_000], pushed_to="web", tags=["prod"])
_NEW_WEB = Image("new", [100_000], pushed_to="web", tags=["prod", "v2"], pushed_at_s=AT_S - 1)
#: It takes all download slots for 45 s.
_LARGE = Image("large", [7 * MB + MB // 2] * 6)
_OLD_PULL = Pull(0, "old", by_tag=True)

both_settings = pytest.mark.parametrize("options", [{}, STALE_TAGS], ids=["default", "stale-tags"])
both_releases = pytest.mark.parametrize("release", [OLD, NEW])


def private(
    images: Sequence[Image], pulls: Sequence[Pull], release: str = NEW, options: Mapping[str, str] = {}
) -> Scenario:
    """Return a scenario with two hosts, and a slow registry that needs a login."""
    return Scenario([Host(release, options=options)] * 2, images, pulls, uplink=MB, needs_login=True, is_watched=True)


def run_truthfully(simulator: Simulator, scenario: Scenario) -> Outcome:
    """Run a scenario, and assert the properties of `truth.py`."""
    outcome = simulator.run(scenario)
    print(*outcome.log, sep="\n")  # pytest shows it if the test fails
    assert not outcome.errors
    assert [*wrong_digests(outcome), *wrong_listings(outcome)] == []
    return outcome


def images_of_attempts(outcome: Outcome) -> list[list[str]]:
    """Return for each pull what its attempts have got by resolving the name. A failure to resolve it gives ""."""
    return [[attempt.image for attempt in result.attempts] for result in outcome.pulls]


@both_settings
def test_replicas_behind_a_large_pull(simulator: Simulator, options: Mapping[str, str]) -> None:
    """A pull that waits for a download slot has not failed, so the next replica also gets the tag's new image."""
    replicas = [Pull(1, "new", AT_S + after_s, by_tag=True) for after_s in (2, 9)]
    pulls = [_OLD_PULL, Pull(1, "large", AT_S, by_tag=True), *replicas]
    outcome = run_truthfully(simulator, private([_OLD_WEB, _NEW_WEB, _LARGE], pulls, options=options))
    assert images_of_attempts(outcome)[2:] == [["new"], ["new"]]
    assert outcome.pulls[2].seconds > 15


def test_a_pull_that_waits_for_a_slot_for_long(simulator: Simulator) -> None:
    """A pull is neither listed nor counted as failed, although it waits for longer than a registry may take."""
    pulls = [_OLD_PULL, Pull(1, "large", AT_S, by_tag=True), Pull(1, "new", AT_S + 2, by_tag=True)]
    outcome = run_truthfully(simulator, private([_OLD_WEB, _NEW_WEB, _LARGE], pulls))
    assert outcome.pulls[2].seconds > 40


@both_releases
@both_settings
def test_replicas_of_an_image_in_download(simulator: Simulator, release: str, options: Mapping[str, str]) -> None:
    """A pull that sends no request, as the node downloads its image under another tag, has not failed."""
    new = replace(_NEW_WEB, layers=[10 * MB] * 2)
    replicas = [Pull(1, "new", AT_S + after_s, by_tag=True) for after_s in (2, 9)]
    pulls = [_OLD_PULL, Pull(1, "new", AT_S, by_tag=True, tag_number=1), *replicas]
    outcome = run_truthfully(simulator, private([_OLD_WEB, new], pulls, release, options))
    assert images_of_attempts(outcome)[1:] == [["new"]] * 3


@both_settings
def test_replicas_behind_a_locked_manifest(simulator: Simulator, options: Mapping[str, str]) -> None:
    """A pull whose lease lists nothing, as another pull has locked its manifest, has not failed."""
    replicas = [Pull(1, "new", AT_S + after_s, by_tag=True) for after_s in (8, 15)]
    pulls = [_OLD_PULL, Pull(1, "large", AT_S, by_tag=True), Pull(1, "new", AT_S + 1, True, tag_number=1), *replicas]
    outcome = run_truthfully(simulator, private([_OLD_WEB, _NEW_WEB, _LARGE], pulls, options=options))
    assert images_of_attempts(outcome)[2:] == [["new"]] * 3


@pytest.mark.parametrize("layout", list(Layout))
@pytest.mark.parametrize(("rejections", "verifies_s"), [(0, 0.05), (1, 0.05), (1, 8.0)])
def test_replicas_with_several_secrets(
    simulator: Simulator, layout: Layout, rejections: int, verifies_s: float
) -> None:
    """A wrong secret and a verifier's rejection are no failures of the registry, so no stale tag gets old."""
    pull = Pull(1, "new", by_tag=True, wrong_secrets=2, rejections=rejections)
    replicas = [replace(pull, at_s=AT_S + after_s) for after_s in (0, 0.01, 6, 13)]
    scenario = private([_OLD_WEB, _NEW_WEB], [_OLD_PULL, *replicas], options=STALE_TAGS)
    hosts = [replace(each, layout=layout, verifies_s=verifies_s) for each in scenario.hosts]
    outcome = run_truthfully(simulator, replace(scenario, hosts=hosts))
    assert images_of_attempts(outcome)[1:] == [["", "", "new"] * (1 + rejections)] * 4


@both_releases
@both_settings
@pytest.mark.parametrize("needs_login", [False, True], ids=["public", "private"])
def test_a_verifier_rejects_the_new_image(
    simulator: Simulator, release: str, options: Mapping[str, str], needs_login: bool
) -> None:
    """Pulls that fail after they have their digest never lead to the old image."""
    pulls = [_OLD_PULL, Pull(1, "new", AT_S, by_tag=True, rejections=3)]
    scenario = private([_OLD_WEB, _NEW_WEB], pulls, release, options)
    hosts = [replace(each, verifies_s=0.05) for each in scenario.hosts]
    outcome = run_truthfully(simulator, replace(scenario, hosts=hosts, needs_login=needs_login))
    assert images_of_attempts(outcome)[1] == ["new"] * 4


@both_releases
def test_many_pods_on_a_new_node(simulator: Simulator, release: str) -> None:
    """Thirty pods with fifteen images start on a slow node, and all of their pulls are listed as successes."""
    bases = [[MB + number, 300_000] for number in range(3)]
    images = [Image(f"app{number}", [MB, 2_000], bases[number % 3], has_index=True) for number in range(15)]
    # The kubelet starts five pulls a second, after a burst of ten.
    pulls = [Pull(1, image.name, max(0, number - 9) / 5, by_tag=True) for number, image in enumerate(images * 2)]
    scenario = private(images, pulls, release)
    outcome = run_truthfully(simulator, replace(scenario, hosts=[replace(it, unpacks_s=6) for it in scenario.hosts]))
    assert not any(each.failures for each in outcome.pulls)


@both_releases
@pytest.mark.parametrize("before_s", [10, 0], ids=["restarted", "together"])
def test_two_tags_of_a_repository(simulator: Simulator, release: str, before_s: float) -> None:
    """A pull keeps its name and counts for its rollout, although the node has just asked for another tag."""
    images = [Image(tag, [2 * MB], pushed_to="app", tags=[tag]) for tag in ("v1", "v2")]
    pulls = [Pull(0, "v1", 20 - before_s, True), Pull(0, "v2", 20, True), Pull(1, "v2", 25, True)]
    if before_s:  # so the later pull of v1 downloads nothing, as for a pod with `imagePullPolicy: Always`
        pulls.append(Pull(0, "v1", 0, True))
    outcome = run_truthfully(simulator, replace(private(images, pulls, release), looks_s=[35]))
    rollout = outcome.seen[35, "n1"]["rollout"]
    assert sorted(each["node"] for each in rollout["pulls"]) == ["n0", "n1"]
    assert rollout["copies"] == pytest.approx(1, abs=0.01)


@both_releases
@pytest.mark.parametrize("for_s", [0.3, 10])
def test_a_cancelled_pull_and_its_retry(simulator: Simulator, release: str, for_s: float) -> None:
    """The cancelled attempt stays listed as failed, and the retry is listed as a success."""
    scenario = private([Image("app", [4 * MB] * 2)], [Pull(1, "app", by_tag=True)], release)
    outcome = run_truthfully(simulator, replace(scenario, faults=[Fault(Mishap.CANCEL, 4, for_s, host=1)]))
    assert sorted(each["state"] for each in outcome.listings[1].entries) == ["done", "failed"]


def test_attempts_without_a_digest(simulator: Simulator) -> None:
    """The attempts that the registry refuses get no image, and only the success is listed."""
    scenario = private([_OLD_WEB], [Pull(1, "old", 1, by_tag=True)])
    outcome = run_truthfully(simulator, replace(scenario, registry_faults=[RegistryFault(404, 0, 28)], patience_s=60))
    assert images_of_attempts(outcome) == [["", "", "", "old"]]
    assert sorted(each["state"] for each in outcome.listings[1].entries) == ["done"]


def _outage(pulls: Sequence[Pull], images: Sequence[Image], release: str, options: Mapping[str, str]) -> Scenario:
    """Return a scenario in which the second host needs `web:prod` while the registry fails for that repository."""
    pulls = [Pull(1, "old", AT_S + 20, by_tag=True), _OLD_PULL, *pulls]
    scenario = private([_OLD_WEB, *images], pulls, release, options)
    return replace(scenario, registry_faults=[RegistryFault(503, AT_S, 1000, "/web/")], patience_s=100)


@both_releases
@both_settings
def test_an_outage_on_an_idle_node(simulator: Simulator, release: str, options: Mapping[str, str]) -> None:
    """An outage costs no attempt."""
    outcome = run_truthfully(simulator, _outage([], [], release, options))
    assert images_of_attempts(outcome)[0] == ["old"]


@both_settings
@pytest.mark.parametrize("lead_s", [0.01, 0.5, 1.9])
def test_an_outage_on_a_busy_node(simulator: Simulator, options: Mapping[str, str], lead_s: float) -> None:
    """An outage costs no attempt, although the node starts a pull of 15 s every two seconds.

    One of these begins `lead_s` before the first attempt.
    """
    images = [Image(f"busy{number}", [1000]) for number in range(35)]
    pulls = [Pull(1, image.name, AT_S - lead_s + 2 * number, by_tag=True) for number, image in enumerate(images)]
    scenario = _outage(pulls, images, NEW, options)
    holder, busy = scenario.hosts
    outcome = run_truthfully(simulator, replace(scenario, hosts=[holder, replace(busy, unpacks_s=15)]))
    assert images_of_attempts(outcome)[0] == ["old"]


@pytest.mark.parametrize("delay_s", [0.002, 0.02, 0.05])
def test_two_roots_with_one_base(simulator: Simulator, delay_s: float) -> None:
    """Each host is the root of one image, and they request the base in opposite orders. It is downloaded once."""
    web_root, api_root = range(2)
    forwards, backwards = range(8), range(7, -1, -1)
    base = [3 * MB + number for number in range(8)]
    scenario = Scenario(
        hosts=[Host(order=forwards), Host(order=backwards)],
        images=[Image("web", layers=[1000], base=base), Image("api", layers=[1000], base=base)],
        pulls=[
            Pull(web_root, "web"),
            Pull(api_root, "api"),
            Pull(web_root, "api", at_s=delay_s),
            Pull(api_root, "web", at_s=delay_s),
        ],
        uplink=2 * MB,
        is_watched=True,
    )

    outcome = run_truthfully(simulator, scenario)

    assert outcome.copies < 1.01
    # The limits that hold for every seed are met too. Measured: 12 s, against 24 s without mirrors.
    assert simulator.problems(outcome) == []
