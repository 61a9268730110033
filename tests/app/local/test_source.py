"""Tests for this node's store as a source: what it finds, and what it sends while the content is being verified."""

import itertools
import json
import os
from types import SimpleNamespace
from typing import Any

import gevent
import pytest
from structlog.testing import capture_logs

from app.content.values import Blob, Descriptor, Image, StoreUnavailable
from app.limits import MAX_VERIFY_FIRST_BYTES
from app.local.body import TAIL_BYTES, LocalBody
from app.local.hashing import STEP_BYTES, Verdict, Verification
from app.local.source import LocalSource
from app.local.verifier import Verifier
from app.oci.key import Digest, Key
from app.oci.media_types import OCI_INDEX, OCI_MANIFEST
from app.source import Interrupted, Kind, Query, SourceGone, Span
from app.telemetry.metrics import Metrics
from app.transfer.scheduler import FairScheduler
from lab.fakes.permissive import make_admission, make_local_source
from lab.fakes.store import FakeStore, MemoryBlob
from lab.images import OCI_LAYER, TestBlob, as_json, build_image, build_index
from tests.app.fetch.clients import receive


def query(kind: Kind, reference: str) -> Query:
    return Query(kind, Key.parse("docker.io", "library/nginx", reference))


def source_of(store: FakeStore, metrics: Metrics | None = None, **more: Any) -> LocalSource:
    return make_local_source(store, Verifier(store, metrics or Metrics()), **more)


class BrokenStore(FakeStore):
    """A store that can't be reached."""

    def stat(self, digest: Digest) -> Descriptor:
        raise StoreUnavailable("the socket is gone")

    def resolve(self, key: Key) -> Image:
        raise StoreUnavailable("the socket is gone")


class CountingStore(FakeStore):
    """A store that counts how often blobs are opened."""

    opened = 0

    def open(self, digest: Digest) -> Blob:
        self.opened += 1
        return super().open(digest)


class ShrunkenStore(FakeStore):
    """A store whose files are shorter than expected."""

    def open(self, digest: Digest) -> Blob:
        return MemoryBlob(b"short")


def test_age_of_a_tag() -> None:
    """A tag is resolved to its manifest, with the time since the registry confirmed it."""
    store, image = FakeStore(), build_image()
    store.put_image("docker.io/library/nginx:1.27", image, updated_at=12.5)
    confirmations = SimpleNamespace(age_s=lambda _key, found: found.updated_at + 1)
    content = source_of(store, confirmations=confirmations).find(query(Kind.MANIFEST, "1.27"))
    assert content is not None
    assert content.descriptor == Descriptor(image.digest, len(image.manifest.content), OCI_MANIFEST)
    assert content.age_s == 13.5


def test_verified_content_is_found_without_opening_it() -> None:
    """Verified content is not opened for a HEAD request. Only the state of its file is compared."""
    store = CountingStore()
    source, digest = source_of(store), store.put_blob(b"layer")
    assert source.find(query(Kind.BLOB, str(digest))) is not None
    opened = store.opened
    assert source.find(query(Kind.BLOB, str(digest))) is not None
    assert store.opened == opened
    store.damage(digest, b"lAyer")
    assert source.find(query(Kind.BLOB, str(digest))) is None


def test_a_digest_has_no_age() -> None:
    """Only a tag has an `age_s`, the time since its registry confirmed it. Content requested by digest has none."""
    store = FakeStore()
    content = source_of(store).find(query(Kind.BLOB, str(store.put_blob(b"layer"))))
    assert content is not None
    assert content.age_s is None


@pytest.mark.parametrize("kind", list(Kind))
def test_missing_content_is_not_found(kind: Kind) -> None:
    """Missing tags and digests are not found."""
    source = source_of(FakeStore())
    assert source.find(query(kind, "nope")) is None
    assert source.find(query(kind, str(Digest.of(b"nope")))) is None


def test_layer_is_no_manifest() -> None:
    """A layer is not found below `manifests/`, because its media type is unknown."""
    store = FakeStore()
    digest = store.put_blob(b'{"not": "a manifest"}')
    assert source_of(store).find(query(Kind.MANIFEST, str(digest))) is None


@pytest.mark.parametrize("kind", list(Kind))
def test_repositories_of_a_manifest(kind: Kind) -> None:
    """A manifest is found only under a repository that contains it, so other names give no access to private images."""
    store, image = FakeStore(), build_index({"linux/amd64": build_image(), "linux/arm64": build_image([b"b"])})
    store.put_image("private.test:5000/team/app:1.27", image)
    source = source_of(store)
    for manifest in (image.digest, *(each.digest for each in image.manifests)):
        assert source.find(query(kind, str(manifest))) is None
        assert source.find(Query(kind, Key.parse("private.test:5000", "team/app", str(manifest)))) is not None
    for blob in (image.config, *image.layers):
        assert source.find(query(Kind.BLOB, str(blob.digest))) is not None, "layers need no verification"


@pytest.mark.parametrize("failing_read", [0, 1])
@pytest.mark.parametrize("raises", [True, False])
def test_a_failed_read_does_not_give_a_manifest_away(
    monkeypatch: pytest.MonkeyPatch, failing_read: int, raises: bool
) -> None:
    """If one of the reads for its type fails, a manifest is not taken for a layer, neither then nor later."""
    store = FakeStore()
    digest = store.put_blob(build_image().manifest.content, sources=[("private.test", "team/app")])
    source = source_of(store)
    real_read = store.reader.read
    read_numbers = itertools.count()

    def read(digest: Digest, limit: int) -> bytes | None:
        if next(read_numbers) != failing_read:
            return real_read(digest, limit)
        if raises:
            raise StoreUnavailable("too many open files")
        return None

    monkeypatch.setattr(store.reader, "read", read)
    for _ in range(2):
        assert source.find(query(Kind.BLOB, str(digest))) is None
    assert source.find(Query(Kind.MANIFEST, Key.parse("private.test", "team/app", str(digest)))) is not None


@pytest.mark.parametrize("kind", list(Kind))
@pytest.mark.parametrize(
    "names",
    [
        ("harbor.test", "HARBOR.test", "harbor.test:443", "harbor.test:0443", "harbor.test:5000", "harbor.test:1"),
        ("docker.io", "DOCKER.IO", "docker.io:443", "index.docker.io", "registry-1.docker.io"),
    ],
)
def test_other_names_of_a_strict_registry(kind: Kind, names: tuple[str, ...]) -> None:
    """A tag, an index and its manifests are found under no port or spelling, whichever one they came from."""
    image = build_index({"linux/amd64": build_image()})
    manifests = image.top, *image.manifests
    for own in names:
        store = FakeStore()
        store.put_image(f"{own}/team/app:1", image)
        for manifest in manifests:
            store.put_blob(manifest.content, [(own.partition(":")[0], "team/app")])
        source = source_of(store, admission=make_admission(strict=(f"{names[0]}/",)))
        for reference in "1", *(str(each.digest) for each in manifests):
            for peer in None, "n2":
                found = [
                    name for name in names if source.find(Query(kind, Key.parse(name, "team/app", reference), peer))
                ]
                assert found == []
        assert source.find(Query(Kind.BLOB, Key.parse(own, "team/app", str(image.config.digest)))) is not None


def test_a_manifest_is_found_during_its_pull() -> None:
    """During a pull, a manifest is found as soon as its label with the repository exists."""
    store, image = FakeStore(), build_image()
    digest = store.put_blob(image.manifest.content)
    assert source_of(store).find(query(Kind.MANIFEST, str(digest))) is None
    store.put_blob(image.manifest.content, [("docker.io", "library/nginx")])
    assert source_of(store).find(query(Kind.MANIFEST, str(digest))) is not None


@pytest.mark.parametrize("kind", list(Kind))
@pytest.mark.parametrize("listed_as", [OCI_MANIFEST, OCI_LAYER])
def test_an_index_gives_no_access_to_private_manifests(kind: Kind, listed_as: str) -> None:
    """If a public index lists the manifest of a private image, this manifest is still not served."""
    store, secret = FakeStore(), build_image([b"secret"])
    document = {
        "schemaVersion": 2,
        "mediaType": OCI_INDEX,
        "manifests": [{**as_json(secret.target), "mediaType": listed_as}],
    }
    index = TestBlob(json.dumps(document).encode(), OCI_INDEX)
    store.put_blob(index.content)
    store.put_name("docker.io/library/nginx:1", index.descriptor)
    store.put_image("private.test/app:1", secret)
    source = source_of(store, admission=make_admission(strict=("private.test/",)))
    assert source.find(query(kind, str(index.digest))) is not None
    assert source.find(query(kind, str(secret.digest))) is None
    store.drop_image("private.test/app:1")
    store.put_blob(secret.manifest.content, [("private.test", "app")])
    assert source.find(query(kind, str(secret.digest))) is None, "its label still tells"


def test_a_store_that_fails_has_nothing() -> None:
    """If the store can't be read, nothing is found, and the reason is logged."""
    source = source_of(BrokenStore())
    with capture_logs() as logs:
        assert source.find(query(Kind.MANIFEST, "v1")) is None
        assert source.find(query(Kind.BLOB, str(Digest.of(b"x")))) is None
    assert [line["reason"] for line in logs] == ["the socket is gone"] * 2


def test_a_body_has_the_requested_bytes() -> None:
    """A body contains the requested range of the content."""
    store = FakeStore()
    content = source_of(store).find(query(Kind.BLOB, str(store.put_blob(b"0123456789"))))
    assert content is not None
    body = content.open(Span(3, 7))
    assert receive(body) == (b"3456", None)


def test_content_can_be_deleted_before_it_is_opened() -> None:
    """If containerd deletes content after it was found, opening it raises an error."""
    store = FakeStore()
    digest = store.put_blob(b"layer")
    content = source_of(store).find(query(Kind.BLOB, str(digest)))
    assert content is not None
    store.drop_blob(digest)
    with pytest.raises(SourceGone):
        content.open(Span(0, 5))


def test_small_file_with_a_wrong_size() -> None:
    """A small file with another size than expected is not found."""
    store = ShrunkenStore()
    source = source_of(store)
    assert source.find(query(Kind.BLOB, str(store.put_blob(b"a longer layer")))) is None


def test_a_large_file_of_another_size_can_not_be_opened() -> None:
    """If a large file has another size than expected, opening it raises an error."""
    store = ShrunkenStore()
    content = source_of(store).find(query(Kind.BLOB, str(store.put_blob(bytes(MAX_VERIFY_FIRST_BYTES + 1)))))
    assert content is not None
    with pytest.raises(SourceGone, match="5 bytes"):
        content.open(Span(0, 14))


def test_damaged_content() -> None:
    """Damaged content is not found by HEAD or GET. It is counted, and the log names the fix."""
    store, metrics = FakeStore(), Metrics()
    digest = store.put_blob(b"right")
    store.damage(digest, b"wrong")
    with capture_logs() as logs:
        assert source_of(store, metrics).find(query(Kind.BLOB, str(digest))) is None
    assert [line["log_level"] for line in logs] == ["error", "debug"]
    assert metrics.registry.get_sample_value("rykte_verification_failures_total", {"source": "local"}) == 1


def test_changed_content_is_checked_again_when_it_is_opened() -> None:
    """If a file changes after it was found, opening it raises an error."""
    store = FakeStore()
    digest = store.put_blob(b"right")
    content = source_of(store).find(query(Kind.BLOB, str(digest)))
    assert content is not None
    store.damage(digest, b"wrong")
    with pytest.raises(SourceGone):
        content.open(Span(0, 5))


def test_damaged_large_content_can_not_be_opened() -> None:
    """If damage is found before the first byte is sent, `open` fails. Afterwards, the content is not found."""
    store, metrics = FakeStore(), Metrics()
    digest = store.put_blob(bytes(MAX_VERIFY_FIRST_BYTES + 1))
    store.damage(digest, bytes(MAX_VERIFY_FIRST_BYTES) + b"x")
    source = source_of(store, metrics, large_blob_timeout_s=60.0)
    content = source.find(query(Kind.BLOB, str(digest)))
    assert content is not None
    with pytest.raises(SourceGone, match="can't be trusted"):
        content.open(Span(0, 100))
    assert source.find(query(Kind.BLOB, str(digest))) is None
    assert metrics.registry.get_sample_value("rykte_verification_failures_total", {"source": "local"}) == 1


def test_large_content_is_hashed_once() -> None:
    """Large content is hashed for the first reader only."""
    store, metrics = FakeStore(), Metrics()
    large = bytes(MAX_VERIFY_FIRST_BYTES + 1)
    content = source_of(store, metrics).find(query(Kind.BLOB, str(store.put_blob(large))))
    assert content is not None
    for _ in range(2):
        assert receive(content.open(Span(0, len(large)))) == (large, None)
    assert metrics.registry.get_sample_value("rykte_verified_bytes_total", {"source": "local"}) == len(large)


def test_damaged_content_with_a_slow_check_ends_early() -> None:
    """If hashing takes long and the content is damaged, the response ends early. Then the content is hidden."""
    store = FakeStore()
    digest = store.put_blob(bytes(MAX_VERIFY_FIRST_BYTES + 1))
    store.damage(digest, bytes(MAX_VERIFY_FIRST_BYTES) + b"x")
    source = source_of(store, large_blob_timeout_s=0.0)
    content = source.find(query(Kind.BLOB, str(digest)))
    assert content is not None
    body = content.open(Span(0, MAX_VERIFY_FIRST_BYTES + 1))
    assert isinstance(receive(body)[1], Interrupted)
    assert body.sent < MAX_VERIFY_FIRST_BYTES + 1
    assert source.find(query(Kind.BLOB, str(digest))) is None


# -- bodies that are verified while they are sent --

CONTENT = bytes(range(256)) * (3 * STEP_BYTES // 256) + b"the end"
DIGEST = Digest.of(CONTENT)
WRONG = CONTENT[:-1] + b"!"
SPANS = [Span(0, len(CONTENT)), Span(1000, 2000), Span(len(CONTENT) - 10_000_000, len(CONTENT)), Span(5, 5)]


class Rest:
    """A store with one blob. `body` returns a part of it, and starts a verification of the whole blob if none runs."""

    def __init__(self, content: bytes, *, has_files: bool = True) -> None:
        self.store = FakeStore(has_files=has_files)
        self.store.put_blob(CONTENT)
        self.store.damage(DIGEST, content)
        self.metrics = Metrics()
        self.verifier = Verifier(self.store, self.metrics)
        self.failures: list[str] = []

    def body(self, span: Span) -> LocalBody:
        blob = self.store.open(DIGEST)
        return LocalBody(blob, span, FairScheduler(), self.verifier.start_or_hurry(DIGEST, blob), self.failures.append)


@pytest.fixture(params=[True, False], ids=["file", "daemon"])
def has_files(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


@pytest.mark.parametrize("span", SPANS, ids=["whole", "middle", "end", "nothing"])
def test_right_bytes_arrive(has_files: bool, span: Span) -> None:
    """If the content is right, the client gets the whole requested range."""
    rest = Rest(CONTENT, has_files=has_files)
    body = rest.body(span)
    assert receive(body) == (CONTENT[span.start : span.stop], None)
    assert body.sent == span.length
    assert rest.failures == []


@pytest.mark.parametrize("span", SPANS[:3], ids=["whole", "middle", "end"])
def test_damaged_content_is_never_sent_completely(has_files: bool, span: Span) -> None:
    """If the content is damaged, the client never gets the end of the requested range."""
    rest = Rest(WRONG, has_files=has_files)
    received, failure = receive(rest.body(span))
    assert isinstance(failure, Interrupted)
    assert len(received) <= max(0, span.length - TAIL_BYTES)
    assert CONTENT[span.start :].startswith(received)
    assert rest.store.count_quarantined() == 1


def test_several_clients_share_a_check() -> None:
    """If several clients read the same blob, it is hashed once."""
    rest = Rest(CONTENT)
    bodies = [rest.body(Span(0, len(CONTENT))) for _ in range(3)]
    for body in bodies:
        assert receive(body) == (CONTENT, None)
    assert rest.metrics.registry.get_sample_value("rykte_verified_bytes_total", {"source": "local"}) == len(CONTENT)


class RecordedBlob(MemoryBlob):
    """A blob that records how far it was read."""

    read = 0

    def pread(self, count: int, offset: int) -> bytes:
        self.read = offset + count
        return super().pread(count, offset)


@pytest.mark.parametrize("span", SPANS[:1] + SPANS[2:3], ids=["whole", "end"])
def test_a_body_is_never_ahead_of_its_check(span: Span) -> None:
    """When half the content is hashed, at most half of the body has been sent. The last bytes wait for the result."""
    verification, blob = Verification(DIGEST, MemoryBlob(CONTENT)), RecordedBlob(CONTENT)
    sending = gevent.spawn(receive, LocalBody(blob, span, FairScheduler(), verification, pytest.fail))
    for share in (3, 2, 1):
        verification.record_step(len(CONTENT) // share - verification.hashed_bytes)
        most = min(span.length // share, span.length - TAIL_BYTES)
        with gevent.Timeout(10):
            while blob.read - span.start < most - 1:
                gevent.sleep(0.001)
        assert blob.read - span.start <= most
    verification.finish(Verdict.RIGHT)
    assert sending.get() == (CONTENT[span.start : span.stop], None)


class Failing(MemoryBlob):
    """A blob that fails in the middle. `descriptor` is None or one that sendfile(2) refuses, so `pread` is used."""

    def __init__(self, descriptor: int | None) -> None:
        super().__init__(CONTENT)
        self._descriptor = descriptor

    def fileno(self) -> int | None:  # type: ignore[override]  # a blob may have one
        return self._descriptor

    def pread(self, count: int, offset: int) -> bytes:
        if offset:
            raise StoreUnavailable("input/output error")
        return super().pread(count, offset)


@pytest.mark.parametrize("has_files", [True, False], ids=["file", "daemon"], indirect=False)
def test_the_store_learns_of_a_read_error(has_files: bool) -> None:
    """A read error ends the response early. The store learns of it only if the blob has a file."""
    failures: list[str] = []
    descriptor = os.eventfd(0) if has_files else None
    body = LocalBody(Failing(descriptor), Span(0, len(CONTENT)), FairScheduler(), None, failures.append)
    assert isinstance(receive(body)[1], Interrupted)
    assert len(failures) == has_files
    if descriptor is not None:
        os.close(descriptor)
