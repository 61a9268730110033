"""Tests for how the commands write sizes, time spans, shares and the names of images."""

import pytest

from app.admin.units import format_duration, format_size, format_span
from app.oci.key import parse_typed_name
from app.plugin.wording import percent, short_name


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0s"), (0.9, "0s"), (59, "59s"), (60, "1m"), (3725, "1h 2m"), (90061, "1d 1h"), (86400, "1d"), (-5, "0s")],
)
def test_a_time_span_has_its_two_largest_units(seconds: float, text: str) -> None:
    assert format_span(seconds) == text


@pytest.mark.parametrize(
    ("size", "text"), [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (999_999, "1.0 MB"), (7 * 10**12, "7.0 TB")]
)
def test_a_size_has_the_largest_unit_that_fits(size: int, text: str) -> None:
    assert format_size(size) == text


@pytest.mark.parametrize(("seconds", "text"), [(0.0204, "20ms"), (2.54, "2.5s"), (61, "1m 1s")])
def test_a_duration_below_a_minute_has_fractions_of_a_second(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


@pytest.mark.parametrize(("share", "text"), [(0, "0%"), (0.29, "29%"), (0.999, "99%"), (1, "100%"), (7, "100%")])
def test_a_share_is_100_percent_only_if_nothing_is_missing(share: float, text: str) -> None:
    assert percent(share) == text


@pytest.mark.parametrize("typed", ["redis:7", "bitnami/redis:7", "library/a/b:1", "docker.io/a.b/c:1", "quay.io/a:1"])
def test_an_image_is_shown_by_the_shortest_name_that_means_the_same(typed: str) -> None:
    full_name = parse_typed_name(typed).image_name

    assert short_name(full_name) == typed


def test_a_digest_in_a_name_is_cut_to_12_digits() -> None:
    assert short_name(f"docker.io/library/redis@sha256:{'ab' * 32}") == "redis@sha256:abababababab"
