"""Simulated pulls with a secret that has earned a grant, and is then revoked.

Such a secret gets nothing while the registry works. Once a mirror has seen the registry refuse it for an image, it does
not get that image in an outage either. `lab/simulation/pulls/truth/revocations.py` has the exact rules.

The `HOLDER` pulls first. The registry refuses a pod on the `WITNESS`, and in the outage, pods run on the `CLIENT`.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from app.names import withdrawals
from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.scenario import (
    IMMUTABLE_TAGS,
    MB,
    OLD_CONTAINERD,
    SHARED_REGISTRIES,
    STALE_TAGS,
    Fault,
    Host,
    Image,
    Layout,
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Revocation,
    Scenario,
    Secret,
)
from lab.simulation.pulls.truth import leaked_images, needless_refusals
from tests.simulation.outcomes import REFUSED, received_images

HOLDER, WITNESS, CLIENT = range(3)
SHOP = Image("shop", layers=[1000], has_index=True)
OTHER_VERSION = Image("other version", layers=[1000], pushed_to=SHOP.repository, tags=["v2"])
REVOCATION = Revocation(Secret.RIGHT, SHOP.repository, at_s=20)
MISTAKE = replace(REVOCATION, for_s=5)
REFUSED_POD = Pull(host=WITNESS, image=SHOP.name, at_s=21, by_tag=True, max_failures=1)
OUTAGE = RegistryFault(status=503, at_s=40, for_s=1000)
POD_IN_OUTAGE = Pull(host=CLIENT, image=SHOP.name, at_s=41, by_tag=True, max_failures=1)

by_tag_and_by_digest = pytest.mark.parametrize("by_tag", [True, False], ids=["by tag", "by digest"])


def revoked_secret(*pods: Pull, hosts: Sequence[Host] = (Host(),) * 3, **fields: Any) -> Scenario:
    """Return a scenario in which these pods follow the holder's pulls. Further arguments go to `Scenario`."""
    holders_pulls = [
        Pull(host=HOLDER, image=SHOP.name, by_tag=True),
        Pull(host=HOLDER, image=OTHER_VERSION.name, at_s=1, by_tag=True),
    ]
    scenario = Scenario(
        hosts=hosts,
        images=[SHOP, OTHER_VERSION],
        pulls=[*holders_pulls, *pods],
        needs_login=True,
        revocations=[REVOCATION],
        registry_faults=[OUTAGE],
        patience_s=300,
    )
    return replace(scenario, **fields)


def images_of_last_pod(outcome: Outcome) -> list[str]:
    """Return what each of its attempts has got. Asserts that the judge objects to nothing."""
    assert [*leaked_images(outcome), *needless_refusals(outcome)] == []
    return received_images(outcome.pulls[-1])


# -- the registry works --


@by_tag_and_by_digest
@pytest.mark.parametrize(
    "trouble",
    [
        pytest.param({"registry_faults": [RegistryFault(status=429, at_s=41, for_s=1)]}, id="a 429"),
        pytest.param({"registry_faults": [RegistryFault(status=503, at_s=41, for_s=4)]}, id="a restart of 4 s"),
        pytest.param({"registry_faults": [], "first_byte_s": 3}, id="3 s of latency"),
    ],
)
def test_a_revoked_secret_gets_nothing_from_a_registry_with_a_little_trouble(
    run_allowing_failures: Run, trouble: dict[str, Any], by_tag: bool
) -> None:
    # The holder needs 20 s for its pulls from the slow registry.
    pod = replace(REFUSED_POD, at_s=41, by_tag=by_tag, max_failures=2)

    outcome = run_allowing_failures(revoked_secret(pod, revocations=[replace(REVOCATION, at_s=40)], **trouble))

    assert outcome.pulls[0].attempts[0].has_manifest_login  # so the secret has a grant
    assert images_of_last_pod(outcome) == [REFUSED, REFUSED]


def test_the_judge_notices_a_mirror_that_does_not_ask_the_registry(simulator: Simulator) -> None:
    outcome = simulator.run_with_options(revoked_secret(REFUSED_POD), IMMUTABLE_TAGS)

    (leak,) = leaked_images(outcome)
    assert leak.endswith("the secret is revoked, and the registry is not down")


# -- a refusal withdraws the grant --


@by_tag_and_by_digest
@pytest.mark.parametrize(
    ("witness", "status"),
    [
        pytest.param(Host(), 401, id="401"),
        pytest.param(Host(), 404, id="404"),
        pytest.param(Host(containerd=OLD_CONTAINERD), 403, id="403, 1.7"),
        pytest.param(Host(options=STALE_TAGS), 403, id="403, with stale tags"),
    ],
)
def test_a_refused_secret_gets_nothing_in_the_next_outage(
    run_allowing_failures: Run, witness: Host, status: int, by_tag: bool
) -> None:
    """The pod in the outage names the image in the other way."""
    scenario = revoked_secret(
        replace(REFUSED_POD, by_tag=by_tag),
        replace(POD_IN_OUTAGE, by_tag=not by_tag),
        hosts=[Host(), witness, Host()],
        revocations=[replace(REVOCATION, status=status)],
    )

    assert images_of_last_pod(run_allowing_failures(scenario)) == [REFUSED]


def test_the_judge_notices_a_refusal_that_changes_nothing(simulator: Simulator) -> None:
    outcome = simulator.run_with_options(revoked_secret(REFUSED_POD, POD_IN_OUTAGE), SHARED_REGISTRIES)

    (leak,) = leaked_images(outcome)
    assert f"n{WITNESS} has seen it refused" in leak


def test_a_withdrawal_outlasts_a_crash_of_all_mirrors(run_allowing_failures: Run) -> None:
    crashes = [Fault(Mishap.CRASH, at_s=30, for_s=1, host=host) for host in (HOLDER, WITNESS, CLIENT)]

    outcome = run_allowing_failures(revoked_secret(REFUSED_POD, POD_IN_OUTAGE, faults=crashes))

    assert images_of_last_pod(outcome) == [REFUSED]


def test_a_pull_that_runs_during_the_refusal_earns_no_grant(run_allowing_failures: Run) -> None:
    """The witness has its manifest from the registry before the revocation, and its layer from the holder after it."""
    slow_pull = Pull(host=WITNESS, image=SHOP.name, at_s=19, by_tag=True)
    scenario = revoked_secret(
        slow_pull,
        replace(REFUSED_POD, host=CLIENT),
        POD_IN_OUTAGE,
        hosts=[Host(), Host(receive_speed=2 * MB), Host()],
        images=[replace(SHOP, layers=[12 * MB]), OTHER_VERSION],
    )

    outcome = run_allowing_failures(scenario)

    *_, slow_result, refused_result, _ = outcome.pulls
    assert slow_result.attempts[0].ended_s > refused_result.attempts[0].ended_s + 2
    assert slow_result.failures == []
    assert images_of_last_pod(outcome) == [REFUSED]


def test_fifty_refused_nodes_cause_only_a_few_broadcasts(run_allowing_failures: Run) -> None:
    """Each mirror waits for a random time, and keeps silent if another one has been quicker."""
    refused_pods = [replace(REFUSED_POD, host=host) for host in range(1, 51)]
    scenario = revoked_secret(*refused_pods, POD_IN_OUTAGE, hosts=[Host()] * 51)

    outcome = run_allowing_failures(FleetScenario(**vars(scenario)))

    assert 1 <= outcome.broadcast_counts[withdrawals.TOPIC] <= 10
    assert images_of_last_pod(outcome) == [REFUSED]


# -- nothing else withdraws it --


@pytest.mark.parametrize(
    "refused_pod",
    [
        pytest.param(replace(REFUSED_POD, secret=Secret.WRONG), id="a wrong secret"),
        pytest.param(replace(REFUSED_POD, secret=Secret.NEIGHBOUR), id="another tenant"),
        pytest.param(replace(REFUSED_POD, secret=Secret.NONE), id="no secret"),
        pytest.param(replace(REFUSED_POD, image=OTHER_VERSION.name), id="another image of the repository"),
    ],
)
def test_the_owner_keeps_its_grant_after_other_refusals(run_allowing_failures: Run, refused_pod: Pull) -> None:
    outcome = run_allowing_failures(revoked_secret(refused_pod, POD_IN_OUTAGE, revocations=[MISTAKE]))

    assert outcome.pulls[-2].failures
    assert images_of_last_pod(outcome) == [SHOP.name]


def test_the_judge_notices_a_grant_that_a_wrong_secret_has_withdrawn(run_allowing_failures: Run) -> None:
    outcome = run_allowing_failures(revoked_secret(REFUSED_POD, POD_IN_OUTAGE, revocations=[MISTAKE]))

    outcome.pulls[-2].attempts[0].secret = Secret.WRONG

    (refusal,) = needless_refusals(outcome)
    assert refusal.endswith(f"n{HOLDER} has {SHOP.name}")


def test_a_single_entry_sees_no_refusal(run_allowing_failures: Run) -> None:
    """containerd does not come back to the mirror after the registry."""
    scenario = revoked_secret(REFUSED_POD, POD_IN_OUTAGE, hosts=[Host(), Host(layout=Layout.SINGLE), Host()])

    assert images_of_last_pod(run_allowing_failures(scenario)) == [SHOP.name]


# -- after a mistaken refusal --


@pytest.mark.parametrize(
    ("host", "image_in_outage"),
    [
        pytest.param(WITNESS, SHOP.name, id="on a node that lacks the image"),
        pytest.param(HOLDER, REFUSED, id="on the holder"),
    ],
)
def test_only_a_download_earns_the_grant_again(run_allowing_failures: Run, host: int, image_in_outage: str) -> None:
    later_pull = Pull(host=host, image=SHOP.name, at_s=30, by_tag=True)

    outcome = run_allowing_failures(revoked_secret(REFUSED_POD, later_pull, POD_IN_OUTAGE, revocations=[MISTAKE]))

    assert outcome.pulls[-2].failures == []
    assert images_of_last_pod(outcome) == [image_in_outage]
