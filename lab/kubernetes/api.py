"""A client for the API server. It has all rights, and connects from a network namespace."""

import base64
import json
import ssl
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import yaml

from lab.nodes.network import Namespace

#: How the paths of two API groups begin.
CORE = "/api/v1"
APPS = "/apis/apps/v1"
PORT = 6443
_TIMEOUT_S = 60.0


class ApiError(Exception):
    """The API server refused a request. The text has its response."""


class Api:
    """Sends requests to the API server, each on a new connection. All methods raise `ApiError`."""

    def __init__(self, namespace: Namespace, address: str, kubeconfig: Path) -> None:
        """`kubeconfig` comes from kubeadm, which writes the certificates and the key into the file itself."""
        self._namespace = namespace
        self._address = address
        self._tls_context = _tls_context_of(kubeconfig)

    def get(self, path: str) -> dict[str, Any]:
        return self._request("GET", path)

    def items(self, path: str) -> list[dict[str, Any]]:
        """Return the objects of a collection, such as the pods of a namespace."""
        objects: list[dict[str, Any]] = self.get(path)["items"]
        return objects

    def post(self, path: str, document: dict[str, Any]) -> dict[str, Any]:
        return self._request("POST", path, document)

    def patch(self, path: str, document: dict[str, Any]) -> dict[str, Any]:
        """Apply a merge patch."""
        return self._request("PATCH", path, document, content_type="application/merge-patch+json")

    def delete(self, path: str) -> None:
        """Delete an object without waiting until it is gone."""
        self._request("DELETE", path)

    def _request(
        self, method: str, path: str, document: dict[str, Any] | None = None, content_type: str = "application/json"
    ) -> dict[str, Any]:
        request_body = json.dumps(document).encode() if document else None

        # `HTTPConnection` would connect from the machine's own network, which has no route to the cluster. So it gets
        # a socket that is connected already.
        connection = HTTPConnection(self._address, PORT)
        tcp_socket = self._namespace.connect(PORT, self._address, _TIMEOUT_S)
        try:
            connection.sock = self._tls_context.wrap_socket(tcp_socket, server_hostname=self._address)
            connection.request(method, path, body=request_body, headers={"Content-Type": content_type})
            response = connection.getresponse()
            response_body = response.read()
        finally:
            connection.close()
            tcp_socket.close()

        if response.status not in (HTTPStatus.OK, HTTPStatus.CREATED, HTTPStatus.ACCEPTED):
            raise ApiError(f"{method} {path}: {response.status} {response_body.decode(errors='replace')}")
        response_document: dict[str, Any] = json.loads(response_body)
        return response_document


def has_ready_condition(document: dict[str, Any]) -> bool:
    """Return whether a Node or a Pod is ready."""
    conditions = document["status"].get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def _tls_context_of(kubeconfig: Path) -> ssl.SSLContext:
    """Return a context that trusts the kubeconfig's cluster, and logs in as its user."""
    config = yaml.safe_load(kubeconfig.read_text())
    authority = base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"])
    context = ssl.create_default_context(cadata=authority.decode())

    user = config["users"][0]["user"]
    certificate = base64.b64decode(user["client-certificate-data"])
    key = base64.b64decode(user["client-key-data"])
    identity_file = kubeconfig.with_suffix(".pem")  # `ssl` reads a key only from a file
    identity_file.write_bytes(certificate + key)
    context.load_cert_chain(identity_file)
    return context
