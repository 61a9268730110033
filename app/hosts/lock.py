"""A lock between processes that only its owner can take.

Whoever can open a file or directory can lock it. So the lock is a file that nobody else may read. It exists only while
it is held, or after a crash.
"""

import errno
import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_LOCK_POLL_INTERVAL_S = 0.05
_CANT_CREATE = (errno.EROFS, errno.ENOSPC, errno.EDQUOT)


@contextmanager
def locked(path: Path, patience_s: float = 60.0) -> Iterator[None]:
    """Hold the lock. Raises `OSError`, also if another process holds it for longer than `patience_s`.

    On a disk that is full or read-only there is no lock: the caller may have nothing to write, or only delete files.
    """
    deadline = time.monotonic() + patience_s
    while True:
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        except OSError as error:
            if error.errno not in _CANT_CREATE:
                raise
            break
        try:
            if _take(descriptor):
                try:
                    yield
                finally:
                    path.unlink(missing_ok=True)
                return
        finally:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # with gevent's patch, `close` takes effect only later
            os.close(descriptor)
        if time.monotonic() >= deadline:
            problem = f"is still locked after {patience_s:g} s: end the other `rykte mirror` command"
            raise OSError(errno.ETIMEDOUT, problem, str(path))
        time.sleep(_LOCK_POLL_INTERVAL_S)
    yield


def _take(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return os.fstat(descriptor).st_nlink > 0  # otherwise its last holder has deleted it since we opened it
