"""Sizes, time spans and names for people."""

import pytest

from app.admin.units import format_duration, format_size, format_span
from app.oci.key import parse_typed_name
from app.plugin.wording import percent, short_name


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0s"), (0.9, "0s"), (59, "59s"), (60, "1m"), (3725, "1h 2m"), (90061, "1d 1h"), (86400, "1d"), (-5, "0s")],
)
def test_durations(seconds: float, text: str) -> None:
    """A time span has its two largest units that are not zero."""
    assert format_span(seconds) == text


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (999_999, "1.0 MB"), (7 * 10**12, "7.0 TB")]
)
def test_sizes(count: int, text: str) -> None:
    """A size has the largest unit that fits."""
    assert format_size(count) == text


def test_short_times() -> None:
    """Times below a minute have fractions of a second."""
    assert [format_duration(each) for each in (0.0204, 2.54, 61)] == ["20ms", "2.5s", "1m 1s"]


def test_percentages() -> None:
    """A share is 100 % only if nothing is missing."""
    assert [percent(each) for each in (0, 0.29, 0.999, 1, 7)] == ["0%", "29%", "99%", "100%", "100%"]


@pytest.mark.parametrize("typed", ["redis:7", "bitnami/redis:7", "library/a/b:1", "docker.io/a.b/c:1", "quay.io/a:1"])
def test_short_names(typed: str) -> None:
    """An image has the shortest name that means the same."""
    assert short_name(parse_typed_name(typed).image_name) == typed


def test_name_with_a_digest() -> None:
    """A digest in a name has 12 digits."""
    assert short_name(f"docker.io/library/redis@sha256:{'ab' * 32}") == "redis@sha256:abababababab"
