"""A real containerd for one test, without network, and functions that change its content and names.

Its root, state, socket and configuration are in a directory of the test, and its mounts are in a mount namespace of
their own. Changes are made by containerd's gRPC API. The messages are encoded here, so that the product's proto file
has only what the product needs.
"""

import itertools
import signal
import subprocess
from collections.abc import Mapping
from pathlib import Path

import grpc

from app.content.containerd.connection import prepare_grpc
from app.content.values import Descriptor
from app.oci.key import Digest
from lab.images import TestImage
from lab.nodes.containerd import ContainerdHome, Release

# containerd's configuration. Every release reads this version of the format. Without CRI, containerd starts much
# faster.
_CONFIG_VERSION = 2
_SETTINGS = (
    'disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images", "io.containerd.cri.v1.runtime"]'
)
_START_TIMEOUT_S = 60.0
_CALL_TIMEOUT_S = 60.0
#: The garbage collection spares content with this label.
_KEEP_LABELS = {"containerd.io/gc.root": "kept for a test"}
# The values of containerd's enum `WriteAction`.
_WRITE = 1
_COMMIT = 2
# The numbers of the fields in its `WriteContentRequest`.
_EXPECTED_DIGEST = 4
_OFFSET = 5
_DATA = 6
_LABELS = 7
_CHUNK_BYTES = 1 << 20

#: A protobuf message, by field number.
Fields = Mapping[int, "int | str | bytes | list[bytes]"]


class LocalContainerd:
    """A containerd that can be started and stopped repeatedly."""

    def __init__(self, release: Release, home: Path) -> None:
        release.verified_version()
        self.release = release
        self._home = ContainerdHome(release, home)
        self.socket = self._home.socket
        self.content = self._home.content
        self._process: subprocess.Popen[bytes] | None = None
        self._numbers = itertools.count()
        prepare_grpc()
        # Reconnect quickly after containerd has been restarted.
        backoff = [(f"grpc.{which}_reconnect_backoff_ms", 100) for which in ("initial", "min", "max")]
        self._channel = grpc.insecure_channel(f"unix://{self.socket}", options=backoff)

    def start(self) -> None:
        """Start containerd and wait until its API responds."""
        self._home.write_config(_CONFIG_VERSION, settings=_SETTINGS)
        command = ["unshare", "--mount", "--propagation", "private", "setpriv", "--pdeathsig", "KILL"]
        command += self._home.daemon_command()
        with self._home.log.open("ab") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        version = self._channel.unary_unary("/containerd.services.version.v1.Version/Version")
        version(b"", timeout=_START_TIMEOUT_S, wait_for_ready=True)

    def stop(self, signal_number: int = signal.SIGTERM) -> None:
        """Stop containerd and wait for its end. Does nothing if it does not run."""
        if self._process is not None:
            self._process.send_signal(signal_number)
            self._process.wait(_START_TIMEOUT_S)
            self._process = None

    def close(self) -> None:
        self.stop(signal.SIGKILL)
        self._channel.close()

    def freeze(self) -> None:
        """Suspend containerd's process. The socket stays open, but nobody responds."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    # -- content and names ----------------------------------------------------

    def put_blob(self, namespace: str, content: bytes, labels: Mapping[str, str] = _KEEP_LABELS) -> Digest:
        """Write and commit content. Without the usual labels, the next garbage collection deletes it."""
        digest = Digest.of(content)
        ref = f"test-{next(self._numbers)}-{digest}"
        total = len(content)
        requests = [
            _write_request(_WRITE, ref, total, {_OFFSET: offset, _DATA: content[offset : offset + _CHUNK_BYTES]})
            for offset in range(0, total, _CHUNK_BYTES)
        ]
        commit = _write_request(
            _COMMIT, ref, total, {_EXPECTED_DIGEST: str(digest), _OFFSET: total, _LABELS: _encode_map(labels)}
        )

        try:
            self._write(namespace, [*requests, commit])
        except grpc.RpcError as error:
            if not _already_exists(error):
                raise
        return digest

    def begin_ingest(self, namespace: str, ref: str, total: int, content: bytes) -> None:
        """Write the start of some content without a commit, like a download in progress."""
        self._write(namespace, [_write_request(_WRITE, ref, total, {_DATA: content})])

    def delete_blob(self, namespace: str, digest: Digest) -> None:
        """Delete content by its digest. The next garbage collection deletes the file."""
        self.call(namespace, "content.v1.Content/Delete", {1: str(digest)})

    def release_blob(self, namespace: str, digest: Digest) -> None:
        """Remove the label that keeps the content, so that the garbage collection can delete it."""
        info_without_labels = encode({1: str(digest)})
        update_mask = encode({1: "labels"})
        self.call(namespace, "content.v1.Content/Update", {1: info_without_labels, 2: update_mask})

    def collect_garbage(self, namespace: str) -> None:
        """Run a garbage collection and wait for its end."""
        # The API has no call for this, but containerd collects garbage when a name is deleted.
        name = f"garbage.test/collect:{next(self._numbers)}"
        self.put_name(namespace, name, Descriptor(Digest.of(b"nothing"), 1, "application/octet-stream"))
        self.drop_name(namespace, name)

    def put_name(self, namespace: str, name: str, target: Descriptor) -> None:
        """Create an image's name, or let it point to another target."""
        descriptor = encode({1: target.media_type, 2: str(target.digest), 3: target.size})
        image = {1: name, 3: descriptor}
        request: Fields = {1: encode(image)}
        try:
            self.call(namespace, "images.v1.Images/Create", request)
        except grpc.RpcError as error:
            if not _already_exists(error):
                raise
            self.call(namespace, "images.v1.Images/Update", request)

    def drop_name(self, namespace: str, name: str) -> None:
        """Delete the name and collect garbage, like CRI's RemoveImage."""
        self.call(namespace, "images.v1.Images/Delete", {1: name, 2: 1})  # field 2 is `sync`

    def put_image(self, namespace: str, name: str, image: TestImage) -> None:
        for blob in image.blobs.values():
            self.put_blob(namespace, blob.content)
        self.put_name(namespace, name, image.target)

    def ctr(self, namespace: str, *words: str, stdin: bytes = b"") -> str:
        """Run `ctr` and return its output."""
        command = self._home.ctr_command(namespace, *words)
        return subprocess.run(command, input=stdin, capture_output=True, check=True, timeout=60).stdout.decode()

    def _write(self, namespace: str, requests: list[bytes]) -> None:
        call = self._channel.stream_stream("/containerd.services.content.v1.Content/Write")
        for _ in call(iter(requests), timeout=_CALL_TIMEOUT_S, metadata=_metadata(namespace)):
            pass

    def call(self, namespace: str, method: str, request: Fields) -> None:
        """Call `containerd.services.<method>`. Raises `grpc.RpcError`."""
        call = self._channel.unary_unary(f"/containerd.services.{method}")
        call(encode(request), timeout=_CALL_TIMEOUT_S, metadata=_metadata(namespace))


def encode(fields: Fields) -> bytes:
    """Encode a protobuf message: numbers as varints, text and bytes with their length, and lists as repeated fields."""
    parts = []
    for number, value in fields.items():
        if isinstance(value, int):
            parts.append(_varint(number << 3) + _varint(value))
            continue
        for item in value if isinstance(value, list) else [value]:
            content = item.encode() if isinstance(item, str) else item
            parts.append(_varint(number << 3 | 2) + _varint(len(content)) + content)
    return b"".join(parts)


def _write_request(action: int, ref: str, total: int, more: Fields) -> bytes:
    return encode({1: action, 2: ref, 3: total, **more})


def _already_exists(error: grpc.RpcError) -> bool:
    return isinstance(error, grpc.Call) and error.code() is grpc.StatusCode.ALREADY_EXISTS


def _encode_map(entries: Mapping[str, str]) -> list[bytes]:
    return [encode({1: key, 2: value}) for key, value in entries.items()]


def _metadata(namespace: str) -> tuple[tuple[str, str], ...]:
    return (("containerd-namespace", namespace),)


def _varint(value: int) -> bytes:
    groups = []
    while value > 0x7F:
        groups.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*groups, value])
