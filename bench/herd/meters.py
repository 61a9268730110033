"""Reads from /proc when the nodes of a lab receive content, and how much CPU time their programs use."""

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from threading import Event, Thread

from lab.nodes.node import Node
from lab.nodes.process import Process
from lab.process_stat import ProcessStat

_SAMPLE_INTERVAL_S = 0.1
#: If fewer bytes move between two samples, they are only gossip and messages.
_MIN_CONTENT_BYTES = 32_000


@contextmanager
def record_traffic_times(nodes: Sequence[Node]) -> Iterator[list[float]]:
    """Yield a list that gets the time of each sample in which the nodes have received content."""
    traffic_times: list[float] = []
    # /proc/PID/net/dev has the counters of the process's network namespace. The first is that of the received bytes.
    counter_files = [Path(f"/proc/{node.containerd.process.pid}/net/dev") for node in nodes]
    should_stop = Event()

    def take_samples() -> None:
        received_bytes: dict[Path, int] = {}
        while not should_stop.wait(_SAMPLE_INTERVAL_S):
            total_before = sum(received_bytes.values())
            for file in counter_files:
                with suppress(OSError, IndexError):  # this containerd was killed
                    received_bytes[file] = int(file.read_text().partition("eth0:")[2].split()[0])
            if sum(received_bytes.values()) - total_before > _MIN_CONTENT_BYTES:
                traffic_times.append(time.time())

    thread = Thread(target=take_samples)
    thread.start()
    try:
        yield traffic_times
    finally:
        should_stop.set()
        thread.join()


def longest_standstill_s(traffic_times: Sequence[float], *, until: float) -> float:
    """Return the longest time before `until` in which no node has received content."""
    times = [moment for moment in traffic_times if moment < until + _SAMPLE_INTERVAL_S]
    # Even steady traffic has one interval between two samples, so those at 1.0 and 1.5 s mean a standstill of 0.4 s.
    return max((later - earlier - _SAMPLE_INTERVAL_S for earlier, later in pairwise(times)), default=0.0)


def cpu_s_of_mirrors_and_containerds(nodes: Collection[Node]) -> tuple[float, float]:
    """Return the CPU seconds that the nodes' mirrors, and that their containerds have used so far."""
    mirrors_s = sum(_session_cpu_s(node.rykte.process) for node in nodes)
    containerds_s = sum(_session_cpu_s(node.containerd.process) for node in nodes)
    return mirrors_s, containerds_s


def _session_cpu_s(leader: Process) -> float:
    """Return the CPU seconds of the living processes in the session of `leader`, or 0 if `leader` has ended."""
    if not leader.is_running():
        return 0.0

    cpu_s = 0.0
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            stat = ProcessStat.read(int(directory.name))
        except OSError:
            continue  # the process has ended in the meantime
        if stat.session == leader.pid:
            cpu_s += stat.own_cpu_s
    return cpu_s
