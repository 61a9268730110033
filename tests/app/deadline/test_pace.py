"""Tests for `RegistryPace`, which says whether a node downloads so slowly from the registry that another one should.

A download loses time while it gets less than a quarter of the expected rate, which is 10 MB/s here. It is slow when it
has lost about 3 s, plus 5 % of its expected duration.
"""

from dataclasses import replace

import pytest

from app.deadline.pace import RegistryPace
from app.oci.key import Digest, Key
from app.pulls.record import Part, Pull

MB = 1_000_000
EXPECTED_RATE = 10 * MB


def _make_pull(size: int, name: str = "app") -> Pull:
    digest = Digest.of(name.encode())
    return Pull(Key("registry.example", name, digest), name, None, 0.0, id="1", parts={digest: Part(size=size)})


@pytest.mark.parametrize(
    ("speed", "slow_after_s"),
    [pytest.param(MB, 6, id="a tenth of the expected rate"), pytest.param(2_500_000, None, id="a quarter is enough")],
)
def test_a_download_becomes_slow_below_a_quarter_of_the_expected_rate_however_fast_it_was(
    speed: int, slow_after_s: int | None
) -> None:
    pace = RegistryPace(_make_pull(50 * MB))
    pace.record_download(10, {pace.pull: 100 * MB}, EXPECTED_RATE)

    slow_seconds = []
    for second in range(1, 99):
        pace.record_download(1, {pace.pull: speed}, EXPECTED_RATE)
        if pace.is_slow(EXPECTED_RATE):
            slow_seconds.append(second)

    assert min(slow_seconds, default=None) == slow_after_s


@pytest.mark.parametrize(("size", "is_slow"), [(100 * MB, True), (10_000 * MB, False)])
def test_a_pause_of_some_seconds_makes_only_a_short_download_slow(size: int, is_slow: bool) -> None:
    """The node that takes over a long download would have to download much of it again."""
    pace = RegistryPace(_make_pull(size))

    pace.record_download(8, {pace.pull: 0}, EXPECTED_RATE)

    assert pace.is_slow(EXPECTED_RATE) is is_slow


@pytest.mark.parametrize(
    ("requests_at_peers", "is_slow"),
    [pytest.param(0, False, id="bytes from the registry"), pytest.param(1, True, id="bytes from peers")],
)
def test_only_bytes_that_another_pull_gets_from_the_registry_excuse_a_pause(
    requests_at_peers: int, is_slow: bool
) -> None:
    pace = RegistryPace(_make_pull(100 * MB))
    other_pull = replace(_make_pull(900 * MB, "other"), waiting_requests=requests_at_peers)

    pace.record_download(20, {pace.pull: 0, other_pull: 200 * MB}, EXPECTED_RATE)

    assert pace.is_slow(EXPECTED_RATE) is is_slow


def test_an_expected_rate_that_is_much_too_high_for_a_moment_makes_no_download_slow() -> None:
    pace = RegistryPace(_make_pull(100 * MB))

    for expected_rate in 1000 * MB, 6 * MB, 6 * MB:
        pace.record_download(0.4, {pace.pull: 0}, expected_rate)

        assert not pace.is_slow(expected_rate)
