"""A client for the parts of containerd's gRPC API that this program needs.

The same socket has two APIs. containerd's own knows images, blobs (*content*) and *leases*, which keep blobs from its
garbage collector. *CRI* is the API that the kubelet uses. A plugin serves it, which may be missing.

This is the only module that imports gRPC, and it converts gRPC's errors into `StoreError`s. Calls block their greenlet,
not the process. Methods are called by path, so only the messages in `proto/containerd.proto` are generated, and one
client works with containerd 1.7 to 2.x. On the wire, a message has no name, so we use any type with the same fields: a
`StringValue` for a request with one text, or a list for a response with one image.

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
    SNAPSHOTTER_PLUGIN,
    Links,
    is_image_id,
    to_content,
    to_digests,
    to_image,
    to_links,
    to_remote_snapshotter,
    to_sandbox,
    to_seconds,
)
from app.content.values import ContentInfo, Image, NotFound, PullSecret, Sandbox, StoreError, StoreUnavailable
from app.oci.key import Digest

#: While gRPC waits for a stream, it wakes up at this interval, only so that Python can handle signals. By default, that
#: wakes the process ten times a second, more often than everything else together on an idle node.
_SIGNAL_INTERVAL_S = 30.0
_GRPC_TIMEOUT_S = 5.0
_GRPC_LIST_TIMEOUT_S = 60.0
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

_SERVICE_PREFIX = "/containerd.services."
_PULL_IMAGE = "/runtime.v1.ImageService/PullImage"

# Values of containerd's enums.
_WRITE_ACTION_COMMIT = 2
_AUTH_TYPE_CREDENTIALS = 1
_AUTH_TYPE_REFRESH = 2

# The names of our own leases, for `collect_garbage` and for `try_resolve`.
_COLLECTION_LEASE = "rykte-collect-garbage"
_CHECK_LEASE_PREFIX = "rykte-check-"
#: A lease with this label is temporary. Its value is the time at which containerd may delete it.
_EXPIRY_LABEL = "containerd.io/gc.expire"

#: The headers of a gRPC call.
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
        self._call_slots = BoundedSemaphore(_MAX_PARALLEL_CALLS)

    @cached_property
    def _channel(self) -> grpc.Channel:
        return grpc.insecure_channel(f"unix://{self._socket_path.absolute()}", options=_CHANNEL_OPTIONS)

    def close(self) -> None:
        """Close the connection. Running calls end; a later call connects again."""
        channel = self.__dict__.pop("_channel", None)  # that is where `cached_property` keeps it
        if channel is not None:
            channel.close()

    # -- containerd itself ----------------------------------------------------

    def version(self, timeout_s: float) -> str:
        """Wait for containerd and return its version. Raises `StoreUnavailable` with the reason after `timeout_s`."""
        self._require_socket()
        return self._call("version.v1.Version/Version", Empty(), StringValue, timeout_s, wait_for_ready=True).value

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
        return {name: value for plugin in self._list_plugins(plugin_type) for name, value in plugin.exports.items()}

    def _list_plugins(self, plugin_type: str) -> Sequence[pb.Plugin]:
        request = pb.Filters(filters=[f"type=={plugin_type}"])
        return self._call("introspection.v1.Introspection/Plugins", request, pb.PluginsResponse).plugins

    # -- images ---------------------------------------------------------------

    def images(self) -> list[Image]:
        """Return all images with a valid target, except for the names that CRI gives to image ids (`sha256:…`)."""
        reply = self._call("images.v1.Images/List", Empty(), pb.ListImagesResponse, _GRPC_LIST_TIMEOUT_S)
        images = map(to_image, reply.images)
        return [image for image in images if image is not None and not is_image_id(image.name)]

    def image(self, name: str) -> Image:
        """Return one image. Raises `NotFound`, also if its target is invalid."""
        reply = self._call("images.v1.Images/Get", StringValue(value=name), pb.ListImagesResponse)
        image = to_image(reply.images[0])
        if image is None:
            raise NotFound(f"containerd: the target of {name} has an invalid digest")
        return image

    @contextmanager
    def changed_images(self) -> Iterator[Iterator[str]]:
        """Subscribe to the names of images that are created, changed or deleted.

        The iterator raises `StoreUnavailable` when the stream ends. containerd does not repeat old events, and does not
        say when the subscription begins. So list all images after subscribing.
        """
        request = pb.Filters(filters=['topic~="^/images/"'])
        subscribe = self._channel.unary_stream(
            _SERVICE_PREFIX + "events.v1.Events/Subscribe",
            request_serializer=pb.Filters.SerializeToString,
            response_deserializer=pb.Envelope.FromString,
        )
        call = subscribe(request, metadata=self._metadata)
        try:
            yield self._image_names(call)
        finally:
            call.cancel()

    def _image_names(self, envelopes: Iterator[pb.Envelope]) -> Iterator[str]:
        with self._translate_errors():
            for envelope in envelopes:
                name = StringValue.FromString(envelope.event.value).value
                if envelope.namespace == self.namespace and not is_image_id(name):
                    yield name
        raise StoreUnavailable(f"containerd at {self._socket_path} ended the event stream")

    # -- blobs ----------------------------------------------------------------

    def contents(self, is_wanted: Callable[[Digest], bool] = lambda _digest: True) -> dict[Digest, ContentInfo]:
        """Return the wanted blobs of the namespace, except for those with an unknown digest algorithm."""
        found = {}
        for reply in self._call_streaming("content.v1.Content/List", Empty(), pb.ListContentResponse):
            for info in reply.info:
                digest = Digest.parse_or_none(info.digest)
                if digest is not None and is_wanted(digest):
                    found[digest] = to_content(info)
        return found

    def content(self, digest: Digest) -> ContentInfo:
        """Return what containerd knows of a blob. Raises `NotFound`, also if only another namespace has it."""
        return to_content(self._get_blob_record(digest))

    def links(self, manifest: Digest) -> Links:
        """Return what the labels of a manifest link to. Raises `NotFound`."""
        return to_links(self._get_blob_record(manifest))

    def _get_blob_record(self, digest: Digest) -> pb.Info:
        return self._call("content.v1.Content/Info", StringValue(value=str(digest)), pb.ListContentResponse).info[0]

    def read(self, digest: Digest, count: int, offset: int) -> bytes:
        """Return exactly `count` bytes. The range must be within the blob. Raises `NotFound`."""
        request = pb.ReadContentRequest(digest=str(digest), offset=offset, size=count)
        replies = self._call_streaming("content.v1.Content/Read", request, pb.ReadContentResponse)
        return b"".join(reply.data for reply in replies)

    def downloading_digests(self, pattern: str) -> set[Digest]:
        """Return the digests of the unfinished downloads whose ref, such as `layer-DIGEST`, has this pattern."""
        request = pb.Filters(filters=[f'ref~="{pattern}"'])
        reply = self._call("content.v1.Content/ListStatuses", request, pb.ListStatusesResponse)
        return to_digests(status.ref for status in reply.statuses)

    # -- changing the records of blobs ----------------------------------------

    def link(
        self,
        manifest: Digest,
        *,
        keep: Collection[Digest] = (),
        drop: Collection[Digest] = (),
        forget: Collection[Digest] = (),
    ) -> None:
        """Change the mirror's labels on a manifest (see `Links`). Raises `NotFound`.

        The layers in `keep` get a link, those in `drop` a label that says so, and those in `forget` neither.
        """
        layers = [*keep, *drop, *forget]
        if not layers:
            return  # an empty mask would mean all labels

        # containerd removes each label that is in the mask but gets no value. So the mask has both for each layer.
        paths = [f"labels.{prefix}{layer.hex}" for prefix in (MIRROR_LINK_LABEL, DROPPED_LABEL) for layer in layers]
        labels = [pb.Label(key=MIRROR_LINK_LABEL + layer.hex, value=str(layer)) for layer in keep]
        labels += [pb.Label(key=DROPPED_LABEL + layer.hex, value=str(layer)) for layer in drop]

        info = pb.Info(digest=str(manifest), labels=labels)
        request = pb.UpdateContentRequest(info=info, update_mask=FieldMask(paths=paths))
        self._call("content.v1.Content/Update", request, Empty)

    def save_confirmation(self, manifest: Digest, fingerprint: int, at: float) -> None:
        """Set an entry of the manifest's `ContentInfo.confirmations`. Raises `NotFound`."""
        name = f"{CONFIRMED_LABEL}{fingerprint:016x}"
        info = pb.Info(digest=str(manifest), labels=[pb.Label(key=name, value=f"{at:.3f}")])
        request = pb.UpdateContentRequest(info=info, update_mask=FieldMask(paths=[f"labels.{name}"]))
        self._call("content.v1.Content/Update", request, Empty)

    def adopt(self, digest: Digest, size: int) -> None:
        """Give this namespace a record of a blob whose file exists, as a pull does. It writes no byte of content.

        Does nothing if containerd refuses that, as with `content_sharing_policy = "isolated"`.
        """
        # We begin a download of the blob, and commit it at once. containerd accepts that if it already has the bytes.
        ref = f"rykte-adopt-{digest.hex}"
        request = pb.WriteContentRequest(
            action=_WRITE_ACTION_COMMIT, ref=ref, total=size, expected=str(digest), offset=size
        )
        try:
            # Write expects a stream of requests. On the wire, a single request is a stream of one.
            list(self._call_streaming("content.v1.Content/Write", request, Empty))
        except StoreError:
            with suppress(NotFound):
                self._call("content.v1.Content/Abort", StringValue(value=ref), Empty)

    # -- leases ---------------------------------------------------------------

    def leases(self) -> dict[str, float]:
        """Return the id and the Unix time of creation of each temporary lease, such as that of a running pull."""
        request = pb.Filters(filters=[f'labels."{_EXPIRY_LABEL}"'])
        reply = self._call("leases.v1.Leases/List", request, pb.ListLeasesResponse)

        # A lease from before containerd's start was left by a crash, so its pull is not running.
        started_at = self.started_at()
        # But if the clock was set back since the start, every new lease would look that old.
        is_start_known = started_at != inf
        was_clock_set_back = is_start_known and time.time() < started_at

        leases = {}
        for lease in reply.leases:
            created_at = to_seconds(lease.created_at)
            is_left_over = created_at < started_at and not was_clock_set_back
            is_our_check = lease.id.startswith(_CHECK_LEASE_PREFIX)
            if not is_left_over and not is_our_check:
                leases[lease.id] = created_at
        return leases

    def digests_of_lease(self, lease: str) -> set[Digest]:
        """Return the digests of the blobs and downloads that a lease holds."""
        reply = self._call("leases.v1.Leases/ListResources", StringValue(value=lease), pb.ListResourcesResponse)
        return to_digests(resource.value for resource in reply.resources)

    def collect_garbage(self) -> None:
        """Run containerd's garbage collector, and wait for it."""
        # Only the deletion of something can start the collector. So we create a lease, just to delete it.
        with suppress(StoreUnavailable):  # the lease exists if an earlier call was interrupted
            self._call("leases.v1.Leases/Create", pb.Lease(id=_COLLECTION_LEASE), Empty)
        request = pb.DeleteLeaseRequest(id=_COLLECTION_LEASE, sync=True)
        self._call("leases.v1.Leases/Delete", request, Empty, _GRPC_LIST_TIMEOUT_S)

    # -- what CRI knows -------------------------------------------------------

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

    def remote_snapshotter(self) -> str | None:
        """Return a snapshotter of the CRI plugin that may download layers itself, such as `soci` or `stargz`.

        Raises `NotServed` if the plugin is not loaded.
        """
        reply = self._call("/runtime.v1.ImageService/ImageFsInfo", Empty(), pb.CriFilesystemsResponse)
        return to_remote_snapshotter(reply, self._list_plugins(SNAPSHOTTER_PLUGIN))

    def sandboxes(self) -> list[Sandbox]:
        """Return the node's pods, also those that have ended. Raises `NotServed` if the CRI plugin is not loaded."""
        pods = self._call("/runtime.v1.RuntimeService/ListPodSandbox", Empty(), pb.CriSandboxesResponse).items
        listed = self._call("/runtime.v1.RuntimeService/ListContainers", Empty(), pb.CriContainersResponse)

        image_refs_by_pod: dict[str, list[str]] = {}
        for container in listed.containers:
            image_refs_by_pod.setdefault(container.pod_sandbox_id, []).append(container.image_ref)
        return [to_sandbox(pod, image_refs_by_pod.get(pod.id, ())) for pod in pods]

    # -- pulls ----------------------------------------------------------------
    # The `try_` methods test a registry from containerd's side. Their result is containerd's error, not the image.

    def pull(self, name: str, timeout_s: float) -> None:
        """Pull an image as the kubelet does, over CRI."""
        request = pb.CriPullRequest(image=StringValue(value=name))
        self._call(_PULL_IMAGE, request, Empty, timeout_s)

    def try_pull(self, name: str, timeout_s: float, secret: PullSecret | None) -> str:
        """Like `pull`, but return containerd's error, or "". Raises `StoreUnavailable` if it does not try the pull.

        This is how we check whether containerd can reach a registry. Without `secret`, the pull has no credential, not
        even one of containerd's configuration.
        """
        request = pb.CriPullRequest(image=StringValue(value=name), auth=_to_auth(secret))
        return self._call_for_error(_PULL_IMAGE, request, timeout_s, self._metadata)

    def try_resolve(self, name: str, timeout_s: float, secret: PullSecret | None, host_dir: str) -> str:
        """Let the transfer service resolve a name with the hosts.toml files in `host_dir`, and return its error.

        A *transfer* is containerd's own kind of pull, beside that of CRI. This one is made to fail after the name is
        resolved, so the caller must tell from the error how far it got.

        Raises `StoreUnavailable` if containerd does not try it, or no longer responds afterwards.
        """
        if self.version(_GRPC_TIMEOUT_S).lstrip("v").startswith("1."):
            raise NotServed(
                "the transfers of containerd 1.x ignore hosts.toml, and have another HTTP client than pulls"
            )

        # Our lease would create a misspelled namespace, and `rykte doctor` could then no longer report the mistake.
        namespaces = self.namespaces()
        if namespaces and self.namespace not in namespaces:
            raise NotServed(f"containerd has no namespace {self.namespace}")

        # We ask to unpack a platform that does not exist. The transfer then fails before its first download, so it need
        # not wait until the downloads of other pulls leave room for it.
        no_platform = pb.Platform(os="none", architecture="none")
        destination = pb.ImageStore(unpacks=[pb.UnpackConfiguration(platform=no_platform, snapshotter="none")])
        with self._temporary_lease(timeout_s) as metadata, self._auth_stream(secret, metadata, timeout_s) as stream:
            resolver = pb.RegistryResolver(auth_stream=stream, host_dir=host_dir)
            request = pb.TransferRequest(
                source=_pack("types.transfer.OCIRegistry", pb.OCIRegistry(reference=name, resolver=resolver)),
                destination=_pack("types.transfer.ImageStore", destination),
            )
            return self._call_for_error(_SERVICE_PREFIX + "transfer.v1.Transfer/Transfer", request, timeout_s, metadata)

    @contextmanager
    def _temporary_lease(self, timeout_s: float) -> Iterator[_Metadata]:
        """Yield the metadata for calls under a new lease. Without one, containerd would never free a stream."""
        name = _CHECK_LEASE_PREFIX + secrets.token_hex(8)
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
        # An empty secret still gets a stream, so that containerd's error says that the pod has no credentials.
        if secret is None:
            yield ""
            return

        # gRPC sends what we put into this queue, until it gets None. The first message names the stream.
        name = f"rykte-{secrets.token_hex(16)}"
        outgoing: Queue[Packed | None] = Queue()
        outgoing.put(_pack("services.streaming.v1.StreamInit", StringValue(value=name)))

        with self._translate_errors():
            open_stream = self._channel.stream_stream(
                _SERVICE_PREFIX + "streaming.v1.Streaming/Stream", Packed.SerializeToString, Packed.FromString
            )
            stream: Any = open_stream(iter(outgoing.get, None), timeout=timeout_s + _GRPC_TIMEOUT_S, metadata=metadata)
            try:
                next(stream, None)  # containerd confirms that it knows the stream
                gevent.spawn(_send_secret, secret, stream, outgoing)  # it ends with the stream
                yield name
            finally:
                outgoing.put(None)
                stream.cancel()

    def _call_for_error(self, method: str, request: Message, timeout_s: float, metadata: _Metadata) -> str:
        """Return the error of a pull or transfer, or "". Raises `StoreUnavailable` if containerd itself fails."""
        with self._translate_errors():
            stub = self._channel.unary_unary(
                method, request_serializer=type(request).SerializeToString, response_deserializer=Empty.FromString
            )
            # A pull can wait for long. Futures share one thread, so any number of them may wait without a call slot.
            call = stub.future(request, timeout=timeout_s, metadata=metadata)
            try:
                call.result()
            except grpc.RpcError as failure:
                # The call is its own exception. Its traceback would keep this frame, and so the secret, in a cycle.
                failure.__traceback__ = None
                if call.code().name in ("UNAVAILABLE", "CANCELLED", "UNIMPLEMENTED"):
                    raise
                return _error_text(call.code(), call.details())
            finally:
                call.cancel()
        return ""

    # -- calls and their errors -----------------------------------------------

    def _call(
        self,
        method: str,
        request: Message,
        reply_type: type[Reply],
        timeout_s: float = _GRPC_TIMEOUT_S,
        *,
        wait_for_ready: bool = False,
    ) -> Reply:
        """Call a method of containerd's API, or of another API if `method` has a leading slash. Raises `StoreError`."""
        call = self._channel.unary_unary(
            method if method.startswith("/") else _SERVICE_PREFIX + method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply_type.FromString,
        )
        with self._call_slots, self._translate_errors():
            return call(request, timeout=timeout_s, metadata=self._metadata, wait_for_ready=wait_for_ready)

    def _call_streaming(self, method: str, request: Message, reply_type: type[Reply]) -> Iterator[Reply]:
        call = self._channel.unary_stream(
            _SERVICE_PREFIX + method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply_type.FromString,
        )
        with self._call_slots, self._translate_errors():
            yield from call(request, timeout=_GRPC_LIST_TIMEOUT_S, metadata=self._metadata)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except grpc.RpcError as error:
            if isinstance(error, grpc.Call):
                raise self._to_store_error(error.code(), error.details()) from error
            raise self._to_store_error(grpc.StatusCode.UNKNOWN, str(error)) from error
        except (ValueError, grpc.FutureCancelledError) as error:  # the channel was closed during the call
            raise StoreUnavailable(f"the connection to containerd at {self._socket_path} is closed") from error

    def _to_store_error(self, code: grpc.StatusCode, details: str) -> StoreError:
        if code is grpc.StatusCode.NOT_FOUND:
            return NotFound(f"containerd: {details}")
        if code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED):
            return StoreUnavailable(f"containerd at {self._socket_path} does not answer: {details} (is it running?)")

        refusal = f"containerd at {self._socket_path} refuses, namespace {self.namespace!r}: {code.name} {details}"
        if code is grpc.StatusCode.UNIMPLEMENTED:
            return NotServed(refusal)
        return StoreUnavailable(refusal)

    def _require_socket(self) -> None:
        """Raise `StoreUnavailable` with the reason if the socket can't be reached. gRPC does not report the reason."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_GRPC_TIMEOUT_S)
            try:
                connection.connect(str(self._socket_path))
            except OSError as error:
                problem = _SOCKET_PROBLEMS.get(error.errno or 0, f"can't be reached: {error}")
                raise StoreUnavailable(f"containerd's socket {self._socket_path} {problem}") from error


def _error_text(code: grpc.StatusCode, details: str) -> str:
    """Return the error of a failed pull. If our own timeout has ended it, that is Go's usual text for a timeout.

    `app/upstream/error_texts.py` reads these texts to judge whether the registry is reachable.
    """
    # containerd's own timeouts have the same code, but name their cause. We keep that text, because it proves that the
    # registry is silent, which our timeout does not.
    names_cause = "failed to resolve" in details and "deadline exceeded" not in details
    if code is grpc.StatusCode.DEADLINE_EXCEEDED and not names_cause:
        return "context deadline exceeded"
    return details


def _to_auth(secret: PullSecret | None) -> pb.CriAuth | None:
    """Return the credential for a pull over CRI. If a pull has none, containerd uses those of its configuration."""
    if secret is None:
        return pb.CriAuth()  # an anonymous pull: the empty credential keeps containerd from using its own
    if secret.is_empty:
        return None  # like the kubelet, for a pod without a secret
    return pb.CriAuth(username=secret.username, password=secret.password, identity_token=secret.identity_token)


def _pack(kind: str, message: Message) -> Packed:
    """Wrap a message in protobuf's `Any`, under the name that containerd has for its type."""
    return Packed(type_url=f"containerd.{kind}", value=message.SerializeToString())


def _send_secret(secret: PullSecret, requests: Iterable[Packed], responses: "Queue[Packed | None]") -> None:
    """Respond to each of containerd's requests on an auth stream with the secret, until the stream ends."""
    if secret.identity_token:
        login = pb.AuthResponse(auth_type=_AUTH_TYPE_REFRESH, secret=secret.identity_token)
    else:
        login = pb.AuthResponse(auth_type=_AUTH_TYPE_CREDENTIALS, username=secret.username, secret=secret.password)

    try:
        for _ in requests:
            responses.put(_pack("types.transfer.AuthResponse", login))
    except grpc.RpcError as end:
        end.__traceback__ = None  # see `_call_for_error`
