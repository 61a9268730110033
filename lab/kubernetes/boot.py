"""Boots a node: joins its cgroups, mounts its file systems, and becomes its systemd.

  python boot.py ROOT CGROUP PROGRAM...

ROOT is the node's root directory, and CGROUP a new name for its cgroups. The programs appear in its /usr/local/bin.

`Node.start` runs this as the first process of new namespaces for processes, mounts, IPC and the host name, in the
node's network. When this process is killed, all processes of the node end, and all its mounts disappear.

Until `_switch_root`, an absolute path belongs to the machine that runs the tests, and a relative path to the node.
"""

import ctypes
import os
import socket
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

sys.path.insert(0, str(Path(__file__).parents[2]))

from lab.kubernetes.cgroups import Hierarchy

_CLONE_NEWCGROUP = 0x02000000
_CGROUP_ROOT = "/sys/fs/cgroup"
_HARMLESS_DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
#: Settings of the kernel that the kubelet wants to change. A node must not change them for the whole machine, so it
#: sees files with these values instead.
_FAKED_KERNEL_SETTINGS = {
    "vm/overcommit_memory": "1",
    "vm/panic_on_oom": "0",
    "kernel/panic": "10",
    "kernel/panic_on_oops": "1",
    "kernel/keys/root_maxkeys": "1000000",
    "kernel/keys/root_maxbytes": "25000000",
}


def boot(root: Path, cgroup: str, programs: list[Path]) -> None:
    hierarchies = Hierarchy.all()
    _enter_own_cgroups(hierarchies, cgroup)

    _mount("--rbind", root, root)  # `pivot_root` needs a mount point
    os.chdir(root)
    _mount_tmpfs("run")
    _mount_programs(programs)
    _mount_devices()
    _mount_proc_and_sys()
    _mount_cgroups(hierarchies)
    socket.sethostname(Path("etc/hostname").read_text().strip())
    _switch_root()

    # The node can't reboot the machine, set its clock, or load modules.
    command = ["/usr/bin/setpriv", "--bounding-set=-sys_boot,-sys_time,-sys_module", "/lib/systemd/systemd"]
    os.execve(command[0], command, {"container": "other"})  # this variable tells systemd that it is in a container


def _enter_own_cgroups(hierarchies: list[Hierarchy], name: str) -> None:
    # Only this process joins, and not its parent. In version 2, systemd must move all processes out of the node's group
    # before it can use controllers, and it can't move one that it does not see.
    for hierarchy in hierarchies:
        hierarchy.join_new_group(name)

    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWCGROUP) != 0:
        raise OSError(ctypes.get_errno(), "can't create a cgroup namespace")


def _mount_programs(programs: list[Path]) -> None:
    """Mount a copy-on-write view of the machine's /usr with these programs, and without the machine's services."""
    for folder in ("run/usr/upper", "run/usr/work"):
        Path(folder).mkdir(parents=True)
    _mount("-t", "overlay", "-o", "lowerdir=/usr,upperdir=run/usr/upper,workdir=run/usr/work", "overlay", "usr")
    for folder in ("usr/local", "usr/lib/systemd/system", "usr/lib/systemd/system-generators"):
        _mount_tmpfs(folder)

    Path("usr/local/bin").mkdir()
    for program in programs:
        _mount_file(program, Path("usr/local/bin", program.name))

    # A program that has its own libraries looks for them at their path on the machine; see lab/setup/programs.sh.
    for libraries in {program.resolve().with_name("libraries") for program in programs}:
        if libraries.exists():
            _mount("--mkdir", "-o", "bind,ro", libraries, f".{libraries}")


def _mount_devices() -> None:
    """Give the node only harmless devices. Its console is a log file."""
    _mount_tmpfs("dev")
    _run("cp", "--archive", *(f"/dev/{name}" for name in _HARMLESS_DEVICES), "dev")

    for folder in ("dev/pts", "dev/shm"):
        Path(folder).mkdir()
    _mount("-t", "devpts", "-o", "newinstance,ptmxmode=666", "devpts", "dev/pts")
    Path("dev/ptmx").symlink_to("pts/ptmx")

    Path("dev/kmsg").symlink_to("null")  # the kubelet opens it
    console = Path("var/log/console.log")
    console.write_text("")
    _mount_file(console, Path("dev/console"))


def _mount_proc_and_sys() -> None:
    """Mount /proc and /sys so that the node can change only the settings of its own network."""
    _mount("-t", "proc", "proc", "proc")
    _mount("-t", "sysfs", "-o", "ro", "sysfs", "sys")
    Path("proc/sys/net/ipv4/ip_forward").write_text("1")
    for folder in ("proc/sys/vm", "proc/sys/kernel", "proc/sys/fs"):
        _mount("-o", "bind,ro", folder, folder)

    Path("run/sysctl").mkdir()
    # The kubelet detects a reboot by the new id.
    for name, value in (_FAKED_KERNEL_SETTINGS | {"kernel/random/boot_id": str(uuid4())}).items():
        fake = Path("run/sysctl", name.replace("/", "."))
        fake.write_text(f"{value}\n")
        _mount("--bind", fake, f"proc/sys/{name}")


def _mount_cgroups(hierarchies: list[Hierarchy]) -> None:
    """Mount the cgroups as the machine does. In a cgroup namespace, the node's own groups look like the roots."""
    # In version 1, the hierarchies are mounted on directories below the root, and these can't be created in sysfs.
    if all(hierarchy.mount_point != _CGROUP_ROOT for hierarchy in hierarchies):
        _mount_tmpfs(f".{_CGROUP_ROOT}")

    for hierarchy in hierarchies:
        mount_point = Path(f".{hierarchy.mount_point}")
        mount_point.mkdir(parents=True, exist_ok=True)
        _mount("-t", hierarchy.file_system, "-o", hierarchy.controllers or "rw", hierarchy.file_system, mount_point)


def _switch_root() -> None:
    """Make the current directory the root, and drop all mounts of the machine."""
    Path("run/machine").mkdir()
    _run("pivot_root", ".", "run/machine")
    os.chdir("/")
    _run("umount", "--lazy", "/run/machine")
    _mount("--make-rshared", "/")  # some pods need mount propagation, as on any node


def _mount_tmpfs(folder: str) -> None:
    _mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", folder)


def _mount_file(source: Path, target: Path) -> None:
    target.touch()
    _mount("--bind", source, target)


def _mount(*arguments: str | Path) -> None:
    _run("mount", "--no-mtab", *arguments)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


if __name__ == "__main__":
    boot(root=Path(sys.argv[1]), cgroup=sys.argv[2], programs=[Path(path) for path in sys.argv[3:]])
