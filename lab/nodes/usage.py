"""Measures the memory and the file descriptors of a node's mirror, so that the soak can find leaks."""

from dataclasses import dataclass
from pathlib import Path

from lab.nodes.node import Node


@dataclass(frozen=True, slots=True)
class Usage:
    """The memory and descriptors of a mirror's processes together."""

    resident_kib: int
    descriptors: int


def usage_of(node: Node) -> Usage:
    """Return the usage of the node's master and worker."""
    processes = [Path("/proc", str(pid)) for pid in _with_descendants(node.rykte.process.pid)]
    resident = sum(_resident_kib(process) for process in processes)
    return Usage(resident, sum(len(list((process / "fd").iterdir())) for process in processes))


def _with_descendants(pid: int) -> list[int]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(each for child in children for each in _with_descendants(int(child)))]


def _resident_kib(process: Path) -> int:
    lines = (process / "status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS:"))
