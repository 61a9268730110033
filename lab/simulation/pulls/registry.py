"""The simulated registry, and the images in it.

The registry speaks real HTTP on the simulated sockets, and fails as the scenario's `RegistryFault`s say.

Its layers need real digests, since Rykte verifies them. To keep that cheap, a layer is all zeros except for a short
*tail*, which is its name. For example, the first layer of "app" may be 60 MB of zeros that end in "app 0 amd64". The
hash of the zeros is computed only once for all layers, and their files are sparse.
"""

import base64
import hashlib
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from socket import MSG_PEEK

import gevent
from gevent.socket import socket

from lab.simulation.pulls.kernel import LOOP, Process
from lab.simulation.pulls.network import TAIL_BYTES, ZEROS, Machine
from lab.simulation.pulls.scenario import PLATFORMS, STALLS_BODY, Image, RegistryFault, Scenario, Secret

ADDRESS = "10.1.0.1", 5000
NAME = "{}:{}".format(*ADDRESS)
USER = "puller"
_OCI = "application/vnd.oci.image."
INDEX = f"{_OCI}index.v1+json"
MANIFEST = f"{_OCI}manifest.v1+json"
_CONFIG = f"{_OCI}config.v1+json"
_MIB = 1 << 20
#: The states of SHA-256 after 0, 1, 2, … MiB of zeros.
_HASHES_OF_ZEROS = [hashlib.sha256()]


def login_header(secret: Secret) -> str:
    """Return the header field with which containerd logs in."""
    credential = base64.b64encode(f"{USER}:{secret.value}".encode()).decode()
    return f"Authorization: Basic {credential}\r\n"


def hash_of_zeros(count: int) -> "hashlib._Hash":
    """Return the state of SHA-256 after this many zeros. It starts from the cached state of the last whole MiB."""
    while len(_HASHES_OF_ZEROS) <= count // _MIB:
        _HASHES_OF_ZEROS.append(_HASHES_OF_ZEROS[-1].copy())
        _HASHES_OF_ZEROS[-1].update(ZEROS[:_MIB])
    state = _HASHES_OF_ZEROS[count // _MIB].copy()
    state.update(ZEROS[: count % _MIB])
    return state


@dataclass(frozen=True)
class Blob:
    """Content that consists of zeros and then `tail`. So its file needs no space, and it still has its real digest."""

    media_type: str
    digest: str
    size: int
    tail: bytes
    #: The manifests of an index in the order of `PLATFORMS`, or the config and the layers of a manifest.
    children: Sequence["Blob"] = ()

    @classmethod
    def of(cls, media_type: str, tail: bytes, size: int = 0, children: Sequence["Blob"] = ()) -> "Blob":
        """Return the blob that has zeros before `tail`, up to `size`. A JSON document is all tail."""
        assert len(tail) <= TAIL_BYTES, "the image has too many layers"
        size = max(size, len(tail))
        state = hash_of_zeros(size - len(tail))
        state.update(tail)
        return cls(media_type, f"sha256:{state.hexdigest()}", size, tail, children)

    @property
    def zeros(self) -> int:
        """The number of bytes before the tail."""
        return self.size - len(self.tail)

    @property
    def path(self) -> str:
        """Its path below the repository. Only an index or a manifest has children."""
        return f"{'manifests' if self.children else 'blobs'}/{self.digest}"

    @property
    def ref(self) -> str:
        """The name of its download in containerd."""
        kinds = {INDEX: "index", MANIFEST: "manifest", _CONFIG: "config"}
        return f"{kinds.get(self.media_type, 'layer')}-{self.digest}"

    @property
    def is_layer(self) -> bool:
        return self.ref.startswith("layer-")

    def descriptor(self) -> dict[str, object]:
        return {"mediaType": self.media_type, "digest": self.digest, "size": self.size}

    def walk(self) -> Iterator["Blob"]:
        """Yield this blob, and all blobs that it lists directly or indirectly."""
        yield self
        for child in self.children:
            yield from child.walk()


def build(image: Image) -> Blob:
    """Return the index or the manifest of an image."""

    def document(media_type: str, children: Sequence[Blob], **fields: object) -> Blob:
        text = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields})
        return Blob.of(media_type, text.encode(), children=children)

    def manifest(platform: str) -> Blob:
        # The author gives each image its own digest, and a copy that of its original.
        settings = {"os": "linux", "architecture": platform, "author": image.copy_of or image.name}
        config = Blob.of(_CONFIG, json.dumps(settings).encode())
        layers = [
            Blob.of(f"{_OCI}layer.v1.tar", f"{name} {platform}".encode(), size) for name, size in image.named_layers()
        ]
        return document(MANIFEST, [config, *layers], config=config.descriptor(), layers=[*map(Blob.descriptor, layers)])

    if not image.has_index:
        return manifest(PLATFORMS[0])

    manifests = {platform: manifest(platform) for platform in PLATFORMS}
    listed = [
        blob.descriptor() | {"platform": {"os": "linux", "architecture": platform}}
        for platform, blob in manifests.items()
    ]
    return document(INDEX, list(manifests.values()), manifests=listed)


def read_head(connection: socket) -> str:
    """Read the head of a request or response, and nothing after it. Raises `OSError`."""
    head, found, _ = connection.recv(4096, MSG_PEEK).partition(b"\r\n\r\n")
    if not found:  # every head is sent at once
        raise ConnectionAbortedError("the connection has ended")
    return connection.recv(len(head) + len(found)).decode()


class Registry:
    """Serves the images of a scenario over HTTP. A tag exists only after `push`."""

    def __init__(self, scenario: Scenario) -> None:
        #: The faults of the moment, each with the number of requests that have matched.
        self.faults: dict[RegistryFault, int] = {}
        #: When this number rises, the running bodies end early.
        self.breaks = 0
        #: The index or the manifest of each image, by `Image.name`.
        self.images = {image.name: build(image) for image in scenario.images}
        self._blobs_by_path = {
            f"/v2/{image.repository}/{blob.path}": blob
            for image in scenario.images
            for blob in self.images[image.name].walk()
        }
        #: As a lazy cache, it has only the blobs with these digests. None if it has all.
        self._cached: set[str] | None = None
        self._needs_login = scenario.needs_login
        self._first_byte_s = scenario.first_byte_s
        self.machine = Machine(ADDRESS[0], scenario.uplink, latency_s=0.005, connection_speed=scenario.connection_speed)
        Process("registry", self.machine).spawn(self._accept)

    def push(self, image: Image) -> None:
        """Let the tags of this image point to it."""
        for tag in image.tags:
            self._blobs_by_path[f"/v2/{image.repository}/manifests/{tag}"] = self.images[image.name]

    def become_lazy(self) -> None:
        """Turn into an empty pull-through cache, like Quay's proxy.

        Such a *lazy cache* responds 404 for a layer until somebody has downloaded a manifest that lists the layer.
        """
        self._cached = set()

    def _accept(self) -> None:
        listener = socket()
        listener.bind(ADDRESS)
        listener.listen()
        while True:
            gevent.spawn(self._serve, listener.accept()[0])

    def _serve(self, client: socket) -> None:
        with closing(client), suppress(OSError):
            while True:
                self._respond(client, read_head(client))

    def _look_up(self, method: str, path: str) -> Blob | None:
        """Return the content of a request. A lazy cache also gets what that content lists."""
        blob = self._blobs_by_path.get(path)
        if blob is None or self._cached is None:
            return blob
        if "/blobs/" in path and blob.digest not in self._cached:
            return None

        if method == "GET":
            self._cached.update(child.digest for child in blob.children)
        return blob

    def _respond(self, client: socket, request: str) -> None:
        """Respond to one request. Faults come first, then the login, and then the content."""
        _method, path, _ = request.split(" ", 2)
        assert "rykte_" not in request, "the registry has received the mirror's token"
        if self._first_byte_s:
            gevent.sleep(self._first_byte_s)

        is_logged_in = not self._needs_login or login_header(Secret.RIGHT) in request
        stall = None
        for fault in self._count_request_for_faults(path, is_logged_in=is_logged_in):
            if fault.status == STALLS_BODY:
                stall = fault
                continue
            if fault.hangs:  # when the fault heals, the request ends like a gateway's timeout
                self._wait_until_healed(fault)
            _send_empty_response(client, f"{fault.status or 504} Fault")
            return

        if not is_logged_in:
            _send_empty_response(client, "401 Unauthorized", header_lines="WWW-Authenticate: Basic\r\n")
            return

        self._send_content(client, request, stall)

    def _send_content(self, client: socket, request: str, stall: RegistryFault | None) -> None:
        """Respond to a request that has passed the login. With `stall`, the body's tail waits until that has healed."""
        method, path, _ = request.split(" ", 2)
        blob = self._look_up(method, path)
        clients_machine = LOOP.sockets[client.fileno()].peer.machine

        if blob is None and path.replace("/manifests/", "/blobs/") in self._blobs_by_path:
            # The client asks for a layer or a config as if it were a manifest. distribution 2.8 fails to parse it.
            _send_empty_response(client, "500 Internal Server Error")
        elif blob is None:
            _send_empty_response(client, "200 OK" if path == "/v2/" else "404 No")
        elif "/blobs/" in path and clients_machine.is_refused:
            _send_empty_response(client, "403 Forbidden")
        else:
            offset = _send_head(client, blob, request)
            if method == "GET":
                self._send_body(client, blob, offset, stall)

    def _count_request_for_faults(self, path: str, *, is_logged_in: bool) -> Iterator[RegistryFault]:
        """Count a request for each fault that it matches, and yield the faults whose turn it is (`every`)."""
        reached = [fault for fault in self.faults if is_logged_in or not fault.is_behind_login]
        for fault in reached:
            if re.search(fault.path, path):
                earlier_requests = self.faults[fault]
                self.faults[fault] += 1
                if earlier_requests % fault.every == 0:
                    yield fault

    def _send_body(self, client: socket, blob: Blob, offset: int, stall: RegistryFault | None) -> None:
        breaks_before = self.breaks
        while offset < blob.zeros:
            if self.breaks > breaks_before:
                raise ConnectionAbortedError("the body ends early")
            offset += client.send(ZEROS[: blob.zeros - offset])

        if stall is not None:
            self._wait_until_healed(stall)
        client.sendall(blob.tail[offset - blob.zeros :])

    def _wait_until_healed(self, fault: RegistryFault) -> None:
        while fault in self.faults:
            gevent.sleep(0.1)


def _send_empty_response(client: socket, status: str, header_lines: str = "") -> None:
    client.sendall(f"HTTP/1.1 {status}\r\n{header_lines}Content-Length: 0\r\n\r\n".encode())


def _send_head(client: socket, blob: Blob, request: str) -> int:
    """Send the head of a successful response. Return the offset in the blob at which its body begins."""
    wanted_range = re.search(r"Range: bytes=(\d+)-", request)
    offset = int(wanted_range[1]) if wanted_range else 0
    status = "206 Partial Content" if wanted_range else "200 OK"
    header_lines = f"Content-Length: {blob.size - offset}\r\nDocker-Content-Digest: {blob.digest}\r\n"
    client.sendall(f"HTTP/1.1 {status}\r\n{header_lines}\r\n".encode())
    return offset
