"""A simulated case for each rule of `app/fetch` that only saves time or traffic.

The rule's comment ends with "Case: `test_name`", so a search for a test's name finds the rule without which it fails.

A *client* gets a layer from a *holder*, which has all of it. It finds the holders by *probes* of the *candidates*, the
peers that may have the layer, and can take a large layer from several holders in *stripes*. If there is no free holder,
the client joins the *herd*: a *coordinator* gives it a *parent*, whose growing file it copies as a *child*. The *root*
is the parent that downloads from the registry. containerd downloads three layers at once, each in a download *slot*.

A plain `Host` has a *deadline*, at which a late pull leaves for the registry. That would hide most rules, so most cases
use a `patient_host`. `uplink` is the registry's speed, and `stream` that of one connection to it. `run` asserts that no
attempt has failed. A scenario always gives the same run, so a limit can be close to the figure given as "measured".
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest

from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.fleet import Fleet
from lab.simulation.pulls.scenario import (
    MB,
    NO_DEADLINE,
    ONE_SLOT,
    ORDERS,
    Fault,
    Host,
    Image,
    Mishap,
    Outcome,
    Pull,
    PullResult,
    RegistryFault,
    Scenario,
)
from tests.simulation.outcomes import count_requests, pull_of

_FAST = 125 * MB
#: By this time the holders have the image, and the clients begin to pull it.
_START_S = 5
#: Manifests and configs have fewer bytes.
_LESS_THAN_A_LAYER = 10_000
#: Orders in which containerd requests the layers. The last one was recorded from a real containerd.
_FORWARDS = range(40)
_BACKWARDS = range(40)[::-1]
_FIRST_LAYERS_LAST = ORDERS[11]


def patient_host(*, sends: float = _FAST, options: Mapping[str, str] | None = None, **fields: Any) -> Host:
    """Return a host without a deadline, which would hide what a rule does."""
    return replace(Host(link=sends, receives=_FAST, options={**NO_DEADLINE, **(options or {})}), **fields)


def host_without_herd(*, zone: str = "", **fields: Any) -> Host:
    """Return a `patient_host` that shares no running downloads. It asks the holders of its own zone first."""
    return patient_host(options={"herd": "false", "zone": zone}, **fields)


def pull_from_holders(
    *,
    holders: Sequence[Host],
    clients: Sequence[Host],
    layers: Sequence[int],
    start_s: float = _START_S,
    uplink: float = _FAST,
    **fields: Any,
) -> Scenario:
    """Return a scenario in which the holders pull an image first, and the clients at `start_s`.

    The hosts are numbered from 0, beginning with the holders.
    """
    hosts = [*holders, *clients]
    pulls = [Pull(number, "app") for number in range(len(holders))]
    pulls += [Pull(number, "app", at_s=start_s) for number in range(len(holders), len(hosts))]
    return Scenario(hosts, [Image("app", layers)], pulls, uplink=uplink, **fields)


def pull_from_root(*, root: Host, children: Sequence[Host], layers: Sequence[int], **fields: Any) -> Scenario:
    """Return a scenario in which all hosts pull a new image, the root a moment before its children."""
    hosts = [root, *children]
    pulls = [Pull(0, "app"), *(Pull(number, "app", at_s=0.05) for number in range(1, len(hosts)))]
    return Scenario(hosts, [Image("app", layers)], pulls, **fields)


def freeze_for_a_minute(*, hosts: Iterable[int], at_s: float) -> list[Fault]:
    return [Fault(Mishap.FREEZE, at_s=at_s, for_s=60, host=number) for number in hosts]


def last_hosts_pull(outcome: Outcome) -> PullResult:
    """Return the pull of the last client or child."""
    return pull_of(outcome, host=len(outcome.scenario.hosts) - 1)


# -- the search for holders --


def test_a_single_candidate(run: Run) -> None:
    """The client asks the only holder without a probe, so each blob takes one round trip, and not two."""
    scenario = pull_from_holders(holders=[patient_host(latency_s=0.02)], clients=[patient_host()], layers=[2000] * 9)

    client_pull = last_hosts_pull(run(scenario))

    # The layers are tiny, so the pull consists of round trips, at 0.04 s each. Measured: 0.34 s.
    assert client_pull.seconds < 0.45


def test_frozen_candidates(run: Run) -> None:
    """The three best candidates don't respond. The search hardly waits for them before it probes the fourth."""
    near = host_without_herd()
    far = host_without_herd(zone="b")
    scenario = pull_from_holders(
        holders=[near, near, near, far],
        clients=[near],
        layers=[1 * MB],
        faults=freeze_for_a_minute(hosts=[0, 1, 2], at_s=_START_S - 0.1),
    )

    client_pull = last_hosts_pull(run(scenario))

    # A single probe takes 1 s to time out. Measured: 0.12 s.
    assert client_pull.seconds < 0.2


def test_holders_behind_a_firewall(run: Run) -> None:
    """Holders that are known to be unreachable are neither probed nor awaited for each layer."""
    unreachable = host_without_herd(has_firewall=True)
    scenario = pull_from_holders(holders=[unreachable] * 2, clients=[patient_host()], layers=[1 * MB] * 9)

    client_pull = last_hosts_pull(run(scenario))

    # A single probe may take 1 s to time out. Measured: 0.18 s for all nine layers, which come from the registry.
    assert client_pull.seconds < 1


def test_a_better_holder_appears(run: Run) -> None:
    """A request that has a slow holder searches again, and finds a fast one that was away when it began."""
    fast_holder_is_away = Fault(Mishap.RESTART, at_s=_START_S - 3, for_s=5, host=1)
    scenario = pull_from_holders(
        holders=[host_without_herd(sends=60_000), host_without_herd(sends=_FAST)],
        clients=[patient_host()],
        layers=[2 * MB],
        faults=[fast_holder_is_away],
    )

    client_pull = last_hosts_pull(run(scenario))

    # The fast holder is back 2 s into the pull, and the slow one alone would need 33 s. Measured: 3.0 s.
    assert client_pull.seconds < 5


# -- holders that are slow, silent or in another zone --


def test_holders_freeze(run: Run) -> None:
    """Five holders freeze during the pull. Each costs a second, however many have failed before it."""
    near = host_without_herd(sends=5 * MB)
    far = host_without_herd(zone="b")
    scenario = pull_from_holders(
        holders=[near] * 5 + [far],
        clients=[host_without_herd()],
        layers=[7 * MB],
        faults=freeze_for_a_minute(hosts=range(5), at_s=_START_S + 0.1),
    )

    client_pull = last_hosts_pull(run(scenario))

    # The frozen holders cost 5 s, and the far one then sends the rest. Measured: 5.7 s.
    assert client_pull.seconds < 7


def test_only_a_slow_holder_delivers(run: Run) -> None:
    """A request stays with a slow holder that delivers, and does not try a frozen one again and again."""
    scenario = pull_from_holders(
        holders=[host_without_herd(sends=100_000)] * 2,
        clients=[patient_host()],
        layers=[1 * MB],
        faults=freeze_for_a_minute(hosts=[0], at_s=_START_S - 0.1),
    )

    client_pull = last_hosts_pull(run(scenario))

    # The slow holder needs 10 s if nothing interrupts it. Measured: 12.5 s.
    assert client_pull.seconds < 15


def test_a_frozen_holder_of_the_manifest(run: Run) -> None:
    """The HEAD request that begins a pull has no deadline. It still gives up a frozen holder if the registry works."""
    client_with_deadline = Host()
    scenario = pull_from_holders(
        holders=[host_without_herd()],
        clients=[client_with_deadline],
        layers=[1 * MB],
        faults=freeze_for_a_minute(hosts=[0], at_s=_START_S - 0.1),
    )

    client_pull = last_hosts_pull(run(scenario))

    # Measured: 7.6 s. The HEAD request gives up after 1.2 s, and the GET after it waits 6.4 s, until the deadline.
    assert client_pull.seconds < 10


def test_a_congested_holder(simulator: Simulator) -> None:
    """In an outage, a pull gets the image from a holder whose round trip takes 2.4 s."""
    start_s = 30
    client_loses_registry = Fault(Mishap.BLOCK, at_s=start_s - 1, for_s=300, host=1)
    scenario = pull_from_holders(
        holders=[patient_host(latency_s=1.2)],
        clients=[patient_host()],
        layers=[1 * MB],
        start_s=start_s,
        faults=[client_loses_registry],
    )

    client_pull = last_hosts_pull(simulator.run(scenario))

    # containerd dials twice for a digest, so the check proves the outage only after 65 s. The first attempt fails after
    # 74 s, and the second one, which works, begins 10 s later. Measured: 91.5 s.
    assert client_pull.seconds < 93


def test_the_own_download_has_the_upload_slot(run: Run) -> None:
    """The holder's only upload slot sends one layer for about 25 s. The client's other layer waits that long."""
    # So the holder refuses the second layer only because of the client's own first one.
    one_slot = patient_host(sends=1 * MB, options=ONE_SLOT | {"herd": "false"})
    scenario = pull_from_holders(holders=[one_slot], clients=[one_slot], layers=[25 * MB, 24 * MB])

    client_pull = last_hosts_pull(run(scenario))

    assert client_pull.registry_bytes < _LESS_THAN_A_LAYER


def test_a_holder_in_another_zone(run: Run) -> None:
    """Three clients of one zone need a layer that only another zone has. It crosses the border once."""
    scenario = pull_from_holders(
        holders=[patient_host(options={"zone": "a"})],
        clients=[patient_host(options={"zone": "b"})] * 3,
        layers=[20 * MB],
    )

    outcome = run(scenario)

    # One copy has 20 MB, and the mirrors' messages count too. Measured: 20.4 MB.
    assert outcome.crossed_bytes < 25 * MB


def test_small_layers_from_another_zone(run: Run) -> None:
    """A small layer from another zone takes two round trips to the holder, and none to a coordinator."""
    scenario = pull_from_holders(
        holders=[patient_host(options={"zone": "a"}, latency_s=0.02)],
        clients=[patient_host(options={"zone": "b"})],
        layers=[2000] * 9,
    )

    client_pull = last_hosts_pull(run(scenario))

    # A round trip takes 0.04 s, so the bound has room for just one more. Measured: 0.535 s.
    assert client_pull.seconds < 0.58


def test_the_near_holder_freezes(run: Run) -> None:
    """If the holder in the client's zone freezes during the pull, one in another zone takes over."""
    near = patient_host(sends=10 * MB, options={"zone": "a"})
    far = patient_host(options={"zone": "b"})
    scenario = pull_from_holders(
        holders=[near, far],
        clients=[near],
        layers=[7 * MB],
        faults=freeze_for_a_minute(hosts=[0], at_s=_START_S + 0.1),
    )

    client_pull = last_hosts_pull(run(scenario))

    # The frozen holder costs about a second, and the far one needs 0.06 s for the whole layer. Measured: 1.5 s.
    assert client_pull.seconds < 2.5


def test_the_only_holder_is_killed_in_another_zone(run: Run) -> None:
    """A client stops naming a dead holder to the coordinator, which would assign it as the parent again and again."""
    scenario = pull_from_holders(
        holders=[patient_host(sends=10 * MB, options={"zone": "a"})],
        clients=[patient_host(options={"zone": "b"})],
        layers=[20 * MB],
        faults=[Fault(Mishap.CRASH, at_s=_START_S + 1, for_s=60, host=0)],
    )

    client_pull = last_hosts_pull(run(scenario))

    # The holder dies after 1 s, and the registry needs 0.1 s for the rest. Measured: 2.3 s, and 6.6 s without the rule.
    assert client_pull.seconds < 4


# -- the wait for a parent --


def test_hosts_wait_in_line(run: Run) -> None:
    """Clients that a busy holder refuses copy from each other."""
    slow = patient_host(sends=2 * MB)
    scenario = pull_from_holders(holders=[slow], clients=[slow] * 4, layers=[5 * MB] * 3, start_s=40)

    slowest_pull_s = max(run(scenario).seconds)

    # The holder alone would need 30 s for four copies. Measured: 22.6 s.
    assert slowest_pull_s < 25


def test_children_of_a_holder(run: Run) -> None:
    """Hosts that have found a holder without a coordinator become parents too, if that holder sends several bodies."""
    fleet = Fleet(nodes=16, layers_mb=[16, 8, 4], sends=5 * MB, receives=5 * MB, uplink=5 * MB, is_held=True)

    slowest_pull_s = max(run(fleet.scenario()).seconds)

    # One copy takes 5.6 s, so the holder alone would need 84 s for the other 15 hosts.
    # Measured: 12.0 s, and 14.5 s without the rule.
    assert slowest_pull_s < 13.3


def test_one_upload_slot(run: Run) -> None:
    """Clients that the holder keeps refusing don't flood it with requests, and ask it directly in the end."""
    one_slot = patient_host(sends=2 * MB, options=ONE_SLOT)
    scenario = pull_from_holders(holders=[one_slot], clients=[one_slot] * 2, layers=[12 * MB] * 3)

    outcomes = [run(replace(scenario, seed=seed)) for seed in range(5)]

    # One copy takes 18 s. Asking directly does not always help: the seeds take 21 to 27 s. If the clients only asked
    # the coordinator, all would take 27 s. So at least one seed must be faster than that, and none much slower.
    rollouts_s = [max(outcome.seconds) for outcome in outcomes]
    assert min(rollouts_s) < 24
    assert max(rollouts_s) < 28
    # Measured: 98 to 108 requests.
    assert max(count_requests(outcome) for outcome in outcomes) < 110


def test_a_parent_replaces_a_frozen_holder(run: Run) -> None:
    """The only holder freezes. When one client falls back to the registry, the other one copies the growing layer."""
    start_s = 20
    with_deadline = Host()
    without_deadline = patient_host(receives=10 * MB)
    scenario = pull_from_holders(
        holders=[patient_host(sends=10 * MB)],
        clients=[with_deadline, without_deadline],
        layers=[60 * MB],
        start_s=start_s,
        uplink=10 * MB,
        faults=freeze_for_a_minute(hosts=[0], at_s=start_s + 0.5),
    )

    pull_without_deadline = last_hosts_pull(run(scenario))

    # A download takes 6 s, so the second client has no time for one after the first client has finished.
    # Measured: 18.6 s for the first client, and 19.8 s for the second.
    assert pull_without_deadline.seconds < 22


def test_a_holder_thaws(run: Run) -> None:
    """The only holder pauses, and the request begins to wait for a parent. It still returns to the holder."""
    holder_pauses = Fault(Mishap.FREEZE, at_s=_START_S + 0.05, for_s=2.5, host=0)
    scenario = pull_from_holders(
        holders=[host_without_herd()], clients=[patient_host()], layers=[20 * MB], faults=[holder_pauses]
    )

    client_pull = last_hosts_pull(run(scenario))

    # The pause takes 2.5 s, and the layer 0.16 s. Measured: 2.7 s.
    assert client_pull.seconds < 4


def test_a_holder_outside_the_herd(run: Run) -> None:
    """While the root is stuck, its child finds a new holder that no coordinator knows."""
    root, holder, child = range(3)
    scenario = Scenario(
        hosts=[patient_host(receives=2 * MB), host_without_herd(), patient_host()],
        images=[Image("app", layers=[5 * MB] * 3)],
        pulls=[Pull(root, "app"), Pull(holder, "app", at_s=1), Pull(child, "app", at_s=0.1)],
        faults=[Fault(Mishap.BLOCK, at_s=0.5, for_s=12, host=root)],
        uplink=_FAST,
    )

    child_pull = pull_of(run(scenario), child)

    # The holder has the image after 1.2 s, while the root can't reach the registry until 12.5 s. Measured: 2.1 s.
    assert child_pull.seconds < 5


def test_a_root_behind_a_firewall(run: Run) -> None:
    """A child that can't connect to the root soon goes to the registry, although the coordinator keeps naming it."""
    scenario = pull_from_root(
        root=patient_host(has_firewall=True), children=[patient_host()], layers=[20 * MB], stream=1 * MB
    )

    child_pull = last_hosts_pull(run(scenario))

    # The child's own download takes 20 s, and it may wait for the root for 8 s before that. Measured: 24.4 s.
    assert child_pull.seconds < 20 + 8


def test_the_same_image_in_two_repositories(run: Run) -> None:
    """Two hosts pull the same content from different repositories. The child soon stops asking for the root's manifest.

    The root will never send it under the other repository's name.
    """
    root, child = range(2)
    scenario = Scenario(
        hosts=[patient_host()] * 2,
        images=[Image("a", layers=[2 * MB]), Image("b", layers=[2 * MB], copy_of="a")],
        pulls=[Pull(root, "a"), Pull(child, "b", at_s=0.005)],
    )

    child_pull = pull_of(run(scenario), child, image="b")

    # The root's own pull takes 0.14 s, so most of the child's time is the wait. Measured: 0.7 s.
    assert child_pull.seconds < 2


def test_a_registry_with_long_gaps(run: Run) -> None:
    """The children learn that the root's file grows only every 7 s, by 1 MiB, and stop breaking off their bodies."""
    scenario = pull_from_root(root=patient_host(), children=[patient_host()] * 2, layers=[5 * MB], uplink=0.15 * MB)

    outcome = run(scenario)

    # Each body that a child breaks off costs another request. Measured: 20 requests.
    assert count_requests(outcome) < 23


@pytest.mark.parametrize("chunks", [False, True])
def test_waiting_layers_free_their_slots(run: Run, chunks: bool) -> None:
    """A host's three download slots wait for a stuck root. It still gets another image, of which it is the root."""
    stuck_root, waiting_host = range(2)
    scenario = Scenario(
        hosts=[patient_host(), patient_host(chunks=chunks)],
        images=[Image("a", layers=[5 * MB] * 3), Image("b", layers=[20 * MB], has_index=True)],
        pulls=[Pull(stuck_root, "a"), Pull(waiting_host, "a", at_s=0.24), Pull(waiting_host, "b", at_s=0.2)],
        faults=[Fault(Mishap.BLOCK, at_s=0.07, for_s=14, host=stuck_root)],
        uplink=25 * MB,
    )

    own_pull = pull_of(run(scenario), waiting_host, image="b")

    # The download of "b" takes 0.8 s, while "a" is stuck for 14 s. Measured: 1.1 s, and 1.8 s with chunks.
    assert own_pull.seconds < 2


def test_a_busy_holder_refuses(run: Run) -> None:
    """The only holder may refuse hosts while its link is full.

    A request can also *force* a busy peer to serve it. If all hosts did that, the holder would feed none in time.
    """
    fleet = Fleet(nodes=6, layers_mb=[16, 8, 4], sends=5 * MB, receives=5 * MB, uplink=5 * MB, is_held=True)

    slowest_pull_s = max(run(fleet.scenario()).seconds)

    # One copy takes 5.6 s, so the holder alone would need 28 s for the other five hosts. Measured: 9.9 s. It is 23.8 s
    # if the hosts force the holder, and 12.7 s if the coordinator forces each parent that it assigns.
    assert slowest_pull_s < 11.3


def test_all_slots_wait_for_minutes(run: Run) -> None:
    """A child requests a layer that the root begins only minutes later. The request waits, and stays with the root.

    containerd would go to the registry after 30 s without headers. One of the child's other slots copies a large layer
    meanwhile, unlike in the next case.
    """
    # The large layers take the root over 3 minutes.
    large_layers = [19 * MB] * 3
    small_layers = [1_500_000] * 6
    scenario = pull_from_root(
        root=patient_host(),
        children=[patient_host(order=_BACKWARDS)],
        layers=large_layers + small_layers,
        uplink=0.3 * MB,
    )

    outcome = run(scenario)

    # The registry sends the image once.
    assert outcome.copies < 1.01


def test_a_starved_pull(run: Run) -> None:
    """All slots of a child wait for layers that the root begins minutes later. It frees them, and copies others."""
    # The large layers take the root over 3 minutes. The child requests the small ones first. Its mirror reorders only
    # the requests that are far ahead of their turn (see below), so the others stay in the slots.
    large_layers = [19 * MB] * 3
    small_layers = [1_500_000] * 11
    scenario = pull_from_root(
        root=patient_host(order=_FORWARDS),
        children=[patient_host(order=_BACKWARDS)],
        layers=large_layers + small_layers,
        uplink=0.28 * MB,
    )

    outcome = run(scenario)

    # The registry sends the image once. If the child keeps its slots, it gives up after 3 minutes, and gets the small
    # layers from the registry too. Measured without either rule: 1.04 and 1.06 copies.
    assert outcome.copies < 1.01


# -- the order of the layers --
#
# containerd 2 requests the layers in an arbitrary order. If the root begins with the last ones, a child that needs the
# first ones has nothing to copy. So a mirror *reorders* a large pull: a layer that is requested much too early gets an
# empty response, and containerd moves it to the end of its queue.


@pytest.mark.parametrize(
    ("root_order", "layers", "max_s"),
    [
        pytest.param(_FIRST_LAYERS_LAST, [8 * MB] * 9, 3.9, id="few"),  # One download takes 2.9 s. Measured: 3.6 s.
        pytest.param(_BACKWARDS, [4 * MB] * 24, 5.6, id="many"),  # One download takes 3.8 s. Measured: 5.1 s.
    ],
)
def test_first_layers_last(run: Run, root_order: Sequence[int], layers: list[int], max_s: float) -> None:
    """A child that requests the layers in order keeps up with a root whose containerd has drawn a bad order."""
    scenario = pull_from_root(
        root=patient_host(sends=25 * MB, order=root_order),
        children=[patient_host(order=_FORWARDS)],
        layers=layers,
        uplink=25 * MB,
    )

    child_pull = last_hosts_pull(run(scenario))

    # A child that began only at the root's end would need the time of two downloads.
    assert child_pull.seconds < max_s


@pytest.mark.parametrize("layers", [[1 * MB] * 12, [15 * MB] * 5], ids=["few bytes", "few layers"])
def test_a_small_pull(run: Run, layers: list[int]) -> None:
    """A small pull is not reordered, however bad its order is. So containerd requests no layer twice."""
    scenario = pull_from_root(root=patient_host(order=_BACKWARDS), children=[], layers=layers, uplink=_FAST)

    outcome = run(scenario)

    # The other three requests are the HEAD and the GET for the manifest, and the GET for the config.
    assert count_requests(outcome) == len(layers) + 3


def test_a_larger_pull_follows(run: Run) -> None:
    """A pull is not reordered if a larger one follows on the same host, since its layers would move behind that."""
    holder, client = range(2)
    scenario = Scenario(
        hosts=[patient_host(sends=25 * MB), patient_host(order=_FIRST_LAYERS_LAST)],
        # The index delays "small" by one request. So containerd queues the layers of "large" right behind its layers.
        images=[Image("small", layers=[6 * MB] * 12, has_index=True), Image("large", layers=[50 * MB] * 4)],
        pulls=[
            Pull(holder, "small"),
            Pull(holder, "large"),
            Pull(client, "small", at_s=_START_S),
            Pull(client, "large", at_s=_START_S + 0.005),
        ],
        uplink=_FAST,
    )

    small_pull = pull_of(run(scenario), client, image="small")

    # The small image alone takes 2.9 s, and both together take 10.9 s. Measured: 2.9 s, and 9.6 s without the rule.
    assert small_pull.seconds < 5


def test_an_earlier_pull(run: Run) -> None:
    """An earlier pull is ahead in the root's queue anyway. So the next one is reordered, and the child keeps up."""
    root, child = range(2)
    scenario = Scenario(
        hosts=[patient_host(sends=25 * MB, order=_FIRST_LAYERS_LAST), patient_host()],
        images=[Image("a", layers=[30 * MB]), Image("b", layers=[8 * MB] * 9)],
        pulls=[Pull(root, "a"), Pull(root, "b", at_s=0.1), Pull(child, "b", at_s=0.15)],
        uplink=25 * MB,
    )

    child_pull = pull_of(run(scenario), child, image="b")

    # The root needs 4.1 s for both images, and a copy that began only then would add 2.9 s. Measured: 4.6 s.
    assert child_pull.seconds < 5.2


# -- passing on a body, and stripes --


def test_a_small_layer_in_a_chain(run: Run) -> None:
    """Each host of a chain passes a small layer on before it has all of it."""
    slow = patient_host(sends=2 * MB)
    scenario = pull_from_root(root=slow, children=[slow] * 3, layers=[4 * MB], uplink=2 * MB)

    slowest_pull_s = max(run(scenario).seconds)

    # One copy takes 2 s, so four copies in turn would take 8 s. Measured: 3.7 s.
    assert slowest_pull_s < 5


def test_a_small_layer_takes_long(run: Run) -> None:
    """A small layer takes 40 s. containerd 2 gets the headers earlier, since it would go to the registry after 30 s."""
    scenario = pull_from_holders(holders=[host_without_herd(sends=100_000)], clients=[patient_host()], layers=[4 * MB])

    client_pull = last_hosts_pull(run(scenario))

    assert client_pull.registry_bytes < _LESS_THAN_A_LAYER


@pytest.mark.parametrize(
    ("near_mb_per_s", "far_mb_per_s", "max_s"),
    [
        # Either holder alone would need 0.67 s. Measured: 0.47 s.
        pytest.param(60, 60, 0.58, id="equal holders"),
        # The near holder alone would need 40 s, and the far one 1.6 s. Measured: 3.9 s.
        pytest.param(1, 25, 6, id="the near one is slow"),
        # The near holder alone needs 0.32 s. Measured: 0.33 s.
        pytest.param(125, 5, 0.45, id="the far one is slow"),
    ],
)
def test_two_holders(run: Run, near_mb_per_s: int, far_mb_per_s: int, max_s: float) -> None:
    """Equal holders share a layer. A much slower one does not set the pace, even if it is near, and so asked first."""
    near = host_without_herd(sends=near_mb_per_s * MB)
    far = host_without_herd(sends=far_mb_per_s * MB, zone="b")
    scenario = pull_from_holders(holders=[near, far], clients=[host_without_herd()], layers=[40 * MB])

    client_pull = last_hosts_pull(run(scenario))

    assert client_pull.seconds < max_s


def test_a_holder_is_not_judged_by_its_first_bytes(run: Run) -> None:
    """By the time that the near holder's speed is known, too little is left for stripes. So a slow holder gets none."""
    near = host_without_herd(sends=60 * MB)
    far = host_without_herd(sends=1 * MB, zone="b")
    scenario = pull_from_holders(holders=[near, far], clients=[host_without_herd()], layers=[12 * MB])

    client_pull = last_hosts_pull(run(scenario))

    # The near holder needs 0.2 s, and the far one 2 s for a stripe. Measured: 0.21 s, and 2.2 s without the rule.
    assert client_pull.seconds < 1


def test_a_slow_client(run: Run) -> None:
    """If the client's disk is the limit, a second holder can't help. So no stripes are requested."""
    scenario = pull_from_holders(
        holders=[host_without_herd()] * 2, clients=[patient_host(disk=10 * MB)], layers=[40 * MB]
    )

    outcome = run(scenario)

    # Each stripe of 2 MiB would be another request. Measured: 24 requests, including those of the holders' own pulls.
    assert count_requests(outcome) < 30


def test_a_rejected_layer_takes_long(simulator: Simulator) -> None:
    """In an outage, the attempt after wrong bytes works, although the layer's verification takes over 30 s."""
    # The holder needs 40 s for the layer, so the fault lasts until its last bytes.
    wrong_bytes = Fault(Mishap.LIE, at_s=_START_S + 5, for_s=36, host=0)
    client_with_deadline = Host()  # the deadline makes it check the registry, and so find the outage
    scenario = pull_from_holders(
        holders=[host_without_herd(sends=1 * MB)],
        clients=[client_with_deadline],
        layers=[40 * MB],
        faults=[wrong_bytes],
        registry_faults=[RegistryFault(status=503, at_s=4, for_s=900)],
        patience_s=300,
    )

    outcome = simulator.run(scenario)

    assert not outcome.errors
    (failure,) = last_hosts_pull(outcome).failures
    assert "has wrong bytes" in failure
