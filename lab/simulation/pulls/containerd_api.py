"""The gRPC API of the simulated containerd, as far as the mirror uses it.

The *mirror* is Rykte's process. It asks containerd which images and blobs the host has, and which pulls are running.
Its real client gets a `Channel` in place of a gRPC channel. Each call reads or changes the `Containerd` of the same
machine directly, so nothing is serialized, and a call takes no time.

The exception is a *registry check*: the mirror lets containerd begin a pull or a transfer that must fail, and learns
from the error what the registry has responded. A check sends real requests, so it runs in containerd's process.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any

import gevent
import grpc
from gevent.event import AsyncResult
from gevent.queue import Queue
from google.protobuf.any_pb2 import Any as Packed
from google.protobuf.wrappers_pb2 import StringValue

from app.content.containerd import containerd_pb2 as pb
from lab.simulation.pulls import registry
from lab.simulation.pulls.containerd import Containerd
from lab.simulation.pulls.ingest import NAMESPACE
from lab.simulation.pulls.kernel import LOOP
from lab.simulation.pulls.scenario import Secret
from lab.simulation.pulls.store import Lease, ModelStore, timestamp_now


class _RpcError(grpc.RpcError):
    """A failed call. As in gRPC, `code` and `details` are methods."""

    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        self.code = lambda: code
        self.details = lambda: details


grpc.Call.register(_RpcError)


@dataclass
class Channel:
    """Replaces `grpc.Channel`, which dictates the public methods. They run in the mirror's simulated process."""

    containerd: Containerd
    #: The open streams on which a transfer can ask for a pull secret, by their names.
    _streams: dict[str, _AuthStream] = field(default_factory=dict)

    def unary_unary(self, method: str, **_: object) -> Callable[..., Any]:
        """Return the function that calls a method, such as "/containerd.services.images.v1.Images/List"."""

        def call(request: Any, metadata: Sequence[tuple[str, str]] = (), **_: object) -> Any:
            # All images are in Kubernetes' namespace.
            if method.endswith("Images/List") and ("containerd-namespace", NAMESPACE) not in metadata:
                return pb.ListImagesResponse()
            return self._respond(method.rpartition(".")[2], request)

        # The mirror asks for a future only when it starts a check.
        call.future = self._start_check
        return call

    unary_stream = unary_unary

    def close(self) -> None:
        pass

    def stream_stream(self, *_: object) -> Callable[..., _AuthStream]:
        return lambda messages, **_: _AuthStream(messages, self._streams)

    def _prepare_check(self, request: pb.CriPullRequest | pb.TransferRequest) -> Callable[[], str]:
        """Get the check's secret. Return a function that runs the check, and returns its error."""
        if isinstance(request, pb.CriPullRequest):
            secret = _secret_of(request.auth.username, request.auth.password)
            return partial(self.containerd.checks.check_by_pull, request.image.value, secret)

        source = pb.OCIRegistry.FromString(request.source.value)
        stream = source.resolver.auth_stream
        secret = self._streams[stream].ask() if stream else Secret.NONE
        return partial(self.containerd.checks.check_by_transfer, source.reference, source.resolver.host_dir, secret)

    def _start_check(
        self, request: pb.CriPullRequest | pb.TransferRequest, timeout: float, **_: object
    ) -> SimpleNamespace:
        """Return the future of a pull or a transfer, which will fail.

        It runs in containerd's process. Otherwise a killed mirror would keep a pull's lease for ever.
        """
        containerd = self.containerd
        mirror_process = LOOP.process
        final_error = AsyncResult()
        check = self._prepare_check(request)

        def run() -> None:
            error = _RpcError(grpc.StatusCode.DEADLINE_EXCEEDED, "")  # unless the check ends in time
            with gevent.Timeout(timeout, exception=False):
                error = _RpcError(grpc.StatusCode.UNKNOWN, check())
            mirror_process.call_later(0.0, final_error.set, error)

        def result() -> None:
            raise final_error.get()

        def cancel() -> None:
            containerd.process.call_later(0.0, lambda: pull.kill(block=False))

        pull = containerd.process.spawn(run)
        return SimpleNamespace(
            result=result,
            code=lambda: final_error.get().code(),
            details=lambda: final_error.get().details(),
            cancel=cancel,
        )

    def _respond(self, method: str, request: Any) -> Any:
        """Return the response to a call, or raise `_RpcError`.

        Some types look wrong, because Rykte's short protobuf file reuses a message wherever the bytes are the same. A
        request with only a name is a `StringValue`, and the response with one image is a list of one.
        """
        host = self.containerd.host
        store = self.containerd.store
        match method:
            case "Version/Version":
                return StringValue(value=host.containerd)
            case "Namespaces/List":
                return pb.ListNamespacesResponse(namespaces=[StringValue(value=NAMESPACE)])
            case "Introspection/Plugins":
                return pb.PluginsResponse(plugins=[{"id": host.snapshotter}])
            case "ImageService/ImageFsInfo":
                directory = f"/var/lib/containerd/io.containerd.snapshotter.v1.{host.snapshotter}"
                return pb.CriFilesystemsResponse(image_filesystems=[{"fs_id": {"value": directory}}])

            case "Images/List":
                return pb.ListImagesResponse(images=store.images.values())
            case "Images/Get" if request.value in store.images:
                return pb.ListImagesResponse(images=[store.images[request.value]])
            case "Events/Subscribe":
                return _ImageEvents(store)

            case "Leases/Create":
                store.leases[request.id] = Lease(timestamp_now())
                return None
            case "Leases/Delete" if request.id in store.leases:
                del store.leases[request.id]
                return None
            case "Leases/List":
                leases = [{"id": name, "created_at": lease.created_at} for name, lease in store.leases.items()]
                return pb.ListLeasesResponse(leases=leases)
            case "Leases/ListResources" if request.value in store.leases:
                resources = store.leases[request.value].resources
                return pb.ListResourcesResponse(resources=[{"value": resource} for resource in resources])

            case "Content/List":
                return [pb.ListContentResponse(info=store.contents.values())]
            case "Content/ListStatuses":
                pattern = re.fullmatch('ref~="(.*)"', request.filters[0])[1]
                refs = [ref for ref in store.ingests if re.search(pattern, ref)]
                return pb.ListStatusesResponse(statuses=[{"ref": ref} for ref in refs])
            case "Content/Info" if request.value in store.contents:
                return pb.ListContentResponse(info=[store.contents[request.value]])
            case "Content/Update" if request.info.digest in store.contents:
                self._update_labels(request)
                return None

            # The cases above have not found what the request names.
            case "Content/Update":
                raise _RpcError(grpc.StatusCode.NOT_FOUND, request.info.digest)
            case "Images/Get" | "Content/Info" | "Leases/ListResources":
                raise _RpcError(grpc.StatusCode.NOT_FOUND, request.value)
        raise _RpcError(grpc.StatusCode.UNIMPLEMENTED, method)

    def _update_labels(self, request: Any) -> None:
        """Replace those labels of a blob that the request's mask names. An empty value deletes its label."""
        old = self.containerd.store.contents[request.info.digest]
        kept = [label for label in old.labels if f"labels.{label.key}" not in request.update_mask.paths]

        new = pb.Info(digest=old.digest, size=old.size, created_at=old.created_at)
        new.labels.extend([*kept, *(label for label in request.info.labels if label.value)])
        self.containerd.store.contents[old.digest] = new


def _secret_of(user: str, password: str) -> Secret:
    return Secret(password) if user == registry.USER else Secret.NONE


class _AuthStream:
    """The stream on which a transfer asks the mirror for its secret. It is in `streams` until it is cancelled."""

    def __init__(self, messages: Iterator[Packed], streams: dict[str, _AuthStream]) -> None:
        self._messages = messages
        self._streams = streams
        self._name = StringValue.FromString(next(messages).value).value
        self._to_mirror: Queue[Any] = Queue()
        self._to_mirror.put(Packed())  # confirms the stream
        streams[self._name] = self

    def ask(self) -> Secret:
        """Ask the mirror for the registry's secret, and wait for the response."""
        self._to_mirror.put(Packed(value=StringValue(value=registry.NAME).SerializeToString()))
        response = pb.AuthResponse.FromString(next(self._messages).value)
        return _secret_of(response.username, response.secret)

    def __iter__(self) -> Iterator[Packed]:
        return self

    def __next__(self) -> Packed:
        return next(self._to_mirror)

    def cancel(self) -> None:
        del self._streams[self._name]
        self._to_mirror.put(StopIteration)


class _ImageEvents:
    """The stream that tells the mirror the name of each image that containerd has stored or removed."""

    def __init__(self, store: ModelStore) -> None:
        self._names: Queue[str] = Queue()
        process = LOOP.process
        store.subscribers.append(lambda name: process.call_later(0.0, self._names.put, name))

    def __iter__(self) -> Iterator[pb.Envelope]:
        for name in self._names:
            yield pb.Envelope(namespace=NAMESPACE, event={"value": StringValue(value=name).SerializeToString()})

    def cancel(self) -> None:
        pass
