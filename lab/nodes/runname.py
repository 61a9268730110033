"""The name of a *run*, which is one process that has created a lab, such as `rykte-lab-4711-98765`.

The run's namespaces and directories contain this name. So `leftovers.py` can tell whose they are, and whether their
owner still lives.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Self

_RUN_NAME_PATTERN = re.compile(r"rykte-lab-(?P<pid>\d+)-(?P<started>\d+)(?:-|$)")


@dataclass(frozen=True, slots=True)
class RunName:
    """The process that owns a run: its id, and its start time in ticks since boot, because ids are reused."""

    pid: int
    started: int

    @classmethod
    def own(cls) -> Self:
        return cls(os.getpid(), _start_ticks_of(os.getpid()) or 0)

    @classmethod
    def of(cls, text: str) -> Self | None:
        """If `text` starts with the name of a run, return that run, else None."""
        match = _RUN_NAME_PATTERN.match(text)
        return cls(int(match["pid"]), int(match["started"])) if match else None

    def __str__(self) -> str:
        return f"rykte-lab-{self.pid}-{self.started}"

    def is_alive(self) -> bool:
        return _start_ticks_of(self.pid) == self.started


def _start_ticks_of(pid: int) -> int | None:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return None
    # The command's name is in brackets and can contain any character. The start time is the 20th field after it.
    return int(stat.rpartition(")")[2].split()[19])
