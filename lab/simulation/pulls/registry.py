"""The simulated registry. It speaks real HTTP on the simulated sockets, and fails as a scenario's `RegistryFault`s say.

It has the images of the scenario as `Blob`s. A layer is all zeros except for a short *tail* at its end, so the registry
sends the bulk of each body from one shared buffer of zeros.
"""

import base64
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from http import HTTPStatus
from socket import MSG_PEEK

import gevent
from gevent.socket import socket

from lab.simulation.pulls.blobs import Blob, build_image
from lab.simulation.pulls.kernel import LOOP, Process
from lab.simulation.pulls.network import ZEROS, Machine
from lab.simulation.pulls.scenario import BREAKS_BODIES, STALLS_BODY, Image, RegistryFault, Scenario, Secret

ADDRESS = "10.1.0.1", 5000
NAME = "{}:{}".format(*ADDRESS)
USER = "puller"
_KNOWN_SECRETS = Secret.RIGHT, Secret.NEIGHBOUR


def login_header(secret: Secret) -> str:
    """Return the header field with which containerd logs in."""
    credential = base64.b64encode(f"{USER}:{secret.value}".encode()).decode()
    return f"Authorization: Basic {credential}\r\n"


def read_head(connection: socket) -> str:
    """Read the head of a request or response, and nothing after it. Raises `OSError`."""
    head, blank_line, _ = connection.recv(4096, MSG_PEEK).partition(b"\r\n\r\n")
    if not blank_line:  # every head is sent at once
        raise ConnectionAbortedError("the connection has ended")
    return connection.recv(len(head) + len(blank_line)).decode()


class Registry:
    """Serves the images of a scenario over HTTP. A tag exists only after `push`."""

    def __init__(self, scenario: Scenario, now_s: Callable[[], float]) -> None:
        #: Has a key for each fault of the moment, with the number of requests that have matched it.
        self._match_counts: dict[RegistryFault, int] = {}
        #: How many `BREAKS_BODIES` faults there have been. When this number rises, the running bodies end early.
        self._break_count = 0
        #: The index or the manifest of each image, by `Image.name`.
        self.images = {image.name: build_image(image) for image in scenario.images}
        self._blobs_by_path = {
            f"/v2/{image.repository}/{blob.path}": blob
            for image in scenario.images
            for blob in self.images[image.name].walk()
            if not (blob.is_layer and image.has_foreign_layers)
        }
        #: As a lazy cache, it has only the blobs with these digests. None if it has all.
        self._cached_digests: set[str] | None = None
        #: See `Outcome.registry_requests`.
        self.request_counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._scenario = scenario
        self._now_s = now_s
        self._first_byte_s = scenario.first_byte_s
        self.machine = Machine(ADDRESS[0], scenario.uplink, latency_s=0.005, connection_speed=scenario.connection_speed)
        Process("registry", self.machine).spawn(self._accept_connections)

    def push(self, image: Image) -> None:
        """Let the tags of this image point to it."""
        for tag in image.tags:
            self._blobs_by_path[f"/v2/{image.repository}/manifests/{tag}"] = self.images[image.name]

    def set_uplink(self, bytes_per_s: float) -> None:
        self.machine.link = bytes_per_s

    def cause_and_heal(self, fault: RegistryFault) -> None:
        """Begin a fault now, wait while it lasts, and heal it."""
        if fault.status == BREAKS_BODIES:
            self._break_count += 1
            return

        self._match_counts[fault] = 0
        gevent.sleep(fault.for_s)
        del self._match_counts[fault]

    def become_lazy(self) -> None:
        """Turn into an empty pull-through cache, like Quay's proxy.

        Such a *lazy cache* responds 404 for a layer until somebody has downloaded a manifest that lists the layer.
        """
        self._cached_digests = set()

    # -- serving requests --

    def _accept_connections(self) -> None:
        listener = socket()
        listener.bind(ADDRESS)
        listener.listen()
        while True:
            client, _address = listener.accept()
            gevent.spawn(self._serve_connection, client)

    def _serve_connection(self, client: socket) -> None:
        with closing(client), suppress(OSError):
            while True:
                self._respond(client, read_head(client))

    def _look_up_and_cache(self, method: str, path: str) -> Blob | None:
        """Return the blob that a request names. After a GET, a lazy cache also has the blobs that this one lists."""
        blob = self._blobs_by_path.get(path)
        if blob is None or self._cached_digests is None:
            return blob
        if "/blobs/" in path and blob.digest not in self._cached_digests:
            return None

        if method == "GET":
            self._cached_digests.update(child.digest for child in blob.children)
        return blob

    def _respond(self, client: socket, request: str) -> None:
        """Respond to one request. Faults come first, then the login, and then the content."""
        method, path, _ = request.split(" ", 2)
        repository, kind, _reference = path.removeprefix("/v2/").rsplit("/", 2)
        self.request_counts[repository][f"{method} {kind}"] += 1
        # containerd proves itself to Rykte with a token, which begins like this and must never leave the machine.
        assert "rykte_" not in request, "the registry has received the mirror's token"
        if self._first_byte_s:
            gevent.sleep(self._first_byte_s)

        secret = next((secret for secret in _KNOWN_SECRETS if login_header(secret) in request), Secret.NONE)
        now_s = self._now_s()
        revocation = self._scenario.revocation_during(repository, secret, now_s, now_s)
        is_logged_in = self._scenario.may_pull(repository, secret) and revocation is None
        stall = None
        for fault in self._count_request_for_faults(path, is_logged_in=is_logged_in):
            if fault.status == STALLS_BODY:
                stall = fault
                continue
            if fault.hangs:  # when the fault heals, the request ends like a gateway's timeout
                self._wait_until_healed(fault)
            _send_empty_response(client, f"{fault.status or 504} Fault")
            return

        if is_logged_in:
            self._send_content(client, request, stall)
        elif revocation is not None:
            _send_refusal(client, HTTPStatus(revocation.status))
        else:
            _send_refusal(client, HTTPStatus.UNAUTHORIZED if secret is Secret.NONE else HTTPStatus.FORBIDDEN)

    def _send_content(self, client: socket, request: str, stall: RegistryFault | None) -> None:
        """Respond to a request that has passed the login. With `stall`, the body's tail waits until that has healed."""
        method, path, _ = request.split(" ", 2)
        blob = self._look_up_and_cache(method, path)
        clients_machine = LOOP.sockets[client.fileno()].peer.machine

        if blob is None and path.replace("/manifests/", "/blobs/") in self._blobs_by_path:
            # The client asks for a layer or a config as if it were a manifest. distribution 2.8 fails to parse it.
            _send_empty_response(client, "500 Internal Server Error")
        elif blob is None:
            _send_empty_response(client, "404 No")
        elif "/blobs/" in path and clients_machine.is_refused_by_registry:
            _send_empty_response(client, "403 Forbidden")
        else:
            offset = _send_head(client, blob, request)
            if method == "GET":
                self._send_body(client, blob, offset, stall)

    def _count_request_for_faults(self, path: str, *, is_logged_in: bool) -> Iterator[RegistryFault]:
        """Count a request for each fault that it matches, and yield the faults whose turn it is (`every`)."""
        reached = [fault for fault in self._match_counts if is_logged_in or not fault.is_behind_login]
        for fault in reached:
            if re.search(fault.path, path):
                earlier_requests = self._match_counts[fault]
                self._match_counts[fault] += 1
                if earlier_requests % fault.every == 0:
                    yield fault

    def _send_body(self, client: socket, blob: Blob, offset: int, stall: RegistryFault | None) -> None:
        break_count_before = self._break_count
        while offset < blob.zeros:
            if self._break_count > break_count_before:
                raise ConnectionAbortedError("the body ends early")
            offset += client.send(ZEROS[: blob.zeros - offset])

        if stall is not None:
            self._wait_until_healed(stall)
        client.sendall(blob.tail[offset - blob.zeros :])

    def _wait_until_healed(self, fault: RegistryFault) -> None:
        while fault in self._match_counts:
            gevent.sleep(0.1)


def _send_empty_response(client: socket, status: str, header_lines: str = "") -> None:
    client.sendall(f"HTTP/1.1 {status}\r\n{header_lines}Content-Length: 0\r\n\r\n".encode())


def _send_refusal(client: socket, status: HTTPStatus) -> None:
    challenge = "WWW-Authenticate: Basic\r\n" if status is HTTPStatus.UNAUTHORIZED else ""
    _send_empty_response(client, f"{status.value} {status.phrase}", header_lines=challenge)


def _send_head(client: socket, blob: Blob, request: str) -> int:
    """Send the head of a successful response. Return the offset in the blob at which its body begins."""
    wanted_range = re.search(r"Range: bytes=(\d+)-", request)
    offset = int(wanted_range[1]) if wanted_range else 0
    status = "206 Partial Content" if wanted_range else "200 OK"
    header_lines = f"Content-Length: {blob.size - offset}\r\nDocker-Content-Digest: {blob.digest}\r\n"
    client.sendall(f"HTTP/1.1 {status}\r\n{header_lines}\r\n".encode())
    return offset
