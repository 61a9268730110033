"""Runs a short command."""

import subprocess


class CommandFailed(Exception):
    """A command of the lab has failed. The text contains the command and its output."""


def run(*command: str, text: str | None = None, timeout_s: float = 30.0) -> str:
    """Run a command and return its output. `text` is its input.

    Raises `CommandFailed`, also after `timeout_s`.
    """
    try:
        completed = subprocess.run(command, input=text, capture_output=True, text=True, timeout=timeout_s, check=False)
    except (FileNotFoundError, subprocess.TimeoutExpired) as error:
        raise CommandFailed(f"{' '.join(command)}: {error} (is it installed? run `make setup`)") from error
    if completed.returncode:
        raise CommandFailed(
            f"{' '.join(command)}: exit {completed.returncode}: {(completed.stderr or completed.stdout).strip()}"
        )
    return completed.stdout
