"""Reads the key file (`--key-file`), and reloads it while the node runs.

One key per line, in base64. Blank lines and `#` comments are ignored. The first key signs and encrypts, all are valid.
The keys are never used directly. Each one gives an HTTP key and a gossip key, and neither of them reveals the other.

The file is read every few seconds. To watch it would be difficult, since Kubernetes updates a mounted Secret by
changing a symbolic link in the file's path. And reading a hundred bytes takes only microseconds. If the file becomes
unusable, the previous keys stay in use. Without them, the node would lose its cluster.
"""

import stat
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import structlog

from app.access.access import Access, derive_key, http_key
from app.background import BackgroundTask
from gossip.errors import UsageError
from gossip.wire.keyring import MAX_KEYS, ClusterKey, Keyring

log = structlog.get_logger()

KEY_FILE_INTERVAL_S = 2.0
#: Enough for sixteen keys with comments. A larger file is not a key file.
MAX_KEY_FILE_BYTES = 16 << 10


class KeyFileError(Exception):
    """The file can't be used. The text names it, the line and the fix, and shows no key."""


def parse_keys(text: str) -> tuple[ClusterKey, ...]:
    """Return the keys of a key file's text in order, at least one.

    Raises `ValueError`, which names the line and the fix, and shows no key.
    """
    keys: list[ClusterKey] = []
    for number, line in enumerate(text.splitlines(), 1):
        written = line.partition("#")[0].strip()
        if not written:
            continue
        try:
            keys.append(ClusterKey.parse(written))
        except UsageError as error:
            raise ValueError(f"line {number}: {error}") from None
    if not keys:
        raise ValueError("it has no key: write one per line, `rykte keygen` prints one")
    if len(keys) > MAX_KEYS:
        raise ValueError(f"it has {len(keys)} keys, the limit is {MAX_KEYS}: remove those that no node signs with")
    return tuple(keys)


def read_http_keys(path: Path) -> tuple[bytes, ...]:
    """Return the HTTP keys of a key file. Commands use this, a running node uses `KeyFile`. Raises `KeyFileError`."""
    return _http_keys(_read(path))


def read_gossip_keys(path: Path) -> tuple[ClusterKey, ...]:
    """Return the gossip keys of a key file. Raises `KeyFileError`."""
    return _gossip_keys(_read(path))


@dataclass(eq=False)
class KeyFile:
    """The key file of a running node. It is the only source of the gossip keys and the HTTP keys."""

    path: Path | None  # without it there are no keys, and the methods do nothing
    access: Access
    encrypts_gossip: bool
    keyring: Keyring | None = None  # made by `load`, None if the gossip is not encrypted

    def __post_init__(self) -> None:
        self._keys: tuple[ClusterKey, ...] = ()
        #: Why the last read has failed, or "". The text shows no key.
        self.problem = ""
        self._task = BackgroundTask("key file", self.reload, retry_s=KEY_FILE_INTERVAL_S)

    def load(self) -> None:
        """Read the keys. Raises `KeyFileError`."""
        if self.path is None:
            return
        self._keys = _read(self.path)
        self.access.use(_http_keys(self._keys))
        if self.encrypts_gossip:
            self.keyring = Keyring(_gossip_keys(self._keys))
        path, count = str(self.path), len(self._keys)
        log.info("read the key file", path=path, keys=count, encrypts_gossip=self.encrypts_gossip)
        with suppress(OSError):  # the file was deleted in the meantime; `reload` reports it
            if self.path.stat().st_mode & stat.S_IROTH:
                log.warning("all users can read the key file: make it readable for this process only", path=path)

    def count(self) -> int:
        """Return the number of keys that the gossip uses. 0 without encryption."""
        return 0 if self.keyring is None else len(self.keyring.keys)

    def start(self) -> None:
        if self.path is not None:
            self._task.start(KEY_FILE_INTERVAL_S)

    def stop(self) -> None:
        self._task.stop()

    def reload(self) -> float:
        """Read the file again, and use its keys if they have changed. Returns the seconds until the next read."""
        keys, problem = self._keys, ""
        try:
            keys = keys if self.path is None else _read(self.path)
        except KeyFileError as error:
            problem = str(error)
            if problem != self.problem:
                log.error("can't use the key file, the keys read before stay in use", error=problem)
        self.problem = problem
        if keys != self._keys:
            self._keys = keys
            self.access.use(_http_keys(keys))
            if self.keyring is not None:
                self.keyring.use(_gossip_keys(keys))
            log.info("the keys have changed", path=str(self.path), keys=len(keys))
        return KEY_FILE_INTERVAL_S


def _http_keys(keys: Sequence[ClusterKey]) -> tuple[bytes, ...]:
    return tuple(http_key(key.text().encode()) for key in keys)


def _gossip_keys(keys: Sequence[ClusterKey]) -> tuple[ClusterKey, ...]:
    """Derive the keys of the gossip. Serf agents tell them to every member, so they must not reveal `keys`."""
    return tuple(ClusterKey(derive_key(key.secret, b"rykte gossip 1")) for key in keys)


def _read(path: Path) -> tuple[ClusterKey, ...]:
    """Return the keys of a file, at least one. Raises `KeyFileError`."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_KEY_FILE_BYTES + 1)
        if len(content) > MAX_KEY_FILE_BYTES:
            raise ValueError(f"it has more than {MAX_KEY_FILE_BYTES} bytes, so it is not a list of keys")
        return parse_keys(content.decode("utf-8-sig", "replace"))
    except OSError as error:
        raise KeyFileError(
            f"--key-file '{path}' can't be read ({error.strerror}): make one with `rykte keygen > FILE`,"
            " readable for this process"
        ) from error
    except ValueError as error:
        raise KeyFileError(f"--key-file '{path}', {error}") from None
