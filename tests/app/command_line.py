"""Runs the command `rykte` in this process."""

from click.testing import CliRunner, Result

from app.cli import cli


def run_rykte(*arguments: str, **environ: str) -> Result:
    # Without an address, `serve` would report one more mistake on a machine that has no default route.
    return CliRunner(env={"RYKTE_ADVERTISE_ADDR": "127.0.0.1", **environ}).invoke(cli, arguments, prog_name="rykte")


def error_text(result: Result, *, exit_code: int) -> str:
    """Return the error of a command that has failed with this exit code, and check that it printed nothing else."""
    assert result.exit_code == exit_code, result.output
    assert isinstance(result.exception, SystemExit)
    assert result.stdout == ""
    return result.stderr
