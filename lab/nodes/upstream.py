"""The lab's registry, which Rykte calls the *upstream*: Debian's docker-registry under the name `registry.test:5000`.

Tests push images to it, make it slow or faulty, and read its access log to see what the nodes have downloaded.
"""

import json
import re
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from app.oci.key import Digest
from lab.nodes import interceptor, latency, pacing
from lab.nodes.command import run
from lab.nodes.http import ask
from lab.nodes.image import Image
from lab.nodes.network import Namespace
from lab.nodes.process import Process
from lab.nodes.pusher import Pusher
from lab.waiting import wait_until

UPSTREAM_PORT = 5000
#: The registry's name, with which the name of each of its images starts.
REGISTRY = f"registry.test:{UPSTREAM_PORT}"
_INTERCEPTOR_PORT = 5999
_CONFIG_TEMPLATE = """\
version: 0.1
log:
  level: warn
storage:
  filesystem:
    rootdirectory: {home}/storage
http:
  addr: 0.0.0.0:{port}
"""
#: The only credential that the registry accepts during `requiring_login`.
LOGIN = "puller:right"
#: An htpasswd file with `LOGIN`.
PASSWORDS = "puller:$2b$05$abcdefghijklmnopqrstuu8xaCxxL82bnl.UY74PMksDxIJShppPC\n"
# The access log has Apache's combined format: address, two dashes, time, request line, status, bytes.
_ACCESS_LOG_LINE = re.compile(
    r'^(?P<client>\S+) \S+ \S+ \[[^]]*\] "(?P<method>\S+) (?P<path>\S+) [^"]*" (?P<status>\d+) (?P<bytes>\d+)'
)
# A line of `ss` has the local address and port, then the client's (perhaps as [::ffff:10.77.0.11]), then the counters.
_CONNECTION_LINE = re.compile(
    rf":{UPSTREAM_PORT} +\S*?(?P<address>[0-9.]+)]?:(?P<port>[0-9]+) .* bytes_acked:(?P<bytes>[0-9]+)"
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
    """The registry, on a host of its own: the network namespace `namespace`. `process.start()` starts it.

    Two more programs run on that host, each only while a test needs it: `interceptor.py` is a proxy that breaks
    responses, and `latency.py` delays packets.
    """

    def __init__(self, home: Path, namespace: Namespace, etc_hosts: Path) -> None:
        home.mkdir()
        self._home = home
        self._storage = home / "storage/docker/registry/v2"
        self._config = home / "config.yml"
        self._config.write_text(_CONFIG_TEMPLATE.format(home=home, port=UPSTREAM_PORT))
        self.namespace = namespace
        self.process = Process(["docker-registry", "serve", self._config], namespace, etc_hosts, home / "upstream.log")

        self._fault_plan = home / "faults.json"
        ports = [str(_INTERCEPTOR_PORT), str(UPSTREAM_PORT)]
        interceptor_command = [sys.executable, interceptor.__file__, *ports, str(self._fault_plan)]
        self._interceptor = Process(interceptor_command, namespace, etc_hosts, home / "interceptor.log")
        self._latency = Process([], namespace, etc_hosts, home / "latency.log")  # `adding_latency` sets the command

    def is_responding(self) -> bool:
        """Return whether the registry serves a client without a login."""
        try:
            return ask(self.namespace, UPSTREAM_PORT, "GET", "/v2/", timeout_s=2).status == 200
        except OSError:
            return False

    def is_listening(self, port: int = UPSTREAM_PORT) -> bool:
        """Return whether any program accepts connections at this port of the registry's host."""
        return self.namespace.is_listening(port)

    # -- content ----------------------------------------------------------------

    def push(self, image: Image, repository: str, *tags: str) -> None:
        """Push an image. Raises `RuntimeError` if the registry refuses it."""
        Pusher(self.namespace, UPSTREAM_PORT, repository).push_image(image, tags)

    def push_layout(self, layout: Path, repository: str, tag: str) -> str:
        """Push the first image of an OCI layout with all its platforms. Return its digest. Raises `RuntimeError`."""
        return Pusher(self.namespace, UPSTREAM_PORT, repository).push_layout(layout, tag)

    def remove_from_repository(self, repository: str, digests: Iterable[Digest]) -> None:
        """Let a repository lose this content, as when a registry cleans up what no tag refers to."""
        # The registry stores the bytes once for all repositories. A repository only has links, named by digest.
        root = self._storage / "repositories" / repository
        for digest in digests:
            tag_histories = root.glob("_manifests/tags/*/index/sha256")
            for link_directory in (root / "_manifests/revisions/sha256", root / "_layers/sha256", *tag_histories):
                shutil.rmtree(link_directory / digest.hex, ignore_errors=True)

    def free_disk_space_of(self, image: Image) -> None:
        """Delete the bytes of an image that nobody will request again."""
        for digest in image.digests:
            hex_digest = digest.partition(":")[2]
            shutil.rmtree(self._storage / "blobs/sha256" / hex_digest[:2] / hex_digest)

    # -- what the nodes have downloaded -----------------------------------------

    def requests(self) -> list[Request]:
        """Return all requests of other hosts since the start of the lab, in the order in which they ended.

        Requests from the registry's own host are left out, since the tests send them.
        """
        if not self.process.log.exists():
            return []
        # A registry that has stalled is behind with its log. Waiting for a response gives it time to catch up.
        with suppress(OSError):
            ask(self.namespace, UPSTREAM_PORT, "GET", "/v2/")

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

    def sent_on_connections(self) -> Counter[tuple[str, str]]:
        """Return the bytes that each open connection has delivered, by its client's address and port."""
        lines = run("ip", "netns", "exec", self.namespace.name, "ss", "--tcp", "--numeric", "--info", "--oneline")
        connections = _CONNECTION_LINE.finditer(lines)
        return Counter({(match["address"], match["port"]): int(match["bytes"]) for match in connections})

    # -- conditions for all clients, each for the length of a `with` block ------

    @contextmanager
    def requiring_login(self) -> Iterator[None]:
        """Refuse all requests without `LOGIN`, including those of the tests."""
        original_config = self._config.read_text()
        passwords = self._home / "passwords"
        passwords.write_text(PASSWORDS)
        self._restart_with(f"{original_config}auth:\n  htpasswd:\n    realm: test\n    path: {passwords}\n")
        wait_until("the registry listens", self.is_listening)
        try:
            yield
        finally:
            self._restart_with(original_config)
            wait_until("the upstream registry answers", self.is_responding)

    def _restart_with(self, config: str) -> None:
        self.process.stop()
        self._config.write_text(config)
        self.process.start()

    @contextmanager
    def adding_latency(self, round_trip_ms: int) -> Iterator[None]:
        """Let the packets of other hosts arrive this much later, as if the registry were far away."""
        self._latency.command = [sys.executable, latency.__file__, str(round_trip_ms)]
        self._latency.start()
        # The program gets the packets through a queue of the kernel. This file is empty until it has opened that queue.
        queues = Path(f"/proc/{self._latency.pid}/net/netfilter/nfnetlink_queue")
        wait_until("the packets are delayed", queues.read_text)
        self.namespace.queue_packets()
        try:
            yield
        finally:
            self._latency.kill()
            self.namespace.restore_connectivity()

    @contextmanager
    def limiting_each_connection(self, megabit_per_s: int) -> Iterator[None]:
        """Limit the speed of each connection, as an object store does. So two connections carry twice as much."""
        pacing.pace_sockets_of(self.process.pid, bytes_per_s=megabit_per_s * 1_000_000 // 8)
        try:
            yield
        finally:
            pacing.pace_sockets_of(self.process.pid, bytes_per_s=pacing.UNLIMITED)

    # -- faults for one client's GET requests whose path contains `path` --------

    def refusing_requests(self, client: Namespace, status: int, path: str) -> AbstractContextManager[None]:
        """Respond to the client with this status and no body."""
        return self._intercepting(client, path, kind="status", value=status)

    def delaying_responses(self, client: Namespace, delay_s: float, path: str) -> AbstractContextManager[None]:
        """Let the client wait this long for each response."""
        return self._intercepting(client, path, kind="wait", value=delay_s)

    def flipping_a_byte(self, client: Namespace, offset: int, path: str) -> AbstractContextManager[None]:
        """Send the client a wrong byte at this offset of each body. A shorter body stays right."""
        return self._intercepting(client, path, kind="flip", value=offset)

    @contextmanager
    def _intercepting(self, client: Namespace, path: str, *, kind: str, value: float) -> Iterator[None]:
        """Lead the client's new connections through `interceptor.py`, which explains the fields of a fault."""
        # An interceptor causes a fault only if it can create the fault's token file, so an earlier one must go.
        token = self._fault_plan.with_suffix(".token")
        token.unlink(missing_ok=True)
        fault = {"kind": kind, "value": value, "method": "GET", "path": path, "token": str(token)}
        self._fault_plan.write_text(json.dumps([fault]))

        self._interceptor.start()
        wait_until("the registry's interceptor listens", partial(self.is_listening, _INTERCEPTOR_PORT))
        self.namespace.redirect(UPSTREAM_PORT, _INTERCEPTOR_PORT, source=client.address)
        try:
            yield
        finally:
            self._interceptor.kill()
            self.namespace.restore_connectivity()
