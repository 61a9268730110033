"""Creates a node's own group in every cgroup hierarchy of the machine.

With cgroups of version 1, the machine mounts a hierarchy for each controller or set of controllers, such as `memory` or
`cpu,cpuacct`. With version 2, it mounts a single hierarchy for all. Some machines mount both kinds.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Self

#: The default of a group's share of the CPUs, by the name of its file in version 1 and in version 2.
_DEFAULT_CPU_WEIGHTS = {"cpu.shares": 1024, "cpu.weight": 100}
#: A node gets the CPU time of this many processes. With the default, the whole node would get as much as one process of
#: another test, and its control plane would starve on a busy machine.
_CPU_WEIGHT_FACTOR = 4


@dataclass(frozen=True, slots=True)
class Hierarchy:
    """A mounted cgroup hierarchy."""

    mount_point: str
    #: `cgroup` for version 1, and `cgroup2` for version 2.
    file_system: str
    #: Such as `cpu,cpuacct`. Empty in version 2.
    controllers: str
    #: The group below which a node gets its own.
    parent_group: str

    @classmethod
    def all(cls) -> list[Self]:
        """Return the hierarchies of the machine."""
        own_groups = _read_own_groups()
        hierarchies = []
        for line in Path("/proc/self/mountinfo").read_text().splitlines():
            # Such as: 35 25 0:30 / /sys/fs/cgroup/memory rw,nosuid - cgroup cgroup rw,memory
            mount_fields, _, file_system_fields = line.partition(" - ")
            mount_point = mount_fields.split()[4]
            file_system, _source, options = file_system_fields.split(" ", 2)

            if file_system == "cgroup2":
                # Only the root can both have processes and give controllers to the groups below it.
                hierarchies.append(cls(mount_point, file_system, controllers="", parent_group="/"))
            elif file_system == "cgroup":
                # The mount's options name its controllers, among other things.
                option_names = set(options.split(","))
                controllers = next(names for names in own_groups if set(names.split(",")) <= option_names)
                hierarchies.append(cls(mount_point, file_system, controllers, parent_group=own_groups[controllers]))
        return hierarchies

    def join_new_group(self, name: str) -> None:
        """Create a group with this name, and move this process into it."""
        parent = Path(self.mount_point, self.parent_group.lstrip("/"))
        group = parent / name
        group.mkdir(exist_ok=True)

        # A new cpuset is empty, and no process can join it before it has values.
        if "cpuset" in self.controllers.split(","):
            for file in ("cpuset.cpus", "cpuset.mems"):
                (group / file).write_text((parent / file).read_text())
        if self.file_system == "cgroup2":
            delegate(parent)

        for file, default_weight in _DEFAULT_CPU_WEIGHTS.items():
            if (group / file).exists():
                (group / file).write_text(str(default_weight * _CPU_WEIGHT_FACTOR))

        (group / "cgroup.procs").write_text("0")  # 0 stands for the process that writes


def delegate(group: Path) -> None:
    """Give the groups below this one all its controllers (version 2 only)."""
    for controller in (group / "cgroup.controllers").read_text().split():
        (group / "cgroup.subtree_control").write_text(f"+{controller}")


def _read_own_groups() -> dict[str, str]:
    """Return this process's group in each hierarchy, by the hierarchy's controllers."""
    groups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _number, controllers, group = line.split(":", 2)
        groups[controllers] = group
    return groups
