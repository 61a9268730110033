"""Boots a node: joins its cgroups, mounts its file systems, and becomes its systemd.

  python machine.py ROOT GROUP PROGRAM...

ROOT is the node's root directory, and GROUP a new name for its cgroups. The programs appear in its /usr/local/bin.

Run it as the first process of new namespaces for processes, mounts, IPC and the host name, in the node's network. When
it is killed, all processes of the node end, and all mounts disappear.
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
_CGROUPS = "/sys/fs/cgroup"
_DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
#: Settings of the kernel that the kubelet wants to change. A node must not change them for the host, so it sees
#: files with these values instead.
_KERNEL = {
    "vm/overcommit_memory": "1",
    "vm/panic_on_oom": "0",
    "kernel/panic": "10",
    "kernel/panic_on_oops": "1",
    "kernel/keys/root_maxkeys": "1000000",
    "kernel/keys/root_maxbytes": "25000000",
}


def boot(root: Path, group: str, programs: list[Path]) -> None:
    hierarchies = Hierarchy.all()
    # Only this process joins, and not its parent. In version 2, systemd must move all processes out of the node's group
    # before it can use controllers, and it can't move one that it does not see.
    for hierarchy in hierarchies:
        hierarchy.join(group)
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWCGROUP) != 0:
        raise OSError(ctypes.get_errno(), "can't create a cgroup namespace")
    _mount("--rbind", root, root)  # `pivot_root` needs a mount point
    os.chdir(root)
    _mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", "run")
    _mount_programs(programs)
    _mount_devices()
    _mount_kernel()
    _mount_cgroups(hierarchies)
    socket.sethostname(Path("etc/hostname").read_text().strip())
    Path("run/machine").mkdir()
    _command("pivot_root", ".", "run/machine")
    os.chdir("/")
    _command("umount", "--lazy", "/run/machine")
    _mount("--make-rshared", "/")  # some pods need mount propagation, as on any node
    # The node can't reboot the machine, set its clock, or load modules.
    words = ["/usr/bin/setpriv", "--bounding-set=-sys_boot,-sys_time,-sys_module", "/lib/systemd/systemd"]
    os.execve(words[0], words, {"container": "other"})


def _mount_programs(programs: list[Path]) -> None:
    """Mount a copy-on-write view of the machine's /usr with these programs, and without the machine's services."""
    for folder in ("run/usr/upper", "run/usr/work"):
        Path(folder).mkdir(parents=True)
    _mount("-t", "overlay", "-o", "lowerdir=/usr,upperdir=run/usr/upper,workdir=run/usr/work", "overlay", "usr")
    for folder in ("usr/local", "usr/lib/systemd/system", "usr/lib/systemd/system-generators"):
        _mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", folder)
    Path("usr/local/bin").mkdir()
    for program in programs:
        _mount_file(program, Path("usr/local/bin", program.name))
    # A program that has its own libraries looks for them at their path on the machine; see lab/setup/programs.sh.
    for libraries in {program.resolve().with_name("libraries") for program in programs}:
        if libraries.exists():
            _mount("--mkdir", "-o", "bind,ro", libraries, f".{libraries}")


def _mount_devices() -> None:
    """Give the node only harmless devices. Its console is a log file."""
    _mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", "dev")
    _command("cp", "--archive", *(f"/dev/{name}" for name in _DEVICES), "dev")
    for folder in ("dev/pts", "dev/shm"):
        Path(folder).mkdir()
    _mount("-t", "devpts", "-o", "newinstance,ptmxmode=666", "devpts", "dev/pts")
    Path("dev/ptmx").symlink_to("pts/ptmx")
    Path("dev/kmsg").symlink_to("null")  # the kubelet opens it
    console = Path("var/log/console.log")
    console.write_text("")
    _mount_file(console, Path("dev/console"))


def _mount_kernel() -> None:
    """Mount /proc and /sys so that the node can change only the settings of its own network."""
    _mount("-t", "proc", "proc", "proc")
    _mount("-t", "sysfs", "-o", "ro", "sysfs", "sys")
    Path("proc/sys/net/ipv4/ip_forward").write_text("1")
    for place in ("vm", "kernel", "fs"):
        _mount("-o", "bind,ro", f"proc/sys/{place}", f"proc/sys/{place}")
    Path("run/sysctl").mkdir()
    # The kubelet detects a reboot by the new id.
    for name, value in (_KERNEL | {"kernel/random/boot_id": str(uuid4())}).items():
        fake = Path("run/sysctl", name.replace("/", "."))
        fake.write_text(f"{value}\n")
        _mount("--bind", fake, f"proc/sys/{name}")


def _mount_cgroups(hierarchies: list[Hierarchy]) -> None:
    """Mount the cgroups as the machine does. In a cgroup namespace, the node's own groups look like the roots."""
    if all(each.mount != _CGROUPS for each in hierarchies):  # version 1 has a directory for each hierarchy
        _mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", f".{_CGROUPS}")
    for each in hierarchies:
        Path(f".{each.mount}").mkdir(parents=True, exist_ok=True)
        _mount("-t", each.kind, "-o", each.options or "rw", each.kind, f".{each.mount}")


def _mount_file(source: Path, target: Path) -> None:
    target.touch()
    _mount("--bind", source, target)


def _mount(*words: str | Path) -> None:
    _command("mount", "--no-mtab", *words)


def _command(*words: str | Path) -> None:
    subprocess.run(words, check=True)


if __name__ == "__main__":
    boot(Path(sys.argv[1]), sys.argv[2], [Path(each) for each in sys.argv[3:]])
