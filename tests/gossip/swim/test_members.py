"""The member table: which claim wins, the order of probes, and random choices."""

from itertools import permutations
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.swim.members import Liveness, MemberRecord, MemberTable, host_bytes, stronger
from gossip.wire.messages import WireState

ALIVE, SUSPECT, DEAD, LEFT = WireState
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
def test_stronger(known: tuple[int, WireState], claim: tuple[int, WireState], believed: tuple[int, WireState]) -> None:
    """The higher incarnation wins, then the worse state. A suspicion does not revive a dead member."""
    assert stronger(Liveness(*known), Liveness(*claim)) == believed


def matured(liveness: Liveness) -> Liveness:
    """Return the state after a suspicion has ended without a refutation."""
    return Liveness(liveness.incarnation, DEAD) if liveness.state is SUSPECT else liveness


@given(st.lists(LIVENESS, min_size=1, max_size=4))
def test_order_of_claims_does_not_matter(claims: list[Liveness]) -> None:
    """The order of claims does not matter, once the suspicions have ended."""
    ends = set()
    for order in permutations(claims):
        known = Liveness(0, DEAD)
        for claim in (*order, *order):
            known = stronger(known, claim)
        ends.add(matured(known))
    assert len(ends) == 1


def table_of(*names: str) -> MemberTable:
    """Return a table with these members."""
    table = MemberTable(Random(1))
    for name in names:
        table.add(MemberRecord(name, b"\x0a\0\0\1", 7946))
    return table


def test_ring_has_each_member_once() -> None:
    """Each round probes every eligible member exactly once, in another order."""
    names = [f"m{number}" for number in range(20)]
    table = table_of(*names)

    def probe_round() -> list[str]:
        targets = [table.pick_probe_target(lambda record: record.name != "m3") for _ in range(19)]
        return [target.name for target in targets if target is not None]

    first, second = probe_round(), probe_round()
    assert sorted(first) == sorted(second) == sorted(set(names) - {"m3"})
    assert first != second


@pytest.mark.parametrize("probed", range(5))
def test_forgetting_does_not_disturb_the_round(probed: int) -> None:
    """A forgotten member is no longer probed, but stays in the table. All others are still probed in this round."""
    table = table_of(*"abcd")
    targets = [table.pick_probe_target(lambda _: True) for _ in range(probed)]
    forgotten = table.ring[1]
    table.forget([forgotten])
    table.forget([forgotten])
    targets += [table.pick_probe_target(lambda _: True) for _ in range(4 - probed - (forgotten not in targets))]
    assert {record.name for record in targets if record} | {forgotten.name} == set("abcd")
    assert table.get(forgotten.name) is forgotten
    table.delete(forgotten)
    assert table.get(forgotten.name) is None
    assert len(table) == len(table.ring) == 3


def test_ring_without_a_target() -> None:
    """Without eligible members there is no target."""
    assert table_of("a", "b").pick_probe_target(lambda _: False) is None
    assert table_of().pick_probe_target(lambda _: True) is None


@given(st.integers(0, 12), st.integers(0, 5), st.integers(0, 12))
def test_choose(members: int, count: int, eligible: int) -> None:
    """`choose` returns as many different eligible members as requested, or all if there are fewer."""
    table = table_of(*(f"m{number}" for number in range(members)))
    wanted = {f"m{number}" for number in range(min(eligible, members))}
    chosen = [record.name for record in table.choose(count, lambda record: record.name in wanted)]
    assert len(chosen) == len(set(chosen)) == min(count, len(wanted))
    assert set(chosen) <= wanted


def test_choose_is_fair() -> None:
    """Each member is chosen about equally often."""
    table, counts = table_of(*"abcdefgh"), dict.fromkeys("abcdefgh", 0)
    for _ in range(4000):
        for record in table.choose(2, lambda _: True):
            counts[record.name] += 1
    assert all(800 < count < 1200 for count in counts.values())


@pytest.mark.parametrize(
    ("host", "packed"),
    [("10.1.2.3", b"\x0a\1\2\3"), ("::1", bytes(15) + b"\1"), ("::ffff:10.1.2.3", b"\x0a\1\2\3")],
)
def test_addresses(host: str, packed: bytes) -> None:
    """An IPv4 address always takes 4 bytes."""
    assert host_bytes(host) == packed


def test_record_follows_its_address() -> None:
    """`address` changes with the packed address."""
    record = MemberRecord("a", b"\x0a\0\0\1", 7946)
    record.move(b"\x0a\0\0\2", 1)
    assert record.address == ("10.0.0.2", 1)
