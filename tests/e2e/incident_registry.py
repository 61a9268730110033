"""A registry with TLS and a token service, which works at first and then fails in one chosen way."""

import json
import socket
import ssl
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from http.client import responses
from pathlib import Path
from typing import Any, Literal

from gevent.event import Event
from gevent.pool import Pool
from gevent.pywsgi import WSGIServer

from lab.images import TestImage
from lab.kubernetes.images import pause_image
from lab.nodes.command import run
from lab.nodes.network import Namespace
from lab.nodes.upstream import LOGIN
from lab.tls_options import tls_options
from tests.integration.scripted import GUEST, HANG, MEMBER, basic

LOOPBACK_HOSTS = ("localhost", "127.0.0.1")
_DOMAIN = "incidents.test"


@dataclass(frozen=True, slots=True)
class Incident:
    """What goes wrong. By default nothing does, the registry is private, and the pod has the right secret."""

    #: The first label of the registry's host name, or one of `LOOPBACK_HOSTS`.
    name: str
    #: The error of each failed attempt must match this, so that a pod does not fail for another reason.
    error_pattern: str = ""

    #: The status for all requests, or `HANG`.
    status: int | None = None
    #: The same, but only for requests to the token service.
    token_status: int | None = None
    #: The same, but only for requests with a valid token.
    status_behind_login: int | None = None
    certificate: Literal["valid", "expired", "self-signed"] = "valid"
    is_listening: bool = True
    has_dns_record: bool = True

    is_public: bool = False
    #: The pod's secret, as USER:PASSWORD. Empty if the pod has none.
    pod_login: str = LOGIN


def create_certificates(directory: Path, *, authority: Path, authority_key: Path) -> None:
    """Write the file `key`, and a certificate for it under each name that `Incident.certificate` can have."""
    directory.mkdir()
    key = str(directory / "key")
    request = str(directory / "request")
    run(
        *("openssl", "req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
        *("-subj", f"/CN={_DOMAIN}", "-addext", f"subjectAltName=DNS:*.{_DOMAIN},DNS:localhost,IP:127.0.0.1"),
        *("-keyout", key, "-out", request),
    )

    sign = ("openssl", "x509", "-req", "-in", request, "-copy_extensions", "copy")
    by_authority = ("-CA", str(authority), "-CAkey", str(authority_key))
    run(*sign, *by_authority, "-days", "1", "-out", str(directory / "valid"))
    run(*sign, *by_authority, "-days", "0", "-out", str(directory / "expired"))
    run(*sign, "-key", key, "-days", "1", "-out", str(directory / "self-signed"))


@dataclass(frozen=True, slots=True)
class _Response:
    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""


class IncidentRegistry:
    """Each repository has the tag `1`. At `begin_incident`, the tags move to new images, and the registry fails."""

    def __init__(self, incident: Incident, port: int, repositories: Iterable[str], certificates: Path) -> None:
        """`certificates` is the directory of `create_certificates`."""
        self.incident = incident
        self.is_on_loopback = incident.name in LOOPBACK_HOSTS
        self.host = incident.name if self.is_on_loopback else f"{incident.name}.{_DOMAIN}"
        self.name = f"{self.host}:{port}"
        self._port = port

        self.old_images: dict[str, TestImage] = {}
        self.new_images: dict[str, TestImage] = {}
        for repository in repositories:
            self.old_images[repository] = pause_image(f"{self.name} {repository}".encode())
            self.new_images[repository] = pause_image(f"{self.name} {repository} new".encode())
        #: The repositories of the requests that the registry has left without a response.
        self.hanging_repositories: set[str] = set()

        self._current_images = self.old_images
        self._current_incident = Incident(incident.name, is_public=incident.is_public)  # nothing is wrong yet
        self._certificates = certificates
        self._tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._servers: list[WSGIServer] = []

    def tag_of(self, repository: str) -> str:
        return f"{self.name}/{repository}:1"

    def listen_in(self, namespace: Namespace) -> None:
        self._load_certificate()
        with namespace.entered():
            listener = socket.create_server(("0.0.0.0", self._port))

        environ = {"SERVER_NAME": self.host}  # or the server would look up its name
        server = WSGIServer(
            listener, self._handle_request, spawn=Pool(), log=None, environ=environ, **tls_options(self._tls_context)
        )
        server.start()
        self._servers.append(server)

    def begin_incident(self) -> None:
        self._current_incident = self.incident
        self._current_images = self.new_images
        self._load_certificate()
        if not self.incident.is_listening:
            self.stop()

    def stop(self) -> None:
        """Close all connections, and refuse new ones."""
        while self._servers:
            self._servers.pop().stop(0)

    def _load_certificate(self) -> None:
        certificate = self._certificates / self._current_incident.certificate
        self._tls_context.load_cert_chain(certificate, self._certificates / "key")

    def _handle_request(self, environ: Mapping[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        method = environ["REQUEST_METHOD"]
        path = environ["PATH_INFO"]  # `/token`, or such as `/v2/REPOSITORY/manifests/1`
        response = self._choose_response(method, path, environ.get("HTTP_AUTHORIZATION", ""))

        if response.status == HANG:
            self.hanging_repositories.add(path.split("/")[2])
            Event().wait()  # for ever

        headers = [*response.headers.items(), ("Content-Length", str(len(response.body)))]
        start_response(f"{response.status} {responses[response.status]}", headers)
        return [] if method == "HEAD" else [response.body]

    def _choose_response(self, method: str, path: str, authorization: str) -> _Response:
        incident = self._current_incident
        if incident.status is not None:
            return _Response(incident.status)
        if path == "/token":
            return self._token_response(method, authorization)

        accepted_tokens = (MEMBER, GUEST) if incident.is_public else (MEMBER,)
        if authorization not in accepted_tokens:
            challenge = f'Bearer realm="https://{self.name}/token",service="test"'
            if authorization:
                challenge += ',error="insufficient_scope"'
            return _Response(401, {"WWW-Authenticate": challenge})

        if incident.status_behind_login is not None:
            return _Response(incident.status_behind_login)
        return self._content_response(path)

    def _token_response(self, method: str, authorization: str) -> _Response:
        """Give the token `MEMBER` for the right login, and `GUEST` without any login."""
        if self._current_incident.token_status is not None:
            return _Response(self._current_incident.token_status)
        if method == "POST":  # containerd then sends its secret with a GET
            return _Response(404)
        if authorization not in ("", basic(LOGIN)):
            return _Response(401)

        token = MEMBER if authorization else GUEST
        return _Response(200, body=json.dumps({"token": token.removeprefix("Bearer ")}).encode())

    def _content_response(self, path: str) -> _Response:
        *_, repository, _kind, reference = path.split("/")
        image = self._current_images[repository]
        blobs_by_reference = {"1": image.top} | {str(digest): blob for digest, blob in image.blobs.items()}
        if reference not in blobs_by_reference:
            return _Response(404)

        blob = blobs_by_reference[reference]
        return _Response(
            200, {"Content-Type": blob.media_type, "Docker-Content-Digest": str(blob.digest)}, blob.content
        )
