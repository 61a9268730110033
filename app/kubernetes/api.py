"""A client of the Kubernetes API server, for use in a pod.

Source: Kubernetes, "Accessing the API from a Pod". The token is read for each request, since the kubelet replaces it.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import requests

from app.net.address import host_port
from app.net.http_client import NoResponse, fetch

#: Where the kubelet puts the pod's token, and the CA certificate for the API server.
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
# A node's object has some 50 kB, most of it names of images.
_MAX_OBJECT_BYTES = 4 * 1024 * 1024
_MAX_LISTED = 200
#: The HTTP method for each verb of RBAC. Source: Kubernetes, "Authorization", request verbs.
_METHODS = {"get": "GET", "list": "GET", "create": "POST", "update": "PUT", "delete": "DELETE"}


class KubernetesError(Exception):
    """The API server can't be reached, refused the request, or sent no usable response. The text says what to do."""


class Conflict(KubernetesError):
    """Another client wrote the object at the same time. Nothing was changed."""


@dataclass(frozen=True, slots=True)
class Resource:
    """A Kubernetes object with API version v1.

    `namespace` is None for cluster-wide objects. `group` is the API group, and empty for the core group.
    """

    plural: str
    name: str
    namespace: str | None = None
    group: str = ""

    @property
    def collection(self) -> str:
        """The path of all objects of this kind."""
        root = f"/apis/{self.group}/v1" if self.group else "/api/v1"
        return f"{root}{'' if self.namespace is None else f'/namespaces/{self.namespace}'}/{self.plural}"

    @property
    def path(self) -> str:
        return f"{self.collection}/{self.name}"

    def rule(self, verb: str) -> str:
        """The RBAC rule that allows this verb, with the kind of role that it belongs in."""
        role = "ClusterRole" if self.namespace is None else f"Role in the namespace {self.namespace}"
        # `create` and `list` requests have no name in their path, so a rule with `resourceNames` would refuse them.
        names = "" if verb in ("create", "list") else f"resourceNames: [{self.name}], "
        return f'a {role} with {{apiGroups: ["{self.group}"], resources: [{self.plural}], {names}verbs: [{verb}]}}'

    def __str__(self) -> str:
        inside = "" if self.namespace is None else f"{self.namespace}/"
        return f"{self.plural} {inside}{self.name}"


class KubernetesApi:
    """Sends requests to the API server. Methods raise `KubernetesError`, and block for 5 s at most.

    `account` is the directory with the files `token` and `ca.crt`.
    """

    def __init__(self, server: str, account: Path = ACCOUNT) -> None:
        self._server = server
        self._account = account
        self._session = requests.Session()
        # A proxy or a bundle of certificates from the pod's environment is meant for other servers.
        self._session.trust_env = False

    def get(self, resource: Resource) -> dict[str, Any] | None:
        """Return the object, or None if there is none."""
        return self._request("get", resource) or None

    def select(self, resource: Resource, **selectors: str) -> list[dict[str, Any]]:
        """Return up to 200 objects of this kind. The selectors are `labelSelector` and `fieldSelector`."""
        query = urlencode({**selectors, "limit": _MAX_LISTED})
        return list(self._request("list", resource, query=f"?{query}").get("items", ()))

    def create(self, resource: Resource, document: Mapping[str, Any]) -> dict[str, Any]:
        """Create the object, and return it as it was stored. Raises `Conflict` if it exists."""
        return self._request("create", resource, document)

    def replace(self, resource: Resource, document: Mapping[str, Any]) -> dict[str, Any]:
        """Write an object that was read and changed, and return it as it was stored. Raises `Conflict`."""
        return self._request("update", resource, document)

    def delete(self, resource: Resource) -> None:
        """Delete the object if it exists, without waiting until it is gone."""
        self._request("delete", resource)

    def close(self) -> None:
        self._session.close()

    def _request(self, verb: str, resource: Resource, body: Any = None, query: str = "") -> dict[str, Any]:
        """Send a request. `verb` is the RBAC verb that it needs. The result of `get` is empty if there is no object."""
        path = resource.collection if verb in ("create", "list") else resource.path
        self._session.verify = str(self._account / "ca.crt")
        headers = {
            "Authorization": f"Bearer {account_file('token', self._account)}",
            "Accept": "application/json",
            "Content-Type": "application/json",
        }
        try:
            status, received = fetch(
                self._session,
                _METHODS[verb],
                self._server + quote(path) + query,
                limit=_MAX_OBJECT_BYTES,
                data=None if body is None else json.dumps(body).encode(),
                headers=headers,
            )
        except NoResponse as error:
            raise KubernetesError(f"the API server at {self._server} {error}") from error
        try:
            found = json.loads(received)
        except (ValueError, RecursionError):
            found = None
        if status in (200, 201) and isinstance(found, dict):
            return found
        if status == 404 and verb in ("get", "delete"):
            return {}
        reason = str(found.get("message", ""))[:500] if isinstance(found, dict) else "no JSON"
        fixes = {
            401: ": does the pod's ServiceAccount still exist?",
            403: f": bind the ServiceAccount to {resource.rule(verb)}",
        }
        raise (Conflict if status == 409 else KubernetesError)(
            f"the API server responds to {_METHODS[verb]} of {resource} with HTTP {status} ({reason})"
            f"{fixes.get(status, '')}"
        )


def server_of(environ: Mapping[str, str]) -> str:
    """Return the API server's URL from the variables that every pod has. Raises `KubernetesError` outside of a pod."""
    host, port = environ.get("KUBERNETES_SERVICE_HOST", ""), environ.get("KUBERNETES_SERVICE_PORT", "")
    if not host or not port.isdecimal():
        raise KubernetesError(
            f"KUBERNETES_SERVICE_HOST is {host!r} and KUBERNETES_SERVICE_PORT is {port!r}, so the API server is"
            " unknown: is this a pod?"
        )
    return f"https://{host_port(host, int(port))}"


def account_file(name: str, account: Path = ACCOUNT) -> str:
    """Return the pod's `token` or `namespace`. Raises `KubernetesError`."""
    try:
        return (account / name).read_text().strip()
    except OSError as error:
        raise KubernetesError(
            f"{error.filename} can't be read ({error.strerror}): the pod needs its ServiceAccount's token, see"
            " automountServiceAccountToken"
        ) from error
