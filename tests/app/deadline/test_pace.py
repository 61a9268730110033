"""Tests for `RegistryPace`, which says whether a node downloads too slowly from the registry.

All nodes of a herd depend on the root's download, so another node takes over if that download is *slow*.

The registry is expected to deliver 10 MB/s here, and a quarter of that is the minimum. Below the minimum, a download
*loses time*: a whole second for each second without bytes, and 0.6 s for each second at 1 MB/s, since the minimum would
deliver that megabyte in 0.4 s. The download is slow when it has lost about 3.3 s, plus 5 % of its expected duration. Of
the 3.3 s, 2 s are `MAX_LOST_S`, and the rest allows for 3 MiB that containerd may have received but not yet written.
"""

from dataclasses import replace
from math import inf

import pytest

from app.deadline.pace import RegistryPace, root_wait_budget_s
from app.oci.key import Digest, Key
from app.pulls.record import Part, Pull

MB = 1_000_000
EXPECTED_RATE = 10 * MB
NEVER = None


def _make_pull(size: int, name: str = "app") -> Pull:
    digest = Digest.of(name.encode())
    return Pull(
        Key("registry.example", name, digest),
        name,
        manifest=None,
        began_at=0.0,
        id="1",
        parts={digest: Part(size=size)},
    )


def _seconds_until_slow(pace: RegistryPace, *, bytes_per_s: int) -> int | None:
    """Download at this rate until the download counts as slow, but for less than 100 s."""
    for second in range(1, 100):
        pace.record_download(seconds=1, new_bytes={pace.pull: bytes_per_s}, expected_rate=EXPECTED_RATE)
        if pace.is_slow(EXPECTED_RATE):
            return second
    return NEVER


@pytest.mark.parametrize(
    ("rate", "slow_after_s"),
    [
        # A pull of 50 MB may lose about 3.5 s, and loses 0.6 s in each second.
        pytest.param(MB, 6, id="a tenth of the expected rate"),
        pytest.param(2_500_000, NEVER, id="a quarter is enough"),
    ],
)
def test_a_download_becomes_slow_below_a_quarter_of_the_expected_rate(rate: int, slow_after_s: int | None) -> None:
    """The download begins with 10 s at full speed, which must earn no credit for later."""
    pace = RegistryPace(_make_pull(50 * MB))
    pace.record_download(seconds=10, new_bytes={pace.pull: 10 * EXPECTED_RATE}, expected_rate=EXPECTED_RATE)

    assert _seconds_until_slow(pace, bytes_per_s=rate) == slow_after_s


@pytest.mark.parametrize(
    ("size", "is_slow"),
    [pytest.param(100 * MB, True, id="may lose 3.8 s"), pytest.param(10_000 * MB, False, id="may lose 53 s")],
)
def test_a_pause_of_8_seconds_makes_only_a_short_download_slow(size: int, is_slow: bool) -> None:
    """The node that takes over a long download would have to download much of it again."""
    pace = RegistryPace(_make_pull(size))

    pace.record_download(seconds=8, new_bytes={pace.pull: 0}, expected_rate=EXPECTED_RATE)

    assert pace.is_slow(EXPECTED_RATE) is is_slow


@pytest.mark.parametrize(
    ("waiting_requests", "is_slow"),
    [pytest.param(0, False, id="bytes from the registry"), pytest.param(1, True, id="bytes from peers")],
)
def test_another_pull_excuses_a_pause_only_with_bytes_from_the_registry(waiting_requests: int, is_slow: bool) -> None:
    """containerd may be busy with another image, whose bytes show that the connection to the registry is healthy.

    A pull with `waiting_requests` gets its bytes from other nodes (peers), and so shows nothing of the kind.
    """
    pace = RegistryPace(_make_pull(100 * MB))
    other_pull = replace(_make_pull(900 * MB, "other"), waiting_requests=waiting_requests)

    pace.record_download(seconds=20, new_bytes={pace.pull: 0, other_pull: 200 * MB}, expected_rate=EXPECTED_RATE)

    assert pace.is_slow(EXPECTED_RATE) is is_slow


def test_a_brief_spike_of_the_expected_rate_makes_no_download_slow() -> None:
    """The download gets nothing for 3 * 0.4 s, and so loses only 1.2 s.

    If the loss were counted in bytes, 0.4 s at a minimum of 250 MB/s would leave a deficit of 100 MB.
    """
    pace = RegistryPace(_make_pull(100 * MB))

    for expected_rate in 1000 * MB, 6 * MB, 6 * MB:
        pace.record_download(seconds=0.4, new_bytes={pace.pull: 0}, expected_rate=expected_rate)

        assert not pace.is_slow(expected_rate)


@pytest.mark.parametrize(
    ("is_rate_measured", "max_slowdown", "may_wait"),
    [
        pytest.param(True, 2, True, id="a measured rate"),
        pytest.param(False, 2, False, id="a guessed rate"),
        pytest.param(False, inf, True, id="a guessed rate, but no deadline"),
    ],
)
def test_a_pull_with_a_deadline_waits_for_a_restarting_root_only_if_the_rate_is_measured(
    is_rate_measured: bool, max_slowdown: float, may_wait: bool
) -> None:
    budget_s = root_wait_budget_s(_make_pull(50 * MB), EXPECTED_RATE, max_slowdown, is_rate_measured=is_rate_measured)

    assert (budget_s > 0) == may_wait
