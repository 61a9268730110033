"""A fake API server in memory. It is as strict as the real one about mistakes that a client could make.

It refuses times in another format than MicroTime (400), writes without a resource version (422) or with an old one
(409), and names that exist already (409). A write that changes nothing creates no new version. RBAC rules are checked
by verb. `tests/e2e/test_kubernetes.py` runs the same client against the real API server.
"""

import json
import re
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

_MICRO_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}(Z|[+-]\d\d:\d\d)", re.ASCII)
_VERBS = {"GET": "get", "POST": "create", "PUT": "update", "DELETE": "delete"}
_MAX_BODY_BYTES = 1024 * 1024
_Identity = tuple[x509.Certificate, ec.EllipticCurvePrivateKey]


def lease_path(namespace: str, name: str) -> str:
    """Return the API path of a Lease."""
    return f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}"


def write_account(
    folder: Path, *, is_intermediate: bool = False, has_key_ids: bool = True, host: str = "127.0.0.1"
) -> None:
    """Write the `token` that the fake accepts, a new `ca.crt`, and `server.crt` with `server.key` for this host."""
    company = _issue("company", None, has_key_ids) if is_intermediate else None
    authority = _issue("kubernetes", company, has_key_ids)
    certificate, key = _issue("kube-apiserver", authority, has_key_ids, host)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "token").write_text("good\n")
    (folder / "ca.crt").write_bytes(authority[0].public_bytes(pem))
    (folder / "server.crt").write_bytes(certificate.public_bytes(pem))
    (folder / "server.key").write_bytes(private)


def _issue(name: str, issuer: _Identity | None, has_key_ids: bool, host: str = "") -> _Identity:
    """Return a certificate and its key: that of a server if `host` is given, and otherwise that of a CA."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    signer_name, signer = (issuer[0].subject, issuer[1]) if issuer else (subject, key)
    validity = datetime(2000, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(signer_name, subject, key.public_key(), x509.random_serial_number(), *validity)
    builder = builder.add_extension(x509.BasicConstraints(ca=not host, path_length=None), critical=True)
    extensions = [x509.SubjectAlternativeName([x509.IPAddress(ip_address(host))])] if host else []
    if has_key_ids:
        extensions.append(x509.SubjectKeyIdentifier.from_public_key(key.public_key()))
        extensions.append(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()))
    for each in extensions:
        builder = builder.add_extension(each, critical=False)
    return builder.sign(signer, hashes.SHA256()), key


class FakeKubernetes:
    """The API server. `objects` has the objects by path, `verbs` are the RBAC verbs of `token`, and `asked` counts the
    requests by method.
    """

    def __init__(self) -> None:
        self.objects: dict[str, dict[str, Any]] = {}
        self.verbs = {"get", "create", "update"}
        self.token = "good"
        self.asked: dict[str, int] = {}
        self._version = 0

    def answer(self, method: str, path: str, body: Any = None) -> tuple[int, dict[str, Any]]:
        """Handle a request without checking a token. Return the status and the document of the response."""
        self.asked[method] = self.asked.get(method, 0) + 1
        if _VERBS[method] not in self.verbs:
            return _status(403, f"{path} is forbidden: cannot {_VERBS[method]}")
        if method == "POST":
            path = f"{path}/{body['metadata']['name']}"
            return _status(409, "AlreadyExists") if path in self.objects else self._write(path, body, 201)
        found = self.objects.get(path)
        inside = [each for known, each in self.objects.items() if known.rpartition("/")[0] == path]
        if method == "GET" and found is None and inside:
            return 200, {"items": inside}
        if found is None:
            return _status(404, "not found")
        if method == "GET":
            return 200, found
        if method == "DELETE":
            return 200, self.objects.pop(path)
        version = body["metadata"].get("resourceVersion")
        if version is None:
            return _status(422, "metadata.resourceVersion: must be specified for an update")
        if version != found["metadata"]["resourceVersion"]:
            return _status(409, "the object has been modified")
        return self._write(path, body, 200)

    def wsgi(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """The WSGI application, which also checks tokens."""
        status, document = _status(401, "Unauthorized")
        if environ.get("HTTP_AUTHORIZATION") == f"Bearer {self.token}":
            body = environ["wsgi.input"].read(_MAX_BODY_BYTES)
            parsed = json.loads(body) if body else None
            status, document = self.answer(environ["REQUEST_METHOD"], environ["PATH_INFO"], parsed)
        start_response(f"{status} X", [("Content-Type", "application/json")])
        return [json.dumps(document).encode()]

    def _write(self, path: str, document: dict[str, Any], status: int) -> tuple[int, dict[str, Any]]:
        for name in ("acquireTime", "renewTime"):
            time = document.get("spec", {}).get(name)
            if time is not None and not _MICRO_TIME.fullmatch(time):
                return _status(400, f"{name} can't be parsed as MicroTime")
        before = self.objects.get(path)
        metadata = dict(document["metadata"])
        written = {**document, "metadata": metadata}
        if before is None or written != before:
            self._version += 1
            metadata["resourceVersion"] = str(self._version)
        self.objects[path] = json.loads(json.dumps(written))
        return status, self.objects[path]


def _status(code: int, message: str) -> tuple[int, dict[str, Any]]:
    return code, {"kind": "Status", "code": code, "message": message}
