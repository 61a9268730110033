"""A client for the parts of containerd's gRPC API that this program needs.

This is the only module that imports gRPC, and it converts gRPC errors into `StoreError`s. Calls block their greenlet,
not the process. Methods are called by path, so only the messages in `proto/containerd.proto` are generated, and one
client works with containerd 1.7 to 2.x.

Any client of containerd can set names, media types and labels. An invalid value affects only its image or blob.

Only `link`, `adopt`, `save_confirmation`, `collect_garbage`, `try_resolve` and the pulls change something in
containerd. Two calls do harm, so no method can make them: `Content/Update` without a field mask removes all labels, and
with them an image's config and snapshots. `Images/Update` without a target crashes containerd.
"""

import errno
import json
import secrets
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from math import inf
from pathlib import Path
from typing import Any, TypeVar

import gevent
import grpc
import grpc._common
import grpc.experimental.gevent
from gevent import socket
from gevent.lock import BoundedSemaphore
from gevent.queue import Queue
from google.protobuf.any_pb2 import Any as Packed
from google.protobuf.empty_pb2 import Empty
from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from google.protobuf.wrappers_pb2 import BoolValue, StringValue

from app.content.containerd import containerd_pb2 as pb
from app.content.containerd.records import (
    CONFIRMED_LABEL,
    DROPPED_LABEL,
    MIRROR_LINK_LABEL,
    SNAPSHOTTER,
    is_image_id,
    is_workload,
    seconds,
    to_content,
    to_digests,
    to_image,
    to_links,
    to_remote_snapshotter,
)
from app.content.containerd.records import Links as Links
from app.content.values import (
    ContentInfo,
    Image,
    NotFound,
    PullSecret,
    Sandbox,
    StoreError,
    StoreUnavailable,
)
from app.oci.key import Digest

# While gRPC waits for a stream, it wakes up at this interval, only so that Python can handle signals. By default, that
# wakes the process ten times a second, more often than everything else together on an idle node.
_SIGNAL_INTERVAL_S = 30.0
_GRPC_TIMEOUT_S = 5.0
_GRPC_LIST_TIMEOUT_S = 60.0
# Each waiting call takes one of the ten threads of gevent's pool, which the verifier and DNS look-ups need too.
_PARALLEL_CALLS = 8
_OPTIONS = [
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
_SERVICES = "/containerd.services."
_COMMIT = 2  # of containerd's WriteAction
_PULL_IMAGE = "/runtime.v1.ImageService/PullImage"
_LEASE = "rykte-collect-garbage"
_CHECK_LEASE = "rykte-check-"
_EXPIRY_LABEL = "containerd.io/gc.expire"
_CREDENTIALS, _REFRESH = 1, 2  # of containerd's AuthType
_Metadata = tuple[tuple[str, str], ...]
Reply = TypeVar("Reply", bound=Message)


class NotServed(StoreUnavailable):
    """This containerd does not have the service, for example because its plugin is not loaded."""


def prepare_grpc() -> None:
    """Make gRPC wait in gevent's hub. Call it after `monkey.patch_all()` and before the first call."""
    assert hasattr(grpc._common, "MAXIMUM_WAIT_TIMEOUT"), (
        "this grpcio has renamed its wait interval: look at grpc/_common.py"
    )
    if grpc._common.MAXIMUM_WAIT_TIMEOUT != _SIGNAL_INTERVAL_S:
        grpc.experimental.gevent.init_gevent()
        grpc._common.MAXIMUM_WAIT_TIMEOUT = _SIGNAL_INTERVAL_S


class ContainerdApi:
    """A connection to one containerd, for one of its namespaces.

    It connects at the first call, which must come after the process has forked, and reconnects automatically.
    """

    def __init__(self, socket_path: Path, namespace: str) -> None:
        self.namespace = namespace
        self._socket_path = socket_path
        self._metadata = (("containerd-namespace", namespace),)
        self._calls = BoundedSemaphore(_PARALLEL_CALLS)

    @cached_property
    def _channel(self) -> grpc.Channel:
        return grpc.insecure_channel(f"unix://{self._socket_path.absolute()}", options=_OPTIONS)

    def close(self) -> None:
        """Close the connection. Running calls end; a later call connects again."""
        if (channel := self.__dict__.pop("_channel", None)) is not None:
            channel.close()

    def version(self, timeout_s: float) -> str:
        """Wait for containerd and return its version. Raises `StoreUnavailable` with the reason after `timeout_s`."""
        self._check_socket()
        return self._call("version.v1.Version/Version", Empty(), StringValue, timeout_s, wait=True).value

    def started_at(self) -> float:
        """Return when containerd created its socket, in seconds since the epoch. If there is none, return infinity."""
        try:
            return self._socket_path.stat().st_mtime
        except OSError:
            return inf

    def namespaces(self) -> list[str]:
        reply = self._call("namespaces.v1.Namespaces/List", Empty(), pb.ListNamespacesResponse)
        return [namespace.value for namespace in reply.namespaces]

    def content_root(self) -> Path | None:
        """Return the directory where containerd stores blobs, as containerd sees it."""
        root = self.exports("io.containerd.content.v1").get("root")
        return Path(root) if root else None

    def exports(self, plugin_type: str) -> Mapping[str, str]:
        """Return the settings that containerd's plugins of this type report."""
        return {name: value for plugin in self._plugins(plugin_type) for name, value in plugin.exports.items()}

    def remote_snapshotter(self) -> str | None:
        """Return a snapshotter of the CRI plugin that may download layers itself, such as `soci` or `stargz`.

        Raises `NotServed` if the plugin is not loaded.
        """
        reply = self._call("/runtime.v1.ImageService/ImageFsInfo", Empty(), pb.CriFilesystemsResponse)
        return to_remote_snapshotter(reply, self._plugins(SNAPSHOTTER))

    def images(self) -> list[Image]:
        """Return all images with a valid target, except for the names that CRI gives to image ids (`sha256:…`)."""
        reply = self._call("images.v1.Images/List", Empty(), pb.ListImagesResponse, _GRPC_LIST_TIMEOUT_S)
        images = map(to_image, reply.images)
        return [image for image in images if image is not None and not is_image_id(image.name)]

    def image(self, name: str) -> Image:
        """Return one image. Raises `NotFound`, also if its target is invalid."""
        reply = self._call("images.v1.Images/Get", StringValue(value=name), pb.ListImagesResponse)
        if (image := to_image(reply.images[0])) is None:
            raise NotFound(f"containerd: the target of {name} has an invalid digest")
        return image

    def contents(self, is_wanted: Callable[[Digest], bool] = lambda _digest: True) -> dict[Digest, ContentInfo]:
        """Return the wanted blobs of the namespace, except for those with an unknown digest algorithm."""
        found = {}
        for reply in self._stream("content.v1.Content/List", Empty(), pb.ListContentResponse):
            for info in reply.info:
                if (digest := Digest.parse_or_none(info.digest)) is not None and is_wanted(digest):
                    found[digest] = to_content(info)
        return found

    def content(self, digest: Digest) -> ContentInfo:
        """Return what containerd knows of a blob. Raises `NotFound`, also if only another namespace has it."""
        return to_content(self._info(digest))

    def links(self, manifest: Digest) -> Links:
        """Return what the labels of a manifest link to. Raises `NotFound`."""
        return to_links(self._info(manifest))

    def link(
        self,
        manifest: Digest,
        *,
        keep: Collection[Digest] = (),
        drop: Collection[Digest] = (),
        forget: Collection[Digest] = (),
    ) -> None:
        """Link a manifest to layers, mark layers as dropped, or remove both kinds of labels. Raises `NotFound`."""
        kinds = {MIRROR_LINK_LABEL: keep, DROPPED_LABEL: drop}
        # containerd removes the labels that only the mask names.
        mask = FieldMask(paths=[f"labels.{kind}{layer.hex}" for kind in kinds for layer in (*keep, *drop, *forget)])
        if not mask.paths:
            return  # an empty mask would mean all labels
        labels = [pb.Label(key=kind + each.hex, value=str(each)) for kind, layers in kinds.items() for each in layers]
        request = pb.UpdateContentRequest(info=pb.Info(digest=str(manifest), labels=labels), update_mask=mask)
        self._call("content.v1.Content/Update", request, Empty)

    def adopt(self, digest: Digest, size: int) -> None:
        """Give this namespace a record of a blob whose file exists, as a pull does. It writes no byte of content.

        Does nothing if containerd refuses that, as with `content_sharing_policy = "isolated"`.
        """
        ref = f"rykte-adopt-{digest.hex}"
        request = pb.WriteContentRequest(action=_COMMIT, ref=ref, total=size, expected=str(digest), offset=size)
        try:
            list(self._stream("content.v1.Content/Write", request, Empty))  # the request is a stream of one message
        except StoreError:
            with suppress(NotFound):
                self._call("content.v1.Content/Abort", StringValue(value=ref), Empty)

    def save_confirmation(self, manifest: Digest, fingerprint: int, at: float) -> None:
        """Set an entry of the manifest's `ContentInfo.confirmations`. Raises `NotFound`."""
        name = f"{CONFIRMED_LABEL}{fingerprint:016x}"
        info = pb.Info(digest=str(manifest), labels=[pb.Label(key=name, value=f"{at:.3f}")])
        request = pb.UpdateContentRequest(info=info, update_mask=FieldMask(paths=[f"labels.{name}"]))
        self._call("content.v1.Content/Update", request, Empty)

    def leases(self) -> dict[str, float]:
        """See `ContentStore.leases`. Those from before containerd's start were left by a crash."""
        request = pb.Filters(filters=[f'labels."{_EXPIRY_LABEL}"'])
        reply = self._call("leases.v1.Leases/List", request, pb.ListLeasesResponse)
        started_at = self.started_at()
        if inf > started_at > time.time():  # the clock was set back since, so every new lease would look older
            started_at = -inf
        of_pulls = (each for each in reply.leases if not each.id.startswith(_CHECK_LEASE))
        return {each.id: at for each in of_pulls if (at := seconds(each.created_at)) >= started_at}

    def leased(self, lease: str) -> set[Digest]:
        """See `ContentStore.leased`."""
        reply = self._call("leases.v1.Leases/ListResources", StringValue(value=lease), pb.ListResourcesResponse)
        return to_digests(each.value for each in reply.resources)

    def ingests(self, pattern: str) -> set[Digest]:
        """Return the digests of the unfinished downloads whose ref, such as `layer-DIGEST`, has this pattern."""
        request = pb.Filters(filters=[f'ref~="{pattern}"'])
        reply = self._call("content.v1.Content/ListStatuses", request, pb.ListStatusesResponse)
        return to_digests(each.ref for each in reply.statuses)

    def collect_garbage(self) -> None:
        """Run containerd's garbage collector, and wait for it. Only the deletion of something can start it."""
        with suppress(StoreUnavailable):  # the lease exists if an earlier call was interrupted
            self._call("leases.v1.Leases/Create", pb.Lease(id=_LEASE), Empty)
        self._call("leases.v1.Leases/Delete", pb.DeleteLeaseRequest(id=_LEASE, sync=True), Empty, _GRPC_LIST_TIMEOUT_S)

    def read(self, digest: Digest, count: int, offset: int) -> bytes:
        """Return exactly `count` bytes. The range must be within the blob. Raises `NotFound`."""
        request = pb.ReadContentRequest(digest=str(digest), offset=offset, size=count)
        replies = self._stream("content.v1.Content/Read", request, pb.ReadContentResponse)
        return b"".join(reply.data for reply in replies)

    @contextmanager
    def changed_images(self) -> Iterator[Iterator[str]]:
        """Subscribe to the names of images that are created, changed or deleted.

        The iterator raises `StoreUnavailable` when the stream ends. containerd does not repeat old events, and does not
        say when the subscription begins. So list all images after subscribing.
        """
        request = pb.Filters(filters=['topic~="^/images/"'])
        call = self._channel.unary_stream(
            _SERVICES + "events.v1.Events/Subscribe",
            request_serializer=pb.Filters.SerializeToString,
            response_deserializer=pb.Envelope.FromString,
        )(request, metadata=self._metadata)
        try:
            yield self._names(call)
        finally:
            call.cancel()

    def configuration(self) -> dict[str, Any]:
        """Return the CRI plugin's active configuration. It includes the registry settings in 1.x, but not in 2.x.

        Returns an empty dictionary if containerd does not report it. Raises `NotServed` if the plugin is not loaded.
        """
        request = BoolValue(value=True)  # ask for a verbose response
        reply = self._call("/runtime.v1.RuntimeService/Status", request, pb.CriStatusResponse)
        try:
            document = json.loads(reply.info.get("config", "{}"))
        except (ValueError, RecursionError):
            return {}
        return document if isinstance(document, dict) else {}

    def sandboxes(self) -> list[Sandbox]:
        """Return the node's pods, also those that have ended. Raises `NotServed` if the CRI plugin is not loaded."""
        pods = self._call("/runtime.v1.RuntimeService/ListPodSandbox", Empty(), pb.CriSandboxesResponse).items
        listed = self._call("/runtime.v1.RuntimeService/ListContainers", Empty(), pb.CriContainersResponse)
        images: dict[str, list[str]] = {}
        for container in listed.containers:
            images.setdefault(container.pod_sandbox_id, []).append(container.image_ref)
        return [
            Sandbox(pod.created_at / 1e9, is_workload(pod), frozenset(to_digests(images.get(pod.id, ()))))
            for pod in pods
        ]

    def pull(self, name: str, timeout_s: float) -> None:
        """Pull an image as the kubelet does, over CRI."""
        request = pb.CriPullRequest(image=StringValue(value=name))
        self._call(_PULL_IMAGE, request, Empty, timeout_s)

    def try_pull(self, name: str, timeout_s: float, secret: PullSecret | None) -> str:
        """Like `pull`, but return containerd's error, or "". Raises `StoreUnavailable` if it does not try the pull.

        Without `secret`, the pull has no credential, not even one of containerd's configuration.
        """
        request = pb.CriPullRequest(image=StringValue(value=name), auth=_to_auth(secret))
        return self._error_of(_PULL_IMAGE, request, timeout_s, self._metadata)

    def try_resolve(self, name: str, timeout_s: float, secret: PullSecret | None, host_dir: str) -> str:
        """Let the transfer service resolve a name with the hosts.toml files in `host_dir`, and return its error.

        It asks to unpack a platform that does not exist, so it fails before the first download, and waits for no slot.
        Raises `StoreUnavailable` if containerd does not try it, or no longer responds afterwards.
        """
        if self.version(_GRPC_TIMEOUT_S).lstrip("v").startswith("1."):
            raise NotServed(
                "the transfers of containerd 1.x ignore hosts.toml, and have another HTTP client than pulls"
            )
        # A lease would create a misspelled namespace, and the doctor could then no longer report it.
        if (found := self.namespaces()) and self.namespace not in found:
            raise NotServed(f"containerd has no namespace {self.namespace}")
        nothing = pb.UnpackConfiguration(platform=pb.Platform(os="none", architecture="none"), snapshotter="none")
        with self._check_lease(timeout_s) as metadata, self._auth_stream(secret, metadata, timeout_s) as stream:
            resolver = pb.RegistryResolver(auth_stream=stream, host_dir=host_dir)
            request = pb.TransferRequest(
                source=_pack("types.transfer.OCIRegistry", pb.OCIRegistry(reference=name, resolver=resolver)),
                destination=_pack("types.transfer.ImageStore", pb.ImageStore(unpacks=[nothing])),
            )
            return self._error_of(_SERVICES + "transfer.v1.Transfer/Transfer", request, timeout_s, metadata)

    @contextmanager
    def _check_lease(self, timeout_s: float) -> Iterator[_Metadata]:
        """Yield the metadata for calls under a new lease. Without one, containerd would never free a stream."""
        name = _CHECK_LEASE + secrets.token_hex(8)
        expiry = Timestamp(seconds=int(time.time() + timeout_s + _GRPC_LIST_TIMEOUT_S))  # in case the mirror is killed
        label = pb.Label(key=_EXPIRY_LABEL, value=expiry.ToJsonString())
        try:
            self._call("leases.v1.Leases/Create", pb.Lease(id=name, labels=[label]), Empty)
            yield (*self._metadata, ("containerd-lease", name))
        finally:
            with suppress(NotFound):
                self._call("leases.v1.Leases/Delete", pb.DeleteLeaseRequest(id=name), Empty)

    @contextmanager
    def _auth_stream(self, secret: PullSecret | None, metadata: _Metadata, timeout_s: float) -> Iterator[str]:
        """Yield the name of a stream on which containerd gets this secret whenever it asks, or "" if there is none."""
        if secret is None:  # an empty one is sent, so that the error says that the pod has no credentials
            yield ""
            return
        name = f"rykte-{secrets.token_hex(16)}"
        outgoing: Queue[Packed | None] = Queue()
        outgoing.put(_pack("services.streaming.v1.StreamInit", StringValue(value=name)))
        with self._translated():
            stream: Any = self._channel.stream_stream(
                _SERVICES + "streaming.v1.Streaming/Stream", Packed.SerializeToString, Packed.FromString
            )(iter(outgoing.get, None), timeout=timeout_s + _GRPC_TIMEOUT_S, metadata=metadata)
            try:
                next(stream, None)  # containerd confirms that it knows the stream
                gevent.spawn(_send_secret, secret, stream, outgoing)  # it ends with the stream
                yield name
            finally:
                outgoing.put(None)
                stream.cancel()

    def _error_of(self, method: str, request: Message, timeout_s: float, metadata: _Metadata) -> str:
        """Return the error of a call, or "". Any number of these may wait at once: as futures, they share a thread."""
        with self._translated():
            call = self._channel.unary_unary(
                method, request_serializer=type(request).SerializeToString, response_deserializer=Empty.FromString
            ).future(request, timeout=timeout_s, metadata=metadata)
            try:
                call.result()
            except grpc.RpcError as failure:
                # The call is its own exception. Its traceback would keep this frame, and so the secret, in a cycle.
                failure.__traceback__ = None
                if call.code().name in ("UNAVAILABLE", "CANCELLED", "UNIMPLEMENTED"):
                    raise
                # containerd's own timeouts have this code too, but name another cause. For ours, use Go's words.
                names_cause = "failed to resolve" in call.details() and "deadline exceeded" not in call.details()
                is_ours = call.code().name == "DEADLINE_EXCEEDED" and not names_cause
                return "context deadline exceeded" if is_ours else call.details()
            finally:
                call.cancel()
        return ""

    def _plugins(self, plugin_type: str) -> Sequence[pb.Plugin]:
        request = pb.Filters(filters=[f"type=={plugin_type}"])
        return self._call("introspection.v1.Introspection/Plugins", request, pb.PluginsResponse).plugins

    def _info(self, digest: Digest) -> pb.Info:
        return self._call("content.v1.Content/Info", StringValue(value=str(digest)), pb.ListContentResponse).info[0]

    def _names(self, envelopes: Iterator[pb.Envelope]) -> Iterator[str]:
        with self._translated():
            for envelope in envelopes:
                name = StringValue.FromString(envelope.event.value).value
                if envelope.namespace == self.namespace and not is_image_id(name):
                    yield name
        raise StoreUnavailable(f"containerd at {self._socket_path} ended the event stream")

    def _call(
        self,
        method: str,
        request: Message,
        reply: type[Reply],
        timeout_s: float = _GRPC_TIMEOUT_S,
        *,
        wait: bool = False,
    ) -> Reply:
        """Call a method of containerd's API, or of another API if `method` has a leading slash. Raises `StoreError`."""
        call = self._channel.unary_unary(
            method if method.startswith("/") else _SERVICES + method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply.FromString,
        )
        with self._calls, self._translated():
            return call(request, timeout=timeout_s, metadata=self._metadata, wait_for_ready=wait)

    def _stream(self, method: str, request: Message, reply: type[Reply]) -> Iterator[Reply]:
        call = self._channel.unary_stream(
            _SERVICES + method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply.FromString,
        )
        with self._calls, self._translated():
            yield from call(request, timeout=_GRPC_LIST_TIMEOUT_S, metadata=self._metadata)

    @contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except grpc.RpcError as error:
            code = error.code() if isinstance(error, grpc.Call) else grpc.StatusCode.UNKNOWN
            details = error.details() if isinstance(error, grpc.Call) else str(error)
            if code is grpc.StatusCode.NOT_FOUND:
                raise NotFound(f"containerd: {details}") from error
            if code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED):
                raise StoreUnavailable(
                    f"containerd at {self._socket_path} does not answer: {details} (is it running?)"
                ) from error
            kind = NotServed if code is grpc.StatusCode.UNIMPLEMENTED else StoreUnavailable
            raise kind(
                f"containerd at {self._socket_path} refuses, namespace {self.namespace!r}: {code.name} {details}"
            ) from error
        except (ValueError, grpc.FutureCancelledError) as error:  # the channel was closed during the call
            raise StoreUnavailable(f"the connection to containerd at {self._socket_path} is closed") from error

    def _check_socket(self) -> None:
        """Raise `StoreUnavailable` with the reason if the socket can't be reached. gRPC does not report the reason."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_GRPC_TIMEOUT_S)
            try:
                connection.connect(str(self._socket_path))
            except OSError as error:
                problem = _SOCKET_PROBLEMS.get(error.errno or 0, f"can't be reached: {error}")
                raise StoreUnavailable(f"containerd's socket {self._socket_path} {problem}") from error


def _to_auth(secret: PullSecret | None) -> pb.CriAuth | None:
    if secret is None:
        return pb.CriAuth()
    if secret.is_empty:
        return None
    return pb.CriAuth(username=secret.username, password=secret.password, identity_token=secret.identity_token)


def _pack(kind: str, message: Message) -> Packed:
    return Packed(type_url=f"containerd.{kind}", value=message.SerializeToString())


def _send_secret(secret: PullSecret, requests: Iterable[Packed], responses: "Queue[Packed | None]") -> None:
    login = pb.AuthResponse(auth_type=_CREDENTIALS, username=secret.username, secret=secret.password)
    if secret.identity_token:
        login = pb.AuthResponse(auth_type=_REFRESH, secret=secret.identity_token)
    try:
        for _ in requests:
            responses.put(_pack("types.transfer.AuthResponse", login))
    except grpc.RpcError as end:
        end.__traceback__ = None  # see `_error_of`
