"""Run a command at once, and again whenever a hosts.toml or the mirror's list of registries changes.

    watch.py CERTS_DIR MARK LIST [PATH…] -- COMMAND…

`rykte mirror add --watch` replaces itself by this program. It runs on each node all the time, so it imports almost
nothing: it takes 3 MB of memory, and the command would take 12 MB.
"""

import _signal  # type: ignore[import-not-found]  # `signal` would take another 0.8 MB
import os
import sys
import time

TYPE_CHECKING = False  # importing `typing` would take another 1 MB
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

#: How often to look at the list of registries, in seconds. A new one needs its file before the kubelet's next attempt.
LIST_POLL_INTERVAL_S = 1
#: How often to look for other changes.
HOSTS_POLL_INTERVAL_S = 5
#: How long to wait for those after a run that has undone some. Another program may change the files back each time.
REWRITE_INTERVAL_S = 60


def change_times(certs_dir: str, backup: str, others: "Sequence[str]") -> dict[str, int]:
    """Return when these paths, the directories in them, and their hosts.toml files last changed.

    If an original hosts.toml in `backup` is a link, its target counts too.
    """
    directories = [f"{root}/{name}" for root in (certs_dir, *others) for name in _names(root)]
    paths = [*others, *directories, *(f"{directory}/hosts.toml" for directory in directories)]
    times = {}
    for name in _names(backup):
        try:
            paths.append(os.path.join(certs_dir, name, os.readlink(f"{backup}/{name}/hosts.toml")))
        except OSError:  # it is no link
            continue
    for path in paths:
        try:
            times[path] = os.stat(path).st_ctime_ns
        except OSError:  # there is no such file, or `rykte mirror add` will report the error
            continue
    return times


def _names(directory: str) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:  # it is missing, or a file
        return []


class Mark:
    """A file in the directory of the backups that this process keeps open.

    `rykte mirror remove` writes into it, and deletes it. Other programs only delete or move it.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._descriptor: int | None = None

    def poll_removal(self) -> bool:
        """Return whether `rykte mirror remove` was run. If not, create the file unless it exists."""
        if self._descriptor is not None:
            about = os.fstat(self._descriptor)
            if about.st_size or self._is_in_place(about):
                return about.st_size > 0
            self.close()
        try:  # importing `contextlib` takes memory
            os.makedirs(os.path.dirname(self._path), 0o700, exist_ok=True)
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        except OSError:  # `rykte mirror add` will report the error
            pass
        return False

    def _is_in_place(self, about: os.stat_result) -> bool:
        try:
            return os.path.samestat(about, os.stat(self._path))
        except OSError:
            return False

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor = None


def list_time(path: str) -> int | None:
    """Return when the list of registries last changed, or None if there is none."""
    try:
        return os.lstat(path).st_ctime_ns
    except OSError:
        return None


def watch(
    read_times: "Callable[[], dict[str, int]]",
    read_list_time: "Callable[[], int | None]",
    run: "Callable[[], int]",
    sleep: "Callable[[float], None]",
    mark: Mark,
) -> int | None:
    """Call `run` now and when file times change. Return its exit code if it fails, or None after `mirror remove`.

    It runs only if no hosts.toml has changed since the previous poll. So other programs can finish their files.
    """
    handled = before = handled_list = None
    pause_s = 0
    while not mark.poll_removal():
        listed = read_list_time()
        has_new_list = listed != handled_list
        if has_new_list or pause_s <= 0:
            now = read_times()
            pause_s = HOSTS_POLL_INTERVAL_S
            if before is None or (now == before and (has_new_list or now != handled)):
                if code := run():
                    return code
                # Remember the state before the run, so that any change during the run causes another run. The
                # command's own changes do so too.
                handled_list = listed
                handled, now = now, read_times()
                # If only the directories for checks have followed an operator's edit, the next edit must not wait.
                has_rewritten = any(path.endswith("/hosts.toml") for path, _ in now.items() ^ handled.items())
                if has_rewritten and not has_new_list:
                    pause_s = REWRITE_INTERVAL_S
            before = now
        sleep(LIST_POLL_INTERVAL_S)
        pause_s -= LIST_POLL_INTERVAL_S
    return None


def main(arguments: list[str]) -> int:
    """Return the exit code. Ends at once on SIGTERM, even as process 1 of a container."""
    end = arguments.index("--")
    (certs_dir, mark, registries, *others), command = arguments[:end], arguments[end + 1 :]
    for number in (_signal.SIGINT, _signal.SIGTERM):
        _signal.signal(number, lambda *_: sys.exit())
    code = watch(
        lambda: change_times(certs_dir, os.path.dirname(mark), others),
        lambda: list_time(registries),
        lambda: os.spawnv(os.P_WAIT, command[0], command),
        time.sleep,
        Mark(mark),
    )
    # The command also fails if the directory was deleted on the node. The container's next start mounts the new one.
    if code is not None:
        return code
    print(f"`rykte mirror remove` was run: {certs_dir} is left alone until the next start", flush=True)
    while True:  # if this process ended, Kubernetes would start it again
        _signal.pause()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
