"""Tests for how `rykte serve` reads its options. Exit code 2 means that the command was used wrongly."""

import pytest

from app.config.config import OPTIONS
from tests.app.command_line import error_text, run_rykte


def test_the_help_of_serve_lists_all_options() -> None:
    help_text = run_rykte("serve", "--help").stdout.replace(",", " ")

    assert [flag for flag in OPTIONS if f"  {flag} " not in help_text] == []
    # The options that most users set come first.
    assert help_text.index("\n  --key-file ") < help_text.index("More options") < help_text.index("\n  --node-name ")


def test_serve_reports_all_mistakes_in_flags_and_variables_at_once() -> None:
    error = error_text(
        run_rykte("serve", "--open", "--engine", "carrier", "--store", "layout", RYKTE_ZONE="a b"), exit_code=2
    )
    assert error.splitlines() == [
        "Error: these 3 settings can't be used:",
        "  --zone 'a b' (from the variable RYKTE_ZONE) is not a name:"
        " write at most 63 letters, digits, dots, dashes and underscores",
        "  --engine 'carrier' is not a choice here: write swim or serf",
        "  --store layout needs --layout-path DIR",
    ]


def test_serve_refuses_a_pattern_that_would_open_every_image() -> None:
    error = error_text(run_rykte("serve", "--open", "--immutable-tags", "v*"), exit_code=2)

    assert "--immutable-tags 'v*' matches every" in error


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(["--bootstrap-lease-name", "x"], id="lease without its bootstrap"),
        pytest.param(["--bootstrap-dns-name", "x"], id="DNS name without its bootstrap"),
        pytest.param(["--zone"], id="missing value"),
        pytest.param(["superfluous"], id="argument"),
        pytest.param(["--resolve-tags", "--no-resolve-tags"], id="contradiction"),
        pytest.param(["--resolve-tags=perhaps"], id="no boolean"),
        pytest.param(["--no-resolve-tags=true"], id="value for a negation"),
    ],
)
def test_serve_refuses_invalid_arguments(arguments: list[str]) -> None:
    assert "Error:" in error_text(run_rykte("serve", *arguments), exit_code=2)


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(["--no-resolve-tags"], id="negation"),
        pytest.param(["--resolve-tags=false"], id="with equals sign"),
        pytest.param(["--resolve-tags", "false"], id="separate value"),
        pytest.param(["--resolve-tags"], id="plain"),
    ],
)
def test_serve_accepts_each_spelling_of_a_switch(arguments: list[str]) -> None:
    """The invalid `--store` keeps the server from starting, and must be the only mistake."""
    error = error_text(run_rykte("serve", "--open", *arguments, "--store", "x"), exit_code=2)
    assert error.splitlines() == [
        "Error: this setting can't be used:",
        "  --store 'x' is not a choice here: write containerd or layout",
    ]
