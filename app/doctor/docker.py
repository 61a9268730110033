"""Docker Engine with the containerd image store. It pulls images itself, and only stores them in containerd.

Source: the Docker Engine API (`/info`, `/images/create`), and `daemon/hosts.go` of Moby 28.
"""

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from urllib.parse import urlencode

import gevent
import msgspec
import tomli_w
from gevent import socket

from app.content.values import StoreUnavailable
from app.doctor.diagnosis import Finding, join_names
from app.hosts.files import hosts_file
from app.hosts.layouts import MARK
from app.hosts.plan import Registry

DOCKER_NAMESPACE = "moby"  # the containerd namespace of Docker's images
DOCKER_CERTS_DIR = Path("/etc/docker/certs.d")  # the only directory in which Docker looks for hosts.toml files
_INFO_TIMEOUT_S = 3.0
_MAX_INFO_BYTES = 1 << 20


class _Index(msgspec.Struct, rename="pascal"):
    secure: bool = True


class _Registries(msgspec.Struct, rename="pascal"):
    index_configs: Mapping[str, _Index] | None = None
    mirrors: Sequence[str] | None = None


class _Runtime(msgspec.Struct, rename="pascal"):
    address: str = ""


class DockerSettings(msgspec.Struct, rename="pascal"):
    """The part of `docker info` that the doctor reads."""

    driver: str = ""
    driver_status: Sequence[Sequence[str]] | None = None
    containerd: _Runtime | None = None
    registry_config: _Registries | None = None

    def judge(self, containerd_socket: Path, certs_dir: Path) -> Iterator[Finding]:
        """Yield the faults in these settings. The mirror reads the containerd at `containerd_socket`."""
        if not any("io.containerd.snapshotter.v1" in row for row in self.driver_status or ()):
            yield Finding("docker-store-classic", f"Docker uses the storage driver {self.driver}")
            return
        address = self.containerd.address if self.containerd else ""
        if address and Path(address).resolve() != containerd_socket.resolve():
            yield Finding("docker-containerd-differs", f"Docker uses {address}, the mirror {containerd_socket}")
        if ignored := list(_ignored(self.registry_config or _Registries(), certs_dir)):
            yield Finding("docker-settings-ignored", join_names(ignored))


def _ignored(settings: _Registries, certs_dir: Path) -> Iterator[str]:
    """Yield the entries of daemon.json that a hosts.toml with the mirror turns off, and does not repeat."""

    def lacks(registry: str, *replacements: str) -> bool:
        try:
            document = tomllib.loads(hosts_file(certs_dir, Registry(registry, None)).read_text())
        except (OSError, ValueError, RecursionError):
            return False
        text = "\n" + tomli_w.dumps(document)  # without the operator's comments and indents
        return MARK in text and not any(each in text for each in replacements)

    for name, index in (settings.index_configs or {}).items():
        if not index.secure and lacks(name, f"http://{name}", "skip_verify", "\nca = "):
            yield f"{name} in insecure-registries"
    for url in settings.mirrors or ():
        if lacks("docker.io", url.rstrip("/")):
            yield f"{url} in registry-mirrors"


@dataclass(frozen=True, slots=True)
class DockerApi:
    """Sends requests to the Docker daemon. Its methods raise `StoreUnavailable`."""

    socket_path: Path

    def settings(self) -> DockerSettings:
        try:
            return msgspec.json.decode(self._request("GET", "/info", _INFO_TIMEOUT_S), type=DockerSettings)
        except msgspec.MsgspecError as error:
            raise StoreUnavailable(f"{self.socket_path} does not respond like Docker: {error}") from error

    def pull(self, name: str, timeout_s: float) -> None:
        """Pull an image as `docker pull` does."""
        self._request("POST", f"/images/create?{urlencode({'fromImage': name})}", timeout_s)

    def _request(self, method: str, target: str, timeout_s: float) -> bytes:
        late = TimeoutError("the response did not arrive in time")
        try:
            with gevent.Timeout(timeout_s, late), closing(HTTPConnection("docker")) as http:
                http.sock = socket.socket(socket.AF_UNIX)
                http.sock.connect(str(self.socket_path))
                http.request(method, target)
                with http.getresponse() as response:
                    body = response.read(_MAX_INFO_BYTES)
        except (OSError, HTTPException) as error:
            raise StoreUnavailable(f"Docker at {self.socket_path} (--docker-socket): {error}") from error
        if response.status != 200:
            raise StoreUnavailable(f"Docker responds {response.status}: {body[:500].decode(errors='replace').strip()}")
        return body
