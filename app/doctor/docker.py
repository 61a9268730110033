"""Inspects the settings of Docker Engine, on a host whose images Docker pulls.

Docker can use a mirror only if it keeps its images in containerd (the *containerd image store*). Even then it pulls
them itself, so containerd's configuration does not apply. We ask the Docker daemon for its settings instead, and also
for the test pull.

Source: the Docker Engine API (`/info`, `/images/create`), and `daemon/hosts.go` of Moby 28.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from urllib.parse import urlencode

import gevent
import msgspec
from gevent import socket

from app.content.values import StoreUnavailable
from app.doctor.diagnosis import Finding, join_names
from app.doctor.hosts_file import InspectedFile, read_file_for, url_authority
from app.hosts.schema import WRITTEN_BY_RYKTE, connection_options, server_options

#: The only directory in which Docker looks for hosts.toml files.
DOCKER_CERTS_DIR = Path("/etc/docker/certs.d")
_INFO_TIMEOUT_S = 3.0
_MAX_BODY_BYTES = 1 << 20
#: An error message quotes this much of the daemon's response.
_MAX_QUOTED_BYTES = 500


class _IndexInfo(msgspec.Struct, rename="pascal"):
    """Docker's settings for one registry, which it calls an index."""

    #: False for a registry that daemon.json lists in `insecure-registries`.
    secure: bool = True


class _RegistryConfig(msgspec.Struct, rename="pascal"):
    index_configs: Mapping[str, _IndexInfo] | None = None
    #: The URLs that daemon.json lists in `registry-mirrors`. They apply to Docker Hub.
    mirrors: Sequence[str] | None = None


class _ContainerdInfo(msgspec.Struct, rename="pascal"):
    #: The path of the socket.
    address: str = ""


class DockerSettings(msgspec.Struct, rename="pascal"):
    """The part of `docker info` that the doctor reads."""

    driver: str = ""
    #: Details of the storage driver, as pairs of a name and a value.
    driver_status: Sequence[Sequence[str]] | None = None
    containerd: _ContainerdInfo | None = None
    registry_config: _RegistryConfig | None = None

    def judge(self, containerd_socket: Path, certs_dir: Path) -> Iterator[Finding]:
        """Yield the faults in these settings, for a mirror that reads the containerd at `containerd_socket`."""
        # With its classic store, Docker never asks the mirror, so its other settings don't matter.
        uses_containerd_store = any("io.containerd.snapshotter.v1" in pair for pair in self.driver_status or ())
        if not uses_containerd_store:
            yield Finding("docker-store-classic", f"Docker uses the storage driver {self.driver}")
            return

        dockers_socket = self.containerd.address if self.containerd else ""
        if dockers_socket and Path(dockers_socket).resolve() != containerd_socket.resolve():
            yield Finding("docker-containerd-differs", f"Docker uses {dockers_socket}, the mirror {containerd_socket}")

        ignored_settings = _find_ignored_settings(self.registry_config or _RegistryConfig(), certs_dir)
        if ignored_settings:
            yield Finding("docker-settings-ignored", join_names(ignored_settings))


def _find_ignored_settings(config: _RegistryConfig, certs_dir: Path) -> list[str]:
    """Return the settings of daemon.json that have lost their effect by `rykte mirror add`.

    Docker ignores `insecure-registries` and `registry-mirrors` for a registry whose hosts.toml names a mirror. That
    does no harm if the hosts.toml has a setting with the same effect.
    """
    ignored_settings = []

    indexes = config.index_configs or {}
    for registry, index in indexes.items():
        file = read_file_for(certs_dir, registry)
        if not index.secure and _names_our_mirror(file) and not _allows_insecure_registry(file, registry):
            ignored_settings.append(f"{registry} in insecure-registries")

    hub_file = read_file_for(certs_dir, "docker.io")
    for url in config.mirrors or ():
        if _names_our_mirror(hub_file) and not _names_address(hub_file, url):
            ignored_settings.append(f"{url} in registry-mirrors")

    return ignored_settings


def _names_our_mirror(file: InspectedFile) -> bool:
    tables = [file.document, *file.document.get("host", {}).values()]
    return any(table.get(WRITTEN_BY_RYKTE) for table in tables)


def _allows_insecure_registry(file: InspectedFile, registry: str) -> bool:
    """Return whether Docker can reach a registry that has no TLS, or a certificate that the host does not trust."""
    # The options of a cache don't apply to the registry. The server counts under any name, since it takes the
    # registry's place.
    ways_to_registry = [(file.server or registry, server_options(file.document))]
    for url, options in file.document.get("host", {}).items():
        if url_authority(url).removesuffix(":443") == registry.removesuffix(":443"):
            ways_to_registry.append((url, options))

    for url, options in ways_to_registry:
        turned_on = connection_options(options)
        if url.startswith("http://") or turned_on.get("skip_verify") or turned_on.get("ca"):
            return True
    return False


def _names_address(file: InspectedFile, url: str) -> bool:
    """Return whether this URL is a host or the server of the file, in any of its usual spellings."""
    named_urls = [*file.hosts, file.server or ""]
    return _plain_address(url) in map(_plain_address, named_urls)


def _plain_address(url: str) -> str:
    """Leave out what containerd adds by default: `https://a.test/v2/` becomes `a.test`."""
    return url.removeprefix("https://").rstrip("/").removesuffix("/v2")


@dataclass(frozen=True, slots=True)
class DockerApi:
    """Sends requests to the Docker daemon. Its methods raise `StoreUnavailable`."""

    socket_path: Path

    def settings(self) -> DockerSettings:
        body = self._send_request("GET", "/info", _INFO_TIMEOUT_S)
        try:
            return msgspec.json.decode(body, type=DockerSettings)
        except msgspec.MsgspecError as error:
            raise StoreUnavailable(f"{self.socket_path} does not respond like Docker: {error}") from error

    def pull(self, name: str, timeout_s: float) -> None:
        """Pull an image as `docker pull` does."""
        self._send_request("POST", f"/images/create?{urlencode({'fromImage': name})}", timeout_s)

    def _send_request(self, method: str, target: str, timeout_s: float) -> bytes:
        """Return the body of a successful response."""
        timeout = gevent.Timeout(timeout_s, TimeoutError("the response did not arrive in time"))
        try:
            with timeout, closing(HTTPConnection("docker")) as connection:
                # `HTTPConnection` can't open a Unix socket, but it uses one that is already connected.
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.connect(str(self.socket_path))
                connection.request(method, target)
                with connection.getresponse() as response:
                    body = response.read(_MAX_BODY_BYTES)
        except (OSError, HTTPException) as error:
            raise StoreUnavailable(f"Docker at {self.socket_path} (--docker-socket): {error}") from error

        if response.status != 200:
            message = body[:_MAX_QUOTED_BYTES].decode(errors="replace").strip()
            raise StoreUnavailable(f"Docker responds {response.status}: {message}")
        return body
