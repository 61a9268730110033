"""A real containerd, the product's `RegistryChecker`, and a registry that fails in each way that the checker must know.

The mirror does not talk to registries itself. For a registry check, it lets containerd send a request, and reads
containerd's error. containerd 2 usually makes a check with its transfer service, which asks the registry directly. With
containerd 1.x, a check is the pull of a random name, and so goes to the mirror's port first, where the checker must
recognize it. No mirror runs here, so a small server at that port does only this.
"""

import socket
from contextlib import ExitStack, closing
from datetime import timedelta
from functools import partial
from typing import Any
from urllib.parse import parse_qs

import gevent
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from gevent.pywsgi import WSGIServer

from app.access import client_tls
from app.access.key_file import read_http_keys
from app.content.containerd.api import ContainerdApi
from app.doctor.containerd_files import find_routes
from app.oci.key import Key, parse_image_name
from app.outages.check import RegistryChecker
from app.registry.oci import parse_path
from lab.nodes.lab import Lab
from lab.nodes.rykte import REGISTRY_PORT
from lab.tls_options import tls_options
from tests.integration.certificates import create_certificate, server_context

HOST = "registry.test"
# The registry has a port for each way in which a connection can be set up.
#: Plain HTTP, as its hosts.toml says.
PLAIN = 5001
#: TLS, with the CA in its hosts.toml.
TLS = 5002
#: Nobody listens here.
CLOSED = 5003
#: The certificate of `TLS`, but no hosts.toml with its CA, so containerd does not trust it.
STRANGE = 5004
#: The certificate of `TLS`, and a hosts.toml with `skip_verify`.
UNVERIFIED = 5005
#: An expired certificate, and a hosts.toml with its CA.
EXPIRED = 5006
#: Plain HTTP, but no hosts.toml that says so.
NO_TLS = 5007

#: The only blob of the repository `layer`.
BLOB = f"sha256:{'b' * 64}"


def tag_key(repository: str, port: int = PLAIN) -> Key:
    """Return the key of the tag `v1` in this repository of the registry."""
    return parse_image_name(f"{HOST}:{port}/{repository}:v1")


class MisbehavingRegistry:
    """A WSGI application. The name of the repository says how it responds:

    404, 503, ...   with this status
    token-429, ...  demands a token, and the token service responds with this status
    basic           demands a password, and accepts none
    no-scope        demands a token, and accepts none
    layer           has only `BLOB`
    closes          closes the connection without a response
    silent          does not respond for a minute
    stuck           responds to HEAD, but is silent after GET
    """

    def __init__(self) -> None:
        #: Each `Authorization` header that it has received.
        self.credentials: set[str] = set()
        #: How many downloads from the repository `stuck` have begun.
        self.stuck = 0

    def __call__(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        _, service, repository, *rest = environ["PATH_INFO"].split("/")
        authorization = environ.get("HTTP_AUTHORIZATION", "")
        self.credentials.add(authorization)

        # For `404` and `token-429`, the status is the end of the name.
        status = repository[-3:]
        headers = {"Content-Type": "application/vnd.oci.image.manifest.v1+json"}
        body = b"{}"
        if service == "token":
            status = status if status.isdigit() else "200"
            body = b'{"token": "guest", "access_token": "guest"}'
        elif repository == "basic":
            status = "401"
            headers = {"WWW-Authenticate": 'Basic realm="test"'}
        elif repository == "no-scope" or (repository.startswith("token") and not authorization):
            realm = f"{environ['wsgi.url_scheme']}://{environ['HTTP_HOST']}/token/{repository}"
            error = ',error="insufficient_scope"' if authorization else ""
            status = "401"
            headers = {"WWW-Authenticate": f'Bearer realm="{realm}",service="test"{error}'}
        elif "rykte-check" in rest[1] and status == "200":
            status = "404"  # the checker has made this tag up
        elif repository == "layer":
            status, body = ("200", bytes(5_000_000)) if rest == ["blobs", BLOB] else ("404", b"")
        elif repository == "stuck" and environ["REQUEST_METHOD"] == "HEAD":
            status = "200"
        elif repository in ("closes", "silent", "stuck"):
            if repository == "stuck":
                self.stuck += 1
            _close_without_response(environ, after_s=0 if repository == "closes" else 60)

        start_response(f"{status} Status", [*headers.items(), ("Content-Length", str(len(body)))])
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]


def _close_without_response(environ: dict[str, Any], after_s: float) -> None:
    gevent.sleep(after_s)
    with socket.fromfd(environ["wsgi.input"].rfile.fileno(), socket.AF_INET, socket.SOCK_STREAM) as client:
        client.shutdown(socket.SHUT_RDWR)
    raise gevent.GreenletExit


class CheckedNode:
    """The lab's node `n1` with a checker, and the registry at all its ports. `cleanup` stops them."""

    def __init__(self, lab: Lab, cleanup: ExitStack) -> None:
        self._lab = lab
        self._cleanup = cleanup
        self.node = lab.nodes["n1"]
        self.registry = MisbehavingRegistry()
        containerd = self.node.containerd
        self.api = cleanup.enter_context(closing(ContainerdApi(containerd.socket, "k8s.io")))
        self.check = RegistryChecker(self.api, partial(find_routes, containerd.certs_dir, containerd.config))
        self._listen_in_place_of_mirror()

        certificate, key = create_certificate(lab.directory, "own", hosts=[HOST])
        expired_certificate = lab.directory / "expired.crt"
        expired_certificate.write_bytes(_expired_copy(certificate.read_bytes(), key.read_bytes()))
        for port in (PLAIN, NO_TLS):
            self._start_registry(port)
        for port in (TLS, STRANGE, UNVERIFIED):
            self._start_registry(port, **tls_options(server_context(certificate, key)))
        self._start_registry(EXPIRED, **tls_options(server_context(expired_certificate, key)))

        self._write_hosts_file(PLAIN, f'server = "http://{HOST}:{PLAIN}"')
        self._write_hosts_file(TLS, f'ca = "{certificate}"')
        self._write_hosts_file(UNVERIFIED, "skip_verify = true")
        self._write_hosts_file(EXPIRED, f'ca = "{certificate}"')
        self.node.rykte.add_to_containerd("_default")

    def _listen_in_place_of_mirror(self) -> None:
        keys = tuple(read_http_keys(self.node.rykte.key_file))
        tls = tls_options(client_tls.server_context(keys, "n1", frozenset()))
        with self.node.namespace.entered():
            server = WSGIServer(("127.0.0.1", REGISTRY_PORT), self._decline, spawn=1000, log=None, **tls)
            server.start()
        self._cleanup.callback(server.stop, 0)

    def _decline(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        """Show the request to the checker, and respond with 404, so that containerd goes on to the registry."""
        ns = parse_qs(environ["QUERY_STRING"])["ns"]
        _, key = parse_path(environ["PATH_INFO"].partition("/v2/")[2], ns, default_registry="")
        self.check.recognize_own_request(key, environ["HTTP_HOST"])

        # containerd 1.7 leaves two connections of each pull open for 30 s. The mirror evicts idle ones when it is full,
        # but this server would let the next check wait until it times out.
        start_response("404 Not Found", [("Content-Length", "0"), ("Connection", "close")])
        return []

    def _start_registry(self, port: int, **tls: object) -> None:
        with self._lab.upstream.namespace.entered():
            server = WSGIServer(("0.0.0.0", port), self.registry, spawn=1000, log=None, error_log=None, **tls)
            server.start()
        self._cleanup.callback(server.stop, 0)

    def _write_hosts_file(self, port: int, setting: str) -> None:
        """Give this port a hosts.toml with one setting. containerd 1.x ignores a file without a `[host]` table."""
        directory = self.node.containerd.certs_dir / f"{HOST}:{port}"
        directory.mkdir(exist_ok=True)
        (directory / "hosts.toml").write_text(f"{setting}\n[host]")


def _expired_copy(certificate_pem: bytes, key_pem: bytes) -> bytes:
    """Return a copy of a self-signed certificate that expired yesterday. OpenSSL 3.5 refuses `-days -1`."""
    valid = x509.load_pem_x509_certificate(certificate_pem)
    key = serialization.load_pem_private_key(key_pem, None)
    assert isinstance(key, EllipticCurvePrivateKey)
    builder = x509.CertificateBuilder(
        issuer_name=valid.issuer,
        subject_name=valid.subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        extensions=list(valid.extensions),
    )
    builder = builder.not_valid_before(valid.not_valid_before_utc - timedelta(days=2))
    builder = builder.not_valid_after(valid.not_valid_before_utc - timedelta(days=1))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
