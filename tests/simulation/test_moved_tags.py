"""Simulated pulls of a tag that has moved, so that the nodes have different images for it. Which one wins?

In an outage, or with `--immutable-tags`, the cluster resolves a tag. The mirror asks the *holders*, which are the nodes
that have the tag, and takes the image that the registry has confirmed last: the *winner*.

A mirror finds the holders in their *filters*, which list each node's content as *keys*. The gossip broadcasts new keys,
except for those that many nodes have already. A filter can't forget a key at once, so a node whose tag has moved adds
a *tombstone* for the previous digest.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest

from app.directory.announcer import SUPPRESS_HOLDERS
from app.directory.versions import MAX_DELTA_KEYS
from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.moved_tag import MovedTag
from lab.simulation.pulls.scenario import (
    IMMUTABLE_TAGS,
    PLATFORMS,
    Fault,
    Host,
    Image,
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Scenario,
)
from tests.simulation.outcomes import pull_of

#: When the cluster must resolve the tag, unless a test says otherwise.
AT_S = 20.0
FOREVER_S = 1000.0
#: A mirror that takes less than this for a tag has waited for no frozen holder.
NO_WAIT_S = 0.02


# -- late holders --

OLD_HOLDER, NEW_HOLDER, CLIENT = range(3)


def moved_tag_in_known_outage(fault: Fault, *other_pulls: Pull) -> Scenario:
    """Return a scenario in which the client pulls "new" at 40 s. Only the new holder also has the image "other"."""
    proves_outage = Pull(CLIENT, "earlier", at_s=AT_S, by_tag=True)
    return Scenario(
        hosts=[Host()] * 3,
        images=[
            Image("old", layers=[1000], pushed_to="app"),
            Image("new", layers=[1000], pushed_to="app", pushed_at_s=3),
            Image("earlier", layers=[1000]),
            Image("other", layers=[1000]),
        ],
        pulls=[
            Pull(OLD_HOLDER, "old", by_tag=True),
            Pull(NEW_HOLDER, "new", at_s=5, by_tag=True),
            Pull(NEW_HOLDER, "other"),
            Pull(OLD_HOLDER, "earlier", by_tag=True),
            proves_outage,
            *other_pulls,
            Pull(CLIENT, "new", at_s=40, by_tag=True),
        ],
        faults=[fault],
        registry_faults=[RegistryFault(503, at_s=10, for_s=FOREVER_S)],
    )


#: This pull makes the client run into the new holder's fault just before it needs the tag.
MEETS_FAULT_FIRST = Pull(CLIENT, "other", at_s=38.5)


@pytest.mark.parametrize(
    ("fault", "other_pulls"),
    [
        pytest.param(Fault(Mishap.FREEZE, at_s=39.9, for_s=2, host=NEW_HOLDER), [], id="it pauses"),
        pytest.param(
            Fault(Mishap.CUT, at_s=39.9, for_s=2, host=NEW_HOLDER), [], id="it drops SYNs, as with a full backlog"
        ),
        pytest.param(
            Fault(Mishap.FREEZE, at_s=38.4, for_s=4, host=NEW_HOLDER), [MEETS_FAULT_FIRST], id="it has just timed out"
        ),
        pytest.param(
            Fault(Mishap.CUT, at_s=38.4, for_s=3, host=NEW_HOLDER), [MEETS_FAULT_FIRST], id="it was just unreachable"
        ),
    ],
)
def test_the_holder_of_the_newer_image_is_late(
    run_allowing_failures: Run, fault: Fault, other_pulls: list[Pull]
) -> None:
    """In an outage, a pod gets the newer image although its only holder responds seconds after the other one."""
    outcome = run_allowing_failures(moved_tag_in_known_outage(fault, *other_pulls))

    pull = pull_of(outcome, CLIENT, image="new")
    assert pull.failures == []
    assert pull.attempts[-1].image == "new"


def test_a_pod_gets_the_older_image_after_five_seconds_if_the_newer_holder_stays_frozen(
    run_allowing_failures: Run,
) -> None:
    freeze = Fault(Mishap.FREEZE, at_s=39.9, for_s=30, host=NEW_HOLDER)

    outcome = run_allowing_failures(moved_tag_in_known_outage(freeze))

    pull = pull_of(outcome, CLIENT, image="new")
    assert pull.failures == []
    assert pull.attempts[-1].image == "old"
    assert 5 < pull.seconds < 6


# -- finding the holders --


def test_a_moved_tag_among_many_holders(simulator: Simulator) -> None:
    """In an outage, thousands of nodes with a tag's old image pull the tag. All get the new one, which three have."""
    # The 28 simulated hosts together cause the load of all 5,000 nodes.
    fleet = MovedTag(nodes=5000, stand_ins=28, new_holders=3)

    (rollout,) = fleet.measured(simulator.run(fleet.scenario()))

    assert rollout.new == fleet.hosts
    assert rollout.old == 0


def test_a_moved_tag_at_the_end_of_a_broadcast(run_allowing_failures: Run) -> None:
    """The key of a tag fills a broadcast of common keys, and that of its new digest goes into the next. Both are sent.

    Otherwise the peers would not know that the only host with the new image has the tag.
    """
    *old_holders, new_holder = range(5)
    # Before the tag's key, the new holder queues those of the base, and of the layers, config and manifest of "other".
    base = [1000] * 25
    other_layers = [1000] * (MAX_DELTA_KEYS - len(base) - 3)
    scenario = FleetScenario(  # it has no anti-entropy, so the peers know only what is broadcast
        hosts=[Host(unpacks_s=1)] * 5,  # so the tag is stored only when the blobs of "other" are there too
        images=[
            Image("old", layers=[1000], base=base, pushed_to="app"),
            Image("new", layers=[], base=base, pushed_to="app", pushed_at_s=10),
            Image("other", layers=other_layers),
        ],
        pulls=[
            *(Pull(host, "old", by_tag=True) for host in old_holders),
            *(Pull(host, "other") for host in old_holders),
            Pull(new_holder, "new", at_s=11, by_tag=True),
            Pull(new_holder, "other", at_s=11.3),
            Pull(old_holders[0], "new", at_s=20, by_tag=True),
        ],
        registry_faults=[RegistryFault(status=503, at_s=19, for_s=FOREVER_S)],
        synchronised_at_s=10,
        has_tiny_samples=True,  # so four holders make a key too common for a broadcast
        patience_s=100,
    )

    outcome = run_allowing_failures(scenario)

    pull_in_outage = outcome.pulls[-1]
    assert pull_in_outage.attempts[-1].image == "new"


@pytest.mark.parametrize("options", [{}, IMMUTABLE_TAGS], ids=["default", "immutable-tags"])
def test_a_pull_fails_if_no_node_has_the_winner_for_its_platform(
    run_allowing_failures: Run, options: Mapping[str, str]
) -> None:
    """The pod does not get the old image, although a node has that for its platform."""
    old = Image("old", layers=[1000], has_index=True, pushed_to="app")
    scenario = Scenario(
        hosts=[Host(), Host(platform=PLATFORMS[1]), Host(options=options)],
        images=[old, replace(old, name="new", pushed_at_s=3)],
        pulls=[
            Pull(OLD_HOLDER, "old", by_tag=True),
            Pull(NEW_HOLDER, "new", at_s=5, by_tag=True),
            Pull(CLIENT, "new", at_s=AT_S, by_tag=True, max_failures=3),
        ],
        registry_faults=[RegistryFault(503, at_s=10, for_s=FOREVER_S)],
        patience_s=100,
    )

    outcome = run_allowing_failures(scenario)

    assert len(pull_of(outcome, CLIENT, image="new").failures) == 3
    assert any("tag resolved" in line and "holders=2 responded=2 unheard=0" in line for line in outcome.log)


@pytest.mark.parametrize("client", [2, 3], ids=["the client is a holder", "the client lacks the tag"])
def test_an_immutable_tag_waits_for_no_frozen_holder(run_allowing_failures: Run, client: int) -> None:
    """If the filters show that all holders agree, one response is enough."""
    holders_pulls = [Pull(holder, "app", by_tag=True) for holder in range(3)]
    scenario = Scenario(
        hosts=[Host(options=IMMUTABLE_TAGS)] * 4,
        images=[Image("app", layers=[1000])],
        pulls=[*holders_pulls, Pull(client, "app", at_s=AT_S, by_tag=True)],
        faults=[Fault(Mishap.FREEZE, at_s=AT_S - 0.1, for_s=10, host=0)],
    )

    *_, client_pull = run_allowing_failures(scenario).pulls

    assert client_pull.is_resolved_by_mirror
    assert client_pull.attempts[-1].mirror_wait_s < NO_WAIT_S


@pytest.mark.parametrize(("moves", "expected_image"), [(1, "b"), (2, "a"), (3, "b")])
def test_a_frozen_holder_delays_nobody_if_all_holders_have_followed_the_tag_back_and_forth(
    run_allowing_failures: Run, moves: int, expected_image: str
) -> None:
    first = Image("a", layers=[1000], pushed_to="app")
    images = [
        first,
        replace(first, name="b", pushed_at_s=3),
        replace(first, name="a again", copy_of="a", pushed_at_s=6),
        replace(first, name="b again", copy_of="b", pushed_at_s=9),
    ]
    # Both holders pull the first image, and then again a second after each of the first `moves` moves.
    holders_pulls = [
        Pull(holder, "a", at_s=1 + 3 * move, by_tag=True) for move in range(moves + 1) for holder in (0, 1)
    ]
    scenario = Scenario(
        hosts=[Host(), Host(), Host(options=IMMUTABLE_TAGS)],
        images=images,
        pulls=[*holders_pulls, Pull(CLIENT, "a", at_s=AT_S, by_tag=True)],
        faults=[Fault(Mishap.FREEZE, at_s=AT_S - 0.1, for_s=10, host=0)],
    )

    (attempt,) = pull_of(run_allowing_failures(scenario), CLIENT, image="a").attempts

    assert attempt.image == expected_image
    assert attempt.is_resolved_by_mirror
    assert attempt.mirror_wait_s < NO_WAIT_S


# -- several moves, and several pulls in the outage --

#: A pull at these times gets the image "a", "b" or "c" from the registry; see `tag_that_moves_twice`.
WHILE_A_S = 1
WHILE_B_S = 4
WHILE_C_S = 15


def tag_that_moves_twice(starts_s: Sequence[tuple[int, float]], *faults: Fault) -> Scenario:
    """Return a scenario in which each of these hosts pulls the tag at its time, with one attempt.

    The tag means "a" at first, "b" from 3 s on, and "c" from 14 s on. The registry fails just before `AT_S`.
    """
    pushed_at_s = {"a": 0, "b": 3, "c": 14}
    return Scenario(
        hosts=[Host()] * len({host for host, _ in starts_s}),
        images=[Image(name, layers=[1000], pushed_to="app", pushed_at_s=at_s) for name, at_s in pushed_at_s.items()],
        pulls=[Pull(host, "a", at_s, by_tag=True, max_failures=1) for host, at_s in starts_s],
        faults=faults,
        registry_faults=[RegistryFault(503, at_s=AT_S - 1, for_s=FOREVER_S)],
    )


def images_in_outage(outcome: Outcome) -> list[str]:
    """Return the image that each pull in the outage has got, or "" if it has got none."""
    return [result.attempts[-1].image for result in outcome.pulls if result.pull.at_s >= AT_S]


def test_a_tag_that_moves_twice_in_a_minute(run_allowing_failures: Run) -> None:
    """The holder's filter still has the digest of "b", like the client's. Its tombstone makes the client ask it."""
    holder, client = range(2)
    starts_s = [(holder, WHILE_A_S), (holder, WHILE_B_S), (client, WHILE_B_S + 1), (holder, WHILE_C_S), (client, AT_S)]

    outcome = run_allowing_failures(tag_that_moves_twice(starts_s))

    assert images_in_outage(outcome) == ["c"]


@pytest.mark.parametrize("last_is_copy_of", ["", "b"], ids=["to a new image", "to the image of the others"])
def test_a_tag_moves_on_after_a_rollback(run_allowing_failures: Run, last_is_copy_of: str) -> None:
    """The only host that knows of the latest move is asked, although many have had its tombstone for a minute."""
    clients = range(4)
    holder = 4
    movers = range(5, 5 + SUPPRESS_HOLDERS)  # so many holders make a key too common for a further broadcast
    first = Image("a", [1000], pushed_to="app")
    images = [
        first,
        replace(first, name="b", pushed_at_s=10),
        replace(first, name="a again", copy_of="a", pushed_at_s=14),
        replace(first, name="last", copy_of=last_is_copy_of, pushed_at_s=16),
    ]
    starts_s = [
        *((host, 1 + host / 10) for host in (*clients, holder, *movers)),  # All hosts get "a".
        *((host, 10 + host / 20) for host in movers),  # These get "b", and broadcast the tombstone for "a".
        *((host, 15) for host in clients),  # These keep "a", which is now later than "b".
        (holder, 70),  # Only this host gets the last image, and has the same tombstone.
        *((host, 71) for host in clients),  # The registry is down.
    ]
    pulls = [Pull(host, "a", at_s, by_tag=True, max_failures=1) for host, at_s in starts_s]
    outage = RegistryFault(503, at_s=71, for_s=FOREVER_S)
    hosts = [Host()] * len([*clients, holder, *movers])

    outcome = run_allowing_failures(Scenario(hosts, images, pulls, registry_faults=[outage]))

    expected_image = last_is_copy_of or "last"
    pulls_in_outage = outcome.pulls[-len(clients) :]
    assert [result.attempts[-1].image for result in pulls_in_outage] == [expected_image] * len(clients)


def test_the_only_holder_of_the_winner_keeps_it(run_allowing_failures: Run) -> None:
    """A node's own image takes part in the comparison, so a peer's older one does not replace it."""
    has_a, has_b = range(2)
    starts_s = [(has_a, WHILE_A_S), (has_b, WHILE_B_S), (has_b, AT_S)]

    outcome = run_allowing_failures(tag_that_moves_twice(starts_s))

    assert images_in_outage(outcome) == ["b"]


def test_a_copy_of_the_winner_still_wins_when_its_first_holder_has_gone(run_allowing_failures: Run) -> None:
    """A node stores the winner's date of confirmation with its copy."""
    copier, has_b, has_c = range(3)
    before_outage = [(copier, WHILE_A_S), (has_b, WHILE_B_S), (has_c, WHILE_C_S)]
    first_holder_goes = Fault(Mishap.CRASH, at_s=40, for_s=40, host=has_c)
    in_outage = [(copier, AT_S), (has_b, 60), (copier, 60)]

    outcome = run_allowing_failures(tag_that_moves_twice([*before_outage, *in_outage], first_holder_goes))

    assert images_in_outage(outcome) == ["c", "c", "c"]


def test_a_copy_of_an_old_image_loses_when_the_newer_holder_returns(run_allowing_failures: Run) -> None:
    """The copy is made later than the newer holder's pull, but that does not count as a confirmation."""
    has_a, has_b, copier = range(3)
    before_outage = [(has_a, WHILE_A_S), (has_b, WHILE_B_S)]
    newer_holder_is_away = Fault(Mishap.CRASH, at_s=18, for_s=20, host=has_b)
    in_outage = [(copier, AT_S), (copier, 65), (has_b, 65)]

    outcome = run_allowing_failures(tag_that_moves_twice([*before_outage, *in_outage], newer_holder_is_away))

    assert images_in_outage(outcome) == ["a", "b", "b"]


def test_a_pull_gets_no_older_image_if_the_winners_manifest_arrives_damaged(run_allowing_failures: Run) -> None:
    has_a, has_b = range(2)
    wrong_bytes = Fault(Mishap.LIE, at_s=18, for_s=40, host=has_b)
    starts_s = [(has_a, WHILE_A_S), (has_b, WHILE_B_S), (has_a, AT_S)]

    outcome = run_allowing_failures(tag_that_moves_twice(starts_s, wrong_bytes))

    assert images_in_outage(outcome) == [""]
