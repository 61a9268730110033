"""Tests for the member table: which claim wins, the order of probes, and random choices.

A *claim* gives a member's state at an *incarnation*, a counter that the member raises to refute an accusation. The
table's `ring` has the members in the order in which they are probed. A member that has been gone for a while is first
*forgotten*, which takes it out of the ring, and later *deleted* from the table.
"""

from collections import Counter
from itertools import permutations
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.swim.members import Liveness, MemberRecord, MemberTable, host_bytes, stronger
from gossip.wire.messages import WireState

ALIVE = WireState.ALIVE
SUSPECT = WireState.SUSPECT
DEAD = WireState.DEAD
LEFT = WireState.LEFT
LIVENESS = st.builds(Liveness, st.integers(0, 4), st.sampled_from(WireState))


@pytest.mark.parametrize(
    ("known", "claim", "believed"),
    [
        ((1, ALIVE), (1, ALIVE), (1, ALIVE)),
        ((1, ALIVE), (2, ALIVE), (2, ALIVE)),
        ((1, ALIVE), (1, SUSPECT), (1, SUSPECT)),
        ((2, ALIVE), (1, SUSPECT), (2, ALIVE)),
        ((2, ALIVE), (1, DEAD), (2, ALIVE)),
        ((1, SUSPECT), (1, ALIVE), (1, SUSPECT)),
        ((1, SUSPECT), (2, ALIVE), (2, ALIVE)),
        ((1, SUSPECT), (2, SUSPECT), (2, SUSPECT)),
        ((1, SUSPECT), (1, DEAD), (1, DEAD)),
        ((1, DEAD), (1, SUSPECT), (1, DEAD)),
        ((1, DEAD), (2, SUSPECT), (2, DEAD)),
        ((1, DEAD), (1, LEFT), (1, LEFT)),
        ((1, DEAD), (2, ALIVE), (2, ALIVE)),
        ((1, LEFT), (1, DEAD), (1, LEFT)),
        ((1, LEFT), (1, ALIVE), (1, LEFT)),
        ((1, LEFT), (2, ALIVE), (2, ALIVE)),
    ],
)
def test_the_higher_incarnation_wins_and_then_the_worse_state(
    known: tuple[int, WireState], claim: tuple[int, WireState], believed: tuple[int, WireState]
) -> None:
    """Each row has three pairs of (incarnation, state). As an exception, a suspicion never revives a dead member."""
    assert stronger(Liveness(*known), Liveness(*claim)) == believed


def after_the_suspicion(liveness: Liveness) -> Liveness:
    """Return the state after a suspicion has ended without a refutation."""
    return Liveness(liveness.incarnation, DEAD) if liveness.state is SUSPECT else liveness


@given(st.lists(LIVENESS, min_size=1, max_size=4))
def test_the_order_of_claims_does_not_matter_once_the_suspicions_have_ended(claims: list[Liveness]) -> None:
    outcomes = set()
    for order in permutations(claims):
        known = Liveness(0, DEAD)
        for claim in (*order, *order):  # gossip delivers each claim more than once
            known = stronger(known, claim)
        outcomes.add(after_the_suspicion(known))

    assert len(outcomes) == 1


def table_of(*names: str) -> MemberTable:
    """Return a table with these members."""
    table = MemberTable(Random(1))
    for name in names:
        table.add(MemberRecord(name, host_bytes("10.0.0.1"), 7946))
    return table


def test_each_round_probes_every_eligible_member_once_in_a_new_order() -> None:
    names = [f"m{number}" for number in range(20)]
    table = table_of(*names)

    def probe_round() -> list[str]:
        targets = [table.pick_probe_target(lambda record: record.name != "m3") for _ in range(19)]
        return [target.name for target in targets if target is not None]

    first = probe_round()
    second = probe_round()

    assert sorted(first) == sorted(second) == sorted(set(names) - {"m3"})
    assert first != second


def anybody(_record: MemberRecord) -> bool:
    return True


@pytest.mark.parametrize("probes_before", range(5))
def test_if_a_member_is_forgotten_during_a_round_all_others_are_still_probed(probes_before: int) -> None:
    table = table_of("a", "b", "c", "d")
    probed = [table.pick_probe_target(anybody) for _ in range(probes_before)]
    forgotten = table.ring[1]
    waiting = [record for record in table.ring if record not in probed and record is not forgotten]

    table.forget([forgotten])
    table.forget([forgotten])  # a second call must do no harm
    probed += [table.pick_probe_target(anybody) for _ in waiting]

    assert {record.name for record in probed if record} | {forgotten.name} == {"a", "b", "c", "d"}


@pytest.mark.parametrize("probes_before", range(5))
def test_a_forgotten_member_stays_in_the_table_until_it_is_deleted(probes_before: int) -> None:
    table = table_of("a", "b", "c", "d")
    for _ in range(probes_before):
        table.pick_probe_target(anybody)
    forgotten = table.ring[1]

    table.forget([forgotten])
    table.forget([forgotten])  # a second call must do no harm
    assert table.get(forgotten.name) is forgotten

    table.delete(forgotten)
    assert table.get(forgotten.name) is None
    assert len(table) == len(table.ring) == 3


def test_without_an_eligible_member_there_is_no_probe_target() -> None:
    assert table_of("a", "b").pick_probe_target(eligible=lambda _: False) is None
    assert table_of().pick_probe_target(anybody) is None


@given(member_count=st.integers(0, 12), wanted_count=st.integers(0, 5), eligible_count=st.integers(0, 12))
def test_choose_returns_as_many_different_eligible_members_as_it_can(
    member_count: int, wanted_count: int, eligible_count: int
) -> None:
    names = [f"m{number}" for number in range(member_count)]
    eligible = set(names[:eligible_count])

    records = table_of(*names).choose(wanted_count, lambda record: record.name in eligible)

    chosen = {record.name for record in records}
    assert len(records) == len(chosen) == min(wanted_count, len(eligible))
    assert chosen <= eligible


def test_each_member_is_chosen_about_equally_often() -> None:
    names = [f"m{number}" for number in range(8)]
    table = table_of(*names)

    counts = Counter[str]()
    for _ in range(4000):
        counts.update(record.name for record in table.choose(2, anybody))

    for name in names:
        assert 800 < counts[name] < 1200  # the mean is 4000 * 2 / 8


@pytest.mark.parametrize(
    ("host", "packed"),
    [
        pytest.param("10.1.2.3", b"\x0a\1\2\3", id="IPv4"),
        pytest.param("::1", bytes(15) + b"\1", id="IPv6"),
        pytest.param("::ffff:10.1.2.3", b"\x0a\1\2\3", id="IPv4 mapped to IPv6"),
    ],
)
def test_an_ipv4_address_always_takes_four_bytes(host: str, packed: bytes) -> None:
    assert host_bytes(host) == packed


def test_a_record_that_moves_has_the_new_address() -> None:
    record = MemberRecord("a", host_bytes("10.0.0.1"), 7946)

    record.move(host_bytes("10.0.0.2"), port=1)

    assert record.address == ("10.0.0.2", 1)
