"""Makes all connections from a pod to the Kubernetes API server, with lightkube, and translates the errors.

Import this module only where it is needed, since lightkube takes several MB (decision 1).
"""

import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import gevent
import httpx2
import msgspec
from lightkube import ApiError, AsyncClient, Client, KubeConfig
from lightkube.config.models import Cluster, User
from lightkube.core.resource import api_info
from lightkube.generic_resource import create_global_resource, create_namespaced_resource

from app.net.address import host_port
from app.net.http_client import reason_of

#: Where the kubelet puts the pod's token, and the CA certificate for the API server.
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
#: Time limit for a whole request.
_REQUEST_TIMEOUT_S = 5.0
#: Time limit for each step of an `async_client`, such as connecting. Watches may be silent for longer.
_STEP_TIMEOUT_S = 10.0
_MAX_LISTED = 200
_MAX_REASON_CHARACTERS = 500
#: These classes keep an object as a dict. lightkube's typed ones would drop the fields that they don't know from an
#: object that is written back, and would write a Lease's time without the microseconds if they are 0, which is refused.
_KINDS: Mapping[str, Any] = {
    "daemonsets": create_namespaced_resource("apps", "v1", "DaemonSet", "daemonsets"),
    "leases": create_namespaced_resource("coordination.k8s.io", "v1", "Lease", "leases"),
    "nodes": create_global_resource("", "v1", "Node", "nodes"),
    "pods": create_namespaced_resource("", "v1", "Pod", "pods"),
    "secrets": create_namespaced_resource("", "v1", "Secret", "secrets"),
}


class KubernetesError(Exception):
    """The API server can't be reached, refused the request, or sent no usable response. The text says what to do."""


class Conflict(KubernetesError):
    """Another client wrote the object at the same time. Nothing was changed."""


class _NotFound(KubernetesError):
    """The object, or the namespace for a new one, does not exist."""


@dataclass(frozen=True, slots=True)
class Resource:
    """A Kubernetes object. `namespace` is None for cluster-wide objects."""

    plural: str
    name: str
    namespace: str | None = None

    @property
    def kind(self) -> Any:
        """Lightkube's class for this object."""
        return _KINDS[self.plural]

    def rule(self, verb: str) -> str:
        """The RBAC rule that allows this verb, with the kind of role that it belongs in."""
        role = "ClusterRole" if self.namespace is None else f"Role in the namespace {self.namespace}"
        # `create` and `list` requests have no name in their path, so a rule with `resourceNames` would refuse them.
        names = "" if verb in ("create", "list") else f"resourceNames: [{self.name}], "
        group = api_info(self.kind).resource.group
        return f'a {role} with {{apiGroups: ["{group}"], resources: [{self.plural}], {names}verbs: [{verb}]}}'

    def __str__(self) -> str:
        inside = "" if self.namespace is None else f"{self.namespace}/"
        return f"{self.plural} {inside}{self.name}"


@dataclass
class KubernetesApi:
    """Sends requests to the API server. Methods raise `KubernetesError`, and block for up to `timeout_s`.

    `account` is the directory with the files `token` and `ca.crt`.
    """

    server: str
    account: Path = ACCOUNT
    timeout_s: float = _REQUEST_TIMEOUT_S

    def get(self, resource: Resource) -> dict[str, Any] | None:
        """Return the object, or None if there is none."""
        with suppress(_NotFound), self._client("get", resource) as client:
            return dict(client.get(resource.kind, resource.name))
        return None

    def select(self, resource: Resource, fields: dict[str, Any]) -> list[dict[str, Any]]:
        """Return up to 200 objects of this kind whose fields have these values."""
        with self._client("list", resource) as client:
            return list(islice(client.list(resource.kind, fields=fields, chunk_size=_MAX_LISTED), _MAX_LISTED))

    def create(self, resource: Resource, document: Mapping[str, Any]) -> dict[str, Any]:
        """Create the object, and return it as it was stored. Raises `Conflict` if it exists."""
        with self._client("create", resource) as client:
            return dict(client.create(resource.kind(document)))

    def replace(self, resource: Resource, document: Mapping[str, Any]) -> dict[str, Any]:
        """Write an object that was read and changed, and return it as it was stored. Raises `Conflict`."""
        with self._client("update", resource) as client:
            return dict(client.replace(resource.kind(document), resource.name))

    def delete(self, resource: Resource) -> None:
        """Delete the object if it exists, without waiting until it is gone."""
        with suppress(_NotFound), self._client("delete", resource) as client:
            client.delete(resource.kind, resource.name)

    def async_client(self, accepted: Callable[[], None] = lambda: None) -> AsyncClient:
        """Return a client for one list, watch or change, which raises lightkube's own errors. The caller closes it.

        `accepted` is called for each response with a status of success. lightkube does not show that of a watch.
        """
        config, context = self._read_account(None)
        transport = _ReportingTransport(context, accepted)
        return AsyncClient(config, timeout=httpx2.Timeout(_STEP_TIMEOUT_S), trust_env=False, transport=transport)

    def _read_account(self, namespace: str | None) -> tuple[KubeConfig, ssl.SSLContext]:
        """Return the configuration and the TLS settings for a new client.

        No client is kept, because the kubelet replaces both files. It would never read a new CA certificate, and would
        send an outdated token for as long as the API server tolerates it.
        """
        token = account_file("token", self.account)
        authority = self.account.absolute() / "ca.crt"
        try:
            context = ssl.create_default_context(cafile=authority)
        except OSError as error:
            raise KubernetesError(f"{authority} can't be used ({reason_of(error)})") from error
        # Accept the CAs that kubectl accepts. Before 3.13, Python refuses an intermediate one, as below a company's own
        # CA. From 3.13 on, it refuses one without key identifiers, as in older EKS clusters.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        cluster = Cluster(server=self.server, certificate_auth=str(authority))
        return KubeConfig.from_one(cluster=cluster, user=User(token=token), namespace=namespace), context

    @contextmanager
    def _client(self, verb: str, resource: Resource) -> Iterator[Client]:
        """Yield a client for one request, and translate its errors. `verb` is the RBAC verb that the request needs."""
        config, context = self._read_account(resource.namespace)
        transport = httpx2.HTTPTransport(verify=context)
        server = f"the API server at {self.server}"
        # The client's own limit applies to each piece of a response, so alone it would not end a slow one.
        deadline = gevent.Timeout(self.timeout_s, KubernetesError(f"{server} did not respond in {self.timeout_s:g} s"))
        try:
            # A proxy from the pod's environment is meant for other servers.
            with (
                deadline,
                Client(config, timeout=httpx2.Timeout(self.timeout_s), trust_env=False, transport=transport) as client,
            ):
                yield client
        except ApiError as error:
            raise _refusal(error, verb, resource) from error
        except (httpx2.HTTPError, httpx2.InvalidURL, OSError) as error:
            raise KubernetesError(f"{server} can't be reached ({reason_of(error)})") from error
        except msgspec.DecodeError as error:
            raise KubernetesError(f"{server} sends no usable JSON ({error}): is it another program?") from error


class _ReportingTransport(httpx2.AsyncHTTPTransport):
    def __init__(self, context: ssl.SSLContext, accepted: Callable[[], None]) -> None:
        super().__init__(verify=context)
        self._accepted = accepted

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        response = await super().handle_async_request(request)
        if response.is_success:
            self._accepted()
        return response


def _refusal(error: ApiError, verb: str, resource: Resource) -> KubernetesError:
    """Return the error for a response whose status is not a success."""
    status = error.response.status_code
    reason = (error.status.message or "")[:_MAX_REASON_CHARACTERS]
    fixes = {
        401: ": does the pod's ServiceAccount still exist?",
        403: f": bind the ServiceAccount to {resource.rule(verb)}",
    }
    return {404: _NotFound, 409: Conflict}.get(status, KubernetesError)(
        f"the API server responds to {error.request.method} of {resource} with HTTP {status} ({reason})"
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


ASYNC_CLIENT_ERRORS = (httpx2.HTTPError, OSError, KubernetesError)


def http_status_of(error: Exception) -> int | None:
    return error.status.code if isinstance(error, ApiError) else None


def summary_of(error: Exception) -> str:
    return str(error).partition("\n")[0] or type(error).__name__
