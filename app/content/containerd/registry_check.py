"""Tests a registry from containerd's side, by letting containerd begin a pull. The result is containerd's error text.

`app/outages` judges from that text whether the registry is reachable. There are two ways:

- `check_by_pull` pulls over *CRI*, the API that the kubelet uses.
- `check_by_transfer` uses a *transfer*, containerd's own kind of pull, for which we can choose the hosts.toml files.

A transfer takes four steps:

1. We create a *lease*, the owner of temporary things in containerd. Without one, the next step's stream is never freed.
2. We open an *auth stream*, on which containerd asks for the secret if the registry wants one.
3. We request the transfer, in a way that makes it fail right after it has resolved the image's name.
4. We close the stream, and delete the lease.

In both ways, `secret` is the credential of a pod. It may be empty, or None for an anonymous check.
"""

import secrets
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import gevent
import grpc
import grpc._common
import grpc.experimental.gevent
from gevent.queue import Queue
from google.protobuf.any_pb2 import Any as Packed
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from google.protobuf.wrappers_pb2 import StringValue

from app.content.containerd import containerd_pb2 as pb
from app.content.containerd.connection import (
    CALL_TIMEOUT_S,
    LONG_CALL_TIMEOUT_S,
    SERVICE_PREFIX,
    ContainerdConnection,
    Metadata,
)
from app.content.containerd.records import EXPIRY_LABEL
from app.content.values import STOP_AT_LOGIN, NotFound, PullSecret

PULL_IMAGE = "/runtime.v1.ImageService/PullImage"
#: The names of the checks' leases begin with this.
CHECK_LEASE_PREFIX = "rykte-check-"

#: These codes say that containerd is gone or lacks the service, so the error says nothing about the registry.
_CODES_WITHOUT_RESULT = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.UNIMPLEMENTED)

# Values of containerd's enum `AuthType`.
_AUTH_TYPE_CREDENTIALS = 1
_AUTH_TYPE_REFRESH = 2


# -- by a pull ----------------------------------------------------------------


def check_by_pull(connection: ContainerdConnection, name: str, timeout_s: float, secret: PullSecret | None) -> str:
    """Pull an image, and return containerd's error, or "". Raises `StoreUnavailable` if containerd does not try it."""
    request = pb.CriPullRequest(image=StringValue(value=name), auth=_to_auth(secret))
    return _call_for_error(connection, PULL_IMAGE, request, timeout_s, connection.metadata)


def _to_auth(secret: PullSecret | None) -> pb.CriAuth | None:
    """Return the `auth` field of a pull. Without the field, containerd uses the credentials of its configuration."""
    # An anonymous check must not use those, so it sends the field, with nothing in it.
    if secret is None:
        return pb.CriAuth()

    # For a pod without a secret, the kubelet leaves the field out, and so do we.
    if secret.is_empty:
        return None

    return pb.CriAuth(username=secret.username, password=secret.password, identity_token=secret.identity_token)


# -- by a transfer ------------------------------------------------------------


def check_by_transfer(
    connection: ContainerdConnection, name: str, timeout_s: float, secret: PullSecret | None, host_dir: str
) -> str:
    """Resolve a name with the hosts.toml files in `host_dir`, and return the error, which tells how far it got."""
    # We ask to unpack a platform that does not exist. The transfer then fails before its first download, so it need
    # not wait until the downloads of other pulls leave room for it.
    no_platform = pb.Platform(os="none", architecture="none")
    destination = pb.ImageStore(unpacks=[pb.UnpackConfiguration(platform=no_platform, snapshotter="none")])

    with (
        _temporary_lease(connection, timeout_s) as metadata,
        _auth_stream(connection, secret, metadata, timeout_s) as stream,
    ):
        resolver = pb.RegistryResolver(auth_stream=stream, host_dir=host_dir)
        request = pb.TransferRequest(
            source=_pack("types.transfer.OCIRegistry", pb.OCIRegistry(reference=name, resolver=resolver)),
            destination=_pack("types.transfer.ImageStore", destination),
        )
        return _call_for_error(
            connection, SERVICE_PREFIX + "transfer.v1.Transfer/Transfer", request, timeout_s, metadata
        )


@contextmanager
def _temporary_lease(connection: ContainerdConnection, timeout_s: float) -> Iterator[Metadata]:
    """Yield the headers for calls under a new lease, which is deleted afterwards."""
    name = CHECK_LEASE_PREFIX + secrets.token_hex(8)
    expiry = Timestamp(seconds=int(time.time() + timeout_s + LONG_CALL_TIMEOUT_S))  # in case we are killed
    label = pb.Label(key=EXPIRY_LABEL, value=expiry.ToJsonString())
    try:
        connection.call("leases.v1.Leases/Create", pb.Lease(id=name, labels=[label]), Empty)
        yield (*connection.metadata, ("containerd-lease", name))
    finally:
        with suppress(NotFound):
            connection.call("leases.v1.Leases/Delete", pb.DeleteLeaseRequest(id=name), Empty)


@contextmanager
def _auth_stream(
    connection: ContainerdConnection, secret: PullSecret | None, metadata: Metadata, timeout_s: float
) -> Iterator[str]:
    """Yield the name of a stream on which containerd gets this secret whenever it asks, or "" if there is none."""
    # Only an anonymous check has no stream. With an empty secret, containerd's error should say that the pod has none.
    if secret is None:
        yield ""
        return

    # gRPC sends what we put into this queue, until it gets None. The first message names the stream.
    name = f"rykte-{secrets.token_hex(16)}"
    outgoing: Queue[Packed | None] = Queue()
    outgoing.put(_pack("services.streaming.v1.StreamInit", StringValue(value=name)))

    with connection.translate_errors():
        open_stream = connection.channel.stream_stream(
            SERVICE_PREFIX + "streaming.v1.Streaming/Stream", Packed.SerializeToString, Packed.FromString
        )
        stream: Any = open_stream(iter(outgoing.get, None), timeout=timeout_s + CALL_TIMEOUT_S, metadata=metadata)
        try:
            next(stream, None)  # containerd confirms that it knows the stream
            gevent.spawn(_send_secret, secret, stream, outgoing)  # it ends with the stream
            yield name
        finally:
            outgoing.put(None)
            stream.cancel()


def _pack(kind: str, message: Message) -> Packed:
    """Wrap a message in protobuf's `Any`, under the name that containerd has for its type."""
    return Packed(type_url=f"containerd.{kind}", value=message.SerializeToString())


def _send_secret(secret: PullSecret, requests: Iterable[Packed], responses: Queue[Packed | None]) -> None:
    """Respond to each of containerd's requests on an auth stream with the secret, until the stream ends."""
    if secret.identity_token:
        login = pb.AuthResponse(auth_type=_AUTH_TYPE_REFRESH, secret=secret.identity_token)
    else:
        login = pb.AuthResponse(auth_type=_AUTH_TYPE_CREDENTIALS, username=secret.username, secret=secret.password)

    try:
        for _ in requests:
            if secret is STOP_AT_LOGIN:
                responses.put(None)  # ends the stream, and with it the transfer
                return
            responses.put(_pack("types.transfer.AuthResponse", login))
    except grpc.RpcError as end:
        end.__traceback__ = None  # see `_call_for_error`


# -- the result ---------------------------------------------------------------


def _call_for_error(
    connection: ContainerdConnection, method: str, request: Message, timeout_s: float, metadata: Metadata
) -> str:
    """Return the error of a pull or transfer, or "". Raises `StoreUnavailable` if containerd itself fails."""
    with connection.translate_errors():
        stub = connection.channel.unary_unary(
            method, request_serializer=type(request).SerializeToString, response_deserializer=Empty.FromString
        )
        # A pull can wait for long, and an ordinary call would take a thread meanwhile. All futures share one.
        call = stub.future(request, timeout=timeout_s, metadata=metadata)
        try:
            call.result()
        except grpc.RpcError as failure:
            # The call is its own exception. Its traceback would keep this frame, and so the secret, in a cycle.
            failure.__traceback__ = None
            if call.code() in _CODES_WITHOUT_RESULT:
                raise
            return _error_text(call.code(), call.details())
        finally:
            call.cancel()
    return ""


def _error_text(code: grpc.StatusCode, details: str) -> str:
    """Return the error of a failed pull, with one fixed text for our own timeout.

    A timeout of containerd proves that the registry is silent, which ours does not. Both have the same code, so we tell
    them apart by their texts:

    | Text | Whose timeout |
    | --- | --- |
    | failed to resolve: i/o timeout | containerd's |
    | failed to resolve: context deadline exceeded | Ours, reported by containerd |
    | Deadline Exceeded | Ours, reported by gRPC |
    """
    if code is not grpc.StatusCode.DEADLINE_EXCEEDED:
        return details

    is_containerds_timeout = "failed to resolve" in details and "deadline exceeded" not in details
    if is_containerds_timeout:
        return details
    return "context deadline exceeded"  # `OWN_TIMEOUT` in app/outages/error_texts.py
