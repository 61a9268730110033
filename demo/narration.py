"""What the demonstrations share: the lines in which they tell what happens, their pace, and their end."""

import signal
import sys

#: Seconds between two steps of a round, so that a visitor can follow them in the web UI.
PAUSE_S = 6


def say(topic: str, text: str) -> None:
    """Print a line, with the topic in a column of its own."""
    print(f"{topic:9}{text}", flush=True)


def clean_up_on_sigterm() -> None:
    """Let SIGTERM raise `SystemExit`, so that the nodes are stopped. The exit code is the one that a shell reports."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
