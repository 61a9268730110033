"""Measures the memory and the file descriptors of a node's mirror, so that `lab/soak.py` can find leaks."""

from dataclasses import dataclass
from pathlib import Path

from lab.nodes.node import Node


@dataclass(frozen=True, slots=True)
class Usage:
    """The memory and descriptors of a mirror's processes together."""

    resident_kib: int
    descriptors: int


def usage_of(node: Node) -> Usage:
    """Return the usage of the node's mirror, which has a master process and a worker process."""
    proc_directories = [Path("/proc", str(pid)) for pid in _with_descendants(node.rykte.process.pid)]
    return Usage(
        resident_kib=sum(_resident_kib(directory) for directory in proc_directories),
        descriptors=sum(_descriptor_count(directory) for directory in proc_directories),
    )


def _with_descendants(pid: int) -> list[int]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(descendant for child in children for descendant in _with_descendants(int(child)))]


def _resident_kib(proc_directory: Path) -> int:
    lines = (proc_directory / "status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS:"))


def _descriptor_count(proc_directory: Path) -> int:
    return len(list((proc_directory / "fd").iterdir()))
