"""Simulated pulls that show how a mirror passes a layer's bytes on to containerd (`app/fetch`).

The mirror of a *client* gets each layer from a holder, and must make two choices. It can read the whole layer and
verify it before it responds, but containerd 2 goes to the registry if the response headers take 30 s. And it can split
a large layer into *stripes* of 2 MiB, which it gets from several holders at once, but then the slowest holder can set
the pace.

In `pull_from_holders`, the holders pull first, and the client at `CLIENTS_START_S`. Hosts send 125 MB/s by default. A
client asks its own zone first, so a "near" holder is asked before a "far" one in zone b. A plain `Host` has a deadline,
which would hide a broken rule, so a `host_without_deadline` has none. A `host_without_sharing` has none either, and
takes no part in the sharing of layers that are still arriving.

`run` asserts that no attempt of a pull has failed. A scenario always gives the same run, so a limit can be close to the
"measured" figure. To find a test's rule, search `app/` for the test's name.
"""

import pytest

from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.scenario import MB, Fault, Host, Mishap, RegistryFault
from tests.simulation.outcomes import count_requests, pull_of, pull_of_last_host
from tests.simulation.rule_scenarios import (
    CLIENTS_START_S,
    host_without_deadline,
    host_without_sharing,
    pull_from_holders,
    pull_from_root,
)

#: A manifest and a config together have fewer bytes.
_LESS_THAN_A_LAYER = 10_000


# -- a small or suspect layer is verified before the response begins, unless somebody can't wait for that --


def test_a_small_layer_is_passed_on_while_it_arrives(run: Run) -> None:
    """A mirror does not hold back a small layer that is still arriving at the host from which it copies.

    Four hosts pull a new layer. The *root* downloads it from the registry, and each of the others copies the file that
    the containerd before it is writing. A mirror that waited for the whole layer would delay all hosts behind it.
    """
    slow = host_without_deadline(send_speed=2 * MB)
    scenario = pull_from_root(root=slow, children=[slow] * 3, layers=[4 * MB], uplink=2 * MB)

    slowest_pull_s = max(run(scenario).seconds)

    # One copy takes 2 s, so four copies in turn would take 8 s. Measured: 3.7 s.
    assert slowest_pull_s < 5


def test_a_slow_small_layer_gets_its_headers_early(run: Run) -> None:
    """A mirror begins its response early if a small layer takes too long to read first.

    The holder needs 40 s for the layer. If containerd got no headers until then, it would go to the registry.
    """
    slow_holder = host_without_sharing(send_speed=100_000)
    scenario = pull_from_holders(holders=[slow_holder], clients=[host_without_deadline()], layers=[4 * MB])

    client_pull = pull_of_last_host(run(scenario))

    assert client_pull.registry_bytes < _LESS_THAN_A_LAYER


def test_in_an_outage_headers_precede_a_slow_verification(simulator: Simulator) -> None:
    """While the registry is down, the mirror sends the headers before it verifies a suspect layer.

    The holder sends wrong bytes, so the first attempt fails. In the next one, the mirror verifies the layer before it
    passes it on, which takes 40 s. Without early headers, containerd would leave for the broken registry after 30 s,
    in this attempt and in each later one.
    """
    holder, client = range(2)
    # The layer begins after the 10 s that prove the outage, and takes 40 s. So this lasts until the first attempt ends.
    wrong_bytes = Fault(Mishap.MIRROR_CORRUPTS, at_s=CLIENTS_START_S + 15, for_s=36, host=holder)
    client_with_deadline = Host()  # the deadline makes it check the registry, and so notice that it is down
    scenario = pull_from_holders(
        holders=[host_without_sharing(send_speed=1 * MB)],
        clients=[client_with_deadline],
        layers=[40 * MB],
        faults=[wrong_bytes],
        registry_faults=[RegistryFault(status=503, at_s=4, for_s=900)],
        patience_s=300,  # lets the simulation run long enough for further attempts
    )

    outcome = simulator.run(scenario)

    assert not outcome.errors  # the pull has finished
    (only_failure,) = pull_of(outcome, host=client).failures
    assert "has wrong bytes" in only_failure


# -- stripes are used only if they make the pull faster --


@pytest.mark.parametrize(
    ("near_mb_per_s", "far_mb_per_s", "max_s"),
    [
        # Either holder alone would need 0.67 s, so both must send a part. Measured: 0.47 s.
        pytest.param(60, 60, 0.58, id="equal holders"),
        # The near holder alone would need 40 s, and the far one 1.6 s. Measured: 3.9 s.
        pytest.param(1, 25, 6, id="the near one is slow"),
        # The near holder alone needs 0.32 s, and one stripe from the far one would take 0.4 s. Measured: 0.33 s.
        pytest.param(125, 5, 0.45, id="the far one is slow"),
    ],
)
def test_two_holders_share_a_layer_according_to_their_speeds(
    run: Run, near_mb_per_s: int, far_mb_per_s: int, max_s: float
) -> None:
    """Two holders share a layer according to their speeds, so a much slower one does not set the pace."""
    near = host_without_sharing(send_speed=near_mb_per_s * MB)
    far = host_without_sharing(send_speed=far_mb_per_s * MB, zone="b")
    scenario = pull_from_holders(holders=[near, far], clients=[host_without_sharing()], layers=[40 * MB])

    client_pull = pull_of_last_host(run(scenario))

    assert client_pull.seconds < max_s


def test_a_holder_is_not_judged_by_its_first_bytes(run: Run) -> None:
    """A client measures its first holder for 8 MiB, and adds another only if at least as much is left.

    This layer is too small for that, so the very slow far holder gets no stripe.
    """
    near = host_without_sharing(send_speed=60 * MB)
    far = host_without_sharing(send_speed=1 * MB, zone="b")
    scenario = pull_from_holders(holders=[near, far], clients=[host_without_sharing()], layers=[12 * MB])

    client_pull = pull_of_last_host(run(scenario))

    # The near holder needs 0.2 s, and the far one 2 s for a stripe. Measured: 0.21 s, and 2.2 s without the rule.
    assert client_pull.seconds < 1


def test_a_client_with_a_slow_disk_requests_no_stripes(run: Run) -> None:
    """A client requests no stripes if its own disk is the limit, since a second holder can't help then."""
    scenario = pull_from_holders(
        holders=[host_without_sharing()] * 2, clients=[host_without_deadline(disk_speed=10 * MB)], layers=[40 * MB]
    )

    outcome = run(scenario)

    # Each stripe would be another request, and the layer has room for 19. Measured: 24 requests to all mirrors,
    # including those of the holders' own pulls.
    assert count_requests(outcome) < 30
