"""Finds and removes everything that lab runs have left on the machine, including runs with a Kubernetes cluster.

A *run* is one process that has created a lab. If it is killed, its namespaces, processes, cgroups, mounts and files
stay. All of them can be found by the run's name (`runname.py`), so the next run removes them with `sweep`.
"""

import fcntl
import os
import shutil
import signal
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from lab.nodes.command import CommandFailed, run
from lab.nodes.runname import RunName

#: How long killed processes may take to end, and their cgroups to become empty.
_REMOVAL_TIMEOUT_S = 60.0
_POLL_INTERVAL_S = 0.02
_MOUNT_POINT_FIELD = 4  # in a line of /proc/self/mountinfo


def directory_of(name: RunName) -> Path:
    """Return the directory of a run."""
    return Path(tempfile.gettempdir(), str(name))


def namespaces_of(name: RunName) -> list[str]:
    return [namespace for namespace in _namespaces() if RunName.of(namespace) == name]


def processes_of(name: RunName) -> list[int]:
    """Return the processes in the run's namespaces, and those with the run's directory in their command line."""
    process_ids = {
        int(pid) for namespace in namespaces_of(name) for pid in run("ip", "netns", "pids", namespace).split()
    }
    run_directory = str(directory_of(name)).encode()
    for entry in os.scandir("/proc"):
        if not entry.name.isdigit():
            continue
        try:
            if run_directory in Path(entry.path, "cmdline").read_bytes():
                process_ids.add(int(entry.name))
        except OSError:
            continue  # the process has ended in the meantime
    return sorted(process_ids - {name.pid, os.getpid()})


def mounts_of(name: RunName) -> list[str]:
    """Return the mount points on the host that are in the run's directory, or are handles of its namespaces."""
    mount_points = (line.split()[_MOUNT_POINT_FIELD] for line in Path("/proc/self/mountinfo").read_text().splitlines())
    return sorted({mount_point for mount_point in mount_points if str(name) in mount_point})


def cgroups_of(name: RunName) -> list[Path]:
    """Return the cgroups of the run's nodes. Inner groups come before outer ones."""
    groups: list[Path] = []
    for parent, folders, _ in os.walk("/sys/fs/cgroup"):
        is_ours = any(RunName.of(part) == name for part in Path(parent).parts)
        groups += [Path(parent, folder) for folder in folders if is_ours or RunName.of(folder) == name]
    return sorted(groups, key=lambda group: -len(group.parts))


def remains(name: RunName) -> dict[str, list[str]]:
    """Return what exists of a run on the machine, by kind."""
    directory = directory_of(name)
    remains_by_kind = {
        "processes": [str(pid) for pid in processes_of(name)],
        "namespaces": namespaces_of(name),
        "cgroups": [str(group) for group in cgroups_of(name)],
        "mounts": mounts_of(name),
        "files": [str(directory)] if directory.exists() else [],
    }
    return {kind: things for kind, things in remains_by_kind.items() if things}


def remove(name: RunName) -> None:
    """Remove everything of a run: processes, namespaces, cgroups, mounts and files."""
    deadline = time.monotonic() + _REMOVAL_TIMEOUT_S
    # Look again after each round, because a process can start another one until it ends.
    while (survivors := processes_of(name)) and time.monotonic() < deadline:
        _kill_and_wait(survivors, deadline)
    for namespace in namespaces_of(name):
        run("ip", "netns", "delete", namespace)
    groups = cgroups_of(name)
    for group in groups:
        _thaw(group)
    for group in groups:
        _remove_cgroup(group)
    for mount_point in mounts_of(name):
        try:
            run("umount", "--lazy", mount_point)
        except CommandFailed:
            continue  # it was unmounted with its namespace
    shutil.rmtree(directory_of(name), ignore_errors=True)


def sweep() -> None:
    """Clean up after all runs whose process has ended."""
    with Path(tempfile.gettempdir(), "rykte-sweep.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several runs start at the same time
        names = [*_namespaces(), *(entry.name for entry in os.scandir(tempfile.gettempdir()))]
        ended_runs = {run_name for text in names if (run_name := RunName.of(text)) and not run_name.is_alive()}
        for run_name in ended_runs:
            remove(run_name)


def _namespaces() -> list[str]:
    directory = Path("/run/netns")
    return sorted(entry.name for entry in directory.iterdir()) if directory.exists() else []


def _thaw(group: Path) -> None:
    """Let a cgroup's processes run. In version 1, a frozen process does not end, even after SIGKILL.

    runc freezes each container for a moment while it starts, so a node that is killed can leave a frozen one.
    """
    with suppress(FileNotFoundError), (group / "freezer.state").open("r+") as state:
        state.write("THAWED")


def _remove_cgroup(group: Path) -> None:
    """Remove a cgroup. It stays busy for a moment after its last process has ended."""
    deadline = time.monotonic() + _REMOVAL_TIMEOUT_S
    while group.exists():
        try:
            group.rmdir()
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(_POLL_INTERVAL_S)


def _kill_and_wait(pids: list[int], deadline: float) -> None:
    for pid in pids:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            continue
    while any(Path(f"/proc/{pid}/exe").exists() for pid in pids) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
