"""The duration of a suspicion, compared with memberlist's figures."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.swim.settings import LAN, Settings
from gossip.swim.suspicion import Suspicion


@pytest.mark.parametrize(
    ("settings", "members", "minimum_s", "maximum_s", "confirmations"),
    [
        (LAN, 1, 4.0, 24.0, 0),
        (LAN, 3, 4.0, 24.0, 0),  # two members would have to confirm the suspicion, but only one can
        (LAN, 4, 4.0, 24.0, 2),
        (LAN, 10, 4.0, 24.0, 2),
        (LAN, 100, 8.0, 48.0, 2),
        (LAN, 500, 10.792, 64.752, 2),  # log10 cut to 2.698
        (LAN, 1000, 12.0, 72.0, 2),
        (Settings(probe_interval_s=5.0, suspicion_mult=6), 100, 60.0, 360.0, 4),  # memberlist's WAN profile
        (Settings(suspicion_mult=3), 100, 6.0, 36.0, 1),  # memberlist's local profile
    ],
)
def test_bounds(settings: Settings, members: int, minimum_s: float, maximum_s: float, confirmations: int) -> None:
    """In a larger cluster, a suspicion lasts longer. In a very small one, no other member has to confirm it."""
    suspicion = Suspicion(settings, members, "a", 0.0)
    assert [suspicion.minimum_s, suspicion.maximum_s] == pytest.approx([minimum_s, maximum_s])
    assert suspicion.needed_confirmations == confirmations


@pytest.mark.parametrize(
    ("settings", "members", "timeouts_s"),
    [
        (LAN, 3, [4.0]),
        (LAN, 10, [24.0, 11.381, 4.0]),  # 24 - 20 ln 2 / ln 3, cut to ms
        (Settings(suspicion_mult=5, probe_interval_s=0.8), 100, [48.0, 28.0, 16.3, 8.0]),  # ln 2 / ln 4 is one half
        (Settings(suspicion_mult=5, probe_interval_s=0.4, suspicion_max_mult=15), 10, [30.0, 16.0, 7.81, 2.0]),
    ],
)
def test_timeout(settings: Settings, members: int, timeouts_s: list[float]) -> None:
    """The more members confirm a suspicion, the sooner it ends. The last case is from memberlist's own tests."""
    suspicion = Suspicion(settings, members, "accuser", 100.0)
    ends = [suspicion.ends_at]
    while suspicion.confirm(f"m{len(ends)}"):
        ends.append(suspicion.ends_at)
    assert ends == pytest.approx([100.0 + timeout_s for timeout_s in timeouts_s], abs=1e-9)


@given(st.floats(0.1, 60), st.integers(1, 10), st.integers(3, 10))
def test_more_confirmations_never_take_longer(interval_s: float, factor: int, mult: int) -> None:
    """If another member confirms a suspicion, it never gets longer, and its duration stays within the bounds."""
    settings = Settings(probe_interval_s=interval_s, suspicion_mult=mult, suspicion_max_mult=factor)
    suspicion = Suspicion(settings, 100, "accuser", 0.0)
    ends = [suspicion.ends_at]
    while suspicion.confirm(f"m{len(ends)}"):
        ends.append(suspicion.ends_at)
    assert len(ends) == mult - 1
    assert ends == sorted(ends, reverse=True)
    assert all(suspicion.minimum_s <= end <= suspicion.maximum_s + 1e-9 for end in ends)


def test_confirmations_count_once_per_sender() -> None:
    """Each accuser counts once. When the suspicion is as short as possible, further accusers are ignored."""
    suspicion = Suspicion(LAN, 10, "a", 100.0)
    assert suspicion.ends_at == 124.0
    assert [suspicion.confirm(name) for name in ("a", "b", "b", "a", "c", "d")] == [
        False, True, False, False, True, False,
    ]  # fmt: skip
    assert suspicion.ends_at == 104.0
