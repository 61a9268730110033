"""Simulated pulls of private images: who gets one while the registry works, and who in an outage?

While the registry works, it approves each pull. In an outage, the mirror resolves a name only for a pod with a grant,
which the pod's secret or a check without a secret has earned. An *intruder* is a pod with no secret, a wrong one, or
another tenant's.

The `HOLDER` pulls first, and the pods under test run on the `CLIENT`. `OLD_CONTAINERD` and `NEW_CONTAINERD` are
containerd 1.7 and 2.4.
"""

from dataclasses import replace

import pytest

from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.costs import results_of_checks, rollouts_with_all_checks
from lab.simulation.pulls.scenario import (
    MB,
    NEW_CONTAINERD,
    OLD_CONTAINERD,
    SHARED_REGISTRIES,
    STALE_TAGS,
    Ending,
    Fault,
    Host,
    Image,
    Mishap,
    Pull,
    RegistryFault,
    Scenario,
    Secret,
)
from lab.simulation.pulls.truth import leaked_images
from tests.simulation.outcomes import pull_of

HOLDER, CLIENT = range(2)
START_S = 10.0
FOREVER_S = 1000.0
SHOP = Image("shop", layers=[1000], has_index=True)
PUBLIC = Image("public", layers=[1000], owner=Secret.NONE)
SERVER_ERRORS = RegistryFault(status=503, at_s=START_S - 1, for_s=FOREVER_S)
NO_ROUTE = Fault(Mishap.NO_REGISTRY, at_s=START_S - 1, for_s=100, host=CLIENT)


def tenants_and_intruders(client: Host, *faults: Fault | RegistryFault) -> Scenario:
    """Return a scenario in which the client's pods pull both images, by tag and by digest, beside six intruders.

    The intruders begin first, and go on until the other pods have their images.
    """
    pulls = [Pull(host=HOLDER, image=image.name, by_tag=True) for image in (SHOP, PUBLIC)]
    intruders = []
    for by_tag in True, False:
        pod = Pull(host=CLIENT, image=SHOP.name, at_s=START_S + 11, by_tag=by_tag)
        pulls += [pod, replace(pod, image=PUBLIC.name, secret=Secret.NONE)]
        intruders += [replace(pod, at_s=START_S, secret=secret) for secret in Secret if secret is not SHOP.owner]

    return Scenario(
        hosts=[Host(), client],
        images=[SHOP, PUBLIC],
        pulls=pulls,
        broken_pulls=intruders,
        faults=[fault for fault in faults if isinstance(fault, Fault)],
        registry_faults=[fault for fault in faults if isinstance(fault, RegistryFault)],
        needs_login=True,
        patience_s=120,
    )


# -- who gets an image --


@pytest.mark.parametrize("release", [OLD_CONTAINERD, NEW_CONTAINERD])
def test_a_working_registry_refuses_the_intruders(run: Run, release: str) -> None:
    outcome = run(tenants_and_intruders(Host(containerd=release, options=STALE_TAGS)))

    assert list(leaked_images(outcome)) == []
    assert all(result.failures for result in outcome.broken_pulls)


@pytest.mark.parametrize(
    ("client", "fault"),
    [
        pytest.param(Host(containerd=OLD_CONTAINERD), SERVER_ERRORS, id="server errors, 1.7"),
        pytest.param(Host(), SERVER_ERRORS, id="server errors"),
        pytest.param(Host(), replace(SERVER_ERRORS, is_behind_login=True), id="server errors behind the login"),
        pytest.param(Host(options=STALE_TAGS), replace(SERVER_ERRORS, status=429), id="rate limit, with stale tags"),
        pytest.param(Host(), replace(SERVER_ERRORS, status=None), id="hang"),
        pytest.param(Host(), NO_ROUTE, id="dropped packets"),
    ],
)
def test_in_an_outage_only_the_pods_with_a_grant_start(
    run_allowing_failures: Run, client: Host, fault: Fault | RegistryFault
) -> None:
    outcome = run_allowing_failures(tenants_and_intruders(client, fault))

    assert [result.is_resolved_by_mirror for result in outcome.pulls if result.pull.host == CLIENT] == [True] * 4
    assert list(leaked_images(outcome)) == []
    # The mirror has judged each intruder's secret, so none was only too late for an image.
    assert all(result.attempts[0].has_mirror_login for result in outcome.broken_pulls)


def test_the_judge_notices_a_mirror_that_needs_no_grants(simulator: Simulator) -> None:
    scenario = tenants_and_intruders(Host(), SERVER_ERRORS)

    outcome = simulator.run_with_options(scenario, SHARED_REGISTRIES)

    assert len(list(leaked_images(outcome))) == len(scenario.broken_pulls)


@pytest.mark.parametrize("at_s", [pytest.param(0.5, id="while it downloads"), pytest.param(START_S, id="later")])
def test_a_tenant_gets_no_layer_by_listing_it_in_its_own_manifest(run: Run, at_s: float) -> None:
    shop = Image("shop", layers=[], base=[25 * MB])  # takes a second
    bait = Image("bait", layers=[], base=shop.base, owner=Secret.NEIGHBOUR, has_foreign_layers=True)
    lets_the_run_last = Pull(host=HOLDER, image="shop", at_s=at_s + 5)
    scenario = Scenario(
        hosts=[Host()] * 2,
        images=[shop, bait],
        pulls=[Pull(host=HOLDER, image="shop"), lets_the_run_last],
        broken_pulls=[Pull(host=CLIENT, image="bait", at_s=at_s, secret=Secret.NEIGHBOUR)],
        needs_login=True,
    )

    (bait_pull,) = run(scenario).broken_pulls

    (attempt,) = bait_pull.attempts
    assert attempt.has_digest
    assert attempt.ending is Ending.FAILED
    assert not attempt.has_layer_bytes


@pytest.mark.parametrize("mishap", [Mishap.FREEZE, Mishap.NO_NETWORK], ids=lambda mishap: mishap.name)
def test_a_pod_waits_for_the_only_holder_of_its_grant(run: Run, mishap: Mishap) -> None:
    pod = Pull(host=CLIENT, image="shop", at_s=START_S + 12)
    proves_outage = replace(pod, at_s=START_S, secret=Secret.WRONG, max_failures=1)
    scenario = Scenario(
        hosts=[Host()] * 2,
        images=[SHOP],
        pulls=[Pull(host=HOLDER, image="shop"), pod],
        broken_pulls=[proves_outage],
        faults=[Fault(mishap, at_s=pod.at_s - 0.1, for_s=1.5, host=HOLDER)],
        registry_faults=[SERVER_ERRORS],
        needs_login=True,
    )

    client_pull = pull_of(run(scenario), host=CLIENT, image="shop")

    assert client_pull.seconds < 4


# -- the list of pulls --


def test_a_refused_pull_by_digest_is_not_listed_as_done(run: Run) -> None:
    """The owner pulls by tag at the same moment, after which containerd has the image under its digest too."""
    scenario = Scenario(
        hosts=[Host()],
        images=[SHOP],
        pulls=[Pull(host=0, image="shop", by_tag=True)],
        broken_pulls=[Pull(host=0, image="shop", secret=Secret.WRONG, max_failures=1)],
        needs_login=True,
        is_watched=True,
    )

    (entry,) = run(scenario).listings[0].entries

    assert entry["image"].endswith("/shop:v1")


def test_each_refused_attempt_counts_once(run: Run) -> None:
    """From the second attempt on, the outage is known, so the mirror refuses before and after the registry."""
    scenario = Scenario(
        hosts=[Host()],
        images=[SHOP],
        pulls=[Pull(host=0, image="shop")],
        broken_pulls=[Pull(host=0, image="shop", at_s=START_S, secret=Secret.WRONG, max_failures=3)],
        registry_faults=[SERVER_ERRORS],
        needs_login=True,
        is_watched=True,
        look_times_s=[START_S + 10],  # lets the run last until the third attempt is counted
    )

    outcome = run(scenario)

    assert outcome.listings[0].counted_failures == 3


# -- the checks without a secret must not look like an attack --


def test_a_rollout_checks_each_public_image_once(run: Run) -> None:
    outcome = run(rollouts_with_all_checks(nodes=20, owner=Secret.NONE, rollouts=2))

    # After each image, the registry must refuse a digest that can't exist.
    assert results_of_checks(outcome) == [True, False] * 2


def test_all_rollouts_from_a_private_repository_cause_one_refused_check(run: Run) -> None:
    outcome = run(rollouts_with_all_checks(nodes=20, owner=Secret.RIGHT, rollouts=2))

    assert results_of_checks(outcome) == [False]
