"""The names of content: digests, tags, and keys with registry and repository. Pure.

Text from outside is parsed here once, or refused with `InvalidName`. Grammar: OCI distribution spec (names, tags) and
OCI image spec (digests).
"""

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property, lru_cache
from ipaddress import IPv6Address
from typing import Self

#: The doctor lets containerd pull from this registry; see `app/registry/doctor.py`.
DOCTOR_REGISTRY = "rykte.invalid"
#: The algorithms that containerd accepts (opencontainers/go-digest), and how many hex digits each digest has.
ALGORITHMS = {"sha256": 64, "sha384": 96, "sha512": 128}
_TAG = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}", re.ASCII)
_REPOSITORY = re.compile(r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*)*", re.ASCII)
_REGISTRY = re.compile(
    r"(?:[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?(?:\.[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?)*|\[[0-9a-fA-F:.]+\])(?::(?P<port>[0-9]{1,5}))?",
    re.ASCII,
)
#: Names and addresses of this machine. On Linux, they include the short form `127.1`, `0.0.0.0` and `[::]`.
_LOCAL = re.compile(
    r"(?:localhost|127(?:\.[0-9]+){1,3}|0(?:\.0){3}|\[::(?:ffff:127\.[0-9.]+)?1?\])(?::[0-9]+)?",
    re.ASCII | re.IGNORECASE,
)
_PORT = re.compile(r":[0-9]+\Z", re.ASCII)
_MAX_NAME = 255
_DOCKER_HUB = "docker.io"
#: Other hosts of Docker Hub. An image name may have them, and containerd then uses them in `ns` and in labels.
_DOCKER_HUB_HOSTS = {"index.docker.io", "registry.docker.io", "registry-1.docker.io", "registry.hub.docker.com"}


class InvalidName(ValueError):
    """The text is not a valid digest, tag, repository or registry. `kind` says what it should be."""

    def __init__(self, kind: str, text: str) -> None:
        shown = text if len(text) <= 100 else f"{text[:100]}…"
        super().__init__(f"{shown!r} is not a valid {kind}")
        self.kind = kind


@dataclass(frozen=True)
class Digest:
    """`algorithm` is one of `ALGORITHMS`, `hex` the hash in lower case."""

    algorithm: str
    hex: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises `InvalidName`."""
        algorithm, colon, hexadecimal = text.partition(":")
        if not colon or len(hexadecimal) != ALGORITHMS.get(algorithm) or hexadecimal.strip("0123456789abcdef"):
            raise InvalidName("digest", text)
        return cls(algorithm, hexadecimal)

    @classmethod
    def parse_or_none(cls, text: str) -> Self | None:
        """Return the digest, or None if the text is not valid."""
        try:
            return cls.parse(text)
        except InvalidName:
            return None

    @classmethod
    def of(cls, content: bytes | bytearray, algorithm: str = "sha256") -> Self:
        return cls(algorithm, hashlib.new(algorithm, content).hexdigest())

    def __str__(self) -> str:
        return f"{self.algorithm}:{self.hex}"

    @property
    def fingerprint(self) -> int:
        """The first 8 bytes as a big-endian number. Filters and deltas contain these."""
        return int(self.hex[:16], 16)


@dataclass(frozen=True)
class Tag:
    name: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises `InvalidName`."""
        if not _TAG.fullmatch(text):
            raise InvalidName("tag", text)
        return cls(text)

    def __str__(self) -> str:
        return self.name


@dataclass(frozen=True)
class Key:
    """Names one piece of content. `registry` is a host with an optional port, as in containerd's `ns`.

    It keeps its spelling: containerd reads another hosts.toml for a host in capitals, and may get another image there.
    """

    registry: str
    repository: str
    reference: Digest | Tag

    @classmethod
    def parse(cls, registry: str, repository: str, reference: str) -> Self:
        """Parse the parts of a request. A digest has a colon, a tag has none. Raises `InvalidName`."""
        return cls(
            parse_registry(registry),
            parse_repository(repository),
            Digest.parse(reference) if ":" in reference else Tag.parse(reference),
        )

    @property
    def repository_name(self) -> str:
        """The repository with its registry, such as `docker.io/library/nginx`."""
        return f"{self.registry}/{self.repository}"

    @property
    def image_name(self) -> str:
        """The name as containerd stores it: `host/repo:tag` or `host/repo@digest`."""
        separator = "@" if isinstance(self.reference, Digest) else ":"
        return f"{self.registry}/{self.repository}{separator}{self.reference}"

    def __str__(self) -> str:
        return self.image_name

    @cached_property
    def fingerprint(self) -> int:
        """The fingerprint of the digest. For a tag, that of the SHA-256 of the image name."""
        if isinstance(self.reference, Digest):
            return self.reference.fingerprint
        return Digest.of(self.image_name.encode()).fingerprint

    def fingerprint_with(self, digest: Digest) -> int:
        """Return the fingerprint by which a node advertises that it has this digest for this tag."""
        return self.fingerprint ^ digest.fingerprint


def parse_registry(text: str) -> str:
    """Return the text if it is a host with an optional port. Raises `InvalidName`."""
    match = _REGISTRY.fullmatch(text) if len(text) <= _MAX_NAME else None
    if match is None or (match["port"] is not None and not 0 < int(match["port"]) < 65536):
        raise InvalidName("registry", text)
    if text.startswith("["):
        try:
            IPv6Address(text[1 : text.index("]")])
        except ValueError as error:
            raise InvalidName("registry", text) from error
    return text


def canonical(registry: str) -> str:
    """Return one name for a registry that has several: in lower case, without port 443, `docker.io` for Docker Hub."""
    name = registry.lower().removesuffix(":443")
    return _DOCKER_HUB if name in _DOCKER_HUB_HOSTS else name


def api_host(registry: str) -> str:
    """Return the host that containerd asks for this registry, unless a hosts.toml names another."""
    return "registry-1.docker.io" if registry == _DOCKER_HUB else registry


@lru_cache(maxsize=256)
def host_of(registry: str) -> str:
    """Return the canonical name without the port, which containerd's labels lack."""
    return canonical(_PORT.sub("", registry))


def has_repository(repositories: Iterable[tuple[str, str]], key: Key) -> bool:
    """Return whether one of these `(registry, repository)` pairs is that of the key; see `host_of`."""
    return any(host_of(registry) == host_of(key.registry) and name == key.repository for registry, name in repositories)


def is_local(registry: str) -> bool:
    """Whether this name means a different registry on each node: localhost or a loopback address."""
    return _LOCAL.fullmatch(registry) is not None


def parse_repository(text: str) -> str:
    """Return the text if it is a repository name. Raises `InvalidName`."""
    if len(text) > _MAX_NAME or not _REPOSITORY.fullmatch(text):
        raise InvalidName("repository", text)
    return text


def parse_image_name(text: str) -> Key:
    """Parse `host/repo:tag` or `host/repo@digest`, as containerd stores it. Raises `InvalidName`."""
    registry, slash, rest = text.partition("/")
    name, at, digest = rest.partition("@")
    repository, colon, tag = name.rpartition(":") if ":" in name else (name, "", "")
    if not slash or not (colon or at) or "/" in tag:
        raise InvalidName("image name (registry/repository:tag)", text)
    # in name:tag@digest, the tag has no effect
    reference = Digest.parse(digest) if at else Tag.parse(tag)
    return Key(parse_registry(registry), parse_repository(repository), reference)


def split_registry(name: str, default: str) -> tuple[str, str]:
    """Return the registry of a name, and the rest. The first component is the registry if it looks like a host."""
    host, slash, rest = name.partition("/")
    is_host = slash and (set(".:") & set(host) or host == "localhost" or host != host.lower())
    return (host, rest) if is_host else (default, name)


def parse_typed_name(text: str, any_registry: str = "localhost") -> Key:
    """Parse an image name as people type it, such as `redis`, `bitnami/redis:7` or a bare digest.

    Adds what is missing like `docker pull`: the host `docker.io`, its folder `library`, and the tag `latest`. A bare
    digest gets `any_registry`, and a placeholder for the repository. Raises `InvalidName`.
    """
    if text.partition(":")[0] in ALGORITHMS:
        return Key(any_registry, "any", Digest.parse(text))
    host, rest = split_registry(text, _DOCKER_HUB)
    host = _DOCKER_HUB if host == "index.docker.io" else host
    if host == _DOCKER_HUB and "/" not in rest:
        rest = f"library/{rest}"
    if "@" not in rest and ":" not in rest.rpartition("/")[2]:
        rest = f"{rest}:latest"
    try:
        return parse_image_name(f"{host}/{rest}")
    except InvalidName as error:
        raise InvalidName("image name, such as redis:7 or registry.example/team/app:1.0", text) from error
