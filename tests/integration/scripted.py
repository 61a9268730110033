"""A registry in the test's process, whose faults a test can script. `chart_nodes.py` has the nodes that pull from it.

    with ScriptedRegistry(lab) as registry:
        name, image = registry.push("private")
        registry.faults["/manifests/"] = 503
        assert not try_pull(node, name).ok

The mirror tracks the state of each registry by its host and port. So scenarios can run `at_once` in one lab, if each
has a registry of its own.
"""

import base64
import json
import re
import socket
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from http.client import responses
from itertools import count
from typing import Any, Self

import gevent
from gevent import GreenletExit
from gevent.event import Event
from gevent.pywsgi import WSGIHandler, WSGIServer

from lab.nodes.image import MANIFEST_TYPE, Content, Document, Image
from lab.nodes.lab import Lab
from lab.nodes.upstream import LOGIN, REGISTRY
from lab.tls_options import tls_options
from tests.integration.certificates import server_context

HOST = REGISTRY.partition(":")[0]
#: The certificate that all nodes trust as if it came from a public CA.
TRUSTED = "trusted"
#: A certificate that no node trusts.
UNTRUSTED = "untrusted"
#: The tags of repositories with this word in their name are in the mirrors' `--stale-tags`: if a pull of such a tag
#: fails, its retry may get the image that another node has.
STALE = "fallback"
#: The token service accepts this in place of `LOGIN`.
IDENTITY_TOKEN = "identity"
#: The `Authorization` of a client that has received its token with a right secret, and without any.
MEMBER, GUEST = "Bearer member", "Bearer guest"
#: In place of a fault's status: the registry never responds.
HANG = 0
#: In place of a status: the registry closes the connection without a response.
CLOSE = 1
#: In place of a status: the response is not valid HTTP.
GARBAGE = 2
_INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
_PORTS = count(6000)


def basic(login: str) -> str:
    """Return the `Authorization` header for USER:PASSWORD."""
    return f"Basic {base64.b64encode(login.encode()).decode()}"


@dataclass(frozen=True, slots=True)
class Received:
    """A request to the registry."""

    client: str
    client_port: int
    method: str
    path: str
    query: str
    headers: dict[str, str]
    body: bytes
    tls: str  # the version, the cipher and the client's certificate; empty for plain HTTP

    @property
    def is_head_for_digest(self) -> bool:
        return self.method == "HEAD" and "/manifests/sha256:" in self.path


@dataclass(frozen=True, slots=True)
class _Reply:
    status: int
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""


class ScriptedRegistry:
    """Listens on a new port of the registry's machine, inside a `with` block.

    Repositories with `basic` in their name need `LOGIN` with each request. Those with `private` need a token for it,
    and others any token. Nodes with a running mirror get a hosts.toml for it at once, unless `watch-hosts` runs there.
    """

    def __init__(self, lab: Lab, certificate: str | None = TRUSTED, port: int | None = None) -> None:
        """Without a certificate, it speaks plain HTTP."""
        self.port = port or next(_PORTS)
        self.name = f"{HOST}:{self.port}"
        self.received: list[Received] = []
        #: The status for each path that matches a pattern. Outside of `/token`, the login is checked first.
        self.faults: dict[str, int] = {}
        #: Like `faults`, but each entry affects only one request.
        self.single_faults: dict[str, int] = {}
        #: The status for all requests with this `Authorization`, which is empty if they have none.
        self.login_faults: dict[str, int] = {}
        #: The token for each secret that the token service accepts.
        self.tokens = {LOGIN: "member"}
        #: The URL of its token service, if that is not its own.
        self.realm = ""
        #: Called for each request, which waits meanwhile.
        self.on_request: Callable[[Received], object] = lambda _: None
        self._lab = lab
        self._contents: dict[str, _Reply] = {}
        #: As a lazy cache, it has only the blobs that these manifests list. None if it has all.
        self._sent_manifests: list[bytes] | None = None
        self._tls = {}
        if certificate is not None:
            context = server_context(lab.directory / f"{certificate}.crt", lab.directory / f"{certificate}.key")
            context.verify_mode = ssl.CERT_OPTIONAL  # a client may show the certificate `UNTRUSTED`
            context.load_verify_locations(lab.directory / f"{UNTRUSTED}.crt")
            self._tls = tls_options(context)

    def __enter__(self) -> Self:
        with self._lab.upstream.namespace.entered():
            listener = socket.create_server(("0.0.0.0", self.port))
        environ = {"SERVER_NAME": HOST}  # or the server would look up its name
        self._server = WSGIServer(
            listener, self._serve, spawn=1000, handler_class=_TlsHandler, log=None, environ=environ, **self._tls
        )
        self._server.start()
        for node in self._lab.nodes.values():
            needs_file = node.rykte.process.is_running() and not node.rykte.watch_hosts.is_running()
            if needs_file and not (node.containerd.certs_dir / self.name).exists():
                node.rykte.add_to_containerd(self.name)
        return self

    def __exit__(self, *_: object) -> None:
        self._server.stop(0)

    def push(
        self, repository: str, seed: str = "", *, only_for: str = "", layer_bytes: int = 1000
    ) -> tuple[str, Image]:
        """Let the tag `main` mean a new image. Return its full name, and the image.

        With `only_for`, the tag means an index that lists the image for this architecture.
        """
        image = Image.of(f"{self.port}-{repository}-{seed}", layer_bytes)
        for blob in (image.config, *image.layers):
            self.push_blob(repository, blob)
        name = self.push_manifest(repository, image.manifest)
        if only_for:
            self.push_index(repository, {only_for: image.manifest})
        return name, image

    def push_blob(self, repository: str, blob: Content) -> None:
        self._store(f"{repository}/blobs", blob.digest, b"".join(blob.chunks()), "application/octet-stream")

    def push_index(self, repository: str, manifests: Mapping[str, Document]) -> str:
        """Like `push_manifest`, for an index that lists a manifest for each of these architectures."""
        children = [
            {
                "mediaType": MANIFEST_TYPE,
                "digest": manifest.digest,
                "size": manifest.size,
                "platform": {"os": "linux", "architecture": architecture},
            }
            for architecture, manifest in manifests.items()
        ]
        index = Document(json.dumps({"schemaVersion": 2, "mediaType": _INDEX_TYPE, "manifests": children}).encode())
        return self.push_manifest(repository, index, _INDEX_TYPE)

    def push_manifest(self, repository: str, manifest: Document, media_type: str = MANIFEST_TYPE) -> str:
        """Let the tag `main` mean this manifest, even if the registry lacks what it lists. Return the full name."""
        path = f"/v2/{repository}/manifests"
        self._store(f"{repository}/manifests", manifest.digest, manifest.content, media_type)
        self._contents[f"{path}/main"] = self._contents[f"{path}/{manifest.digest}"]
        return f"{self.name}/{repository}:main"

    def digest_of(self, repository: str) -> str:
        """Return the digest that the tag `main` means."""
        return self._contents[f"/v2/{repository}/manifests/main"].headers["Docker-Content-Digest"]

    def received_for_tags(self, *, since: int = 0) -> list[Received]:
        """Return `received[since:]`, without the connections that begin by asking for a digest.

        After a pull, some mirror asks in this way whether the image is public, at a time that a test can't know.
        """
        first_requests = {(request.client, request.client_port): request for request in reversed(self.received)}
        return [
            request
            for request in self.received[since:]
            if not first_requests[request.client, request.client_port].is_head_for_digest
        ]

    def become_lazy(self) -> None:
        """Forget all blobs. Like Quay's proxy, get each back only when a manifest that lists it is downloaded."""
        self._sent_manifests = []

    def _store(self, place: str, digest: str, body: bytes, media_type: str) -> None:
        headers = {"Content-Type": media_type, "Docker-Content-Digest": digest}
        self._contents[f"/v2/{place}/{digest}"] = _Reply(200, headers, body)

    def _serve(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        headers = {name: value for name, value in environ.items() if name.startswith(("HTTP_", "CONTENT_"))}
        request = Received(
            client=environ["REMOTE_ADDR"],
            client_port=int(environ["REMOTE_PORT"]),
            method=environ["REQUEST_METHOD"],
            path=environ["PATH_INFO"],
            query=environ["QUERY_STRING"],
            headers=headers,
            body=environ["wsgi.input"].read(),
            tls=environ["tls"],
        )
        self.received.append(request)
        self.on_request(request)

        reply = self._reply(request)
        if reply.status == HANG:
            Event().wait()
        if reply.status in (CLOSE, GARBAGE):
            if reply.status == GARBAGE:  # it repeats the password, which must not get into an error
                environ["socket"].sendall(f"HTTP/1.1 200 OK\r\n {LOGIN.partition(':')[2]} not found\r\n\r\n".encode())
            environ["socket"].shutdown(socket.SHUT_RDWR)
            raise GreenletExit

        length = "Content-Length", str(len(reply.body))
        start_response(f"{reply.status} {responses[reply.status]}", [*reply.headers.items(), length])
        return [] if request.method == "HEAD" else [reply.body]

    def _reply(self, request: Received) -> _Reply:
        authorization = request.headers.get("HTTP_AUTHORIZATION", "")
        if authorization in self.login_faults:
            return _Reply(self.login_faults[authorization])
        if request.path.startswith("/token"):
            return self._token(request, authorization)
        return self._challenge(request.path, authorization) or self._take_fault(request.path) or self._content(request)

    def _token(self, request: Received, authorization: str) -> _Reply:
        """Reply as the token service."""
        if f"refresh_token={IDENTITY_TOKEN}".encode() in request.body:
            return _Reply(200, body=b'{"access_token": "member"}')
        if request.method == "POST":
            return _Reply(404)  # containerd then repeats the request as a GET with the login

        token_by_authorization = {"": "guest"} | {basic(login): token for login, token in self.tokens.items()}
        token = token_by_authorization.get(authorization)
        if token is None:
            return _Reply(401)
        return self._take_fault(request.path) or _Reply(200, body=json.dumps({"token": token}).encode())

    def _challenge(self, path: str, authorization: str) -> _Reply | None:
        """Return the 401 that tells the client how to log in, or None if its authorization is sufficient."""
        if "basic" in path:
            return None if authorization == basic(LOGIN) else _Reply(401, {"WWW-Authenticate": 'Basic realm="test"'})

        needed = MEMBER if "private" in path else "Bearer "
        if authorization.startswith(needed):
            return None

        scheme = "https" if self._tls else "http"
        repository = path.split("/")[2]
        realm = self.realm or f"{scheme}://{self.name}/token/{repository}"
        error = ',error="insufficient_scope"' if authorization else ""
        return _Reply(401, {"WWW-Authenticate": f'Bearer realm="{realm}",service="test"{error}'})

    def _content(self, request: Received) -> _Reply:
        reply = self._contents.get(request.path, _Reply(404))
        if self._sent_manifests is None:
            return reply

        if "/blobs/" in request.path:
            digest = request.path.rpartition("/")[2].encode()
            return reply if any(digest in manifest for manifest in self._sent_manifests) else _Reply(404)

        if request.method == "GET":
            self._sent_manifests.append(reply.body)
        return reply

    def _take_fault(self, path: str) -> _Reply | None:
        """Return the scripted reply for this path, if there is one. An entry of `single_faults` is removed when it
        is used.
        """
        for pattern, status in (self.faults | self.single_faults).items():
            if re.search(pattern, path):
                self.single_faults.pop(pattern, None)
                return _Reply(status)
        return None


class _TlsHandler(WSGIHandler):
    def get_environ(self) -> dict[str, Any]:
        is_tls = isinstance(self.socket, ssl.SSLSocket)
        tls = f"{self.socket.cipher()}, client certificate {self.socket.getpeercert()}" if is_tls else ""
        return super().get_environ() | {"tls": tls, "socket": self.socket}


def at_once(function: Callable[[Any], Any], items: Sequence[Any]) -> list[Any]:
    """Call the function for all items concurrently, and return the results. The first exception is raised."""
    greenlets = [gevent.spawn(function, item) for item in items]
    gevent.joinall(greenlets)
    return [each.get() for each in greenlets]
