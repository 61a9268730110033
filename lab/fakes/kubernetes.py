"""A fake Kubernetes API server, and the certificates with which a test can serve it by TLS.

Rykte's nodes use the API for a few small objects, such as the Lease through which they first find each other. Several
nodes write that at once, so the fake is as strict as the real server about the mistakes that a client could make:

- A write without a resource version gets 422, and one with an old version 409.
- Creating a name that exists already gets 409.
- A time in another format than MicroTime (with six decimals) gets 400.
- A request whose RBAC verb is not allowed gets 403. By default, that is only `delete`.

A write that changes nothing creates no new version. `tests/e2e/test_kubernetes.py` runs the same client against the
real API server.
"""

import json
import re
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

_MICRO_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}(Z|[+-]\d\d:\d\d)", re.ASCII)
_VERBS = {"GET": "get", "POST": "create", "PUT": "update", "DELETE": "delete"}
_MAX_BODY_BYTES = 1024 * 1024
_TOKEN = "good"


class _CertifiedKey(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def lease_path(namespace: str, name: str) -> str:
    return f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}"


# -- The files of a service account -------------------------------------------


def write_account(
    folder: Path, *, is_intermediate: bool = False, has_key_ids: bool = True, host: str = "127.0.0.1"
) -> None:
    """Write the files of a pod's service account, and those with which a test serves the fake by TLS.

    The client reads `token` and `ca.crt`. The server needs `server.crt` and `server.key`, which are valid for `host`.
    Each call makes a new CA. Two arguments imitate what some real clusters have:

    - `is_intermediate=True`: the cluster's CA is not self-signed, but signed by a company's CA that the pod lacks.
    - `has_key_ids=False`: the certificates lack the key identifiers that a strict verification demands.
    """
    company_ca = _issue("company", issuer=None, has_key_ids=has_key_ids) if is_intermediate else None
    cluster_ca = _issue("kubernetes", issuer=company_ca, has_key_ids=has_key_ids)
    server = _issue("kube-apiserver", issuer=cluster_ca, has_key_ids=has_key_ids, host=host)

    pem = serialization.Encoding.PEM
    server_key = server.key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "token").write_text(f"{_TOKEN}\n")
    (folder / "ca.crt").write_bytes(cluster_ca.certificate.public_bytes(pem))
    (folder / "server.crt").write_bytes(server.certificate.public_bytes(pem))
    (folder / "server.key").write_bytes(server_key)


def _issue(name: str, *, issuer: _CertifiedKey | None, has_key_ids: bool, host: str = "") -> _CertifiedKey:
    """Create the certificate of a server at `host`, or else of a CA. Without an `issuer`, it is self-signed."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    signing_key = issuer.key if issuer else key
    builder = x509.CertificateBuilder(
        issuer_name=issuer.certificate.subject if issuer else subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime(2000, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(2100, 1, 1, tzinfo=UTC),
    )
    builder = builder.add_extension(x509.BasicConstraints(ca=not host, path_length=None), critical=True)

    extensions: list[x509.ExtensionType] = []
    if host:
        extensions.append(x509.SubjectAlternativeName([x509.IPAddress(ip_address(host))]))
    if has_key_ids:
        extensions.append(x509.SubjectKeyIdentifier.from_public_key(key.public_key()))
        extensions.append(x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key()))
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return _CertifiedKey(builder.sign(signing_key, hashes.SHA256()), key)


# -- The server ---------------------------------------------------------------


class FakeKubernetes:
    """The API server, in memory. A test calls `answer` directly, or serves `wsgi`."""

    def __init__(self) -> None:
        #: The stored objects, by their API path.
        self.objects: dict[str, dict[str, Any]] = {}
        #: The only valid token, and the RBAC verbs that it allows.
        self.token = _TOKEN
        self.verbs = {"get", "create", "update"}
        #: The number of requests so far, by HTTP method.
        self.asked: dict[str, int] = {}
        self._version = 0

    def answer(self, method: str, path: str, body: Any = None) -> tuple[int, dict[str, Any]]:
        """Handle a request without checking a token. Return the status and the document of the response."""
        self.asked[method] = self.asked.get(method, 0) + 1
        if _VERBS[method] not in self.verbs:
            return _error(403, f"{path} is forbidden: cannot {_VERBS[method]}")

        if method == "POST":
            return self._create(path, body)
        if method == "GET":
            return self._get(path)
        if path not in self.objects:
            return _error(404, "not found")
        if method == "DELETE":
            return 200, self.objects.pop(path)
        return self._update(path, body)

    def wsgi(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """The WSGI application, which also checks tokens."""
        if environ.get("HTTP_AUTHORIZATION") == f"Bearer {self.token}":
            body = environ["wsgi.input"].read(_MAX_BODY_BYTES)
            parsed = json.loads(body) if body else None
            status, document = self.answer(environ["REQUEST_METHOD"], environ["PATH_INFO"], parsed)
        else:
            status, document = _error(401, "Unauthorized")
        start_response(f"{status} X", [("Content-Type", "application/json")])  # WSGI wants some word after the number
        return [json.dumps(document).encode()]

    def _create(self, collection_path: str, document: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        path = f"{collection_path}/{document['metadata']['name']}"
        if path in self.objects:
            return _error(409, "AlreadyExists")
        return self._write(path, document, status=201)

    def _get(self, path: str) -> tuple[int, dict[str, Any]]:
        """Return the object at this path, or else the list of those directly below it."""
        if path in self.objects:
            return 200, self.objects[path]
        items = [item for item_path, item in self.objects.items() if item_path.rpartition("/")[0] == path]
        if items:
            return 200, {"items": items}
        return _error(404, "not found")

    def _update(self, path: str, document: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        version = document["metadata"].get("resourceVersion")
        if version is None:
            return _error(422, "metadata.resourceVersion: must be specified for an update")
        if version != self.objects[path]["metadata"]["resourceVersion"]:
            return _error(409, "the object has been modified")
        return self._write(path, document, status=200)

    def _write(self, path: str, document: dict[str, Any], status: int) -> tuple[int, dict[str, Any]]:
        for name in ("acquireTime", "renewTime"):
            time = document.get("spec", {}).get(name)
            if time is not None and not _MICRO_TIME.fullmatch(time):
                return _error(400, f"{name} can't be parsed as MicroTime")

        stored = json.loads(json.dumps(document))  # a copy, with only the types that JSON has
        is_changed = document != self.objects.get(path)
        if is_changed:
            self._version += 1
            stored["metadata"]["resourceVersion"] = str(self._version)
        self.objects[path] = stored
        return status, self.objects[path]


def _error(code: int, message: str) -> tuple[int, dict[str, Any]]:
    """Return an error in the form of Kubernetes."""
    return code, {"kind": "Status", "code": code, "message": message}
