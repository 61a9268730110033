"""The simulated registry, and the images in it."""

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
INDEX, MANIFEST = f"{_OCI}index.v1+json", f"{_OCI}manifest.v1+json"
_CONFIG = f"{_OCI}config.v1+json"
_MIB = 1 << 20
#: The states of SHA-256 after 0, 1, 2, … MiB of zeros.
_HASHES = [hashlib.sha256()]


def login_field(secret: Secret) -> str:
    """Return the header field with which containerd logs in."""
    credential = base64.b64encode(f"{USER}:{secret.value}".encode()).decode()
    return f"Authorization: Basic {credential}\r\n"


def hash_of_zeros(count: int) -> "hashlib._Hash":
    while len(_HASHES) <= count // _MIB:
        _HASHES.append(_HASHES[-1].copy())
        _HASHES[-1].update(ZEROS[:_MIB])
    state = _HASHES[count // _MIB].copy()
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
        assert len(tail) <= TAIL_BYTES, "the image has too many layers"
        size = max(size, len(tail))
        state = hash_of_zeros(size - len(tail))
        state.update(tail)
        return cls(media_type, f"sha256:{state.hexdigest()}", size, tail, children)

    @property
    def zeros(self) -> int:
        return self.size - len(self.tail)

    @property
    def path(self) -> str:
        return f"{'manifests' if self.children else 'blobs'}/{self.digest}"

    @property
    def ref(self) -> str:
        """The name of its download in containerd."""
        kinds = {INDEX: "index", MANIFEST: "manifest", _CONFIG: "config"}
        return f"{kinds.get(self.media_type, 'layer')}-{self.digest}"

    def descriptor(self) -> dict[str, object]:
        return {"mediaType": self.media_type, "digest": self.digest, "size": self.size}

    def walk(self) -> Iterator["Blob"]:
        yield self
        for child in self.children:
            yield from child.walk()


def build(image: Image) -> Blob:
    """Return the index or the manifest of an image."""

    def document(media_type: str, children: Sequence[Blob], **fields: object) -> Blob:
        text = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields})
        return Blob.of(media_type, text.encode(), children=children)

    def manifest(platform: str) -> Blob:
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
        each.descriptor() | {"platform": {"os": "linux", "architecture": name}} for name, each in manifests.items()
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
        self.images = {image.name: build(image) for image in scenario.images}
        self._paths = {
            f"/v2/{image.repository}/{blob.path}": blob
            for image in scenario.images
            for blob in self.images[image.name].walk()
        }
        #: As a lazy cache, it has only the blobs with these digests. None if it has all.
        self._cached: set[str] | None = None
        self._needs_login = scenario.needs_login
        self._first_byte_s = scenario.first_byte_s
        self.machine = Machine(ADDRESS[0], scenario.uplink, latency_s=0.005, stream=scenario.stream)
        Process("registry", self.machine).spawn(self._accept)

    def push(self, image: Image) -> None:
        """Let the tags of this image point to it."""
        for tag in image.tags:
            self._paths[f"/v2/{image.repository}/manifests/{tag}"] = self.images[image.name]

    def become_lazy(self) -> None:
        """Forget all blobs. Like Quay's proxy, get each back only when a manifest that lists it is downloaded."""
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

    def _fetch(self, method: str, path: str) -> Blob | None:
        """Return the content of a request. A lazy cache also gets what that content lists."""
        blob = self._paths.get(path)
        if blob is None or self._cached is None:
            return blob
        if "/blobs/" in path and blob.digest not in self._cached:
            return None

        if method == "GET":
            self._cached.update(child.digest for child in blob.children)
        return blob

    def _respond(self, client: socket, request: str) -> None:
        method, path, _ = request.split(" ", 2)
        assert "rykte_" not in request, "the registry has received the mirror's token"
        if self._first_byte_s:
            gevent.sleep(self._first_byte_s)
        stall = None
        is_admitted = not self._needs_login or login_field(Secret.RIGHT) in request
        faults = [each for each in self.faults if is_admitted or not each.is_behind_login]
        for fault in [each for each in faults if re.search(each.path, path)]:
            self.faults[fault] += 1
            if (self.faults[fault] - 1) % fault.every == 0:
                if fault.status == STALLS_BODY:
                    stall = fault
                    continue
                while fault.status is None and fault in self.faults:
                    gevent.sleep(0.1)
                client.sendall(b"HTTP/1.1 %d Fault\r\nContent-Length: 0\r\n\r\n" % (fault.status or 504))
                return
        if not is_admitted:
            client.sendall(b"HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic\r\nContent-Length: 0\r\n\r\n")
            return
        blob = self._fetch(method, path)
        if blob is None and path.replace("/manifests/", "/blobs/") in self._paths:
            # Like distribution 2.8, it tries to read this layer or config as a manifest.
            client.sendall(b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n")
            return
        if blob is None:
            client.sendall(b"HTTP/1.1 %s\r\nContent-Length: 0\r\n\r\n" % (b"200 OK" if path == "/v2/" else b"404 No"))
            return
        if "/blobs/" in path and LOOP.sockets[client.fileno()].peer.machine.is_refused:
            client.sendall(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
            return
        wanted = re.search(r"Range: bytes=(\d+)-", request)
        start, status = (int(wanted[1]), "206 Partial Content") if wanted else (0, "200 OK")
        fields = f"Content-Length: {blob.size - start}\r\nDocker-Content-Digest: {blob.digest}\r\n"
        client.sendall(f"HTTP/1.1 {status}\r\n{fields}\r\n".encode())
        if method == "GET":
            breaks = self.breaks
            while start < blob.zeros:
                if self.breaks > breaks:
                    raise ConnectionAbortedError("the body ends early")
                start += client.send(ZEROS[: blob.zeros - start])
            while stall in self.faults:
                gevent.sleep(0.1)
            client.sendall(blob.tail[start - blob.zeros :])
