"""Tests for the client of containerd's API: settings of gRPC, conversion of messages, errors, and reading blobs."""

import inspect
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import grpc._common
import pytest
from gevent import socket
from google.protobuf.any_pb2 import Any
from google.protobuf.wrappers_pb2 import StringValue

from app.content.containerd import containerd_pb2 as pb
from app.content.containerd.api import ContainerdApi
from app.content.containerd.connection import prepare_grpc
from app.content.containerd.records import is_image_id, to_content, to_image, to_links, to_remote_snapshotter
from app.content.containerd.remote import RemoteContents
from app.content.values import ContentInfo, Descriptor, NotFound, PullSecret, StoreUnavailable
from app.oci.key import Digest

DIGEST = Digest.of(b"x")


def test_prepare_grpc_twice() -> None:
    """`prepare_grpc` can be called twice, and lets gRPC wake the hub less often."""
    prepare_grpc()
    prepare_grpc()
    assert grpc._common.MAXIMUM_WAIT_TIMEOUT == 30.0


def test_changed_images(api: ContainerdApi) -> None:
    """Each event about an image gives the image's name. Image ids and other namespaces are ignored."""
    names = ["r.test/x:1", str(DIGEST), "r.test/y:1"]
    events = [Any(type_url="whatever", value=StringValue(value=name).SerializeToString()) for name in names]
    envelopes = [pb.Envelope(namespace=api.namespace, event=event) for event in events]
    changed = api._image_names(iter([pb.Envelope(namespace="other", event=events[2]), *envelopes]))
    assert [next(changed), next(changed)] == ["r.test/x:1", "r.test/y:1"]
    with pytest.raises(StoreUnavailable, match="ended"):
        next(changed)


def test_image() -> None:
    """An image is returned with its target and time. One with an unknown digest algorithm is ignored."""
    image = pb.Image(name="r.test/x:1", target=pb.Descriptor(media_type="t", digest=str(DIGEST), size=7))
    image.updated_at.seconds, image.updated_at.nanos = 12, 500_000_000
    found = to_image(image)
    assert found is not None
    assert (found.name, found.target, found.updated_at) == ("r.test/x:1", Descriptor(DIGEST, 7, "t"), 12.5)
    image.target.digest = "sha384:00"
    assert to_image(image) is None


@pytest.mark.parametrize(
    ("key", "is_imported"),
    [("io.containerd.image.name", True), ("org.opencontainers.image.ref.name", True), ("other", False)],
)
def test_an_import(key: str, is_imported: bool) -> None:
    """Only the key of a name annotation marks an import."""
    annotation = pb.Label(key=key, value="io.containerd.image.name")
    image = pb.Image(name="r.test/x:1", target=pb.Descriptor(digest=str(DIGEST), annotations=[annotation]))
    found = to_image(pb.Image.FromString(image.SerializeToString()))
    assert found is not None
    assert found.is_imported is is_imported


def test_source_labels() -> None:
    """The labels of content contain the repositories that it was pulled from."""
    labels = {
        "containerd.io/distribution.source.r.test": "a/b,c",
        "containerd.io/distribution.source.s.test": "d",
        "containerd.io/distribution.source.fd00::1": "e",
        "containerd.io/uncompressed": str(DIGEST),
        "containerd.io/distribution.source.empty.test": "",
    }
    entries = [pb.Label(key=key, value=value) for key, value in labels.items()]
    content = to_content(pb.Info(digest=str(DIGEST), size=7, labels=entries))
    assert content.size == 7
    assert content.sources == {("r.test", "a/b"), ("r.test", "c"), ("s.test", "d"), ("[fd00::1]", "e")}


def test_links() -> None:
    """The mirror's links are told apart from all others. Other labels and invalid digests are no links."""
    config, layer = Digest.of(b"config"), Digest.of(b"layer")
    labels = {
        "containerd.io/gc.ref.content.config": str(config),
        "containerd.io/gc.ref.content.rykte.0": str(layer),
        "containerd.io/gc.ref.content.l.0": "no digest",
        "containerd.io/uncompressed": str(DIGEST),
    }
    links = to_links(pb.Info(labels=[pb.Label(key=key, value=to) for key, to in labels.items()]))
    assert (links.by_containerd, links.by_mirror) == ({config}, {layer})


def test_no_update_without_a_mask(api: ContainerdApi) -> None:
    """If there is no label to change, no call is made. Here, every call fails."""
    api.link(DIGEST)
    with pytest.raises(StoreUnavailable):
        api.link(DIGEST, forget=[DIGEST])


def test_calls_that_write() -> None:
    """The client has only the writing calls that SECURITY.md lists. `Images/Update` can crash containerd."""
    package = Path(inspect.getfile(ContainerdApi)).parent
    calls = re.findall(r'v1\.(\w+/\w+)"', "".join(path.read_text() for path in package.glob("*.py")))
    reading = re.compile(r"/(Version|List\w*|Plugins|Get|Info|ImageFsInfo|Read|Subscribe|Status)$")
    writing = {each for each in calls if not reading.search(each)}
    assert writing == {
        "Content/Update",
        "Content/Write",
        "Content/Abort",
        "Leases/Create",
        "Leases/Delete",
        "ImageService/PullImage",
        "Transfer/Transfer",
        "Streaming/Stream",
    }


def test_image_ids() -> None:
    """A name that is only a digest is CRI's image id. A name that contains a digest is not."""
    assert is_image_id(str(DIGEST))
    assert not is_image_id(f"r.test/x@{DIGEST}")
    assert not is_image_id("r.test/x:1")


def test_labels_are_a_map() -> None:
    """In protobuf, a map and our list of entries have the same encoding."""
    entry = pb.Label(key="a", value="b").SerializeToString()
    plugin = pb.Plugin(exports={"a": "b"}).SerializeToString()
    assert plugin[1:] == bytes([len(entry)]) + entry


@pytest.fixture
def api(tmp_path: Path) -> Iterator[ContainerdApi]:
    prepare_grpc()
    api = ContainerdApi(tmp_path / "containerd.sock", "k8s.io")
    yield api
    api.close()


@pytest.mark.parametrize(("started_s_ago", "alive"), [(100, {"new"}), (-3600, {"old", "new"})])
def test_leases_and_the_clock(tmp_path: Path, started_s_ago: int, alive: set[str]) -> None:
    """Leases from before containerd's start are left out, unless the clock was set back: that would hide all."""
    now, reply = int(time.time()), pb.ListLeasesResponse()
    for name, age_s in ("old", 200), ("new", 1):
        reply.leases.add(id=name).created_at.seconds = now - age_s

    (path := tmp_path / "containerd.sock").touch()
    os.utime(path, (now, now - started_s_ago))
    api = ContainerdApi(path, "k8s.io")
    api._connection.call = lambda *_: reply
    assert api.leases().keys() == alive


def test_missing_socket(api: ContainerdApi) -> None:
    """If the socket does not exist, the error contains its path."""
    with pytest.raises(StoreUnavailable, match=r"containerd\.sock does not exist.*--containerd-socket"):
        api.version(0.1)


def test_dead_socket(api: ContainerdApi, tmp_path: Path) -> None:
    """If containerd was killed and left its socket, the error says so."""
    left = socket.socket(socket.AF_UNIX)
    left.bind(str(tmp_path / "containerd.sock"))
    left.close()
    with pytest.raises(StoreUnavailable, match="has no listener"):
        api.version(0.1)


def test_silent_socket(api: ContainerdApi, tmp_path: Path) -> None:
    """If nothing responds on the socket, the call fails after its timeout."""
    silent = socket.socket(socket.AF_UNIX)
    silent.bind(str(tmp_path / "containerd.sock"))
    silent.listen()
    with pytest.raises(StoreUnavailable, match=r"does not answer.*is it running"):
        api.version(0.1)
    silent.close()


def test_file_instead_of_a_socket(api: ContainerdApi, tmp_path: Path) -> None:
    """If the path is a file instead of a socket, the error names the path."""
    (tmp_path / "containerd.sock").write_bytes(b"")
    with pytest.raises(StoreUnavailable, match=r"containerd\.sock"):
        api.version(0.1)


def test_closed_during_a_call(tmp_path: Path) -> None:
    """If the API is closed during a call, the call raises `StoreUnavailable`."""
    prepare_grpc()
    api = ContainerdApi(tmp_path / "containerd.sock", "k8s.io")
    channel = api._connection.channel
    api.close()
    api._connection.channel = channel
    with pytest.raises(StoreUnavailable, match="closed"):
        api.namespaces()


class FakeApi:
    """Responds like `ContainerdApi`, with content from a dictionary."""

    def __init__(self, *contents: bytes) -> None:
        self.contents = {Digest.of(content): content for content in contents}
        self.largest_read = 0

    def content(self, digest: Digest) -> ContentInfo:
        return ContentInfo(len(self._get(digest)))

    def read(self, digest: Digest, count: int, offset: int) -> bytes:
        content = self._get(digest)
        assert count > 0, "containerd reads to the end when it is asked for nothing"
        if offset + count > len(content):
            raise StoreUnavailable("containerd refuses a range beyond the end")
        self.largest_read = max(self.largest_read, count)
        return content[offset : offset + count]

    def _get(self, digest: Digest) -> bytes:
        if digest not in self.contents:
            raise NotFound(str(digest))
        return self.contents[digest]


def test_read() -> None:
    """A blob can be read in parts, up to its end."""
    api = FakeApi(b"0123456789")
    blob = RemoteContents(api).open(Digest.of(b"0123456789"), 10)
    assert (blob.size, blob.fileno()) == (10, None)
    assert [blob.pread(3, 4), blob.pread(99, 8), blob.pread(1, 10), blob.pread(1, 99)] == [b"456", b"89", b"", b""]
    blob.close()
    blob.close()


def test_bounded() -> None:
    """A single read returns a limited number of bytes, whatever was requested."""
    content = bytes(9 << 20)
    api = FakeApi(content)
    blob = RemoteContents(api).open(Digest.of(content), len(content))
    assert 0 < len(blob.pread(1 << 40, 0)) == api.largest_read <= 4 << 20


def test_deleted_content() -> None:
    """Missing content is not found. If content is deleted while it is open, reading it fails."""
    api = FakeApi(b"abc")
    reader = RemoteContents(api)
    digest = Digest.of(b"abc")
    with pytest.raises(NotFound):
        reader.open(Digest.of(b"nowhere"), 3)
    with pytest.raises(NotFound, match="3 bytes"):
        reader.open(digest, 4)
    blob = reader.open(digest, 3)
    api.contents.clear()
    with pytest.raises(StoreUnavailable, match="deleted"):
        blob.pread(3, 0)
    assert reader.read(digest, 10) is None


def test_whole_read() -> None:
    """A manifest is read completely if it is within the limit, also if it is empty."""
    reader = RemoteContents(FakeApi(b"0123456789", b""))
    assert reader.read(Digest.of(b"0123456789"), 4) == b"0123"
    assert reader.read(Digest.of(b"0123456789"), 40) == b"0123456789"
    assert reader.read(Digest.of(b""), 40) == b""


@pytest.mark.parametrize(
    ("content", "size", "is_held"),
    [(b"abc", 3, True), (b"", 0, True), (b"abc", 4, False), (b"listed, but its file is gone", 28, False)],
)
def test_unreadable_content_does_not_exist(content: bytes, size: int, is_held: bool) -> None:
    """Content only counts as existing if containerd returns its last byte."""
    assert RemoteContents(FakeApi(b"abc", b"")).holds(Digest.of(content), size) is is_held


@pytest.mark.parametrize(
    ("directories", "name"),
    [
        (["/c/io.containerd.snapshotter.v1.overlayfs"], None),
        (["/c/io.containerd.snapshotter.v1.stargz"], "stargz"),
        (["/var/lib/soci-snapshotter-grpc"], "soci"),
        (["/c/io.containerd.snapshotter.v1.overlayfs", "/c/io.containerd.snapshotter.v1.stargz"], "stargz"),
        ([""], None),
    ],
)
def test_remote_snapshotter(directories: list[str], name: str | None) -> None:
    """A snapshotter counts only if CRI uses its directory, which may be one that the snapshotter exports."""
    used = pb.CriFilesystemsResponse(image_filesystems=[{"fs_id": {"value": each}} for each in directories])
    soci = pb.Plugin(id="soci", exports={"root": "/var/lib/soci-snapshotter-grpc/"})
    assert to_remote_snapshotter(used, [pb.Plugin(id="overlayfs"), pb.Plugin(id="stargz"), soci]) == name


class TimedOutPull(grpc.RpcError):
    """A gRPC channel and its only call, which ends with `DEADLINE_EXCEEDED`."""

    def unary_unary(self, _method: str, **_codecs: object) -> SimpleNamespace:
        return SimpleNamespace(future=self._begin)

    def _begin(self, request: pb.CriPullRequest, **_options: object) -> SimpleNamespace:
        self.sent = request.SerializeToString()
        return SimpleNamespace(
            result=self._fail,
            code=lambda: grpc.StatusCode.DEADLINE_EXCEEDED,
            details=lambda: str(self),
            cancel=self.close,
        )

    def _fail(self, *_args: object, **_options: object) -> None:
        raise self

    def close(self) -> None:
        pass


@pytest.mark.parametrize(
    ("secret", "auth"),
    [
        (None, b"\x12\x00"),
        (PullSecret("id"), b""),
        (PullSecret("id", "u", "p"), b"\x12\x06\x0a\x01u\x12\x01p"),
        (PullSecret("id", identity_token="t"), b"\x12\x03\x2a\x01t"),
    ],
)
def test_the_credential_of_a_check(
    api: ContainerdApi, monkeypatch: pytest.MonkeyPatch, secret: PullSecret | None, auth: bytes
) -> None:
    """`auth` has CRI's field numbers. Only a pod without a secret omits it, so containerd uses its configuration."""
    channel = TimedOutPull()
    monkeypatch.setattr(grpc, "insecure_channel", lambda *_, **__: channel)
    api.try_pull("name", 1.0, secret)
    assert channel.sent.partition(b"name")[2] == auth


@pytest.mark.parametrize(
    ("error", "is_ours"),
    [
        ("Deadline Exceeded", True),
        ("failed to resolve: context deadline exceeded", True),
        ("failed to resolve: i/o timeout", False),
    ],
)
def test_whose_timeout(api: ContainerdApi, monkeypatch: pytest.MonkeyPatch, error: str, is_ours: bool) -> None:
    """containerd's own timeout keeps its text, since only that proves a silent registry by itself."""
    monkeypatch.setattr(grpc, "insecure_channel", lambda *_, **__: TimedOutPull(error))
    assert api.try_pull("name", 1.0, None) == ("context deadline exceeded" if is_ours else error)
