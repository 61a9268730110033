"""Tests for the settings that depend on the size of the cluster. `LAN` has the defaults, which follow memberlist's.

A *transmit* is one sending of a message. In a *push/pull*, two nodes exchange their member tables. An *eager round*
sends a new event at once, instead of waiting for the next regular round of gossip.
"""

import pytest

from gossip.swim.settings import LAN


@pytest.mark.parametrize(
    ("members", "limit"),
    [(1, 4), (9, 4), (10, 8), (99, 8), (100, 12), (999, 12), (1000, 16), (9999, 16)],
)
def test_a_message_gets_four_transmits_for_each_digit_of_the_number_of_members(members: int, limit: int) -> None:
    assert LAN.retransmit_limit(members) == limit


@pytest.mark.parametrize(("members", "limit"), [(9, 4), (99, 8), (100, 5), (5000, 5)])
def test_from_a_hundred_members_on_only_five_transmits_of_an_event_cause_packets(members: int, limit: int) -> None:
    assert LAN.urgent_limit(members) == limit


@pytest.mark.parametrize(("members", "scale"), [(1, 1), (32, 1), (33, 2), (64, 2), (100, 3), (500, 5), (1000, 6)])
def test_above_32_members_each_doubling_adds_an_interval_between_push_pulls(members: int, scale: int) -> None:
    assert LAN.push_pull_scale(members) == scale


@pytest.mark.parametrize(("members", "spacing_s"), [(1, 0.003), (30, 0.003), (200, 0.02), (500, 0.05), (5000, 0.05)])
def test_eager_rounds_are_3_to_50_ms_apart_depending_on_the_number_of_members(members: int, spacing_s: float) -> None:
    assert LAN.eager_spacing(members) == pytest.approx(spacing_s)
