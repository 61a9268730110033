"""Simulated rollouts of new images: random scenarios, and named cases with tighter limits.

If a rollout's root fails, a child becomes its *successor*, and continues the download. The deadline promises each pull
at most twice its time without mirrors, plus 10 s (`promised_s`).

By default, `rollout` has an image of 40 MB and a registry that sends 10 MB/s (`uplink`), so one download takes 4 s
(`scenario.single_host_s`). Links have 125 MB/s. `outcome.copies` says how often the registry has sent the images, where
1 is ideal. The mirrors know the registry's speed only after a download, so some tests first pull the image "earlier".
`OLD_CONTAINERD` and `NEW_CONTAINERD` are containerd 1.7 and 2.4. `run` asserts that no attempt has failed. A scenario
always gives the same run, so a limit can be close to the "measured" figure.
"""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

import pytest

from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.scenario import (
    MB,
    NEW_CONTAINERD,
    NO_DEADLINE,
    OLD_CONTAINERD,
    REAL_LAYER_ORDERS,
    Fault,
    Host,
    Image,
    Mishap,
    Pull,
    PullResult,
    Scenario,
    promised_s,
    scenario_of,
)
from tests.simulation.outcomes import pull_of

_IMAGE = Image("app", layers=[5 * MB] * 8)
#: A late pull would fall back to the registry at its deadline, and so hide what the shared download itself does.
#: So these hosts have no deadline, unlike a plain `Host()`.
_OLD_HOST = Host(containerd=OLD_CONTAINERD, options=NO_DEADLINE)
_NEW_HOST = Host(containerd=NEW_CONTAINERD, options=NO_DEADLINE)
_CHUNKING_HOST = replace(_NEW_HOST, downloads_in_chunks=True)  # its containerd splits a layer into range requests
#: The children begin so much later than the root.
_HEAD_START_S = 0.05

both_releases = pytest.mark.parametrize("host", [_OLD_HOST, _NEW_HOST], ids=[OLD_CONTAINERD, NEW_CONTAINERD])


def rollout(hosts: Sequence[Host], *faults: Fault, image: Image = _IMAGE, uplink: float = 10 * MB) -> Scenario:
    """Return a scenario in which all hosts pull an image, with host 0 as the root. By default, a download takes 4 s."""
    childrens_pulls = [Pull(host=child, image=image.name, at_s=_HEAD_START_S) for child in range(1, len(hosts))]
    return Scenario(
        hosts=hosts,
        images=[image],
        pulls=[Pull(host=0, image=image.name), *childrens_pulls],
        faults=faults,
        uplink=uplink,
    )


def fault_of_root(mishap: Mishap, *, at_s: float, for_s: float) -> Fault:
    """Return a fault of the host that is the root at that time."""
    return Fault(mishap, at_s=at_s, for_s=for_s)  # without a host, it hits the one that has downloaded most


def count_downloaders(results: Sequence[PullResult]) -> int:
    """Return how many of these pulls have got more than manifests and configs from the registry."""
    return sum(result.registry_bytes > MB for result in results)


# -- seeds, and the simulation itself --


@pytest.mark.parametrize(
    "seed",
    [
        *range(24),  # in seed 12, replicas of a moved tag wait for a download slot, with `--stale-tags`
        25,  # in an air gap, the second entry resolves a tag that the first has refused
        26,  # the holders crawl
        37,  # many pulls wait, with a login
        38,  # the same
        54,  # the holders crawl, and most hosts have a broken pod
        72,  # the outage breaks off the only pull of a tag's new image
        374,  # a holder sends several wrong layers
        126006,  # the same, and it could send stripes in the second attempt
        422295867,  # the same, in a shared download
        225748931,  # the registry returns just after the cluster has refused a pull
        390830156,  # a mirror misses the pull of a public image, and the registry fails before its check
        770676068,  # slow disks, and each node wants other layers first
        513177259,  # the retries of two images begin with a blob that both have
        600001410,  # the root's disk is slow
        622310804,  # a lone node joins two that are leaving, and one has old news of the other
        959577329,  # a root lacks only a base layer, which the root of another image downloads
        212129925,  # roots of several images wait for each other with some of their download slots
        600004628,  # the same
    ],
)
def test_seed(simulator: Simulator, seed: int) -> None:
    """In a random scenario, the mirrors make no pull fail or miss its promised time.

    The seed chooses the hosts, images and faults. Each pull must also get the right image, finish soon after the
    faults, and be listed truthfully by the mirror's API. The comments above say what makes a seed worth keeping.
    """
    problems = simulator.problems(simulator.run(scenario_of(seed)))

    assert not problems, f"to see the log, run: .venv/bin/python -m lab.simulation.pulls {seed} --log"


def test_only_the_scenario_and_its_seed_decide_the_log(simulator: Simulator) -> None:
    scenario = rollout(
        [_OLD_HOST, _NEW_HOST, _CHUNKING_HOST],
        fault_of_root(Mishap.RESTART, at_s=0.5, for_s=0.3),
        uplink=25 * MB,
    )

    log = simulator.run(scenario).log

    with closing(Simulator()) as other_interpreter:
        assert other_interpreter.run(scenario).log == log
    assert simulator.run(replace(scenario, seed=1)).log != log


def test_without_mirrors_each_host_downloads_its_own_copy(run: Run) -> None:
    outcome = run(replace(rollout([_OLD_HOST, _NEW_HOST, _CHUNKING_HOST]), has_mirrors=False))

    assert [result.registry_bytes for result in outcome.pulls] == pytest.approx([40 * MB] * 3, rel=0.001)
    assert max(outcome.seconds) == pytest.approx(3 * 4, rel=0.1)  # three downloads of 4 s share the uplink


# -- healthy rollouts --


@pytest.mark.parametrize("uplink", [10 * MB, 250 * MB])
def test_a_rollout_costs_about_as_much_as_a_single_pull(run: Run, uplink: float) -> None:
    scenario = rollout([_OLD_HOST, _NEW_HOST, _CHUNKING_HOST, _OLD_HOST], uplink=uplink)

    outcome = run(scenario)

    assert outcome.copies < 1.01
    assert max(outcome.seconds) < scenario.single_host_s + 1


def test_roots_of_different_images_do_not_block_each_other(run: Run) -> None:
    """A host has three download slots. Its requests that wait for the other roots must not take all of them."""
    images = [Image(f"app{number}", layers=[5 * MB] * 4) for number in range(3)]
    pulls = [
        Pull(host=host, image=image.name, at_s=0 if host == root else 0.02)
        for host in range(3)
        for root, image in enumerate(images)
    ]
    scenario = Scenario(hosts=[_NEW_HOST] * 3, images=images, pulls=pulls)

    outcome = run(scenario)

    assert outcome.copies < 1.05
    assert max(outcome.seconds) < 1.5 * scenario.single_host_s


def test_roots_with_a_common_base_do_not_await_each_other(run: Run) -> None:
    """Two roots don't wait for each other's copy of a layer that both images have, in the same repository."""
    root_of_a, root_of_b = range(2)
    base = [5 * MB] * 4
    scenario = Scenario(
        hosts=[Host(containerd=OLD_CONTAINERD, options=NO_DEADLINE)] * 2,
        images=[Image("a", layers=[1 * MB], base=base), Image("b", layers=[1 * MB], base=base, pushed_to="a")],
        pulls=[
            Pull(host=root_of_a, image="a"),
            Pull(host=root_of_b, image="b"),
            Pull(host=root_of_a, image="b", at_s=0.02),
            Pull(host=root_of_b, image="a", at_s=0.02),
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
    soci_host = replace(_NEW_HOST, snapshotter="soci")
    image = Image("app", layers=[5 * MB] * 8, has_index=has_index)
    scenario = rollout([soci_host, _NEW_HOST, _OLD_HOST], image=image, uplink=250 * MB)

    outcome = run(scenario)

    # The snapshotter takes one copy, and the other two hosts share another.
    assert outcome.copies < 2.01
    # One download (`single_host_s`) takes 0.32 s. Measured: 0.5 s.
    slowest_pull_s = max(outcome.seconds)
    assert slowest_pull_s < scenario.single_host_s + 0.7


def test_hosts_with_an_unused_remote_snapshotter_share_a_download(run: Run) -> None:
    """The image is not made for stargz, so that snapshotter leaves the layers to containerd."""
    scenario = rollout([replace(host, snapshotter="stargz") for host in (_NEW_HOST, _NEW_HOST, _OLD_HOST)])

    outcome = run(scenario)

    assert outcome.copies < 1.01
    assert max(outcome.seconds) < scenario.single_host_s + 1


def test_containerd_2_waits_for_layers_that_begin_late(run: Run) -> None:
    """containerd 2 would go to the registry after 30 s without response headers, so the mirror sends those early."""
    # The root needs 37 s for the large layers, and only then begins the small ones.
    image = Image("app", layers=[5 * MB] * 3 + [100_000] * 3)

    outcome = run(rollout([_OLD_HOST, _NEW_HOST], image=image, uplink=0.4 * MB))

    assert outcome.copies < 1.005  # a second copy of one small layer would add 0.0065


# -- roots that fail: the others wait for a short fault, and otherwise choose one successor --


@both_releases
def test_a_successor_continues_the_download_of_a_dead_root(run: Run, host: Host) -> None:
    """The root's machine loses its power 1 s into a download of 4 s."""
    scenario = rollout([host] * 3, fault_of_root(Mishap.REBOOT, at_s=1, for_s=20))

    outcome = run(scenario)

    assert outcome.copies < 1.3  # the dead root's quarter of the image may be lost
    *_, slowest_survivor_s, _dead_root_s = outcome.seconds  # the shortest comes first
    assert slowest_survivor_s < scenario.single_host_s + 8  # the gossip gives up a silent host after 6 s


@pytest.mark.parametrize("seed", range(4))  # the seed decides which hosts assign the parents
def test_a_restart_of_the_roots_mirror_costs_no_second_copy(run: Run, seed: int) -> None:
    """The root's containerd goes on while its mirror restarts, so no other host downloads the image."""
    scenario = rollout([_NEW_HOST] * 3, fault_of_root(Mishap.CRASH, at_s=1, for_s=1))

    outcome = run(replace(scenario, seed=seed))

    # Measured: 1.0 copies from the registry.
    assert outcome.copies < 1.1


@pytest.mark.parametrize("restart_s", [5, 11])
def test_a_long_download_awaits_the_roots_slowly_restarting_mirror(run: Run, restart_s: float) -> None:
    """A long download waits for the root's mirror, even after the gossip has given that up."""
    takes_31_s = Image("app", layers=[15 * MB, 9 * MB, 5 * MB, 2 * MB])
    restart = fault_of_root(Mishap.CRASH, at_s=6, for_s=restart_s)
    scenario = rollout([Host()] * 3, restart, image=takes_31_s, uplink=1 * MB)

    # With the seeds 0 and 2, a host estimates the registry's speed too high, and so waits for less than 11 s.
    outcome = run(replace(scenario, seed=1))

    # A second download would share the thin uplink with the first. Measured: 1.0 copies from the registry.
    assert outcome.copies < 1.1


def test_a_short_download_does_not_await_a_restart(run: Run) -> None:
    """The root's mirror is killed. For a download of only 4 s, a successor takes over soon, even without a deadline."""
    outcome = run(rollout([_NEW_HOST] * 3, fault_of_root(Mishap.CRASH, at_s=1, for_s=30)))

    assert max(outcome.seconds) < 12  # the download takes 4 s, and the root's mirror returns after 31 s


@pytest.mark.parametrize("seed", [4, 5])  # with these, each child takes over some layers
def test_two_successors_on_a_thin_uplink_still_share_their_layers(run: Run, seed: int) -> None:
    """Two successors wait for each other's layers, although their files show no byte for many seconds.

    containerd writes 1 MiB at a time, which takes long on this uplink.
    """
    crash = fault_of_root(Mishap.CRASH, at_s=8, for_s=60)
    scenario = rollout([_NEW_HOST] * 3, crash, image=Image("app", layers=[4 * MB] * 3), uplink=MB / 2)

    outcome = run(replace(scenario, seed=seed))

    assert outcome.copies < 2  # so the two have not both downloaded all layers


def test_a_short_pause_of_the_roots_mirror_costs_no_second_copy(run: Run) -> None:
    """The root's containerd goes on meanwhile."""
    pause = Fault(Mishap.FREEZE, at_s=0.5, for_s=4, host=0)

    outcome = run(rollout([Host()] * 6, pause, image=Image("app", layers=[10 * MB] * 6)))

    assert outcome.copies < 1.01


def test_only_one_child_tries_the_registry_if_all_look_late(run: Run) -> None:
    """The registry limits each connection. The mirrors expect the speed of three, but the image has only one layer."""
    shows_registry_speed = Pull(host=0, image="earlier")
    scenario = Scenario(
        hosts=[Host()] * 4,
        images=[Image("earlier", layers=[10 * MB] * 3), Image("app", layers=[120 * MB])],
        pulls=[shows_registry_speed, *(Pull(host=host, image="app", at_s=6 + host / 10) for host in range(4))],
        connection_speed=3 * MB,
    )

    _earlier_pull, _root_pull, *childrens_pulls = run(scenario).pulls

    assert count_downloaders(childrens_pulls) == 1


def test_a_child_gives_up_all_downloads_of_a_stalled_root(run: Run) -> None:
    """A child gives up all downloads of a root at once if that root has got no byte for 15 s."""
    scenario = rollout([_NEW_HOST] * 2, fault_of_root(Mishap.NO_REGISTRY, at_s=1, for_s=40))

    child_s, _root_s = run(scenario).seconds  # the shortest comes first

    # One download (`single_host_s`) takes 4 s, and the other 20 s have room for one such wait, but not for two.
    # Measured: 20.0 s, and 44.1 s for the root.
    assert child_s < scenario.single_host_s + 20


@both_releases
def test_a_silent_root_has_one_successor(run: Run, host: Host) -> None:
    """The root loses the registry, and one of its three children takes over.

    At that moment, the successor has got no byte for as long as the old root. The others must not give it up for that.
    """
    loses_registry = fault_of_root(Mishap.NO_REGISTRY, at_s=1, for_s=20)
    scenario = rollout([host] * 4, loses_registry, image=Image("app", layers=[8 * MB]), uplink=2 * MB)

    _root_pull, *childrens_pulls = run(scenario).pulls

    assert count_downloaders(childrens_pulls) == 1


def test_hosts_still_share_a_download_after_two_roots_were_cancelled(run: Run) -> None:
    """A cancelled pull is not taken for a refusal by the registry, after which each host would try for itself."""
    first_root_is_cancelled = fault_of_root(Mishap.CANCEL, at_s=0.7, for_s=8)
    successor_is_cancelled = fault_of_root(Mishap.CANCEL, at_s=2.2, for_s=8)

    outcome = run(rollout([_NEW_HOST] * 5, first_root_is_cancelled, successor_is_cancelled))

    assert outcome.copies < 1.2  # one copy, and what the cancelled roots had not yet passed on


# -- a slow host must not slow down the hosts that copy from it --


def test_the_host_behind_a_slow_child_gets_another_parent(run: Run) -> None:
    """If a host in the middle of a chain becomes slow, the host behind it soon gets another parent."""
    root, middle, last = range(3)
    scenario = Scenario(
        hosts=[_OLD_HOST, replace(_OLD_HOST, link=12 * MB), _OLD_HOST],
        images=[Image("app", layers=[60 * MB])],
        pulls=[
            Pull(host=root, image="app"),
            Pull(host=middle, image="app", at_s=0.3),
            Pull(host=last, image="app", at_s=0.6),
        ],
        faults=[Fault(Mishap.SLOW_LINK, at_s=1, for_s=15, host=middle)],
        uplink=10 * MB,
    )

    last_hosts_pull = pull_of(run(scenario), host=last)

    # One download (`single_host_s`) takes 6 s.
    # Measured: 5.5 s, which ends with the root's, and 18.6 s for the middle host.
    assert last_hosts_pull.seconds < scenario.single_host_s + 1


@both_releases
@pytest.mark.parametrize("layers", [[6 * MB], [4 * MB] * 3, [200_000] * 9], ids=["large", "buffered", "many"])
def test_without_a_deadline_a_pull_stays_with_a_very_slow_host(run: Run, host: Host, layers: list[int]) -> None:
    """The holder has pulled the image earlier, and sends it at 100 kB/s. The registry would be 250 times as fast."""
    holder, client = range(2)
    slow_link = 100_000
    holder_is_done_s = sum(layers) / slow_link + 10
    scenario = Scenario(
        hosts=[replace(host, link=slow_link), host],
        images=[Image("app", layers=layers)],
        pulls=[Pull(host=holder, image="app"), Pull(host=client, image="app", at_s=holder_is_done_s)],
        patience_s=60,
    )

    client_pull = pull_of(run(scenario), host=client)

    assert client_pull.registry_bytes < 10_000  # less than any layer


def test_children_of_a_slow_root_finish_in_the_promised_time(run: Run) -> None:
    root, *children = range(3)
    shows_registry_speed = Pull(host=children[0], image="earlier")
    scenario = Scenario(
        hosts=[Host(link=1 * MB), Host(), Host()],
        images=[Image("earlier", layers=[20 * MB]), _IMAGE],
        pulls=[
            shows_registry_speed,
            Pull(host=root, image="app", at_s=5),
            *(Pull(host=child, image="app", at_s=5.1) for child in children),
        ],
        uplink=10 * MB,
    )

    outcome = run(scenario)

    # The registry needs 8 s for both children, and the root would need 40 s.
    assert max(pull_of(outcome, host=child).seconds for child in children) < promised_s(without_mirrors_s=8)


# -- several images at once, and the order of the layers --


def several_images(hosts: Sequence[Host], *, sizes_mb: Sequence[int], uplink: float) -> Scenario:
    """Return a scenario in which all hosts pull images of 12 layers, in the same order. Host 0 is the root of all."""
    images = [Image(f"app{number}", layers=[size_mb * MB // 12] * 12) for number, size_mb in enumerate(sizes_mb)]
    pulls = [
        Pull(host=host, image=image.name, at_s=host / 100 + position / 500)
        for host in range(len(hosts))
        for position, image in enumerate(images)
    ]
    return Scenario(hosts=hosts, images=images, pulls=pulls, uplink=uplink)


@pytest.mark.parametrize(
    ("releases", "sizes_mb"),
    [
        pytest.param([NEW_CONTAINERD] * 4, [60, 60], id="two equal images"),
        pytest.param([NEW_CONTAINERD] * 3, [24, 72, 18], id="a large image between two small ones"),
        pytest.param([OLD_CONTAINERD] * 3, [60, 12, 24], id="containerd 1"),
        pytest.param([NEW_CONTAINERD, OLD_CONTAINERD, NEW_CONTAINERD], [30, 60], id="mixed releases"),
    ],
)
def test_images_that_queue_behind_a_thin_uplink_are_still_shared(
    run: Run, releases: list[str], sizes_mb: list[int]
) -> None:
    """While the root downloads one image, the others wait. That makes neither the root look slow, nor a pull late."""
    scenario = several_images([Host(containerd=release) for release in releases], sizes_mb=sizes_mb, uplink=6 * MB)

    outcome = run(scenario)

    assert outcome.copies < 1.01
    assert max(outcome.seconds) < scenario.single_host_s + 2


@pytest.mark.parametrize("release", [OLD_CONTAINERD, NEW_CONTAINERD])
def test_waits_for_a_stuck_root_do_not_add_up_over_images(run: Run, release: str) -> None:
    """The root of three images loses the registry.

    A child's later pulls get a download slot only when its first pull has left the root. They must not begin a new wait
    then.
    """
    root = 0
    three_images = several_images([Host(containerd=release, link=12 * MB)] * 3, sizes_mb=[24, 24, 24], uplink=125 * MB)
    shows_registry_speed = Pull(host=2, image="earlier")
    scenario = replace(
        three_images,
        images=[Image("earlier", layers=[12 * MB]), *three_images.images],
        pulls=[shows_registry_speed, *(replace(pull, at_s=pull.at_s + 4) for pull in three_images.pulls)],
        faults=[Fault(Mishap.NO_REGISTRY, at_s=4.5, for_s=25, host=root)],
    )

    _earlier_pull, *results = run(scenario).pulls

    # A host's link needs 6 s for all three images.
    slowest_child_s = max(result.seconds for result in results if result.pull.host != root)
    assert slowest_child_s < promised_s(without_mirrors_s=6)


def test_a_child_keeps_up_with_a_root_that_begins_with_late_layers(run: Run) -> None:
    """The child needs the first layers first, which the root's containerd requests last.

    Unless the root's mirror corrects that order, the child can begin only at the root's end. The image is pulled three
    times, and removed in between.
    """
    root, child = range(2)
    first_layers_last = REAL_LAYER_ORDERS[11]  # recorded from a real containerd
    starts_s = [0, 20, 40]
    pulls = []
    for at_s in starts_s:
        pulls += [Pull(host=root, image="app", at_s=at_s), Pull(host=child, image="app", at_s=at_s + _HEAD_START_S)]
    scenario = Scenario(
        hosts=[
            Host(containerd=NEW_CONTAINERD, link=25 * MB, layer_order=first_layers_last),
            Host(containerd=OLD_CONTAINERD, link=25 * MB),
        ],
        images=[Image("app", layers=[4 * MB] * 18)],
        pulls=pulls,
        faults=[Fault(Mishap.REMOVE, at_s=at_s, for_s=0, host=host) for at_s in (10, 30) for host in (root, child)],
        uplink=25 * MB,
    )

    outcome = run(scenario)

    assert outcome.copies < 1.01 * len(starts_s)
    assert max(outcome.seconds) < 1.5 * scenario.single_host_s
