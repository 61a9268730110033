"""Which addresses are joined, and when the search is repeated."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.bootstrap import schedule
from app.bootstrap.loop import READINESS_TIMEOUT_S
from app.bootstrap.schedule import SearchSchedule

_OWN = ("10.0.0.1", 7946)
_ADDRESSES = st.lists(st.tuples(st.integers(1, 30).map("10.0.0.{}".format), st.just(7946)), max_size=40)


class _MiddleOfTheRoad(random.Random):
    """A random source that always returns the middle of the range, so that the pauses are exact."""

    def uniform(self, a: float, b: float) -> float:
        return (a + b) / 2


def _schedule() -> SearchSchedule:
    return SearchSchedule(_MiddleOfTheRoad(1))


def _address(number: int) -> tuple[str, int]:
    return f"10.0.0.{number}", 7946


@given(_ADDRESSES, _ADDRESSES, st.integers())
def test_unknown_addresses_are_joined_in_groups(
    answer: list[tuple[str, int]], members: list[tuple[str, int]], seed: int
) -> None:
    """Addresses that belong to no member are joined three at a time, none of them twice."""
    groups = list(SearchSchedule(random.Random(seed)).address_groups(answer, members, _OWN))
    joined = [address for group in groups for address in group]
    non_members = set(answer) - set(members) - {_OWN}
    assert len(joined) == len(set(joined)) == min(len(non_members), 15)
    assert set(joined) <= non_members
    assert all(0 < len(group) <= 3 for group in groups)


@pytest.mark.parametrize("own", ["10.0.0.1", "fd00::1"])
def test_members_with_two_addresses(own: str) -> None:
    """In a dual-stack cluster, a node ignores the addresses of the IP version that it does not use."""
    answer = [(f"{prefix}{number}", 7946) for number in (1, 2, 3) for prefix in ("10.0.0.", "fd00::")]
    members = [(f"{own[:-1]}{number}", 7946) for number in (2, 3)]
    assert list(_schedule().address_groups(answer, members, (own, 7946))) == []
    (group,) = _schedule().address_groups(answer, [], (own, 7946))
    assert sorted(group) == members


def test_only_addresses_of_the_other_ip_version() -> None:
    """If all addresses have another IP version than the node's own address, they are used."""
    assert list(_schedule().address_groups([("fd00::2", 7946)], [], _OWN)) == [[("fd00::2", 7946)]]


def test_order_is_random() -> None:
    """The order is random, so that nodes don't all join the same address first. The same seed gives the same order."""
    answer = [_address(number) for number in range(2, 200)]
    orders = [list(SearchSchedule(random.Random(seed)).address_groups(answer, (), _OWN)) for seed in (1, 2, 1)]
    assert orders[0] == orders[2] != orders[1]


def test_order_of_dns_records_does_not_matter() -> None:
    """The order in which the addresses were found does not influence the result."""
    answer = [_address(number) for number in range(2, 50)]
    forwards, backwards = (
        list(SearchSchedule(random.Random(1)).address_groups(each, (), _OWN)) for each in (answer, answer[::-1])
    )
    assert forwards == backwards


def test_waits_grow_without_members() -> None:
    """The pauses of the first node of a cluster grow to fifteen seconds."""
    schedule_ = _schedule()
    waits = [schedule_.end_round(0.0, is_alone=True, is_first=True) for _ in range(8)]
    assert waits == [0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 15.0, 15.0]


def test_searches_once_a_minute_with_members() -> None:
    """A node that knows others searches once a minute. When it is alone again, it begins with short pauses."""
    schedule_ = _schedule()
    waits = [schedule_.end_round(0.0, is_alone=alone) for alone in (False, False, True, True)]
    assert waits == [60.0, 60.0, 0.4, 0.8]


def test_a_search_that_always_fails() -> None:
    """A young node searches more than once a second. Later it backs off, so that a name server is not flooded."""
    schedule_, starts = _schedule(), [0.0]
    while starts[-1] < 3600:
        starts.append(starts[-1] + schedule_.end_round(starts[-1], is_alone=True))
    assert sum(each < schedule.BACKOFF_DELAY_S for each in starts) >= 2 * schedule.BACKOFF_DELAY_S
    assert sum(each > READINESS_TIMEOUT_S for each in starts) <= 4 * 60
    assert not schedule_.is_settled


def test_back_off_never_overflows() -> None:
    """The pause stays correct after thousands of rounds."""
    schedule_ = _schedule()
    assert [schedule_.end_round(100.0, is_alone=True) for _ in range(3000)][-1] == 15.0


@given(st.integers())
def test_waits_vary(seed: int) -> None:
    """Pauses vary by a quarter in both directions."""
    wait_s = SearchSchedule(random.Random(seed)).end_round(0.0, is_alone=False)
    assert 45.0 <= wait_s <= 75.0


@pytest.mark.parametrize("alone", [True, False])
def test_ready_node_stays_ready(alone: bool) -> None:
    """A node is settled when it has found others, or is the first. Later failures don't change that."""
    schedule_ = _schedule()
    schedule_.end_round(0.0, is_alone=alone, is_first=alone)
    schedule_.end_round(1.0, is_alone=True)
    assert schedule_.is_settled
