"""A lock between processes that other users can't take.

Whoever can open a file or directory can lock it. If we locked the certs directory, any user of the node could make
`rykte mirror` hang. So the lock is a file that only its owner can open. It exists only while it is held, or after a
crash. That does no harm, since the kernel releases a lock when its process ends.
"""

import errno
import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_POLL_INTERVAL_S = 0.05
_DISK_FULL_OR_READ_ONLY = (errno.EROFS, errno.ENOSPC, errno.EDQUOT)


@contextmanager
def locked(path: Path, timeout_s: float = 60.0) -> Iterator[None]:
    """Hold the lock. Raises `OSError`, also if another process holds it for longer than `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while True:
        # Each attempt opens the file again, because its holder deletes it in the end.
        fd = _open_lock_file(path)

        # On a full or read-only disk, we go on without a lock. The caller may have nothing to write, or only delete.
        if fd is None:
            yield
            return

        try:
            if _try_lock(fd):
                try:
                    yield
                finally:
                    path.unlink(missing_ok=True)
                return
        finally:
            # `close` alone is not enough in a process that gevent has patched, where it takes effect only later.
            fcntl.flock(fd, fcntl.LOCK_UN)
            os.close(fd)

        if time.monotonic() >= deadline:
            problem = f"is still locked after {timeout_s:g} s: end the other `rykte mirror` command"
            raise OSError(errno.ETIMEDOUT, problem, str(path))
        time.sleep(_POLL_INTERVAL_S)


def _open_lock_file(path: Path) -> int | None:
    """Return the file's descriptor, or None if the disk is full or read-only."""
    try:
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if error.errno in _DISK_FULL_OR_READ_ONLY:
            return None
        raise


def _try_lock(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False

    # The last holder may have deleted the file since we opened it. A lock on that file would keep nobody out.
    is_deleted = os.fstat(fd).st_nlink == 0
    return not is_deleted
