"""Measures how much of the machine's CPU time nothing uses.

All nodes of a lab share this machine's CPUs. If little is idle, a benchmark has measured the CPUs and not the mirrors.
"""

from pathlib import Path


class IdleMeter:
    """Counts the idle time of all CPUs, from its creation on."""

    def __init__(self) -> None:
        self._idle_at_start, self._total_at_start = _read_idle_and_total_ticks()

    def idle_share(self) -> float:
        """Return the share of the CPU time that was idle so far, from 0 to 1."""
        idle, total = _read_idle_and_total_ticks()
        return (idle - self._idle_at_start) / max(total - self._total_at_start, 1)


def _read_idle_and_total_ticks() -> tuple[int, int]:
    line_of_all_cpus = Path("/proc/stat").read_text().partition("\n")[0]
    ticks = [int(field) for field in line_of_all_cpus.split()[1:]]
    _user, _nice, _system, idle, waiting_for_disk, *_ = ticks
    return idle + waiting_for_disk, sum(ticks)
