"""Options, requests, errors and exit codes of the commands that send requests to a running node."""

import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import TypeVar

import click
import msgspec
import requests

from app.admin.documents import LEFT_OUT, Document, Failure, NodeList
from app.config.config import OPTIONS
from app.net.address import host_port
from app.net.http_client import NoResponse, body_of, reason_of
from app.plugin.kubectl import KubectlError
from app.plugin.kubernetes_objects import KubernetesNode
from app.plugin.node_states import with_kubernetes
from app.plugin.outcome import Exit
from app.plugin.terminal import printable
from app.plugin.tunnel import Tunnel

# A cluster of 5,000 members fills about 1 MB.
_MAX_DOCUMENT_BYTES = 32 * 1024 * 1024
_WAIT_SHARE = 0.4  # the node waits for its peers for this part of `--timeout`
_MAX_PEER_WAIT_S = 30  # the API allows no longer wait
_CONNECT_TIMEOUT_S = 1.0  # to find out whether a program listens at an address
#: Time for the remover of the start-up taint, before a node counts as blocked.
_TAINT_CONFIRMATION_DELAY_S = 3.0

#: The metrics address of a mirror on this machine, unless it was changed.
_HERE = "127.0.0.1", OPTIONS["--metrics-addr"].default_value[1]

_D = TypeVar("_D", bound=Document)


class ApiError(click.ClickException):
    """A node did not respond, or its response is useless. The message says what to do."""

    exit_code = Exit.NO_ANSWER.value


class InvalidQuestion(ApiError):
    """The node has refused an argument of the command."""

    exit_code = Exit.USAGE.value


@contextmanager
def explained_errors(address: str, flag: str, fix: str = "") -> Iterator[None]:
    """Turn the errors of a request into an `ApiError`. `flag` is the option that gives the address."""
    try:
        yield
    except (OSError, NoResponse, ValueError) as error:  # the library `requests` raises OSErrors
        reason = reason_of(error)
        if reason.endswith("timed out"):  # a mirror that does not run would have refused the connection
            fix = "the mirror may be busy, or out of reach. Try again, or give a longer --timeout"
        fix = fix or f"is `rykte serve` running there? Give its address by {flag} as http://HOST:PORT"
        raise ApiError(f"no usable response from {address} ({reason}): {fix}") from error


class ApiClient:
    """Sends requests to a node. Methods raise `ApiError`.

    `address` is a URL or `host:port`. Without it, `find_tunnel` may return a way to a Kubernetes cluster. It is called
    once, when a node is needed. If it returns None, the node is this machine.
    """

    def __init__(
        self, address: str | None, timeout_s: float, find_tunnel: Callable[[], Tunnel | None] = lambda: None
    ) -> None:
        self.address, self.timeout_s, self._find_tunnel = address, timeout_s, find_tunnel

    @cached_property
    def tunnel(self) -> Tunnel | None:
        return None if self.address else self._find_tunnel()

    @property
    def is_any_node(self) -> bool:
        """Whether the user has chosen a cluster, but none of its nodes. The commands then show all nodes."""
        return self.tunnel is not None and self.tunnel.node is None

    @property
    def base(self) -> str:
        """The URL of the node's metrics port, without a slash at its end."""
        try:
            address = self.tunnel.url() if self.tunnel else self.address or host_port(*_HERE)
        except KubectlError as error:
            raise ApiError(str(error)) from error
        return (address if "://" in address else f"http://{address}").rstrip("/")

    def get(self, path: str, kind: type[_D], headers: Mapping[str, str] | None = None, **query: str | None) -> _D:
        """Return the response, which must be of this kind. Parameters that are None are not sent."""
        base, fix = self.base, "try again, or ask another mirror by --node" if self.tunnel else ""
        if not (self.tunnel or self.address):
            fix = "is `rykte serve` running here? Else give a mirror's address by --api, or a cluster by --context"
        with explained_errors(base, "--api", fix), requests.Session() as session:
            session.trust_env = False  # the environment's proxy may not reach this node
            with session.get(
                f"{base}{path}", params=query, headers=headers, timeout=self.timeout_s, stream=True
            ) as response:
                if left_out := response.headers.get(LEFT_OUT):
                    click.echo(f"Warning: the response is too large. Entries left out: {printable(left_out)}", err=True)
                return self._decode(response.status_code, b"".join(body_of(response, _MAX_DOCUMENT_BYTES)), kind)

    def collect(self, path: str, kind: type[_D], *, cluster: bool, **query: str | None) -> _D:
        """Return the response about this node, or about the cluster. The node waits for its peers less long than we."""
        wait = f"{min(self.timeout_s * _WAIT_SHARE, _MAX_PEER_WAIT_S):g}"
        return self.get(path, kind, None, scope="cluster" if cluster else None, wait=wait, **query)

    def all_nodes(self) -> NodeList:
        """Return the nodes of the cluster. With a kubeconfig, that includes those whose mirror does not run."""
        nodes = self.collect("/api/v1/nodes", NodeList, cluster=True)
        if self.tunnel is None:
            return nodes
        return with_kubernetes(nodes, self.tunnel.pods, self._machines(self.tunnel, nodes.now_at))

    def own_node(self) -> NodeList:
        """Return a list with only the node that is asked. With a kubeconfig, it also shows whether that is blocked."""
        nodes = self.collect("/api/v1/nodes", NodeList, cluster=False)
        machines = self._machines(self.tunnel, nodes.now_at) if self.tunnel else []
        return with_kubernetes(nodes, (), [each for each in machines if each.name == nodes.node])

    def _machines(self, tunnel: Tunnel, now_at: float) -> list[KubernetesNode]:
        machines = tunnel.nodes()
        # Kubernetes does not say when a taint was set. The update of a pool may have just put it on an old node.
        if any(each.overdue_taint(now_at) for each in machines):
            time.sleep(min(_TAINT_CONFIRMATION_DELAY_S, self.timeout_s))
            machines = tunnel.nodes()
        return machines

    def _decode(self, status: int, body: bytes, kind: type[_D]) -> _D:
        if status == 401:
            raise ApiError(
                f"{self.base} requires a credential. For --nodes, give the mirrors' key file by --key-file, and"
                " compare the clocks. For --api, give the metrics port"
            )
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
            if status != 200:
                text = printable(msgspec.json.decode(body, type=Failure).error)
                raise InvalidQuestion(text) if status == 400 else ApiError(text)
            document = msgspec.json.decode(body, type=dict)
            try:
                return msgspec.convert(document, kind)
            except msgspec.ValidationError as error:
                raise ApiError(
                    f"the node's response can't be read ({printable(error)}): is it of another version than this"
                    " command (rykte --version)?"
                ) from error
        raise ApiError(
            f"{self.base} gives no status of Rykte (HTTP {status}): is --api the metrics address of a node, by"
            f" default port {OPTIONS['--metrics-addr'].default_value[1]}?"
        )


def is_listening(address: tuple[str, int]) -> bool:
    with suppress(OSError), socket.create_connection(address, _CONNECT_TIMEOUT_S):
        return True
    return False
