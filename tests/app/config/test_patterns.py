"""The options refuse a pattern that can't be meant. `tests/chart/test_typed_settings.py` has the chart's side."""

import pytest

from app.config import values
from app.config.config import OPTIONS
from tests.typed_settings import MISTAKEN_PATTERNS, VALID_PATTERNS

FLAGS = ("--immutable-tags", "--stale-tags", "--registry-filter")


@pytest.mark.parametrize("flag", FLAGS)
@pytest.mark.parametrize("name", VALID_PATTERNS)
def test_a_pattern_that_works_is_accepted_unchanged(flag: str, name: str) -> None:
    text = VALID_PATTERNS[name]

    assert OPTIONS[flag].parse(text).pattern == text


@pytest.mark.parametrize("flag", FLAGS)
@pytest.mark.parametrize("name", MISTAKEN_PATTERNS)
def test_a_pattern_that_cannot_be_meant_is_refused_with_advice(flag: str, name: str) -> None:
    text, advice = MISTAKEN_PATTERNS[name]

    with pytest.raises(ValueError, match=advice):
        OPTIONS[flag].parse(text)


def test_an_empty_filter_is_refused() -> None:
    with pytest.raises(ValueError, match="matches every image"):
        values.pattern("")


def test_a_verbose_pattern_may_have_blanks_and_comments() -> None:
    assert values.pattern("(?x) :v1$  # releases, not builds\n").search("reg.test/app:v1")
