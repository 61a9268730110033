"""Real mirrors and a registry with a login: checks with the pod's secret, and their time limits."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from lab.simulation.pulls import Simulator, registry
from lab.simulation.pulls.scenario import (
    NEW,
    OLD,
    STALE_TAGS,
    Host,
    Image,
    Layout,
    Outcome,
    Pull,
    RegistryFault,
    Scenario,
    Secret,
)
from lab.simulation.pulls.truth import wrong_digests

#: When the second host begins to pull. By then, the first one has the old image, and the tag has moved.
AT_S = 200.0
FOREVER_S = 2000.0
IMAGES = Image("old", [1000], pushed_to="app"), Image("new", [1000], pushed_to="app", pushed_at_s=AT_S - 10)
POD = Pull(1, "new", AT_S, by_tag=True, max_failures=3)
OUTAGE = RegistryFault(500, AT_S - 1, FOREVER_S, is_behind_login=True)
#: For `images`: the registry has refused all attempts.
REFUSED = ["", "", ""]

both_releases = pytest.mark.parametrize("release", [OLD, NEW])


def run(simulator: Simulator, host: Host, pods: Sequence[Pull], *faults: RegistryFault, **settings: Any) -> Outcome:
    """Return an outcome that has only the pulls of `pods`. No run may give a wrong image, or show a password."""
    pulls = [Pull(0, "old", by_tag=True), *pods]
    scenario = Scenario([host] * 2, IMAGES, pulls, patience_s=600, registry_faults=faults, needs_login=True)
    outcome = simulator.run(replace(scenario, **settings))
    print(*outcome.log, sep="\n")  # pytest shows it if the test fails
    assert [*outcome.errors, *wrong_digests(outcome)] == []
    assert outcome.pulls[0].seconds < AT_S
    shown = str([outcome.log, outcome.seen, outcome.inspected])
    assert Secret.RIGHT.value not in shown
    assert Secret.WRONG.value not in shown
    return replace(outcome, pulls=outcome.pulls[1:])


def images(outcome: Outcome) -> list[list[str]]:
    """Return the image of each attempt of each pod, or "" if it has got none. Only the cluster gives the old one."""
    return [[attempt.image for attempt in each.attempts] for each in outcome.pulls]


def states(outcome: Outcome) -> list[str]:
    """Return the registry's state in the second host's status, at each look."""
    return [outcome.inspected[at_s, "n1"]["status"]["registries"][registry.NAME] for at_s in outcome.scenario.looks_s]


@both_releases
@pytest.mark.parametrize("layout", list(Layout))
def test_a_healthy_pull_keeps_its_secret(simulator: Simulator, release: str, layout: Layout) -> None:
    """A pull that works never logs in at the mirror, not even just after another pod was refused."""
    pods = [POD, replace(POD, at_s=AT_S + 10, secret=Secret.WRONG), replace(POD, at_s=AT_S + 21)]
    outcome = run(simulator, Host(release, layout=layout, options=STALE_TAGS), pods)
    assert images(outcome) == [["new"], REFUSED, ["new"]]
    assert [each.attempts[0].has_mirror_login for each in outcome.pulls] == [False, layout is not Layout.SINGLE, False]


@pytest.mark.parametrize(
    "host",
    [
        Host(OLD, check_error="unexpected status: 503 Service Unavailable"),
        Host(NEW, check_error=f"dial tcp {registry.NAME}: connect: connection refused"),
        Host(NEW, check_error=f"dial tcp {registry.NAME}: i/o timeout", options=STALE_TAGS),
    ],
)
def test_every_check_fails(simulator: Simulator, host: Host) -> None:
    """Pods with the right secret get the new image, even after a tenant's failed pulls have proved a false outage."""
    pods = [replace(POD, at_s=at_s) for at_s in (5, 40, 45)]
    # The tag moves before each pod, or the node would have the new image from the previous one.
    moves = [replace(IMAGES[1], name=f"new at {it.at_s}", pushed_at_s=it.at_s - 1) for it in pods]
    tenant = [replace(POD, image=name, at_s=10, secret=Secret.WRONG) for name in ("old", "other")]
    pulls = [*pods, *tenant, Pull(0, "old", by_tag=True)]
    scenario = Scenario([host] * 2, [*IMAGES, *moves, Image("other", [1000])], pulls, needs_login=True, looks_s=[39])
    outcome = simulator.run(scenario)
    print(*outcome.log, sep="\n")
    assert (outcome.errors, states(outcome)) == ([], ["down"])
    assert images(outcome)[: len(pods)] == [[each.name] for each in moves]


@both_releases
def test_an_outage_behind_the_login(simulator: Simulator, release: str) -> None:
    """The first attempt gets the cluster's image, and the status shows the outage until a pull works."""
    pods = [POD, replace(POD, at_s=AT_S + 60)]
    host = Host(release)
    outcome = run(simulator, host, pods, replace(OUTAGE, for_s=30), looks_s=[AT_S + 12, AT_S + 55, AT_S + 65])
    assert images(outcome) == [["old"], ["new"]]
    assert 10 < outcome.pulls[0].seconds < 12
    assert states(outcome) == ["down", "down", "up"]


@pytest.mark.parametrize("host", [Host(layout=Layout.SINGLE), Host(options={"check_with_secret": "false"})])
def test_a_mirror_that_does_not_ask(simulator: Simulator, host: Host) -> None:
    """With a single entry, or without the option, the mirror sees neither the secret nor the outage."""
    outcome = run(simulator, host, [POD], OUTAGE)
    assert images(outcome) == [REFUSED]
    assert not any(each.has_mirror_login for each in outcome.pulls[0].attempts)


@both_releases
@pytest.mark.parametrize("secret", [Secret.WRONG, Secret.NONE])
def test_a_proof_holds_only_for_its_secret(simulator: Simulator, release: str, secret: Secret) -> None:
    """Other pods are refused at once, both while an outage behind the login is being proven and afterwards."""
    outcome = run(simulator, Host(release), [POD, replace(POD, at_s=AT_S + 2, secret=secret)], OUTAGE)
    assert images(outcome) == [["old"], REFUSED]
    assert all(each.has_mirror_login and each.mirror_wait_s < 1 for each in outcome.pulls[1].attempts)


def test_pulls_share_one_proof(simulator: Simulator) -> None:
    """Of 20 pulls with one secret, only one repeats its check. The others check once before and once after that."""
    outcome = run(simulator, Host(NEW), [replace(POD, at_s=AT_S + number / 10) for number in range(20)], OUTAGE)
    assert images(outcome) == [["old"]] * 20
    assert max(outcome.seconds) < 12
    assert outcome.checks_with_secret == 6 + 19 * 2


@pytest.mark.parametrize(("later_s", "image"), [(19, "old"), (22, "new")])
def test_a_proof_expires(simulator: Simulator, later_s: float, image: str) -> None:
    """A short error counts as part of an outage only for 10 s after the last check of its proof."""
    faults = replace(OUTAGE, for_s=13), replace(OUTAGE, at_s=AT_S + later_s - 1, for_s=5)
    outcome = run(simulator, Host(NEW), [POD, replace(POD, at_s=AT_S + later_s)], *faults)
    assert images(outcome) == [["old"], [image]]


@both_releases
@pytest.mark.parametrize("status", [401, 403])
def test_a_revoked_secret_with_stale_tags(simulator: Simulator, release: str, status: int) -> None:
    """A revoked secret stays refused, even if its first attempt has met a rate limit, which would allow a retry."""
    faults = replace(OUTAGE, status=429, for_s=5), replace(OUTAGE, status=status, at_s=AT_S + 4)
    assert images(run(simulator, Host(release, options=STALE_TAGS), [POD], *faults)) == [REFUSED]


@pytest.mark.parametrize("status", [404, 429])
def test_stale_tags_behind_the_login(simulator: Simulator, status: int) -> None:
    """The second attempt works, but not with the pod's wrong first secret. After the incident, the image is new."""
    pods = [replace(POD, at_s=at_s, wrong_secrets=1) for at_s in (AT_S, AT_S + 20)]
    outcome = run(simulator, Host(NEW, options=STALE_TAGS), pods, replace(OUTAGE, status=status, for_s=15))
    assert images(outcome) == [["", "", "", "old"], ["", "new"]]


@both_releases
@pytest.mark.parametrize("response_s", [15, 22])
def test_a_slow_registry_is_not_down(simulator: Simulator, release: str, response_s: float) -> None:
    """Pods get the new image although each response is slow: after a single error, and after a wrong secret."""
    pods = [POD, replace(POD, at_s=AT_S + 1, wrong_secrets=1), replace(POD, at_s=AT_S + 40)]
    outcome = run(simulator, Host(release), pods, replace(OUTAGE, every=1000), first_byte_s=response_s)
    assert images(outcome) == [["new"], ["", "new"], ["new"]]
    assert outcome.pulls[0].attempts[0].has_mirror_login


@both_releases
def test_the_longest_wait(simulator: Simulator, release: str) -> None:
    """If the checks take longer, the mirror declines after 120 s. Its redirects keep containerd waiting until then."""
    outcome = run(simulator, Host(release), [replace(POD, secret=Secret.WRONG, max_failures=1)], first_byte_s=22)
    assert images(outcome) == [[""]]
    assert outcome.pulls[0].attempts[0].mirror_wait_s == pytest.approx(120, abs=0.1)


def test_a_hang_behind_the_login(simulator: Simulator) -> None:
    """Each pull waits 30 s for the registry, and 30 s for its check. The status shows the hang until a pull works."""
    pods = [replace(POD, at_s=AT_S + later_s) for later_s in (0, 70, 200)]
    hang = replace(OUTAGE, status=None, for_s=150)
    outcome = run(simulator, Host(NEW), pods, hang, looks_s=[AT_S + 65, AT_S + 195, AT_S + 205])
    assert images(outcome) == [["old"], ["old"], ["new"]]
    assert max(outcome.seconds) < 61
    assert states(outcome) == ["down", "down", "up"]


def test_a_hang_behind_the_login_with_an_old_containerd(simulator: Simulator) -> None:
    """The pull waits for as long as the registry hangs. The status shows that, until the pull works."""
    hang = replace(OUTAGE, status=None, for_s=500)
    outcome = run(simulator, Host(OLD), [POD], hang, looks_s=[AT_S + 105, AT_S + 490, AT_S + 510])
    assert images(outcome) == [["new"]]
    assert states(outcome) == ["down", "down", "up"]


#: These tests fail if a request's check is short in a hang. The model's check without a secret needs one response, so
#: 3 s would catch only a limit below today's `SHORT_CHECK_TIMEOUT_S`. A real login with a token needs three responses.
slow_responses = pytest.mark.parametrize("response_s", [3, 7])


@slow_responses
def test_a_tenants_hanging_repository(simulator: Simulator, response_s: float) -> None:
    """While one repository of a slow registry hangs, others give their new image, and only to pods with a secret."""
    # Both pods come after the hang has been proved. They come together, since any response of the registry ends it.
    tenant = Pull(host=1, image="tenant", at_s=AT_S, by_tag=True, max_failures=1)
    without_secret = replace(POD, at_s=AT_S + 50, secret=Secret.NONE, max_failures=1)
    neighbour = replace(POD, at_s=AT_S + 50)
    hang = RegistryFault(status=None, at_s=AT_S - 1, for_s=FOREVER_S, path="/tenant/")

    outcome = run(
        simulator,
        Host(NEW),
        [tenant, without_secret, neighbour],
        hang,
        images=[*IMAGES, Image("tenant", layers=[1000])],
        first_byte_s=response_s,
    )

    assert any("registry is down" in line for line in outcome.log)
    assert images(outcome) == [[""], [""], ["new"]]


@slow_responses
def test_a_hang_ends_and_the_registry_is_slow(simulator: Simulator, response_s: float) -> None:
    """Each pod that starts after a proved hang gets the new image, although the registry is still slow."""
    hang = RegistryFault(status=None, at_s=AT_S - 1, for_s=101)
    ends_at_s = hang.at_s + hang.for_s
    later_pods = [replace(POD, at_s=ends_at_s + 1 + 5 * number) for number in range(8)]

    outcome = run(simulator, Host(NEW), [POD, *later_pods], hang, first_byte_s=response_s, looks_s=[ends_at_s - 1])

    assert states(outcome) == ["down"]
    during_hang, *after_hang = images(outcome)
    assert during_hang == ["old"]
    assert after_hang == [["new"]] * len(later_pods)
