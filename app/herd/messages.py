"""The messages between mirrors about downloads in progress, in JSON.

This module does no I/O. A client can send anything, so messages that no mirror would send are refused.
"""

import json
from dataclasses import MISSING, dataclass, field, fields
from functools import cache, lru_cache
from typing import Any, Self, TypeAlias, get_type_hints

from app.key import Digest, InvalidName

#: The start of the path of each message. The message's name follows it.
PREFIX = "/_rykte/v1/herd"
MAX_BYTES = 4096
_MAX_NAME = 255
_MAX_AVOIDED = 16


class BadMessage(ValueError):
    """An invalid message. The text names the field."""


@dataclass(frozen=True, slots=True)
class _HerdMessage:
    def to_json(self) -> bytes:
        """Return the encoded message."""
        return json.dumps({field.name: getattr(self, field.name) for field in fields(self)}, default=str).encode()

    @classmethod
    def parse(cls, body: bytes) -> Self:
        """Decode a message. Raises `BadMessage`.

        Unknown fields are ignored, because later versions may add some. A new field needs a default value, since
        earlier versions don't send it.
        """
        try:
            document = json.loads(body) if len(body) <= MAX_BYTES else None
        except (ValueError, RecursionError):
            document = None
        types = _types(cls)  # type: ignore[arg-type]  # a class is hashable
        required = [each.name for each in fields(cls) if each.default is MISSING]
        if not isinstance(document, dict) or not document.keys() >= set(required):
            raise BadMessage(f"expected JSON of at most {MAX_BYTES} bytes with the fields {', '.join(required)}")
        values = {name: _value(name, kind, document[name]) for name, kind in types.items() if name in document}
        if 0 < values.get("total", 0) < values.get("offset", 0):
            raise BadMessage(f"offset has the value {values['offset']}, but the total is only {values['total']}")
        return cls(**values)


@cache
def _types(message: type) -> dict[str, Any]:
    """Return the types of the fields. Cached, because `get_type_hints` is slow."""
    return get_type_hints(message)


def _value(name: str, kind: Any, value: object) -> Any:
    if kind is Digest and isinstance(value, str):
        try:
            return Digest.parse(value)
        except InvalidName as error:
            raise BadMessage(f"{name}: {error}") from error
    if kind is str and isinstance(value, str) and len(value) <= _MAX_NAME:
        return value
    if kind is int and type(value) is int and 0 <= value < 2**63:
        return value
    if kind is bool and isinstance(value, bool):
        return value
    if kind == tuple[str, ...] and isinstance(value, list) and len(value) <= _MAX_AVOIDED:
        return tuple(_value(name, str, each) for each in value)
    raise BadMessage(f"{name} has the value {value!r:.100}")


@dataclass(frozen=True, slots=True)
class _AboutDownload(_HerdMessage):
    """`node` downloads `digest`, and its containerd has requested it from this `registry`."""

    digest: Digest
    node: str
    registry: str = field(default="", kw_only=True)

    @property
    def herd(self) -> Digest:
        """The name of the herd. Nodes share a download only if they pull from the same registry.

        Anybody who may start a pod can pull a digest from a registry of their own. If nodes shared downloads from
        different registries, such a registry could send wrong bytes to all other nodes, or keep them waiting.
        """
        return _herd(self.registry, self.digest) if self.registry else self.digest


@lru_cache(maxsize=1024)
def _herd(registry: str, digest: Digest) -> Digest:
    return Digest.of(f"{registry}/{digest}".encode())


@dataclass(frozen=True, slots=True)
class ParentRequest(_AboutDownload):
    """`node` asks which node can send it the bytes of `digest`, starting at `offset`.

    `root` is the node that downloads this image from the registry, as far as `node` knows. `avoid`: parents that
    failed. `holder` has the complete content of `total` bytes, but gave `node` no upload slot. `hold_ms`: how long the
    response may take.
    """

    offset: int
    root: str
    avoid: tuple[str, ...]
    holder: str
    total: int
    hold_ms: int


@dataclass(frozen=True, slots=True)
class Report(_AboutDownload):
    """How far `node` is with its download of `digest`. `total` is 0 if the size is not known.

    `upstream`: the content comes from the registry. `received`: the bytes of all downloads of the node so far.
    `complete`: containerd has stored the content. `ended`: the download was given up. `missing`: how many
    bytes of the whole image the node lacks. It is set only while a download from the registry has no byte.
    """

    offset: int
    total: int
    upstream: bool
    received: int
    complete: bool
    ended: bool
    missing: int = 0


@dataclass(frozen=True, slots=True)
class Progress(_AboutDownload):
    """`node` has `received` this many bytes from the registry in the last `period_ms`, by this many `downloads`.

    `digest` is that of the registry's name, so that one coordinator knows all speeds. `run` changes after each pause of
    the node's downloads. `awaited`: how many bytes other nodes still wait for. It is 0 unless `node` is a first root.
    """

    run: int
    received: int
    period_ms: int
    downloads: int
    awaited: int


@dataclass(frozen=True, slots=True)
class ReplaceRoot(_AboutDownload):
    """The root `lost` of an image does not download it any more, and `node` is ready to be the next one.

    `digest` is that of the image's manifest or index.
    """

    lost: str


#: The messages that a node sends to coordinators.
ToCoordinator: TypeAlias = ParentRequest | Report | Progress | ReplaceRoot


@dataclass(frozen=True, slots=True)
class Wants(_HerdMessage):
    """Asks whether the receiver is going to download `digest` from `registry`."""

    digest: Digest
    registry: str = ""


@dataclass(frozen=True, slots=True)
class HerdReply(_HerdMessage):
    """The response to each of the other messages. `decision` says what to do:

    `upstream`: download it from the registry. `parent`: get it from `node`. `again`: nothing has changed, ask again.
    `lost`: the root will not download it, so ask for another root. `root`: the root is `node` now. `yes`, `no`, `has`:
    the answer to `Wants`. `ok`: nothing to do. `slow`: the sender is too slow for others to wait for it.

    Later versions may add decisions. A node that asked for a parent treats an unknown decision like `again`.

    `pace_ms`: the longest pause so far in any download of this content from the registry. It can be several seconds.
    `pause_ms`: see `Coordinator.pause_s`. `depth` and `may_refuse`: see `Parent`. `missing`: how many bytes of the
    whole image the root still has to download. It is 0 once the root has begun with this content. `waiting`:
    some of the nodes that wait for the first byte of a reported download.
    """

    decision: str
    node: str = ""
    root: str = ""
    total: int = 0
    pace_ms: int = 0
    pause_ms: int = 0
    depth: int = 0
    may_refuse: bool = False
    missing: int = 0
    waiting: tuple[str, ...] = ()
