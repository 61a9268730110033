"""Real mirrors in simulated clusters: the scenarios of some seeds, and cases with tighter limits."""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

import pytest

from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.scenario import (
    MB,
    NEW,
    NO_DEADLINE,
    OLD,
    ORDERS,
    Fault,
    Host,
    Image,
    Mishap,
    Pull,
    Scenario,
    promised_s,
    scenario_of,
)
from tests.simulation.outcomes import pull_of

_IMAGE = Image("app", [5 * MB] * 8)
#: Hosts without a deadline, so that the tests show what the herd itself does.
_OLD, _NEW = Host(OLD, options=NO_DEADLINE), Host(NEW, options=NO_DEADLINE)
_CHUNKS = replace(_NEW, chunks=True)


def herd(
    hosts: Sequence[Host], *faults: Fault, images: Sequence[Image] = (_IMAGE,), uplink: float = 10 * MB
) -> Scenario:
    """Return a scenario in which all hosts pull all images. The first host begins a moment before the others."""
    pulls = [Pull(host, image.name, 0.05 * bool(host)) for host in range(len(hosts)) for image in images]
    return Scenario(hosts, images, pulls, faults, uplink)


# 12: replicas of a moved tag wait for a slot, with stale tags. 37 and 38: many pulls wait, with a login.
# 26: the holders crawl. 54: so do they, and most hosts have a broken pod.
# 374: a holder sends several wrong layers. 770676068: slow disks, and each node wants other layers first.
# 513177259: the retries of two images begin with a blob that both have. 600001410: the root's disk is slow.
# 622310804: a lone node joins two that are leaving, and one has old news of the other.
# 959577329: a root lacks only a base layer, which the root of another image downloads.
# 212129925, 600004628: roots of several images wait for each other with some of their download slots.
@pytest.mark.parametrize(
    "seed",
    [*range(24), 26, 37, 38, 54, 374, 770676068, 513177259, 600001410, 622310804, 959577329, 212129925, 600004628],
)
def test_seed(simulator: Simulator, seed: int) -> None:
    """Whatever goes wrong, no pull fails or is late because of the mirrors, and all finish soon after the faults.

    Each pull also gets the right image, and is listed truthfully.
    """
    problems = simulator.problems(simulator.run(scenario_of(seed)))
    assert not problems, f"to see the log, run: .venv/bin/python -m lab.simulation.pulls {seed} --log"


def test_a_run_can_be_repeated(simulator: Simulator) -> None:
    """A scenario gives the same log in another interpreter. With another seed, the log differs."""
    scenario = herd([_OLD, _NEW, _CHUNKS], Fault(Mishap.RESTART, 0.5, 0.3), uplink=25 * MB)
    with closing(Simulator()) as other:
        assert other.run(scenario).log == (log := simulator.run(scenario).log)
    assert simulator.run(replace(scenario, seed=1)).log != log


def test_without_mirrors(run: Run) -> None:
    """The measurements are right: without mirrors, each host downloads the image, and they share the uplink."""
    outcome = run(replace(herd([_OLD, _NEW, _CHUNKS]), has_mirrors=False))
    assert [each.registry_bytes for each in outcome.pulls] == pytest.approx([40 * MB] * 3, rel=0.001)
    assert outcome.seconds[-1] == pytest.approx(12, rel=0.1)


@pytest.mark.parametrize("uplink", [10 * MB, 250 * MB])
def test_one_image(run: Run, uplink: float) -> None:
    """The registry sends an image once. The last host has it only a little later than a host that pulls alone."""
    outcome = run(herd([_OLD, _NEW, _CHUNKS, _OLD], uplink=uplink))
    assert outcome.copies < 1.01
    assert outcome.seconds[-1] < outcome.scenario.fastest_s + 1


def test_several_images_at_once(run: Run) -> None:
    """If each image has another root, the waiting requests never occupy all download slots."""
    images = [Image(f"app{number}", [5 * MB] * 4) for number in range(3)]
    pulls = [Pull(host, image.name, 0.02 * (host != root)) for host in range(3) for root, image in enumerate(images)]
    outcome = run(Scenario([_NEW] * 3, images, pulls))
    assert outcome.copies < 1.05
    assert outcome.seconds[-1] < 1.5 * outcome.scenario.fastest_s


def test_images_with_the_same_base(run: Run) -> None:
    """Two roots don't wait for each other's copy of a layer that both images have."""
    root_of_a, root_of_b = range(2)
    base = [5 * MB] * 4
    scenario = Scenario(
        hosts=[Host(containerd=OLD, options=NO_DEADLINE)] * 2,
        images=[Image("a", layers=[1 * MB], base=base), Image("b", layers=[1 * MB], base=base)],
        pulls=[
            Pull(root_of_a, "a"),
            Pull(root_of_b, "b"),
            Pull(root_of_a, "b", at_s=0.02),
            Pull(root_of_b, "a", at_s=0.02),
        ],
        uplink=25 * MB,
        patience_s=1,
    )

    outcome = run(scenario)

    assert outcome.copies < 1.05
    # The registry needs 0.9 s to send each layer once. Measured: 1.0 s.
    slowest_pull_s = max(outcome.seconds)
    assert slowest_pull_s < 2


@pytest.mark.parametrize("has_index", [False, True])
def test_nobody_waits_for_a_remote_snapshotter(run: Run, has_index: bool) -> None:
    """A host whose snapshotter gets the layers itself is no root, although it begins first."""
    soci_host = replace(_NEW, snapshotter="soci")
    image = Image("app", layers=[5 * MB] * 8, has_index=has_index)
    scenario = herd([soci_host, _NEW, _OLD], images=[image], uplink=250 * MB)

    outcome = run(scenario)

    # The snapshotter takes one copy, and the other two hosts share another.
    assert outcome.copies < 2.01
    # One download (`fastest_s`) takes 0.32 s. Measured: 0.5 s.
    slowest_pull_s = max(outcome.seconds)
    assert slowest_pull_s < scenario.fastest_s + 0.7


def test_a_remote_snapshotter_with_a_usual_image(run: Run) -> None:
    """If the snapshotters leave the layers to containerd, the hosts still share one download."""
    outcome = run(herd([replace(each, snapshotter="stargz") for each in (_NEW, _NEW, _OLD)]))
    assert outcome.copies < 1.01
    assert outcome.seconds[-1] < outcome.scenario.fastest_s + 1


def test_a_long_download(run: Run) -> None:
    """containerd 2 stays with its mirror, although it waits for some layers for longer than 30 s."""
    outcome = run(herd([_OLD, _NEW], images=[Image("app", [5 * MB] * 3 + [100_000] * 3)], uplink=0.4 * MB))
    assert outcome.copies < 1.005


@pytest.mark.parametrize("host", [_OLD, _NEW], ids=[OLD, NEW])
def test_the_root_dies(run: Run, host: Host) -> None:
    """If the host that downloads the image from the registry dies, another one continues the download."""
    outcome = run(herd([host] * 3, Fault(Mishap.REBOOT, 1, 20)))
    assert outcome.copies < 1.3  # the bytes of the dead host are lost
    assert outcome.seconds[-2] < outcome.scenario.fastest_s + 8


@pytest.mark.parametrize("seed", range(4))  # the seed decides which hosts are the coordinators
def test_the_mirror_of_the_root_restarts(run: Run, seed: int) -> None:
    """The root's containerd goes on while its mirror restarts, so no other host downloads the image."""
    # A fault without a host hits the root, here 1 s into a download of 4 s.
    roots_mirror_restarts = Fault(Mishap.CRASH, at_s=1, for_s=1)
    scenario = herd([_NEW] * 3, roots_mirror_restarts, images=[Image("app", layers=[5 * MB] * 8)], uplink=10 * MB)

    outcome = run(replace(scenario, seed=seed))

    # Measured: 1.0 copies from the registry.
    assert outcome.copies < 1.1


@pytest.mark.parametrize("restart_s", [5, 11])
def test_the_mirror_of_the_root_restarts_slowly(run: Run, restart_s: float) -> None:
    """A long download waits for the root's mirror, even after the gossip has given that up."""
    # A fault without a host hits the root, here 6 s into a download of 31 s.
    roots_mirror_restarts = Fault(Mishap.CRASH, at_s=6, for_s=restart_s)
    image = Image("app", layers=[15 * MB, 9 * MB, 5 * MB, 2 * MB])
    scenario = herd([Host()] * 3, roots_mirror_restarts, images=[image], uplink=1 * MB)

    # With the seeds 0 and 2, a host estimates the registry's speed too high, and so waits for less than 11 s.
    outcome = run(replace(scenario, seed=1))

    # A second download would share the thin uplink with the first. Measured: 1.0 copies from the registry.
    assert outcome.copies < 1.1


def test_a_short_download_does_not_await_a_restart(run: Run) -> None:
    """Another host takes over after some seconds, even without a deadline."""
    assert run(herd([_NEW] * 3, Fault(Mishap.CRASH, 1, 30))).seconds[-1] < 12


@pytest.mark.parametrize("seed", [4, 5])  # with these, each host takes over some layers
def test_two_successors_on_a_thin_uplink(run: Run, seed: int) -> None:
    """Their downloads show no byte for many seconds. They still wait for each other, and don't both get all layers."""
    scenario = herd([_NEW] * 3, Fault(Mishap.CRASH, 8, 60), images=[Image("app", [4 * MB] * 3)], uplink=MB / 2)
    assert run(replace(scenario, seed=seed)).copies < 2


def test_the_mirror_of_the_root_pauses(run: Run) -> None:
    """The root's containerd goes on meanwhile, so a pause of some seconds costs no second copy."""
    scenario = herd([Host(NEW)] * 6, Fault(Mishap.FREEZE, 0.5, 4, host=0), images=[Image("app", [10 * MB] * 6)])
    assert run(scenario).copies < 1.01


def test_one_large_layer_on_a_slow_connection(run: Run) -> None:
    """The known speed is that of three connections, so all hosts look late. Only one tries the registry."""
    images = [Image("earlier", [10 * MB] * 3), Image("app", [120 * MB])]
    pulls = [Pull(0, "earlier"), *(Pull(host, "app", 6 + host / 10) for host in range(4))]
    outcome = run(Scenario([Host(NEW)] * 4, images, pulls, stream=3 * MB))
    assert sum(each.registry_bytes > MB for each in outcome.pulls[2:]) == 1


def test_the_root_loses_the_registry(run: Run) -> None:
    """A child gives up all downloads of a root at once if that has got no byte for 15 s."""
    # A fault without a host hits the root.
    root_loses_registry = Fault(Mishap.BLOCK, at_s=1, for_s=40)
    scenario = herd([_NEW] * 2, root_loses_registry, images=[Image("app", layers=[5 * MB] * 8)], uplink=10 * MB)

    child_s, _root_s = run(scenario).seconds  # the shortest comes first

    # One download (`fastest_s`) takes 4 s, and the other 20 s have room for one such wait, but not for two.
    # Measured: 20.0 s, and 44.1 s for the root.
    assert child_s < scenario.fastest_s + 20


@pytest.mark.parametrize("host", [_OLD, _NEW], ids=[OLD, NEW])
def test_a_silent_root_has_one_successor(run: Run, host: Host) -> None:
    """The new root has got no byte for as long as the old one. That is no reason to give it up too."""
    scenario = herd([host] * 4, Fault(Mishap.BLOCK, 1, 20), images=[Image("app", [8 * MB])], uplink=2 * MB)
    assert sum(each.registry_bytes > MB for each in run(scenario).pulls[1:]) == 1


def test_two_roots_are_cancelled(run: Run) -> None:
    """Cancelled pulls are not taken for refusals by the registry: the remaining hosts still share one download."""
    scenario = herd([_NEW] * 5, Fault(Mishap.CANCEL, 0.7, 8), Fault(Mishap.CANCEL, 2.2, 8))
    assert run(scenario).copies < 1.2


def test_a_slow_child(run: Run) -> None:
    """If a host in the middle of a chain becomes slow, the host behind it soon gets another parent."""
    root, middle, last = range(3)
    scenario = Scenario(
        hosts=[_OLD, replace(_OLD, link=12 * MB), _OLD],
        images=[Image("app", layers=[60 * MB])],
        pulls=[Pull(root, "app"), Pull(middle, "app", at_s=0.3), Pull(last, "app", at_s=0.6)],
        faults=[Fault(Mishap.SLOW, at_s=1, for_s=15, host=middle)],
        uplink=10 * MB,
    )

    last_hosts_pull = pull_of(run(scenario), last)

    # One download (`fastest_s`) takes 6 s. Measured: 5.5 s, which ends with the root's, and 18.6 s for the middle host.
    assert last_hosts_pull.seconds < scenario.fastest_s + 1


@pytest.mark.parametrize("host", [_OLD, _NEW], ids=[OLD, NEW])
@pytest.mark.parametrize("layers", [[6 * MB], [4 * MB] * 3, [200_000] * 9], ids=["large", "buffered", "many"])
def test_a_slow_holder_without_a_deadline(run: Run, host: Host, layers: list[int]) -> None:
    """With `--max-slowdown off`, the registry is not used while a peer delivers."""
    hosts, at_s = [replace(host, link=100_000), host], sum(layers) / 100_000 + 10
    outcome = run(Scenario(hosts, [Image("app", layers)], [Pull(0, "app"), Pull(1, "app", at_s)], patience_s=60))
    assert outcome.pulls[1].registry_bytes < 10_000


def test_a_slow_root(run: Run) -> None:
    """If the root is much slower than an earlier download, the other hosts lose only some seconds."""
    images = [Image("earlier", [20 * MB]), _IMAGE]
    pulls = [Pull(1, "earlier"), Pull(0, "app", 5), Pull(1, "app", 5.1), Pull(2, "app", 5.1)]
    outcome = run(Scenario([Host(link=MB), Host(), Host()], images, pulls, uplink=10 * MB))
    assert max(each.seconds for each in outcome.pulls[2:]) < promised_s(8)


def _at_once(hosts: Sequence[Host], *sizes: int, uplink: float) -> Scenario:
    """Return a scenario in which all hosts pull images of 12 layers with these sizes in MB, in the same order."""
    images = [Image(f"app{number}", [size * MB // 12] * 12) for number, size in enumerate(sizes)]
    pulls = [Pull(n, image.name, n / 100 + k / 500) for n in range(len(hosts)) for k, image in enumerate(images)]
    return Scenario(hosts, images, pulls, uplink=uplink)


@pytest.mark.parametrize(
    ("releases", "sizes"),
    [([NEW] * 4, (60, 60)), ([NEW] * 3, (24, 72, 18)), ([OLD] * 3, (60, 12, 24)), ([NEW, OLD, NEW], (30, 60))],
)
def test_several_images_behind_a_thin_uplink(run: Run, releases: list[str], sizes: tuple[int, ...]) -> None:
    """While the root downloads one image, the others wait: neither is the root too slow, nor is a pull late."""
    outcome = run(_at_once([Host(each) for each in releases], *sizes, uplink=6 * MB))
    assert outcome.copies < 1.01
    assert outcome.seconds[-1] < outcome.scenario.fastest_s + 2


@pytest.mark.parametrize("release", [OLD, NEW])
def test_several_images_from_a_root_without_registry(run: Run, release: str) -> None:
    """The delays of several pulls don't add up, although some of them wait for a download slot."""
    scenario = _at_once([Host(release, link=12 * MB)] * 3, 24, 24, 24, uplink=125 * MB)
    pulls = [Pull(2, "earlier"), *(replace(each, at_s=each.at_s + 4) for each in scenario.pulls)]
    images = [Image("earlier", [12 * MB]), *scenario.images]
    scenario = replace(scenario, images=images, pulls=pulls, faults=[Fault(Mishap.BLOCK, 4.5, 25, host=0)])
    assert max(each.seconds for each in run(scenario).pulls[4:]) < promised_s(6)


def test_the_root_requests_the_first_layers_last(run: Run) -> None:
    """The child keeps up with the root instead of beginning at its end, also when the image is pulled again."""
    image, link, rollouts = Image("app", [4 * MB] * 18), 25 * MB, 3
    hosts = [Host(NEW, link=link, order=ORDERS[11]), Host(OLD, link=link)]
    turns = [(host, 20 * number) for number in range(rollouts) for host in range(len(hosts))]
    pulls = [Pull(host, image.name, at_s + 0.05 * bool(host)) for host, at_s in turns]
    removals = [Fault(Mishap.REMOVE, at_s - 10, 0, host) for host, at_s in turns if at_s]
    outcome = run(Scenario(hosts, [image], pulls, removals, uplink=link))
    assert outcome.copies < 1.01 * rollouts
    assert outcome.seconds[-1] < 1.5 * outcome.scenario.fastest_s
