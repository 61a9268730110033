"""How options are read from flags and variables."""

from dataclasses import dataclass

import pytest

from app.config.option import Option, options_of, read_options, unknown_variables
from app.config.values import one_of, whole_number


@dataclass(frozen=True)
class _Settings:
    limit: int = Option("--limit N", whole_number(0, 9), section="All", default="3").help("A limit.")
    weights: tuple[int, ...] = Option("--weight N", whole_number(0, 9), repeatable=True).help("Weights.")
    extra: int | None = Option("--extra-value N", whole_number(0, 9)).help("Extra.")


_OPTIONS = options_of(_Settings)


def test_names_of_field_and_variable() -> None:
    """An option's name and variable come from its flag. Its section is by default that of the option before it."""
    assert [(each.name, each.variable, each.metavar, each.field_name, each.section) for each in _OPTIONS.values()] == [
        ("limit", "RYKTE_LIMIT", "N", "limit", "All"),
        ("weight", "RYKTE_WEIGHT", "N", "weights", "All"),
        ("extra_value", "RYKTE_EXTRA_VALUE", "N", "extra", "All"),
    ]


def test_defaults() -> None:
    """An option that is not given has its default, or None, or () if it is repeatable."""
    assert read_options(_OPTIONS, {}, {}) == ({"limit": 3, "weights": (), "extra": None}, [])


def test_option_takes_precedence_over_its_variable() -> None:
    """A flag takes precedence over its variable, even over an invalid one."""
    values, mistakes = read_options(
        _OPTIONS, {"limit": "1", "weight": ["2"]}, {"RYKTE_LIMIT": "x", "RYKTE_WEIGHT": "3"}
    )
    assert (values["limit"], values["weights"], mistakes) == (1, (2,), [])


def test_variables_are_read_and_split_where_repeatable() -> None:
    """The variable of a repeatable option has several values, separated by white space."""
    values, mistakes = read_options(_OPTIONS, {"weight": ()}, {"RYKTE_LIMIT": "4", "RYKTE_WEIGHT": "1 2\n3"})
    assert (values["limit"], values["weights"], mistakes) == (4, (1, 2, 3), [])


def test_empty_variable_counts_as_unset() -> None:
    """An empty variable counts as unset. An empty text after a flag is parsed like any other, so it can be invalid."""
    assert read_options(_OPTIONS, {}, {"RYKTE_LIMIT": ""})[0]["limit"] == 3
    assert read_options(_OPTIONS, {"limit": ""}, {})[1] == ["--limit '' is not a valid number: write 0 to 9"]


def test_mistakes_name_their_source() -> None:
    """Each mistake names its source. A field with a mistake has no value."""
    values, mistakes = read_options(_OPTIONS, {"weight": ["x", "1", "y"]}, {"RYKTE_LIMIT": "99"})
    assert mistakes == [
        "--limit '99' (from the variable RYKTE_LIMIT) is not a valid number: write 0 to 9",
        "--weight 'x' is not a valid number: write 0 to 9",
        "--weight 'y' is not a valid number: write 0 to 9",
    ]
    assert values == {"extra": None}


def test_unknown_variables() -> None:
    """Unknown variables are found, except for those that Kubernetes sets for a Service."""
    environ = dict.fromkeys(
        (
            "RYKTE_LIMIT",
            "RYKTE_LIMTI",
            "RYKTE_GOSSIP_KEY_FILE",
            "PATH",
            "RYKTE_SERVICE_HOST",
            "RYKTE_SERVICE_PORT_REGISTRY",
            "RYKTE_PORT",
            "RYKTE_METRICS_PORT_9090_TCP",
            "RYKTE_PORT_5000_TCP_ADDR",
        ),
        "",
    )
    assert unknown_variables(_OPTIONS, environ) == ["RYKTE_GOSSIP_KEY_FILE", "RYKTE_LIMTI"]


@dataclass(frozen=True)
class _Dependent:
    kind: str = Option("--kind KIND", one_of("none", "file"), section="All", default="none").help("Kind.")
    path: str | None = Option("--path PATH", str, needed_by="--kind file").help("Path.")
    depth: int = Option("--depth N", whole_number(0, 9), only_with="--kind file", default="1").help("Depth.")


@pytest.mark.parametrize(
    ("given", "mistakes"),
    [
        ({}, []),
        ({"kind": "file", "path": "a", "depth": "2"}, []),
        ({"kind": "file"}, ["--kind file needs --path PATH"]),
        ({"depth": "1"}, []),
        (
            {"path": "a", "depth": "2"},
            [
                "--path has no effect without --kind file: give both, or leave it out",
                "--depth has no effect without --kind file: give both, or leave it out",
            ],
        ),
        ({"kind": "x", "path": "a"}, ["--kind 'x' is not a choice here: write none or file"]),
    ],
)
def test_options_that_need_another_option(given: dict[str, str], mistakes: list[str]) -> None:
    """An option without the setting that it needs is a mistake, unless the option has its default value."""
    assert read_options(options_of(_Dependent), given, {})[1] == mistakes
