"""Tests for the time that a suspected member has to refute, compared with memberlist's figures.

A suspicion begins with one *accuser*, and lasts `maximum_s`. Each further accuser *confirms* and shortens it, down to
`minimum_s` after `needed_confirmations` of them. The minimum is `suspicion_mult` x log10(members) probe intervals.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.swim.settings import LAN, Settings
from gossip.swim.suspicion import Suspicion


@pytest.mark.parametrize(
    ("settings", "members", "minimum_s", "maximum_s", "confirmations"),
    [
        pytest.param(LAN, 1, 4.0, 24.0, 0, id="alone"),
        pytest.param(LAN, 3, 4.0, 24.0, 0, id="too few members to confirm"),
        pytest.param(LAN, 4, 4.0, 24.0, 2, id="just enough members to confirm"),
        pytest.param(LAN, 10, 4.0, 24.0, 2, id="10 members"),
        pytest.param(LAN, 100, 8.0, 48.0, 2, id="100 members"),
        pytest.param(LAN, 500, 10.792, 64.752, 2, id="500 members"),  # log10 cut to 2.698
        pytest.param(LAN, 1000, 12.0, 72.0, 2, id="1000 members"),
        pytest.param(
            Settings(probe_interval_s=5.0, suspicion_mult=6), 100, 60.0, 360.0, 4, id="WAN"
        ),  # memberlist's WAN profile
        pytest.param(Settings(suspicion_mult=3), 100, 6.0, 36.0, 1, id="local"),  # memberlist's local profile
    ],
)
def test_the_bounds_of_a_suspicion_grow_with_the_cluster(
    settings: Settings, members: int, minimum_s: float, maximum_s: float, confirmations: int
) -> None:
    suspicion = Suspicion(settings, members, accuser="a", now=0.0)

    assert suspicion.minimum_s == pytest.approx(minimum_s)
    assert suspicion.maximum_s == pytest.approx(maximum_s)
    assert suspicion.needed_confirmations == confirmations


def confirm_until_shortest(suspicion: Suspicion) -> list[float]:
    """Let new accusers confirm for as long as that has an effect. Return the first end, and the end after each."""
    end_times = [suspicion.ends_at]
    while suspicion.confirm(accuser=f"m{len(end_times)}"):
        end_times.append(suspicion.ends_at)
    return end_times


@pytest.mark.parametrize(
    ("settings", "members", "timeouts_s"),
    [
        pytest.param(LAN, 3, [4.0], id="no confirmation needed"),
        pytest.param(LAN, 10, [24.0, 11.381, 4.0], id="two confirmations"),  # 24 - 20 ln 2 / ln 3, cut to ms
        pytest.param(
            Settings(suspicion_mult=5, probe_interval_s=0.8), 100, [48.0, 28.0, 16.3, 8.0], id="three confirmations"
        ),  # ln 2 / ln 4 is one half
        pytest.param(
            Settings(suspicion_mult=5, probe_interval_s=0.4, suspicion_max_mult=15),
            10,
            [30.0, 16.0, 7.81, 2.0],
            id="from memberlist's tests",
        ),
    ],
)
def test_each_confirmation_shortens_the_suspicion(settings: Settings, members: int, timeouts_s: list[float]) -> None:
    started_at = 100.0
    suspicion = Suspicion(settings, members, "accuser", now=started_at)

    end_times = confirm_until_shortest(suspicion)

    assert end_times == pytest.approx([started_at + timeout_s for timeout_s in timeouts_s], abs=1e-9)


@given(interval_s=st.floats(0.1, 60), max_mult=st.integers(1, 10), mult=st.integers(3, 10))
def test_a_confirmation_never_makes_a_suspicion_longer_or_leaves_its_bounds(
    interval_s: float, max_mult: int, mult: int
) -> None:
    settings = Settings(probe_interval_s=interval_s, suspicion_mult=mult, suspicion_max_mult=max_mult)
    suspicion = Suspicion(settings, members=100, accuser="accuser", now=0.0)

    end_times = confirm_until_shortest(suspicion)

    confirmation_count = len(end_times) - 1
    assert confirmation_count == mult - 2  # memberlist's rule
    assert end_times == sorted(end_times, reverse=True)
    for ends_at in end_times:
        assert suspicion.minimum_s <= ends_at <= suspicion.maximum_s + 1e-9


def test_each_accuser_counts_once_and_only_until_the_suspicion_is_shortest() -> None:
    suspicion = Suspicion(LAN, members=10, accuser="a", now=100.0)
    assert suspicion.ends_at == 124.0

    assert not suspicion.confirm("a")
    assert suspicion.confirm("b")
    assert not suspicion.confirm("b")
    assert not suspicion.confirm("a")
    assert suspicion.confirm("c")
    assert not suspicion.confirm("d")  # two confirmations are enough

    assert suspicion.ends_at == 104.0
