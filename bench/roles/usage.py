"""Prints the table of `bench.roles`. Each line has the time, the CPU time and the peak memory of one task of a mirror.

The CPU time is that of the mirror's two processes. The memory also includes the pod's second container, `watch-hosts`.
`no files` leaves out the pages of files, which the kernel can drop.
"""

import re
import time
from pathlib import Path

from bench.dataplane.measure import cpu_seconds, distinct_megabytes
from lab.loopback.mirrors import LoopbackNode

_MB_PER_MIB = 2**20 / 1e6


class UsageTable:
    """Each line has what the mirror has used since the previous line."""

    def __init__(self, node: LoopbackNode, watch_hosts_pid: int) -> None:
        self._node = node
        self._watch_hosts_pid = watch_hosts_pid
        self._line_began_at = time.monotonic()
        self._cpu_before_line_s = 0.0

    def print_heading(self, title: str) -> None:
        print(f"{title:30}{'seconds':>8}{'CPU s':>7}{'MiB':>6}{'no files':>10}")

    def restart_clock(self) -> None:
        """Count the next line's seconds from now on, so that they don't include the benchmark's own preparations."""
        self._line_began_at = time.monotonic()

    def elapsed_s(self) -> float:
        return time.monotonic() - self._line_began_at

    def mirror_cpu_s(self) -> float:
        master, _worker = self._node.processes()
        return cpu_seconds(master)  # includes its child

    def print_line(self, task: str, result: str) -> None:
        """Print a line with the time, CPU time and peak memory since the previous line, and begin to count anew."""
        cpu_s = self.mirror_cpu_s()
        seconds = self.elapsed_s()

        # The kernel records a peak only for each process, so add what they have freed since then to the present pages.
        pids = [*self._node.processes(), self._watch_hosts_pid]
        freed_mib = sum(map(_read_and_reset_freed_mib, pids))
        peak_mib = freed_mib + distinct_megabytes(pids) / _MB_PER_MIB
        anonymous_mib = freed_mib + distinct_megabytes(pids, with_files=False) / _MB_PER_MIB

        times = f"{seconds:8.1f}{cpu_s - self._cpu_before_line_s:7.1f}"
        print(f"{task:30}{times}{peak_mib:6.0f}{anonymous_mib:10.0f}  {result}", flush=True)
        self._cpu_before_line_s = cpu_s
        self.restart_clock()


def _read_and_reset_freed_mib(pid: int) -> float:
    """Return how far a process's resident memory is below its peak since the previous call."""
    peak_kib, present_kib = re.findall(r"Vm(?:HWM|RSS):\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak; see proc_pid_clear_refs(5)
    return (int(peak_kib) - int(present_kib)) / 1024
