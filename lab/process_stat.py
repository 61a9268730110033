"""Reads a process's CPU times from /proc/PID/stat. proc_pid_stat(5) describes the fields."""

import os
from dataclasses import dataclass
from pathlib import Path

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
# Positions among the fields that follow the process's name.
_SESSION_FIELD = 3
_CPU_TIME_FIELDS = slice(11, 15)


@dataclass(frozen=True, slots=True)
class ProcessStat:
    """The times are sums of user and system time, which the kernel rounds down to ticks."""

    session: int
    own_cpu_s: float
    #: Of the children that have ended, and that the process has waited for.
    ended_children_cpu_s: float

    @classmethod
    def read(cls, pid: int) -> ProcessStat:
        """Raises `OSError` if the process has gone."""
        # The process's name is in brackets, and may itself contain spaces and brackets.
        fields_after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        user, system, childrens_user, childrens_system = map(int, fields_after_name[_CPU_TIME_FIELDS])
        return cls(
            session=int(fields_after_name[_SESSION_FIELD]),
            own_cpu_s=(user + system) / _TICKS_PER_S,
            ended_children_cpu_s=(childrens_user + childrens_system) / _TICKS_PER_S,
        )


def own_cpu_seconds(*pids: int) -> float:
    """Return the CPU seconds that these processes have used so far, without their children."""
    return sum(ProcessStat.read(pid).own_cpu_s for pid in pids)
