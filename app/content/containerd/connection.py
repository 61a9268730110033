"""The gRPC connection to containerd's socket: how a call is made, and what its errors mean. api.py has the calls.

A call blocks its greenlet, not the process. gRPC's errors become `StoreError`s, with a text for the operator.

We call methods by their paths, and not through generated clients. So only the messages in `proto/containerd.proto` are
generated, and the same code works with containerd 1.7 to 2.x.
"""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import TypeVar

import grpc
import grpc._common
import grpc.experimental.gevent
from gevent import socket
from gevent.lock import BoundedSemaphore
from google.protobuf.message import Message

from app.content.values import NotFound, StoreError, StoreUnavailable

#: While gRPC waits for a stream, it wakes up at this interval, only so that Python can handle signals. By default, that
#: wakes the process ten times a second, more often than everything else together on an idle node.
_SIGNAL_INTERVAL_S = 30.0
CALL_TIMEOUT_S = 5.0
LONG_CALL_TIMEOUT_S = 60.0
#: Each waiting call takes one of the ten threads of gevent's pool, which hashing and DNS look-ups need too.
_MAX_PARALLEL_CALLS = 8
_CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", 64 << 20),  # the list of 20,000 images is one message of more than 4 MiB
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.min_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 2_000),
    ("grpc.enable_retries", 0),
]
_SOCKET_PROBLEMS = {
    errno.ENOENT: "does not exist: is containerd running, is --containerd-socket right?",
    errno.EACCES: "may not be opened: run as a user who may read and write it",
    errno.ECONNREFUSED: "has no listener: is containerd running?",
}

#: The paths of containerd's own methods begin with this.
SERVICE_PREFIX = "/containerd.services."

#: The headers of a gRPC call.
Metadata = tuple[tuple[str, str], ...]
Reply = TypeVar("Reply", bound=Message)


class NotServed(StoreUnavailable):
    """This containerd does not have the service, for example because its plugin is not loaded."""


def prepare_grpc() -> None:
    """Make gRPC wait in gevent's hub. Call it after `monkey.patch_all()` and before the first call."""
    assert hasattr(grpc._common, "MAXIMUM_WAIT_TIMEOUT"), (
        "this grpcio has renamed its wait interval: look at grpc/_common.py"
    )

    # If gRPC has our interval, this function has already run.
    if grpc._common.MAXIMUM_WAIT_TIMEOUT != _SIGNAL_INTERVAL_S:
        grpc.experimental.gevent.init_gevent()
        grpc._common.MAXIMUM_WAIT_TIMEOUT = _SIGNAL_INTERVAL_S


class ContainerdConnection:
    """Makes calls in one namespace of containerd.

    It connects at the first call, which must come after the process has forked, and reconnects automatically.
    """

    def __init__(self, socket_path: Path, namespace: str) -> None:
        self.socket_path = socket_path
        self.namespace = namespace
        self.metadata: Metadata = (("containerd-namespace", namespace),)
        self._call_slots = BoundedSemaphore(_MAX_PARALLEL_CALLS)

    @cached_property
    def channel(self) -> grpc.Channel:
        return grpc.insecure_channel(f"unix://{self.socket_path.absolute()}", options=_CHANNEL_OPTIONS)

    def close(self) -> None:
        """Close the connection. Running calls end; a later call connects again."""
        channel = self.__dict__.pop("channel", None)  # that is where `cached_property` keeps it
        if channel is not None:
            channel.close()

    def call(
        self,
        method: str,
        request: Message,
        reply_type: type[Reply],
        timeout_s: float = CALL_TIMEOUT_S,
        *,
        wait_for_ready: bool = False,
    ) -> Reply:
        """Call a method of containerd's API, or of another API if `method` has a leading slash. Raises `StoreError`."""
        call = self.channel.unary_unary(
            method if method.startswith("/") else SERVICE_PREFIX + method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply_type.FromString,
        )
        with self._call_slots, self.translate_errors():
            return call(request, timeout=timeout_s, metadata=self.metadata, wait_for_ready=wait_for_ready)

    def call_streaming(self, method: str, request: Message, reply_type: type[Reply]) -> Iterator[Reply]:
        """Call a method of containerd's API that sends a stream of replies. Raises `StoreError`."""
        call = self.channel.unary_stream(
            SERVICE_PREFIX + method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply_type.FromString,
        )
        with self._call_slots, self.translate_errors():
            yield from call(request, timeout=LONG_CALL_TIMEOUT_S, metadata=self.metadata)

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Turn gRPC's errors into `StoreError`s. Code that uses `channel` itself must run within this."""
        try:
            yield
        except grpc.RpcError as error:
            if isinstance(error, grpc.Call):
                raise self._to_store_error(error.code(), error.details()) from error
            raise self._to_store_error(grpc.StatusCode.UNKNOWN, str(error)) from error
        except (ValueError, grpc.FutureCancelledError) as error:  # the channel was closed during the call
            raise StoreUnavailable(f"the connection to containerd at {self.socket_path} is closed") from error

    def _to_store_error(self, code: grpc.StatusCode, details: str) -> StoreError:
        if code is grpc.StatusCode.NOT_FOUND:
            return NotFound(f"containerd: {details}")
        if code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED):
            return StoreUnavailable(f"containerd at {self.socket_path} does not answer: {details} (is it running?)")

        refusal = f"containerd at {self.socket_path} refuses, namespace {self.namespace!r}: {code.name} {details}"
        if code is grpc.StatusCode.UNIMPLEMENTED:
            return NotServed(refusal)
        return StoreUnavailable(refusal)

    def require_socket(self) -> None:
        """Raise `StoreUnavailable` with the reason if the socket can't be reached. gRPC does not report the reason."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(CALL_TIMEOUT_S)
            try:
                connection.connect(str(self.socket_path))
            except OSError as error:
                problem = _SOCKET_PROBLEMS.get(error.errno or 0, f"can't be reached: {error}")
                raise StoreUnavailable(f"containerd's socket {self.socket_path} {problem}") from error
