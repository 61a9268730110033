"""Creates a node's own group in every cgroup hierarchy of the machine. Supports version 1, version 2 and both."""

from dataclasses import dataclass
from pathlib import Path
from typing import Self

#: The file with a group's share of the CPUs in each version, and its default.
_CPU_WEIGHTS = {"cpu.shares": 1024, "cpu.weight": 100}
#: A node gets the CPU time of this many processes. With the default, the whole node would get as much as one process of
#: another test, and its control plane would starve on a busy machine.
_BUSY_PROCESSES = 4


@dataclass(frozen=True, slots=True)
class Hierarchy:
    """A mounted hierarchy. `kind` is `cgroup` or `cgroup2`. `own` is this process's group, or the root in version 2."""

    mount: str
    kind: str
    options: str
    own: str

    @classmethod
    def all(cls) -> list[Self]:
        """Return the hierarchies of the machine."""
        own: dict[str, str] = {}
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            own[controllers] = path
        found = []
        for line in Path("/proc/self/mountinfo").read_text().splitlines():
            left, _, right = line.partition(" - ")
            kind, _, options = right.split(" ", 2)
            if kind == "cgroup2":  # use the root, since other groups with processes can't give controllers to subgroups
                found.append(cls(left.split()[4], kind, "", "/"))
            elif kind == "cgroup":
                controllers = next(each for each in own if set(each.split(",")) <= set(options.split(",")))
                found.append(cls(left.split()[4], kind, controllers, own[controllers]))
        return found

    def join(self, name: str) -> None:
        """Create a group with this name and move this process into it."""
        parent = Path(self.mount, self.own.lstrip("/"))
        group = parent / name
        group.mkdir(exist_ok=True)
        # A new cpuset is empty, and no process can join it before it has values.
        if "cpuset" in self.options.split(","):
            for file in ("cpuset.cpus", "cpuset.mems"):
                (group / file).write_text((parent / file).read_text())
        if self.kind == "cgroup2":
            delegate(parent)
        for file, usual in _CPU_WEIGHTS.items():
            if (group / file).exists():
                (group / file).write_text(str(usual * _BUSY_PROCESSES))
        (group / "cgroup.procs").write_text("0")


def delegate(group: Path) -> None:
    """Give the groups below this one all its controllers (version 2 only)."""
    for controller in (group / "cgroup.controllers").read_text().split():
        (group / "cgroup.subtree_control").write_text(f"+{controller}")
