"""`SearchSchedule`, which plans a node's search for the other members of its cluster.

The search runs in *rounds*. In each, the node looks up addresses, for example in DNS, and connects to ("joins") those
that belong to no known member. The schedule chooses these addresses, and the pause before the next round. A node that
is alone should find the others quickly, but thousands of nodes must not flood the name server or a single member.
"""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.bootstrap.loop import READINESS_TIMEOUT_S
from app.bootstrap.schedule import BACKOFF_DELAY_S, SearchSchedule
from app.net.address import Address


def _ipv4(number: int) -> Address:
    return f"10.0.0.{number}", 7946


def _ipv6(number: int) -> Address:
    return f"fd00::{number}", 7946


# -- addresses --
# A round tries the addresses in *groups* of three at the same time, and gives up after five groups. One response is
# enough, since that member knows all the others. Our own address is 10.0.0.1 unless a test says otherwise.


def _groups_to_join(
    found: list[Address], *, members: list[Address], own: Address | None = None, random_seed: int = 1
) -> list[list[Address]]:
    return list(SearchSchedule(random.Random(random_seed)).address_groups(found, members, own or _ipv4(1)))


address_lists = st.lists(st.integers(1, 30).map(_ipv4), max_size=40)


@given(found=address_lists, members=address_lists, random_seed=st.integers())
def test_a_round_tries_up_to_15_unknown_addresses_in_groups_of_three(
    found: list[Address], members: list[Address], random_seed: int
) -> None:
    unknown = set(found) - set(members) - {_ipv4(1)}

    groups = _groups_to_join(found, members=members, own=_ipv4(1), random_seed=random_seed)

    joined = [address for group in groups for address in group]
    assert set(joined) <= unknown
    assert len(joined) == len(set(joined))
    assert len(joined) == min(len(unknown), 15)
    assert all(0 < len(group) <= 3 for group in groups)


@pytest.mark.parametrize(
    ("own", "peers"),
    [pytest.param(_ipv4(1), [_ipv4(2), _ipv4(3)], id="IPv4"), pytest.param(_ipv6(1), [_ipv6(2), _ipv6(3)], id="IPv6")],
)
def test_a_dual_stack_node_joins_only_addresses_of_its_own_ip_version(own: Address, peers: list[Address]) -> None:
    found = [_ipv4(1), _ipv6(1), _ipv4(2), _ipv6(2), _ipv4(3), _ipv6(3)]

    (group_before_joining,) = _groups_to_join(found, members=[], own=own)
    groups_after_joining = _groups_to_join(found, members=peers, own=own)

    assert sorted(group_before_joining) == peers
    assert groups_after_joining == []


def test_addresses_of_the_other_ip_version_are_joined_if_there_are_no_others() -> None:
    assert _groups_to_join([_ipv6(2)], members=[], own=_ipv4(1)) == [[_ipv6(2)]]


def test_the_random_seed_decides_the_order() -> None:
    """With a fixed order, all nodes would join the same member first."""
    found = [_ipv4(number) for number in range(2, 200)]

    groups = _groups_to_join(found, members=[], random_seed=1)

    assert _groups_to_join(found, members=[], random_seed=1) == groups
    assert _groups_to_join(found, members=[], random_seed=2) != groups


def test_the_order_of_the_dns_records_does_not_matter() -> None:
    found = [_ipv4(number) for number in range(2, 50)]

    assert _groups_to_join(found, members=[]) == _groups_to_join(list(reversed(found)), members=[])


# -- pauses --
# `end_round` returns the next pause. `age_s` is the time since the node's start, and `is_first` says that no other
# member seems to run. A node is *settled*, and so may be ready, once it has known a member or has been the first.


class RandomWithoutJitter(random.Random):
    def uniform(self, a: float, b: float) -> float:
        return (a + b) / 2


@pytest.fixture
def schedule() -> SearchSchedule:
    """A schedule whose pauses are exact."""
    return SearchSchedule(RandomWithoutJitter(1))


def test_the_pauses_of_the_first_node_double_up_to_fifteen_seconds(schedule: SearchSchedule) -> None:
    pauses_s = [schedule.end_round(age_s=0.0, is_alone=True, is_first=True) for _ in range(8)]

    assert pauses_s == [0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 15.0, 15.0]


def test_the_pause_of_a_minute_shrinks_when_the_node_is_alone_again(
    schedule: SearchSchedule,
) -> None:
    assert schedule.end_round(age_s=0.0, is_alone=False) == 60.0
    assert schedule.end_round(age_s=0.0, is_alone=False) == 60.0

    assert schedule.end_round(age_s=0.0, is_alone=True) == 0.4
    assert schedule.end_round(age_s=0.0, is_alone=True) == 0.8


def test_a_failing_search_is_fast_at_first_and_later_spares_the_name_server(schedule: SearchSchedule) -> None:
    """The pauses begin to grow after `BACKOFF_DELAY_S`, and are long by the time the node stops awaiting peers."""
    ages_at_rounds_s = [0.0]
    while ages_at_rounds_s[-1] < 3600:
        age_s = ages_at_rounds_s[-1]
        ages_at_rounds_s.append(age_s + schedule.end_round(age_s, is_alone=True))

    early_rounds = [age_s for age_s in ages_at_rounds_s if age_s < BACKOFF_DELAY_S]
    late_rounds = [age_s for age_s in ages_at_rounds_s if age_s > READINESS_TIMEOUT_S]
    early_rounds_per_second = len(early_rounds) / BACKOFF_DELAY_S
    late_rounds_per_minute = len(late_rounds) / 60  # the loop has covered 60 minutes
    assert early_rounds_per_second >= 2
    assert late_rounds_per_minute <= 4
    assert not schedule.is_settled


def test_the_doubling_does_not_overflow_in_thousands_of_rounds(schedule: SearchSchedule) -> None:
    pauses_s = [schedule.end_round(age_s=100.0, is_alone=True) for _ in range(3000)]

    assert pauses_s[-1] == 15.0


@given(random_seed=st.integers())
def test_a_pause_varies_by_at_most_a_quarter(random_seed: int) -> None:
    pause_s = SearchSchedule(random.Random(random_seed)).end_round(age_s=0.0, is_alone=False)

    assert 45.0 <= pause_s <= 75.0  # 60 s, give or take 15 s


@pytest.mark.parametrize(
    "first_round",
    [
        pytest.param({"is_alone": False}, id="found a member"),
        pytest.param({"is_alone": True, "is_first": True}, id="is the first"),
    ],
)
def test_a_settled_node_stays_settled_after_a_failed_round(
    schedule: SearchSchedule, first_round: dict[str, bool]
) -> None:
    schedule.end_round(age_s=0.0, **first_round)

    schedule.end_round(age_s=1.0, is_alone=True)

    assert schedule.is_settled
