"""Real mirrors in simulated clusters: pulls of an image that some hosts have already."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.scenario import (
    BREAKS_BODIES,
    MB,
    NEW,
    NO_DEADLINE,
    OLD,
    ONE_SLOT,
    Fault,
    Host,
    Image,
    Mishap,
    Pull,
    RegistryFault,
    Scenario,
    promised_s,
)
from tests.simulation.outcomes import pull_of

#: The holders have pulled the image by this time, and the other hosts begin.
AT_S = 30.0
#: Manifests and configs have fewer bytes.
NO_LAYER = 10_000
_IMAGE = Image("app", [10 * MB] * 6)


def held(holders: Sequence[Host], others: Sequence[Host], *faults: Fault, image: Image = _IMAGE) -> Scenario:
    """Return a scenario in which the `holders` pull first. The registry needs 6 s for the usual image."""
    hosts = [*holders, *others]
    pulls = [Pull(host, image.name, AT_S * (host >= len(holders))) for host in range(len(hosts))]
    return Scenario(hosts, [image], pulls, faults, 10 * MB)


@pytest.mark.parametrize("release", [OLD, NEW])
def test_no_deadline_without_a_registry(run: Run, release: str) -> None:
    """A pull stays with a slow holder if the registry can't be reached."""
    faults = Fault(Mishap.SLOW, AT_S - 1, 60, host=0), Fault(Mishap.BLOCK, AT_S - 9, 90, host=1)
    assert run(held([Host(link=25 * MB)], [Host(release)], *faults)).pulls[1].seconds < 26


@pytest.mark.parametrize("release", [OLD, NEW])
def test_a_slow_holder_occupies_all_download_slots(run: Run, release: str) -> None:
    """The check before the fallback does not wait for one of them."""
    outcome = run(held([Host(link=10 * MB)], [Host(release)], Fault(Mishap.SLOW, AT_S - 1, 60, host=0)))
    assert outcome.pulls[1].seconds < promised_s(6)


def test_an_endless_pull_leaves_others_their_deadline(run: Run) -> None:
    """An earlier pull with one huge layer takes only one slot. So its size is no reason to stay with a slow holder."""
    holder, client = range(2)
    scenario = Scenario(
        hosts=[Host(link=10 * MB), Host()],
        images=[Image("app", layers=[10 * MB] * 6), Image("huge", layers=[700 * MB])],
        pulls=[Pull(holder, "app"), Pull(client, "app", at_s=AT_S), Pull(client, "huge", at_s=AT_S - 2)],
        faults=[Fault(Mishap.SLOW, at_s=AT_S - 1, for_s=90, host=holder)],
        uplink=10 * MB,
    )

    app_pull = pull_of(run(scenario), client, image="app")

    # At half of the uplink, "app" takes 12 s, for which 34 s are promised. The slow holder would need 60 s.
    # Measured: 30.6 s.
    assert app_pull.seconds < promised_s(without_s=12)


@pytest.mark.parametrize("by_tag", [False, True])
def test_a_queued_pull(run: Run, by_tag: bool) -> None:
    """A pull gets its first download slot only when the pull before it leaves a slow holder. That wait counts."""
    holder, client = range(2)
    scenario = Scenario(
        hosts=[Host(link=10 * MB), Host()],
        images=[Image("first", layers=[4 * MB] * 3), Image("queued", layers=[4 * MB] * 3)],
        pulls=[
            Pull(holder, "first"),
            Pull(holder, "queued"),
            Pull(client, "first", at_s=AT_S),
            Pull(client, "queued", at_s=AT_S + 0.5, by_tag=by_tag),
        ],
        faults=[Fault(Mishap.SLOW, at_s=AT_S - 1, for_s=90, host=holder)],
        uplink=10 * MB,
    )

    queued_pull = pull_of(run(scenario), client, image="queued")

    # Without mirrors, the queued pull takes about 2 s, for which 14 s are promised. Measured: 10.3 s, of which it
    # waits 7 s for its first slot.
    assert queued_pull.seconds < promised_s(without_s=2)


@pytest.mark.parametrize("by_tag", [False, True])
def test_a_queued_pull_with_a_fast_holder(simulator: Simulator, by_tag: bool) -> None:
    """A small pull is late already when a large one leaves its slow holder. But its own holder beats the registry."""
    slow_holder, client, fast_holder = range(3)
    scenario = Scenario(
        hosts=[Host(link=10 * MB), Host(), Host(link=25 * MB, latency_s=0.01)],
        images=[Image("first", layers=[20 * MB] * 3), Image("queued", layers=[4 * MB] * 3)],
        pulls=[
            Pull(slow_holder, "first"),
            Pull(fast_holder, "queued", at_s=10),
            Pull(client, "first", at_s=AT_S),
            Pull(client, "queued", at_s=AT_S + 0.5, by_tag=by_tag),
        ],
        faults=[Fault(Mishap.SLOW, at_s=AT_S - 1, for_s=100, host=slow_holder)],
        uplink=10 * MB,
    )

    queued_pull = pull_of(simulator.run(scenario), client, image="queued")

    assert (queued_pull.failures, queued_pull.registry_bytes) == ([], 0)
    # The registry needs 1.2 s for the small image, and 6 s for the large one. The lower bound (12.4 s) shows that the
    # pull really was late, and the upper one (22 s) is the promise for the large image. Measured: 18.2 s.
    assert promised_s(without_s=1.2) < queued_pull.seconds < promised_s(without_s=6)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("holder", [0, 1])
def test_a_registry_is_fast_again(run: Run, holder: int, seed: int) -> None:
    """A download counts although its pull ends before the next report is due. So a slow period is forgotten."""
    client = 2
    slow_download, fast_download = Pull(holder, "before"), Pull(holder, "app", at_s=15)
    scenario = Scenario(
        hosts=[Host(link=100 * MB)] * 3,
        images=[Image("before", layers=[2 * MB]), Image("app", layers=[10 * MB] * 3)],
        pulls=[slow_download, fast_download, Pull(client, "app", at_s=20)],
        faults=[Fault(Mishap.CRAWL, at_s=19, for_s=90, host=holder)],
        uplink=MB / 4,
        later_uplink=100 * MB,
        rollout_at_s=14,
        seed=seed,
    )

    client_pull = pull_of(run(scenario), client)

    # The fast registry needs 0.4 s, for which 10.8 s are promised. The holder would need 30 s. Measured: 7.2 s.
    assert client_pull.seconds < promised_s(without_s=0.4)


def _with_slow_holder(release: str, wrong_secrets: int, *faults: Fault) -> Scenario:
    """Return a scenario with a private image that takes 6 s from the registry, and 60 s from its holder."""
    pulls = [Pull(0, "app"), Pull(1, "app", AT_S, wrong_secrets=wrong_secrets)]
    faults += (Fault(Mishap.SLOW, AT_S - 1, 90, host=0),)
    hosts = [Host(link=10 * MB), Host(release)]
    return Scenario(hosts, [Image("app", [10 * MB] * 6)], pulls, faults, 10 * MB, needs_login=True)


@pytest.mark.parametrize(("release", "wrong_secrets"), [(OLD, 1), (NEW, 3)])
def test_a_wrong_secret_fails_no_pull(simulator: Simulator, release: str, wrong_secrets: int) -> None:
    """A pull by digest first needs its secret when it falls back. If that is wrong, the slow holder sends the rest."""
    result = simulator.run(_with_slow_holder(release, wrong_secrets)).pulls[1]
    assert not result.failures
    assert result.seconds < 70


def test_all_secrets_are_refused(simulator: Simulator) -> None:
    """The registry refuses the first secret, so the attempt with the next one stays with the slow holder."""
    result = simulator.run(_with_slow_holder(NEW, 2, Fault(Mishap.REFUSE, AT_S - 1, 120, host=1))).pulls[1]
    assert (len(result.failures), result.registry_bytes) == (0, 0)
    assert result.seconds < 90


def test_a_refusal_fails_only_one_pod(simulator: Simulator) -> None:
    """The registry resolves the tag, but refuses the layers. So a second pod goes back to the holder at once."""
    scenario = _with_slow_holder(NEW, 0, Fault(Mishap.REFUSE, AT_S - 1, 120, host=1))
    pulls = [Pull(0, "app"), Pull(1, "app", AT_S, by_tag=True), Pull(1, "app", AT_S + 1, by_tag=True)]
    results = simulator.run(replace(scenario, pulls=pulls)).pulls
    assert sum(len(each.failures) for each in results) == 1


def test_a_pull_that_fell_back_is_shared(run: Run) -> None:
    """A slow holder makes a pull fall back to the registry, and then dies. A second client copies the growing layer."""
    holder, first_client, second_client = range(3)
    scenario = Scenario(
        hosts=[Host(link=10 * MB), Host(), Host()],
        images=[Image("app", layers=[60 * MB])],
        pulls=[Pull(holder, "app"), Pull(first_client, "app", at_s=AT_S), Pull(second_client, "app", at_s=AT_S + 17)],
        faults=[
            Fault(Mishap.SLOW, at_s=AT_S - 1, for_s=17, host=holder),
            Fault(Mishap.CRASH, at_s=AT_S + 16, for_s=30, host=holder),
        ],
        uplink=10 * MB,
    )

    outcome = run(scenario)

    # The first client really has fallen back. Measured: 46 of the 60 MB.
    assert pull_of(outcome, first_client).registry_bytes > 40 * MB
    assert pull_of(outcome, second_client).registry_bytes < NO_LAYER


@pytest.mark.parametrize(("mishap", "hosts"), [(Mishap.SLOW, 1), (Mishap.FREEZE, 2)])
def test_the_registry_breaks_a_body_after_the_fallback(run: Run, mishap: Mishap, hosts: int) -> None:
    """The hosts continue at the registry. They neither stay with the slow holder, nor wait for each other."""
    fault, image = Fault(mishap, AT_S + 0.3, 90, host=0), Image("app", [60 * MB])
    scenario = held([Host(link=10 * MB)], [Host(NEW)] * hosts, fault, image=image)
    outcome = run(replace(scenario, registry_faults=[RegistryFault(BREAKS_BODIES, AT_S + 16, 0)]))
    assert 16 < outcome.seconds[-1] < promised_s(6 * hosts)


@pytest.mark.parametrize("holders", [1, 2], ids=["spliced", "in stripes"])
def test_a_slow_disk(run: Run, holders: int) -> None:
    """The time in which containerd does not read makes no pull late, since the registry would be no faster."""
    slow = Host(NEW, disk=3 * MB, cached=30 * MB)
    scenario = held([Host(link=25 * MB)] * holders, [slow], image=Image("app", [100 * MB]))
    assert run(replace(scenario, uplink=125 * MB)).pulls[-1].registry_bytes < NO_LAYER


def test_the_aggregator_passes_on_the_speeds(run: Run) -> None:
    """After the only host that knows the registry's speed has restarted, a slow root is still noticed."""
    images, faults = [Image("earlier", [20 * MB]), Image("app", [5 * MB] * 8)], [Fault(Mishap.RESTART, 6, 1, host=0)]
    pulls = [Pull(0, "earlier"), Pull(1, "app", 10), Pull(2, "app", 10.1), Pull(3, "app", 10.1)]
    outcome = run(Scenario([Host(), Host(link=MB), Host(), Host()], images, pulls, faults, 10 * MB))
    assert max(each.seconds for each in outcome.pulls[2:]) < promised_s(8)


def test_a_holder_in_the_same_zone_is_preferred(run: Run) -> None:
    """The whole image comes from the only holder in the zone of the pulling host."""
    hosts = [Host(options={"zone": zone}) for zone in ("", "", "b", "a", "b", "a")]
    outcome = run(held(hosts[:-1], hosts[-1:], image=Image("app", [500_000])))
    served = [line for line in outcome.log if "n5 info: request method=GET" in line and "source=peer" in line]
    assert len(served) == 3
    assert all("peer=n3-" in line for line in served)


@pytest.mark.parametrize("mishap", [Mishap.REMOVE, Mishap.RESTART, Mishap.CRASH, Mishap.CUT], ids=lambda it: it.name)
def test_the_zone_gate_is_lost_after_its_pull(run: Run, mishap: Mishap) -> None:
    """The coordinator still knows that a lost gate had the image. The next host of its zone does not wait for it."""
    holder, gate, neighbour = range(3)
    scenario = Scenario(
        hosts=[Host(options={"zone": zone, **NO_DEADLINE}) for zone in ("a", "b", "b")],
        images=[Image("app", layers=[10 * MB] * 6)],
        pulls=[Pull(holder, "app"), Pull(gate, "app", at_s=AT_S), Pull(neighbour, "app", at_s=AT_S + 2)],
        faults=[Fault(mishap, at_s=AT_S + 1.5, for_s=30, host=gate)],
        uplink=10 * MB,
    )

    neighbours_pull = pull_of(run(scenario), neighbour)

    # A copy from the holder takes 0.5 s. Measured: just that, or 1.1 s if the gate has lost its network.
    assert neighbours_pull.seconds < 2
    assert neighbours_pull.registry_bytes < NO_LAYER


def test_a_filtered_download_is_not_shared(run: Run) -> None:
    """A mirror does not send the growing layer of an image that its filter excludes, whatever name a peer gives it."""
    images = [Image(name, [], base=[60 * MB]) for name in ("secret", "app")]
    hosts = [Host(options={"registry_filter": ["/secret$"]})] * 2
    pulls, faults = [Pull(0, "secret"), Pull(1, "app", 3)], [Fault(Mishap.RESTART, 0.5, 0.3, host=0)]
    assert run(Scenario(hosts, images, pulls, faults, 10 * MB)).pulls[1].registry_bytes > 60 * MB


@pytest.mark.parametrize("release", [OLD, NEW])
@pytest.mark.parametrize("has_registry", [True, False])
@pytest.mark.parametrize(("after_s", "for_s"), [(-0.1, 1.5), (0.005, 1.5), (0.3, 5.0)])
def test_the_only_holder_pauses(run: Run, release: str, has_registry: bool, after_s: float, for_s: float) -> None:
    """A pause that is shorter than the deadline costs no layer from the registry, and fails no pull in an outage."""
    outage = [] if has_registry else [Fault(Mishap.BLOCK, AT_S - 9, 90, host=1)]
    pull = run(held([Host()], [Host(release)], Fault(Mishap.FREEZE, AT_S + after_s, for_s, host=0), *outage)).pulls[1]
    assert pull.registry_bytes < NO_LAYER
    assert pull.seconds < for_s + 1.5


@pytest.mark.parametrize(
    ("mishap", "after_s", "for_s"),
    [(Mishap.FREEZE, 0.1, 8), (Mishap.CUT, 0.1, 8), (Mishap.CUT, -0.1, 1.5), (Mishap.CRASH, 0.1, 1.5)],
)
def test_the_only_holder_fails_in_an_outage(run: Run, mishap: Mishap, after_s: float, for_s: float) -> None:
    """Without a registry, the first attempt waits for the holder, even if the gossip has given it up."""
    holder, client = range(2)
    holder_is_away = Fault(mishap, at_s=AT_S + after_s, for_s=for_s, host=holder)
    client_loses_registry = Fault(Mishap.BLOCK, at_s=AT_S - 9, for_s=90, host=client)
    scenario = Scenario(
        hosts=[Host(), Host()],
        images=[Image("app", layers=[10 * MB] * 6)],
        pulls=[Pull(holder, "app"), Pull(client, "app", at_s=AT_S)],
        faults=[holder_is_away, client_loses_registry],
        uplink=10 * MB,
    )

    client_pull = pull_of(run(scenario), client)  # `run` asserts that no attempt has failed

    # The copy itself takes 0.5 s. Measured: 0.4 to 0.9 s longer than the holder is away.
    assert client_pull.seconds < for_s + 2.5


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("mishap", "lost_s"), [(Mishap.CRASH, 0.2), (Mishap.REBOOT, 2.2)])
def test_a_dead_holder_is_replaced(run: Run, mishap: Mishap, lost_s: float, seed: int) -> None:
    """If a holder dies, the other one sends the rest. The pull loses time only until it notices a silent death."""
    scenario = held([Host(link=25 * MB)] * 2, [Host()], Fault(mishap, AT_S + 0.6, 30, host=0))
    pull = run(replace(scenario, seed=seed)).pulls[2]
    assert pull.registry_bytes < NO_LAYER
    assert pull.seconds < 60 / 25 + lost_s


@pytest.mark.parametrize("release", [OLD, NEW])
def test_the_only_holder_is_killed(run: Run, release: str) -> None:
    """The registry sends the rest as soon as the holder's port is closed, however lately it has delivered."""
    pull = run(held([Host(link=10 * MB)], [Host(release)], Fault(Mishap.CRASH, AT_S + 2.5, 30, host=0))).pulls[1]
    assert pull.seconds < 6 + 1


@pytest.mark.parametrize(
    ("options", "max_s"),
    [
        ({}, promised_s(without_s=6)),  # 22 s. Measured: 18.5 s.
        (NO_DEADLINE, 20 + 6 + 6),  # One wait, the download, and a margin. Measured: 25.6 s.
    ],
)
def test_the_only_holder_stays_silent(run: Run, options: dict[str, str], max_s: float) -> None:
    """The registry takes over at the deadline. Without one, the pull waits for 20 s once, and not for each layer."""
    holder, client = range(2)
    scenario = Scenario(
        hosts=[Host(), Host(options=options)],
        images=[Image("app", layers=[10 * MB] * 6)],
        pulls=[Pull(holder, "app"), Pull(client, "app", at_s=AT_S)],
        faults=[Fault(Mishap.FREEZE, at_s=AT_S + 0.1, for_s=60, host=holder)],
        uplink=10 * MB,
    )

    client_pull = pull_of(run(scenario), client)

    # The registry needs 6 s for the whole image, so the lower bound shows that the pull has waited for the holder.
    assert 6 < client_pull.seconds < max_s


def test_busy_holders_without_a_deadline(run: Run) -> None:
    """With `--max-slowdown off`, hosts wait for an upload slot, however much faster the registry would be."""
    host = Host(link=12 * MB, options=NO_DEADLINE | ONE_SLOT | {"herd": "false"})
    outcome = run(replace(held([host], [host] * 2), uplink=125 * MB))
    assert max(each.registry_bytes for each in outcome.pulls[1:]) < NO_LAYER
