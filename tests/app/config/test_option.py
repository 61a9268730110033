"""Tests for reading options from command-line flags and from environment variables.

An invalid value raises nothing. It yields a *mistake*, a line of text, so that the user gets all mistakes at once.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest

from app.config.option import Option, options_of, read_options, unknown_variables
from app.config.values import one_of, whole_number


@dataclass(frozen=True)
class Settings:
    limit: int = Option("--limit N", whole_number(0, 9), section="All", default="3").help("A limit.")
    weights: tuple[int, ...] = Option("--weight N", whole_number(0, 9), repeatable=True).help("Weights.")
    extra: int | None = Option("--extra-value N", whole_number(0, 9)).help("Extra.")


class Result(NamedTuple):
    values: Mapping[str, Any]
    mistakes: list[str]


def _read(settings: type = Settings, *, flags: Mapping[str, Any] = {}, environ: Mapping[str, str] = {}) -> Result:
    return Result(*read_options(options_of(settings), flags, environ))


def test_the_names_of_an_option_follow_from_its_flag_and_its_section_from_the_option_before_it() -> None:
    options = options_of(Settings).values()

    assert [option.name for option in options] == ["limit", "weight", "extra_value"]
    assert [option.variable for option in options] == ["RYKTE_LIMIT", "RYKTE_WEIGHT", "RYKTE_EXTRA_VALUE"]
    assert [option.field_name for option in options] == ["limit", "weights", "extra"]
    assert [option.metavar for option in options] == ["N", "N", "N"]
    assert [option.section for option in options] == ["All", "All", "All"]


def test_an_option_that_is_not_given_has_its_default_or_is_empty() -> None:
    assert _read() == Result(values={"limit": 3, "weights": (), "extra": None}, mistakes=[])


def test_a_flag_takes_precedence_over_its_variable_even_over_an_invalid_one() -> None:
    result = _read(flags={"limit": "1", "weight": ["2"]}, environ={"RYKTE_LIMIT": "x", "RYKTE_WEIGHT": "3"})

    assert result == Result(values={"limit": 1, "weights": (2,), "extra": None}, mistakes=[])


def test_the_variable_of_a_repeatable_option_is_split_at_white_space() -> None:
    # click passes an empty tuple for a repeatable flag that is not given.
    result = _read(flags={"weight": ()}, environ={"RYKTE_LIMIT": "4", "RYKTE_WEIGHT": "1 2\n3"})

    assert result == Result(values={"limit": 4, "weights": (1, 2, 3), "extra": None}, mistakes=[])


def test_an_empty_variable_counts_as_unset() -> None:
    assert _read(environ={"RYKTE_LIMIT": ""}).values["limit"] == 3


def test_an_empty_text_after_a_flag_is_parsed_like_any_other() -> None:
    assert _read(flags={"limit": ""}).mistakes == ["--limit '' is not a valid number: write 0 to 9"]


def test_each_mistake_names_its_source_and_leaves_its_field_without_a_value() -> None:
    result = _read(flags={"weight": ["x", "1", "y"]}, environ={"RYKTE_LIMIT": "99"})

    assert result.mistakes == [
        "--limit '99' (from the variable RYKTE_LIMIT) is not a valid number: write 0 to 9",
        "--weight 'x' is not a valid number: write 0 to 9",
        "--weight 'y' is not a valid number: write 0 to 9",
    ]
    assert result.values == {"extra": None}


def test_unknown_variables_are_found_except_those_that_kubernetes_sets_for_a_service() -> None:
    unknown = ["RYKTE_LIMTI", "RYKTE_GOSSIP_KEY_FILE"]  # `Settings` has no such options
    harmless = ["RYKTE_LIMIT", "PATH"]
    set_by_kubernetes = [
        "RYKTE_SERVICE_HOST",
        "RYKTE_SERVICE_PORT_REGISTRY",
        "RYKTE_PORT",
        "RYKTE_METRICS_PORT_9090_TCP",
        "RYKTE_PORT_5000_TCP_ADDR",
    ]
    environ = dict.fromkeys(unknown + harmless + set_by_kubernetes, "")

    assert unknown_variables(options_of(Settings), environ) == sorted(unknown)


@dataclass(frozen=True)
class DependentSettings:
    """Both `--path` and `--depth` have an effect only with `--kind file`, which moreover requires `--path`."""

    kind: str = Option("--kind KIND", one_of("none", "file"), section="All", default="none").help("Kind.")
    path: str | None = Option("--path PATH", str, needed_by="--kind file").help("Path.")
    depth: int = Option("--depth N", whole_number(0, 9), only_with="--kind file", default="1").help("Depth.")


@pytest.mark.parametrize(
    ("flags", "mistakes"),
    [
        pytest.param({}, [], id="none is given"),
        pytest.param({"kind": "file", "path": "a", "depth": "2"}, [], id="all are given"),
        pytest.param({"kind": "file"}, ["--kind file needs --path PATH"], id="the required one is missing"),
        pytest.param({"depth": "1"}, [], id="no effect, but the default value"),
        pytest.param(
            {"path": "a", "depth": "2"},
            [
                "--path has no effect without --kind file: give both, or leave it out",
                "--depth has no effect without --kind file: give both, or leave it out",
            ],
            id="no effect",
        ),
        pytest.param(
            {"kind": "x", "path": "a"}, ["--kind 'x' is not a choice here: write none or file"], id="an invalid kind"
        ),
    ],
)
def test_options_that_depend_on_each_other_must_be_given_together(flags: dict[str, str], mistakes: list[str]) -> None:
    assert _read(DependentSettings, flags=flags).mistakes == mistakes
