"""Measures the CPU time and memory of processes. Linux only.

Processes share pages of memory, so there are three measures of it:

- `resident_megabytes` is for one process. A sum over several processes counts their shared pages several times.
- `proportional_megabytes` is for the growth of one program. It divides each page among all processes on the machine
  that use it, so the figure is too low if the same program runs several times.
- `distinct_megabytes` is for what a program would need on a machine of its own. It is exact, but slow, and needs root.
"""

import os
import time
from array import array
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from lab.process_stat import ProcessStat

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
# The bits of an entry in /proc/PID/pagemap; see the kernel's Documentation/admin-guide/mm/pagemap.rst.
_IS_PRESENT = 1 << 63
_IS_FILE_PAGE = 1 << 61
_FRAME_NUMBER = (1 << 55) - 1


#: A process tree is idle if it uses less than `_MAX_IDLE_CPU_S` of CPU time in `_IDLE_INTERVAL_S`.
_IDLE_INTERVAL_S = 0.5
_MAX_IDLE_CPU_S = 0.02


def process_tree(pid: int) -> list[int]:
    """Return the ids of a process and all its descendants."""
    pids = [pid]
    with suppress(OSError):  # the process has ended in the meantime
        for children_of_thread in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in children_of_thread.read_text().split():
                pids += process_tree(int(child))
    return pids


def cpu_seconds(pid: int) -> float:
    """Return the CPU seconds that the process tree has used so far, including ended threads and children."""
    total_s = 0.0
    for member in process_tree(pid):
        total_s += time.clock_gettime(_cpu_clock_id(member))
        # Without the ended children, the tree's time would fall when a child ends.
        total_s += ProcessStat.read(member).ended_children_cpu_s
    return total_s


def _cpu_clock_id(pid: int) -> int:
    """Return the id of a process's CPU clock, as clock_getcpuclockid(3) does. Python has that only for threads."""
    scheduler_clock = 2  # the kernel's CPUCLOCK_SCHED
    return ~pid << 3 | scheduler_clock


def resident_megabytes(pid: int) -> float:
    """Return the resident memory of one process in MB."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * _PAGE_BYTES / 1e6


def distinct_megabytes(pids: Iterable[int], *, with_files: bool = True) -> float:
    """Return the resident memory of these processes in MB, with each page counted once. Needs root."""
    entries = [entry for pid in pids for entry in _resident_pages(pid)]
    if not with_files:
        entries = [entry for entry in entries if not entry & _IS_FILE_PAGE]

    frames = {entry & _FRAME_NUMBER for entry in entries}
    if frames == {0}:
        raise SystemExit("the kernel hides the numbers of pages: run this benchmark with CAP_SYS_ADMIN")
    return len(frames) * _PAGE_BYTES / 1e6


def _resident_pages(pid: int) -> Iterator[int]:
    """Yield the pagemap's entry for each page that the process has in memory."""
    with Path(f"/proc/{pid}/pagemap").open("rb") as pagemap:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            addresses, permissions = line.split()[:2]
            # Go reserves gigabytes without any permissions, which would take long to read.
            if permissions.startswith("---"):
                continue

            first, end = (int(address, 16) // _PAGE_BYTES for address in addresses.split("-"))
            entries = array("Q")
            entries.frombytes(os.pread(pagemap.fileno(), (end - first) * entries.itemsize, first * entries.itemsize))
            yield from (entry for entry in entries if entry & _IS_PRESENT)


def proportional_megabytes(pid: int) -> float:
    """Return the sum of the proportional set sizes (PSS) of the process tree in MB."""
    kibibytes = 0
    for member in process_tree(pid):
        lines = Path(f"/proc/{member}/smaps_rollup").read_text().splitlines()
        kibibytes += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return kibibytes * 1024 / 1e6


def wait_until_idle(pid: int, timeout_s: float = 60.0) -> None:
    """Wait until the process tree is idle. After `timeout_s`, return without an error even if it is still busy."""
    give_up_at = time.monotonic() + timeout_s
    while time.monotonic() < give_up_at:
        before_s = cpu_seconds(pid)
        time.sleep(_IDLE_INTERVAL_S)
        if cpu_seconds(pid) - before_s < _MAX_IDLE_CPU_S:
            return
