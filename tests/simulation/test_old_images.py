"""Simulated outages after a tag has moved, in which its latest image may be gone. Does a pod get an old one?

A mirror whose host gets a new image for a tag broadcasts that, and the holders of the older image mark theirs. In an
outage, the cluster then refuses the marked image, as the registry would without Rykte. A mark must not outlast the
move: if the tag comes back, its image must start again.

In each case, the tag means "a" at first, and moves at 10 s, 20 s and so on. Then the registry fails, and the last host
pulls the tag. `test_moved_tags.py` has the cases in which the holders only have to find the latest image.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest

from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.moved_tag import MovedTag
from lab.simulation.pulls.scenario import (
    IMMUTABLE_TAGS,
    MB,
    STALE_TAGS,
    Fault,
    Host,
    Image,
    Mishap,
    Pull,
    RegistryFault,
    Removal,
    Scenario,
)
from tests.simulation.outcomes import REFUSED, judged_images

FOREVER_S = 1000.0
#: The host that pulls "b" at 11 s deletes it again.
B_IS_DELETED = Removal(host=1, image="b", at_s=13)


def outage_after(
    *days: tuple[str, Sequence[int]],
    removals: Sequence[Removal] = (),
    faults: Sequence[Fault] = (),
    client: int = 3,
    day_s: float = 10,
    options: Mapping[str, str] | None = None,
) -> Scenario:
    """Return a scenario in which the tag means each day's image in turn, and that day's hosts pull it a second later.

    After the last day, the registry fails. The client, which has these options, then pulls with one attempt.
    """
    images = []
    pulls = []
    for number, (name, hosts) in enumerate(days):
        image = Image(name, layers=[1000], pushed_to="app", pushed_at_s=number * day_s)
        is_back = any(earlier.name == name for earlier in images)
        images.append(replace(image, name=f"{name} on day {number}", copy_of=name) if is_back else image)
        pulls += [Pull(host, "a", at_s=image.pushed_at_s + 1, by_tag=True) for host in hosts]

    outage_at_s = len(days) * day_s
    pulls.append(Pull(client, "a", at_s=outage_at_s + 1, by_tag=True, max_failures=1))
    hosts = [Host()] * (1 + max(pull.host for pull in pulls))
    hosts[client] = Host(options=options or {})
    outage = RegistryFault(status=503, at_s=outage_at_s, for_s=FOREVER_S)
    return Scenario(hosts, images, pulls, faults, removals=removals, registry_faults=[outage])


def away(host: int, mishap: Mishap = Mishap.CRASH, *, at_s: float, for_s: float = 30) -> Fault:
    return Fault(mishap, at_s, for_s, host)


# -- an error instead of an old image --


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(outage_after(("a", [0]), ("b", [1]), removals=[B_IS_DELETED]), id="the new image is deleted"),
        pytest.param(
            outage_after(("a", [0]), ("b", [1]), faults=[away(1, Mishap.RESTART, at_s=15)]), id="its mirror is away"
        ),
        pytest.param(
            outage_after(("a", [0]), ("b", [1]), removals=[B_IS_DELETED], client=0),
            id="the client has the old image itself",
        ),
        pytest.param(
            outage_after(("a", [0]), ("b", [1]), removals=[B_IS_DELETED], faults=[away(0, at_s=15, for_s=1)]),
            id="the old holder's mirror has restarted since",
        ),
        pytest.param(
            outage_after(
                ("a", [0, 2]), ("b", [1]), removals=[B_IS_DELETED], faults=[away(2, at_s=9, for_s=5)], client=2
            ),
            id="the client's mirror was down at the broadcast",
        ),
        pytest.param(
            outage_after(("a", [0]), ("b", [1]), ("a", [2]), removals=[Removal(host, "a", at_s=24) for host in (0, 2)]),
            id="the tag has moved back, and only the image in between is left",
        ),
    ],
)
def test_a_pull_fails_if_only_an_old_image_is_left(run_allowing_failures: Run, scenario: Scenario) -> None:
    assert judged_images(run_allowing_failures(scenario))[-1] == REFUSED


def broken_pull(*, clients: Sequence[int], first_holder: int = 0) -> Scenario:
    """Return a scenario in which the registry fails at 12 s, while host 1 pulls "b". Then the clients pull the tag."""
    a = Image("a", layers=[1000], pushed_to="app", pushed_at_s=0)
    b = Image("b", layers=[500_000] * 6, pushed_to="app", pushed_at_s=10)  # the first three layers take 3 s
    pulls = [Pull(first_holder, "a", at_s=1, by_tag=True), Pull(1, "b", at_s=11, by_tag=True, max_failures=1)]
    pulls += [Pull(client, "a", at_s=25, by_tag=True, max_failures=1) for client in clients]
    outage = RegistryFault(status=503, at_s=12, for_s=FOREVER_S)
    return Scenario([Host()] * 3, [a, b], pulls, uplink=MB / 2, registry_faults=[outage])


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(broken_pull(clients=[1]), id="its own retry"),
        pytest.param(broken_pull(clients=[2]), id="another host"),
        pytest.param(broken_pull(clients=[2], first_holder=1), id="only the puller has the old image"),
    ],
)
def test_a_pull_that_breaks_off_keeps_the_old_image_from_starting(
    run_allowing_failures: Run, scenario: Scenario
) -> None:
    assert judged_images(run_allowing_failures(scenario))[-1] == REFUSED


def test_two_tags_that_begin_at_once_mark_nothing(run_allowing_failures: Run) -> None:
    """The tag v1 still means "a". A mirror that took v2's manifest for v1's would close a tag that has not moved."""
    scenario = broken_pull(clients=[2])
    a, b = scenario.images
    first, of_v2, client = scenario.pulls
    of_v1 = replace(of_v2, image="a", rejections=1)  # it gets its digest, and requests no manifest
    hosts = [Host(), Host(verifies_s=0.05), Host()]
    scenario = replace(scenario, hosts=hosts, images=[a, replace(b, tags=["v2"])], pulls=[first, of_v1, of_v2, client])

    assert judged_images(run_allowing_failures(scenario))[-1] == "a"


@pytest.mark.parametrize(
    ("mishap", "after_s"),
    [
        pytest.param(Mishap.CRASH, 3.5, id="it crashes a little later"),
        pytest.param(Mishap.RESTART, 0.1, id="it stops at once"),
    ],
)
def test_a_busy_node_tells_of_a_move_before_it_goes(run_allowing_failures: Run, mishap: Mishap, after_s: float) -> None:
    """The keys of 72 layers use up the broadcasts of host 1, which then pulls "b" at 11 s."""
    others = [Image(f"other{number}", layers=[2000 + 30_000 * size for size in range(12)]) for number in range(6)]
    other_pulls = [Pull(1, other.name, at_s=5 + number) for number, other in enumerate(others)]
    scenario = outage_after(("a", [0]), ("b", [1]), faults=[away(1, mishap, at_s=11 + after_s)])
    scenario = replace(
        scenario, images=[*scenario.images, *others], pulls=[*other_pulls, *scenario.pulls], uplink=3 * MB
    )

    assert judged_images(run_allowing_failures(scenario))[-1] == REFUSED


def test_a_stopping_mirror_tells_of_a_move_that_it_has_held_back(run_allowing_failures: Run) -> None:
    """A tag gets four broadcasts at once, so its fifth move, at 11 s, would have to wait for 7 s."""
    days = [("a", [0]), ("b", [1]), ("c", [1]), ("d", [1]), ("a", [1]), ("b", [1])]
    scenario = outage_after(*days, day_s=2, faults=[away(1, Mishap.RESTART, at_s=12)])

    assert judged_images(run_allowing_failures(scenario))[-1] == REFUSED


def test_the_old_image_starts_if_all_its_holders_have_missed_the_broadcast(run_allowing_failures: Run) -> None:
    """This is a known limit: no running mirror knows of the move."""
    scenario = outage_after(("a", [0]), ("b", [1]), removals=[B_IS_DELETED], faults=[away(0, at_s=9, for_s=5)])

    assert judged_images(run_allowing_failures(scenario))[-1] == "a"


def test_a_broadcast_alone_does_not_bring_an_image_back(run_allowing_failures: Run) -> None:
    """The tag moves back to "a", and the only host that has seen this deletes its image.

    Host 0 still has "a", but with an earlier date than "b". So "b" wins, and is refused for its mark.
    """
    scenario = outage_after(("a", [0]), ("b", [1]), ("a", [2]), removals=[Removal(2, "a", at_s=24)])

    assert judged_images(run_allowing_failures(scenario))[-1] == REFUSED


def test_none_of_thousands_of_nodes_gets_the_old_image_if_the_new_one_is_deleted(simulator: Simulator) -> None:
    # The 12 simulated hosts together cause the load of all 5,000 nodes.
    fleet = MovedTag(nodes=5000, stand_ins=12, new_holders=1, is_new_image_deleted=True)

    (rollout,) = fleet.measured(simulator.run(fleet.scenario()))

    assert rollout.refused == fleet.hosts


# -- pulls that must still work --


@pytest.mark.parametrize(
    ("scenario", "expected"),
    [
        pytest.param(outage_after(("a", [0]), ("b", [1]), ("a", [0])), "a", id="the tag moves back"),
        pytest.param(
            outage_after(("a", [0]), ("b", [1]), ("a", [2]), removals=[B_IS_DELETED]),
            "a",
            id="a canary is deleted, and the tag moves back",
        ),
        pytest.param(
            outage_after(("a", [0]), ("b", [1]), ("a", [2]), removals=[B_IS_DELETED, Removal(2, "a", at_s=24)]),
            "a",
            id="the host that saw the tag move back deletes its image too",
        ),
        pytest.param(
            outage_after(
                ("a", [0]),
                ("b", [1]),
                ("a", [2]),
                removals=[B_IS_DELETED],
                faults=[away(0, at_s=19, for_s=5)],
                client=0,
            ),
            "a",
            id="the client has missed that the tag moved back",
        ),
        pytest.param(
            outage_after(
                ("a", [0]),
                ("b", [1]),
                ("a", [1]),
                faults=[away(1, Mishap.RESTART, at_s=15, for_s=1), away(1, at_s=25)],
            ),
            "a",
            id="the mirror that sees the tag move back has just restarted, and is then gone",
        ),
        pytest.param(
            outage_after(
                ("a", [0]),
                ("b", [1]),
                ("a", [1]),
                ("a", [1]),
                faults=[away(0, at_s=259, for_s=5), away(1, at_s=400, for_s=FOREVER_S)],
                day_s=130,
            ),
            "a",
            id="the holder has missed that the tag moved back, and a later pull tells it",
        ),
        pytest.param(
            outage_after(("a", [0]), ("b", [1]), ("a", [2]), ("b", [0])),
            "b",
            id="a replica gives the old digest once more",
        ),
        pytest.param(
            outage_after(*[("a", [0]), ("b", [1])] * 3, ("a", [2]), ("b", [1]), day_s=2),
            "b",
            id="replicas disagree more often than a tag is broadcast",
        ),
    ],
)
def test_the_latest_image_starts_although_it_was_marked_once(
    run_allowing_failures: Run, scenario: Scenario, expected: str
) -> None:
    assert judged_images(run_allowing_failures(scenario))[-1] == expected


@pytest.mark.parametrize("options", [STALE_TAGS, IMMUTABLE_TAGS], ids=["stale-tags", "immutable-tags"])
def test_an_option_for_incidents_takes_the_latest_image_that_is_left(
    run_allowing_failures: Run, options: Mapping[str, str]
) -> None:
    scenario = outage_after(("a", [0]), ("b", [1]), ("c", [2]), removals=[Removal(2, "c", at_s=24)], options=options)

    assert judged_images(run_allowing_failures(scenario))[-1] == "b"
