"""When the keeper links layers, and which. tests/real/test_keeping.py shows what containerd does with the links."""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from random import Random

import gevent
import pytest
from gevent.event import Event

from app.content.containerd.api import Links
from app.content.values import NotFound, StoreUnavailable
from app.oci.admission import Admission
from app.oci.key import Digest, Key
from app.pulls.keeper import MOST_LAYERS, Keeper
from app.pulls.table import Pulls
from app.source import Client, Kind, Query
from app.telemetry.metrics import Metrics
from tests.fake_clock import FakeClock
from tests.fake_store import FakeStore
from tests.images import TestImage, build_image, build_index

SOURCE = ("registry.test", "team/app")
IMAGE = build_image([b"one", b"three"])
LAYERS = frozenset(layer.digest for layer in IMAGE.layers)


class FakeApi:
    """Responds like `ContainerdApi`. `before_call` can fail or block."""

    def __init__(self) -> None:
        self.records: dict[Digest, Links] = {}
        self.calls: list[str] = []
        self.before_call: Callable[[], object] = lambda: None

    def links(self, manifest: Digest) -> Links:
        self._call("links")
        if manifest not in self.records:
            raise NotFound(str(manifest))
        return self.records[manifest]

    def link(self, manifest: Digest, layers: Sequence[Digest], *, replaces: int) -> None:
        self._call("link")
        assert replaces == len(self.records[manifest].by_mirror)
        self.records[manifest] = replace(self.records[manifest], by_mirror=frozenset(layers))

    def collect_garbage(self) -> None:
        self._call("collect_garbage")

    def _call(self, name: str) -> None:
        self.calls.append(name)
        self.before_call()


class Scene:
    """A keeper, and a containerd whose steps the test makes."""

    def __init__(self) -> None:
        self.api, self.store, self.clock = FakeApi(), FakeStore(), FakeClock()
        self.pulls = Pulls(self.store, self.clock, Metrics(), Admission(), Random(1))
        self.keeper = Keeper(self.api, self.store, self.pulls, Admission(), self.clock, is_on=True)

    def restart(self, admission: Admission, *, is_on: bool = True) -> None:
        self.pulls = Pulls(self.store, self.clock, Metrics(), Admission(), Random(1))
        self.keeper = Keeper(self.api, self.store, self.pulls, admission, self.clock, is_on=is_on)
        for digest in self.store.contents:
            self.keeper.arrived(digest)
        self.keeper.catch_up()

    def request(self, kind: Kind, digest: Digest) -> None:
        query = Query(kind, Key(*SOURCE, digest), start=0, client=Client(is_containerd=True))
        self.pulls.requested(query)
        self.keeper.requested(query)

    def store_manifest(self, image: TestImage = IMAGE) -> None:
        self.keeper.arrived(self.store.put_blob(image.blobs[image.digest].content))

    def record(self, *linked: Digest, image: TestImage = IMAGE) -> None:
        self.api.records[image.digest] = Links(frozenset(linked), frozenset(), frozenset({SOURCE}))

    def begin_pull(self, image: TestImage = IMAGE) -> None:
        """Make the steps of a containerd that discards, up to its request for the config."""
        self.request(Kind.MANIFEST, image.digest)
        self.store_manifest(image)
        self.record(image.config.digest, image=image)
        self.request(Kind.BLOB, image.config.digest)

    def repeat_pull(self, first: Digest) -> None:
        """Make the steps of an attempt that finds the manifest's file, but no record, up to its first download."""
        resolve = Query(Kind.MANIFEST, Key(*SOURCE, IMAGE.digest))
        self.pulls.requested(resolve)
        self.keeper.requested(resolve)
        self.record(IMAGE.config.digest)
        self.request(Kind.BLOB, first)

    def kept(self, image: TestImage = IMAGE) -> frozenset[Digest]:
        return self.api.records[image.digest].by_mirror


@pytest.fixture
def scene() -> Iterator[Scene]:
    scene = Scene()
    yield scene
    scene.keeper.stop()


def _fail() -> None:
    raise StoreUnavailable("containerd refuses")


def test_linked_before_the_first_response(scene: Scene) -> None:
    """The layers are linked when the first request for a blob returns. Later requests don't call containerd."""
    scene.begin_pull()
    assert scene.kept() == LAYERS
    for layer in LAYERS:
        scene.request(Kind.BLOB, layer)
    assert scene.api.calls == ["links", "link"]


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("first", [IMAGE.config.digest, IMAGE.layers[-1].digest], ids=["config", "layer"])
def test_attempt_that_reuses_files(scene: Scene, is_restarted: bool, first: Digest) -> None:
    """The next attempt has a new record without links, although it downloads no manifest, and no file changes."""
    scene.begin_pull()
    if is_restarted:
        scene.restart(Admission())
    for _ in range(2):
        scene.repeat_pull(first)
        assert scene.kept() == LAYERS


def test_containerd_refuses_in_a_later_attempt(scene: Scene) -> None:
    """The keeper tries again in the background, although it had finished with this manifest."""
    scene.begin_pull()
    scene.keeper.catch_up()
    scene.api.before_call = _fail
    scene.repeat_pull(IMAGE.config.digest)
    scene.api.before_call = lambda: None
    scene.keeper.catch_up()
    assert scene.kept() == LAYERS


def test_pull_that_the_mirror_did_not_see(scene: Scene) -> None:
    """A manifest that appears without a request is linked as soon as containerd has linked its config."""
    scene.store_manifest()
    assert scene.keeper.catch_up() < 0.1
    scene.record()
    assert scene.keeper.catch_up() < 0.1
    assert not scene.kept()
    scene.record(IMAGE.config.digest)
    assert scene.keeper.catch_up() > 10
    assert scene.kept() == LAYERS


def test_containerd_that_links_the_layers(scene: Scene) -> None:
    """Nothing is written if containerd keeps the layers, also not in the moment before it links them."""
    scene.store_manifest()
    scene.record()
    scene.keeper.catch_up()
    scene.record(IMAGE.config.digest, *LAYERS)
    scene.keeper.catch_up()
    scene.restart(Admission(), is_on=False)
    assert set(scene.api.calls) == {"links"}


@pytest.mark.parametrize("image", [build_image([]), build_index({"linux/amd64": IMAGE})], ids=["no layers", "index"])
def test_nothing_to_link(scene: Scene, image: TestImage) -> None:
    """An index and an image without layers get no links."""
    scene.store_manifest(image)
    scene.record(*image.blobs, image=image)
    assert scene.keeper.catch_up() > 10
    assert "link" not in scene.api.calls


def test_manifest_that_is_never_linked(scene: Scene) -> None:
    """After a minute, the keeper stops asking about a manifest that belongs to no pull."""
    scene.store_manifest()
    for _ in range(100):
        scene.clock.now += scene.keeper.catch_up()
    assert len(scene.api.calls) < 20


def test_many_layers(scene: Scene) -> None:
    """A manifest gets a limited number of links."""
    image = build_image([b"%d" % number for number in range(MOST_LAYERS + 1)])
    scene.begin_pull(image)
    assert len(scene.kept(image)) == MOST_LAYERS


@pytest.mark.parametrize(
    ("admission", "is_on", "is_kept"),
    [
        (Admission(registries={"registry.test"}), True, True),
        (Admission(private=("registry.test/",)), True, True),
        (Admission(registries={"other.test"}), True, False),
        (Admission(filters=[re.compile("/team/")]), True, False),
        (Admission(), False, False),
    ],
)
def test_only_what_may_be_served(scene: Scene, admission: Admission, is_on: bool, is_kept: bool) -> None:
    """Layers that the node may not serve any more are freed, and are not kept in later pulls."""
    scene.begin_pull()
    scene.restart(admission, is_on=is_on)
    assert (bool(scene.kept()), "collect_garbage" not in scene.api.calls) == (is_kept, is_kept)
    scene.begin_pull()
    assert bool(scene.kept()) is is_kept


def test_containerd_refuses(scene: Scene) -> None:
    """After an error, the pull goes on without further calls. The keeper tries again in the background."""
    scene.api.before_call = _fail
    scene.begin_pull()
    for layer in LAYERS:
        scene.request(Kind.BLOB, layer)
    assert scene.api.calls == ["links"]
    scene.clock.now += 1000
    scene.keeper.catch_up()
    scene.api.before_call = lambda: None
    scene.keeper.catch_up()
    assert scene.kept() == LAYERS


def test_containerd_hangs(scene: Scene) -> None:
    """Only one request of a pull waits for a containerd that hangs. The links are set when it responds."""
    responds = Event()
    scene.api.before_call = responds.wait
    scene.begin_pull()
    for layer in LAYERS:
        scene.request(Kind.BLOB, layer)
    assert scene.api.calls == ["links"]
    responds.set()
    gevent.idle()
    assert scene.kept() == LAYERS


def test_requests_of_peers_never_wait(scene: Scene) -> None:
    """Only downloads of this node's containerd wait, and only for their own image."""
    scene.request(Kind.MANIFEST, IMAGE.digest)
    scene.store_manifest()
    scene.keeper.requested(Query(Kind.BLOB, Key(*SOURCE, IMAGE.config.digest), forwarded_by="n2"))
    scene.request(Kind.BLOB, Digest.of(b"of another image"))
    assert not scene.api.calls


def test_summary(scene: Scene) -> None:
    """A shared layer counts once. An image is incomplete if it lacks a layer after its pull."""
    other = build_image([b"one", b"missing"])
    for image in (IMAGE, other):
        scene.begin_pull(image)
    scene.store.put_image("registry.test/team/app:1", IMAGE)
    assert scene.keeper.summary() == {"kept_bytes": 8, "incomplete_images": 0}
    for tag in ("2", "latest"):
        scene.store.put_name(f"registry.test/team/app:{tag}", other.target)
    assert scene.keeper.summary() == {"kept_bytes": 8, "incomplete_images": 1}
    scene.store.drop_blob(IMAGE.digest)
    assert scene.keeper.summary() == {"kept_bytes": 3, "incomplete_images": 1}
