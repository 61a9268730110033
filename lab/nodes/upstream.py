"""The lab's registry, which Rykte calls the *upstream*: Debian's docker-registry under the name `registry.test:5000`.

Tests push images to it, make it slow or faulty, and read its access log to see what the nodes have downloaded.
"""

import ctypes
import errno
import json
import os
import re
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from socket import SOL_SOCKET
from typing import Any
from urllib.parse import urlsplit

from app.oci.key import Digest
from lab.nodes import interceptor, latency
from lab.nodes.command import run
from lab.nodes.http import ask
from lab.nodes.image import MANIFEST_TYPE, Content, Image, StoredBlob
from lab.nodes.network import Namespace
from lab.nodes.process import Process
from lab.waiting import wait_until

NAME = "registry.test:5000"
PORT = 5000
_INTERCEPTOR_PORT = 5999
_SO_MAX_PACING_RATE = 47  # socket(7)
_UNLIMITED_RATE = -1
_libc = ctypes.CDLL(None, use_errno=True)
_CONFIG_TEMPLATE = """\
version: 0.1
log:
  level: warn
storage:
  filesystem:
    rootdirectory: {home}/storage
http:
  addr: 0.0.0.0:5000
"""
#: The only credential that the registry accepts after `login_needed`.
LOGIN = "puller:right"
#: An htpasswd file with `LOGIN`.
PASSWORDS = "puller:$2b$05$abcdefghijklmnopqrstuu8xaCxxL82bnl.UY74PMksDxIJShppPC\n"
# The access log has Apache's combined format: address, two dashes, time, request line, status, bytes.
_ACCESS_LOG_LINE = re.compile(
    r'^(?P<client>\S+) \S+ \S+ \[[^]]*\] "(?P<method>\S+) (?P<path>\S+) [^"]*" (?P<status>\d+) (?P<bytes>\d+)'
)


@dataclass(frozen=True, slots=True)
class Request:
    """One request to the registry. It is logged when its response has ended."""

    client: str
    method: str
    path: str
    status: int
    sent_bytes: int


class Upstream:
    """The registry. Requests from its own host are not counted, since the tests send them."""

    def __init__(self, home: Path, namespace: Namespace, hosts: Path) -> None:
        home.mkdir()
        self._home = home
        config = home / "config.yml"
        config.write_text(_CONFIG_TEMPLATE.format(home=home))
        self.namespace = namespace
        self.process = Process(["docker-registry", "serve", config], namespace, hosts, home / "upstream.log")
        self._fault_plan = home / "refused.json"
        interceptor_command = [
            sys.executable,
            interceptor.__file__,
            str(_INTERCEPTOR_PORT),
            str(PORT),
            str(self._fault_plan),
        ]
        self._interceptor = Process(interceptor_command, namespace, hosts, home / "refused.log")
        self._latency = Process([sys.executable, latency.__file__], namespace, hosts, home / "latency.log")

    def answers(self) -> bool:
        try:
            return ask(self.namespace, PORT, "GET", "/v2/", timeout_s=2).status == 200
        except OSError:
            return False

    def listens(self, port: int = PORT) -> bool:
        """Return whether something listens on this port of the registry's host."""
        return self.namespace.is_listening(port)

    @contextmanager
    def login_needed(self) -> Iterator[None]:
        """Refuse all requests without `LOGIN`, including those of the tests."""
        config = self._home / "config.yml"
        passwords = self._home / "passwords"
        original_config = config.read_text()
        passwords.write_text(PASSWORDS)
        self.process.stop()
        config.write_text(f"{original_config}auth:\n  htpasswd:\n    realm: test\n    path: {passwords}\n")
        self.process.start()
        wait_until("the registry listens", self.listens)
        try:
            yield
        finally:
            self.process.stop()
            config.write_text(original_config)
            self.process.start()
            wait_until("the upstream registry answers", self.answers)

    @contextmanager
    def refusing(self, client: Namespace, status: int, path: str, kind: str = "status") -> Iterator[None]:
        """Respond with this status to GET requests of one host, if their path contains `path`.

        Another `kind` causes another of the faults of `interceptor.py`, and `status` is then that fault's value: with
        `wait`, the response comes after that many seconds.
        """
        token = self._fault_plan.with_suffix(".token")
        token.unlink(missing_ok=True)
        fault = {"kind": kind, "value": status, "method": "GET", "path": path, "token": str(token)}
        self._fault_plan.write_text(json.dumps([fault]))
        self._interceptor.start()
        wait_until("the refusing proxy listens", partial(self.listens, _INTERCEPTOR_PORT))
        self.namespace.redirect(PORT, _INTERCEPTOR_PORT, client.address)
        try:
            yield
        finally:
            self._interceptor.kill()
            self.namespace.mend()

    @contextmanager
    def far_away(self, round_trip_ms: int) -> Iterator[None]:
        """Let the packets of other hosts arrive this much later."""
        self._latency.command[2:] = [str(round_trip_ms)]
        self._latency.start()
        # This file gets a line as soon as the program has bound its queue.
        queues = Path(f"/proc/{self._latency.pid}/net/netfilter/nfnetlink_queue")
        wait_until("the packets are delayed", queues.read_text)
        self.namespace.queue_packets()
        try:
            yield
        finally:
            self._latency.kill()
            self.namespace.mend()

    @contextmanager
    def slow_connections(self, megabit_per_s: int) -> Iterator[None]:
        """Limit each connection, as an object store or a long distance does. Any number of them get this speed."""
        self._limit_socket_rate(bytes_per_s=megabit_per_s * 1_000_000 // 8)
        try:
            yield
        finally:
            self._limit_socket_rate(_UNLIMITED_RATE)

    def _limit_socket_rate(self, bytes_per_s: int) -> None:
        """Set the pacing rate of the registry's sockets. New connections inherit that of the listener."""
        process_handle = os.pidfd_open(self.process.pid)
        try:
            for entry in Path(f"/proc/{self.process.pid}/fd").iterdir():
                # A copy of another process's descriptor refers to the same socket.
                copy = _libc.pidfd_getfd(process_handle, int(entry.name), 0)
                if copy < 0:
                    code = ctypes.get_errno()
                    if code == errno.EBADF:
                        continue  # the registry has just closed the descriptor
                    raise OSError(code, f"pidfd_getfd: {os.strerror(code)} (the lab needs CAP_SYS_PTRACE)")

                rate = ctypes.c_int(bytes_per_s)  # the call does nothing to a file that is no socket
                _libc.setsockopt(copy, SOL_SOCKET, _SO_MAX_PACING_RATE, ctypes.byref(rate), ctypes.sizeof(rate))
                os.close(copy)
        finally:
            os.close(process_handle)

    def sent_on_connections(self) -> Counter[tuple[str, str]]:
        """Return the bytes that each open connection has delivered, by its client's address and port."""
        lines = run("ip", "netns", "exec", self.namespace.name, "ss", "--tcp", "--numeric", "--info", "--oneline")
        # A line has the local address and port, then the client's (perhaps as [::ffff:10.77.0.11]), then the counters.
        connections = re.findall(rf":{PORT} +\S*?([0-9.]+)]?:([0-9]+) .* bytes_acked:([0-9]+)", lines)
        return Counter({(address, port): int(count) for address, port, count in connections})

    def forget(self, repository: str, digests: Iterable[Digest]) -> None:
        """Delete content of a repository, like a registry does when no tag refers to it."""
        root = self._home / "storage/docker/registry/v2/repositories" / repository
        for digest in digests:
            tag_histories = root.glob("_manifests/tags/*/index/sha256")
            for links in (root / "_manifests/revisions/sha256", root / "_layers/sha256", *tag_histories):
                shutil.rmtree(links / digest.hex, ignore_errors=True)

    def delete(self, image: Image) -> None:
        """Free the disk space of an image that nobody will request again."""
        for digest in image.digests:
            hex_digest = digest.partition(":")[2]
            shutil.rmtree(self._home / "storage/docker/registry/v2/blobs/sha256" / hex_digest[:2] / hex_digest)

    def requests(self) -> list[Request]:
        """Return all requests of other hosts since the start of the lab, in the order in which they ended."""
        if not self.process.log.exists():
            return []
        with suppress(OSError):  # if the registry stalls, wait until it has caught up with its log
            ask(self.namespace, PORT, "GET", "/v2/")

        requests = []
        for line in self.process.log.read_text(errors="replace").splitlines():
            match = _ACCESS_LOG_LINE.match(line)
            if match and not match["client"].startswith("127."):
                request = Request(
                    client=match["client"],
                    method=match["method"],
                    path=match["path"],
                    status=int(match["status"]),
                    sent_bytes=int(match["bytes"]),
                )
                requests.append(request)
        return requests

    def requests_during(self, action: Callable[[], object]) -> list[Request]:
        """Call `action`, and return the requests of other hosts that ended meanwhile."""
        count_before = len(self.requests())
        action()
        return self.requests()[count_before:]

    def push(self, image: Image, repository: str, *tags: str) -> None:
        """Push an image. Raises `RuntimeError` if the registry refuses it."""
        for layer in image.layers:
            self._push_blob(layer, repository)
        self._push_blob(image.config, repository)
        for tag in tags:
            self._put(f"/v2/{repository}/manifests/{tag}", image.manifest, {"Content-Type": MANIFEST_TYPE})

    def push_layout(self, layout: Path, repository: str, tag: str) -> str:
        """Push the first image of an OCI layout with all its platforms. Return its digest. Raises `RuntimeError`."""
        descriptor = json.loads((layout / "index.json").read_text())["manifests"][0]
        self._push_stored(layout, descriptor, repository, tag)
        return str(descriptor["digest"])

    def _push_stored(self, layout: Path, descriptor: dict[str, Any], repository: str, reference: str) -> None:
        """Push a manifest after everything that it refers to."""
        manifest_blob = _stored_blob(layout, descriptor)
        document = json.loads(manifest_blob.path.read_text())
        for manifest in document.get("manifests", ()):
            self._push_stored(layout, manifest, repository, manifest["digest"])
        if "layers" in document:
            for blob in (document["config"], *document["layers"]):
                self._push_blob(_stored_blob(layout, blob), repository)
        self._put(f"/v2/{repository}/manifests/{reference}", manifest_blob, {"Content-Type": descriptor["mediaType"]})

    def _push_blob(self, content: Content, repository: str) -> None:
        answer = ask(self.namespace, PORT, "POST", f"/v2/{repository}/blobs/uploads/")
        if answer.status != 202:
            raise RuntimeError(f"upload to {repository} refused: {answer.status} {answer.body!r}")
        location = urlsplit(answer.headers["Location"])
        query = f"{location.query}&digest={content.digest}".lstrip("&")
        self._put(f"{location.path}?{query}", content, {"Content-Type": "application/octet-stream"})

    def _put(self, path: str, content: Content, headers: dict[str, str]) -> None:
        headers = {**headers, "Content-Length": str(content.size)}
        answer = ask(self.namespace, PORT, "PUT", path, headers=headers, body=content.chunks(), timeout_s=120)
        if answer.status != 201:
            raise RuntimeError(f"PUT {path} refused: {answer.status} {answer.body!r}")


def _stored_blob(layout: Path, descriptor: dict[str, Any]) -> StoredBlob:
    return StoredBlob(layout / "blobs" / descriptor["digest"].replace(":", "/"))
