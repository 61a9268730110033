"""The command `rykte`: its help, its version, and `keygen`.

Exit code 2 means that the command was used wrongly. `commands/` has the tests of single commands.
"""

import pytest
from click import Context

from app import __version__
from app.access.key_file import parse_keys
from app.cli import cli
from tests.app.command_line import run_rykte


def test_version_prints_one_line() -> None:
    assert run_rykte("--version").stdout == f"rykte {__version__}\n"


@pytest.mark.parametrize(
    "command", [[], ["mirror", "add"], *([name] for name in cli.list_commands(Context(cli)))], ids=" ".join
)
def test_every_command_has_a_help_text(command: list[str]) -> None:
    for flag in ("--help", "-h"):
        result = run_rykte(*command, flag)
        assert result.exit_code == 0
        assert result.stdout.startswith("Usage: rykte")


def test_keygen_prints_one_line_for_a_key_file() -> None:
    result = run_rykte("keygen")

    assert result.stderr == ""
    assert result.stdout.endswith("\n")
    assert len(parse_keys(result.stdout)) == 1


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(["mirror", "add"], id="add without options"),
        pytest.param(["mirror", "remove"], id="remove without options"),
        pytest.param(["explain"], id="explain without an image"),
        pytest.param(["status", "--timeout", "inf"], id="endless timeout"),
        pytest.param(["nonsense"], id="unknown command"),
        pytest.param(["mirror"], id="mirror alone"),
    ],
)
def test_missing_and_invalid_arguments_show_the_usage(arguments: list[str]) -> None:
    result = run_rykte(*arguments)

    assert result.exit_code == 2
    assert "Usage: rykte" in result.stderr
