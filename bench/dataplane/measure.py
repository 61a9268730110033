"""Measures the CPU time and memory of a tree of processes while a client sends requests. Linux only."""

import json
import os
import subprocess
import sys
import time
from array import array
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from lab.process_stat import ProcessStat

Results = dict[str, Any]

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
# The bits of an entry in /proc/PID/pagemap; see the kernel's Documentation/admin-guide/mm/pagemap.rst.
_IS_PRESENT = 1 << 63
_IS_OF_FILE = 1 << 61
_FRAME_NUMBER = (1 << 55) - 1


def tree(pid: int) -> list[int]:
    """Return the ids of a process and all its descendants."""
    pids = [pid]
    for each in pids:
        try:
            for children in Path(f"/proc/{each}/task").glob("*/children"):
                pids.extend(int(child) for child in children.read_text().split())
        except OSError:
            continue  # the process has ended in the meantime
    return pids


def cpu_seconds(pid: int) -> float:
    """Return the CPU seconds that the process tree has used so far, including ended threads and children.

    It reads each process's CPU clock. The ids of the clocks are calculated here as in clock_getcpuclockid(3), because
    Python has this function only for threads.
    """
    # Without the ended children, the tree's time would fall when a child ends.
    return sum(time.clock_gettime(~each << 3 | 2) + ProcessStat.read(each).ended_children_cpu_s for each in tree(pid))


def resident_megabytes(pid: int) -> float:
    """Return the resident memory of one process in MB."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * _PAGE_BYTES / 1e6


def distinct_megabytes(pids: Iterable[int], *, with_files: bool = True) -> float:
    """Return the resident memory of these processes in MB, with each page counted once. Needs root.

    The sum of their resident sizes would count twice what gunicorn's master shares with its worker. The proportional
    size would be too low, since it divides the pages of files among all nodes of the lab.
    """
    entries = [entry for pid in pids for entry in _resident_pages(pid)]
    frames = {entry & _FRAME_NUMBER for entry in entries if with_files or not entry & _IS_OF_FILE}
    if frames == {0}:
        raise SystemExit("the kernel hides the numbers of pages: run this benchmark with CAP_SYS_ADMIN")
    return len(frames) * _PAGE_BYTES / 1e6


def _resident_pages(pid: int) -> Iterator[int]:
    """Yield the pagemap's entry for each page that the process has in memory."""
    with Path(f"/proc/{pid}/pagemap").open("rb") as pagemap:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            addresses, rights = line.split()[:2]
            # Go reserves gigabytes without any rights, which would take long to read.
            if rights.startswith("---"):
                continue

            first, end = (int(address, 16) // _PAGE_BYTES for address in addresses.split("-"))
            entries = array("Q")
            entries.frombytes(os.pread(pagemap.fileno(), (end - first) * entries.itemsize, first * entries.itemsize))
            yield from (entry for entry in entries if entry & _IS_PRESENT)


def proportional_megabytes(pid: int) -> float:
    """Return the memory of the process tree in MB. Memory that its processes share is counted once."""
    total = 0
    for each in tree(pid):
        lines = Path(f"/proc/{each}/smaps_rollup").read_text().splitlines()
        total += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return total * 1024 / 1e6


def settle(pid: int, timeout_s: float = 60.0) -> None:
    """Wait until the process tree is idle. Hashing after the first request must not be part of the measurement."""
    give_up = time.monotonic() + timeout_s
    while time.monotonic() < give_up:
        before = cpu_seconds(pid)
        time.sleep(0.5)
        if cpu_seconds(pid) - before < 0.02:
            return


class Load:
    """A run of `bench.dataplane.load` in its own process."""

    def __init__(self, kind: str, **arguments: object) -> None:
        """Start the process."""
        command = [sys.executable, "-m", "bench.dataplane.load", kind, json.dumps(arguments)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def wait_started(self) -> None:
        """Wait until the process prints that it has started. Only some kinds of load print this."""
        assert self._process.stdout is not None
        self._process.stdout.readline()

    def result(self) -> Results:
        """Close the standard input of the process, and return its result."""
        output, _ = self._process.communicate()
        if self._process.returncode:
            raise SystemExit("the load failed; what it said stands above")
        found: Results = json.loads(output.splitlines()[-1])
        return found


def run(kind: str, **arguments: object) -> Results:
    """Run a load and return its result."""
    return Load(kind, **arguments).result()
