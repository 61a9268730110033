"""A client for the API server. It has all rights, and connects from a network namespace."""

import base64
import json
import ssl
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import yaml

from lab.nodes.network import Namespace

APPS, CORE = "/apis/apps/v1", "/api/v1"
PORT = 6443
_TIMEOUT_S = 60.0


class ApiError(Exception):
    """The API server refused a request. The text has its response."""


class Api:
    """Sends requests to the API server, each on a new connection."""

    def __init__(self, namespace: Namespace, address: str, kubeconfig: Path) -> None:
        """`kubeconfig` is one that kubeadm has written. It contains the certificates and the key."""
        self._namespace = namespace
        self._address = address
        document = yaml.safe_load(kubeconfig.read_text())
        authority = base64.b64decode(document["clusters"][0]["cluster"]["certificate-authority-data"])
        self._context = ssl.create_default_context(cadata=authority.decode())
        user = document["users"][0]["user"]
        identity = kubeconfig.with_suffix(".pem")  # `ssl` reads a key only from a file
        identity.write_bytes(b"".join(base64.b64decode(user[f"client-{each}-data"]) for each in ("certificate", "key")))
        self._context.load_cert_chain(identity)

    def get(self, path: str) -> dict[str, Any]:
        return self._document("GET", path)

    def post(self, path: str, document: dict[str, Any]) -> dict[str, Any]:
        return self._document("POST", path, document)

    def patch(self, path: str, document: dict[str, Any]) -> dict[str, Any]:
        """Apply a merge patch."""
        return self._document("PATCH", path, document, "application/merge-patch+json")

    def delete(self, path: str) -> None:
        """Delete an object without waiting until it is gone."""
        self._document("DELETE", path)

    def items(self, path: str) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self.get(path)["items"]
        return found

    def _document(
        self, method: str, path: str, document: dict[str, Any] | None = None, kind: str = "application/json"
    ) -> dict[str, Any]:
        status, body = self._ask(method, path, json.dumps(document).encode() if document else None, kind)
        if status not in (200, 201, 202):
            raise ApiError(f"{method} {path}: {status} {body.decode(errors='replace')}")
        found: dict[str, Any] = json.loads(body)
        return found

    def _ask(
        self, method: str, path: str, body: bytes | None = None, kind: str = "application/json"
    ) -> tuple[int, bytes]:
        connection = HTTPConnection(self._address, PORT)
        plain = self._namespace.connect(PORT, self._address, _TIMEOUT_S)
        try:
            connection.sock = self._context.wrap_socket(plain, server_hostname=self._address)
            connection.request(method, path, body=body, headers={"Content-Type": kind})
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()
            plain.close()
