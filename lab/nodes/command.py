"""Runs a short command."""

import subprocess


class CommandFailed(Exception):
    """A command of the lab has failed. The text contains the command and its output."""


def run(*words: str, text: str | None = None, timeout_s: float = 30.0) -> str:
    """Run a command and return its output. `text` is its input.

    Raises `CommandFailed`, also after `timeout_s`.
    """
    try:
        done = subprocess.run(words, input=text, capture_output=True, text=True, timeout=timeout_s, check=False)
    except (FileNotFoundError, subprocess.TimeoutExpired) as problem:
        raise CommandFailed(f"{' '.join(words)}: {problem} (is it installed? run `make setup`)") from problem
    if done.returncode:
        raise CommandFailed(f"{' '.join(words)}: exit {done.returncode}: {(done.stderr or done.stdout).strip()}")
    return done.stdout
