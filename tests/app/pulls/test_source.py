"""The requests of a late pull end, and only those."""

from collections.abc import Iterator
from dataclasses import replace
from math import inf

import gevent
import pytest
from gevent.event import Event

from app.content.values import Descriptor
from app.oci.key import Digest, Tag
from app.pulls.record import Origin
from app.pulls.source import PullSource
from app.pulls.speeds import Speed
from app.source import Client, Content, Interrupted, Kind, Query, SourceGone, Span
from tests.app.pulls.scene import IMAGE, MB, PullScene, query
from tests.images import TestBlob

FIRST, SECOND, THIRD = IMAGE.layers
#: The registry needs 3 s for the image, so the pull may fall behind by 4 s.
PACE = 10 * MB


class Peers:
    """A source and its body, which hang at one step."""

    name = "peer"

    def __init__(self) -> None:
        self.hangs_in, self.sent = "find", 0
        self.queries: list[Query] = []

    def find(self, query: Query) -> Content:
        self.queries.append(query)
        self._step("find")
        return Content(Descriptor(query.key.reference, 10 * MB, ""), self._open)

    def _open(self, _span: Span) -> "Peers":
        self._step("open")
        return self

    def send_to(self, _client: object) -> None:
        self._step("body")

    def _step(self, name: str) -> None:
        if name == self.hangs_in:
            Event().wait()


class Scene(PullScene):
    def __init__(self) -> None:
        super().__init__()
        self.peers, self.is_up = Peers(), True
        self.handed_back: list[Query] = []
        self.told: list[str] = []
        self.clients: list[gevent.Greenlet] = []
        self.source = PullSource(
            self.peers,
            self.pulls,
            self,
            self.clock,
            2.0,
            lambda _: self.is_up,
            lambda _: not self.is_up,
            self.handed_back.append,
        )
        self.pull = self.begin()

    def speed(self, _registry: str) -> Speed:
        return Speed(PACE)

    def pace(self, _registry: str) -> float:
        return PACE

    def may_leave(self, _registry: str, _nodes: int) -> bool:
        return True

    def tell(self, registry: str, _run: object, _received: int, *, is_pulling: bool) -> None:
        self.told.append(registry)

    def requested(self, request: Query) -> None:
        self.source.requested(request)

    def look(self) -> None:
        self.source.tick()
        gevent.idle()

    def get(self, request: Query) -> gevent.Greenlet:
        """Send a request. The greenlet returns how it has ended."""
        self.clients.append(gevent.spawn(self._get, request))
        gevent.idle()
        return self.clients[-1]

    def _get(self, request: Query) -> str:
        try:
            if (content := self.source.find(request)) is None:
                return "404"
            content.open(Span(request.start or 0, 10 * MB)).send_to(None)
        except SourceGone:
            return "404"
        except Interrupted:
            return "FIN"
        return "sent"


@pytest.fixture
def scene() -> Iterator[Scene]:
    scene = Scene()
    yield scene
    gevent.killall(scene.clients)


@pytest.mark.parametrize(("step", "end"), [("find", "404"), ("open", "404"), ("body", "FIN")])
def test_a_late_pull_is_handed_back(scene: Scene, step: str, end: str) -> None:
    """Wherever a request hangs, it ends at the deadline, and the pull's next requests get a 404 at once."""
    scene.peers.hangs_in = step
    client = scene.get(scene.request(FIRST))
    scene.wait(3.8)
    assert not client.ready()
    scene.wait(0.6)
    assert client.value == end
    for layer in (FIRST, SECOND) if end == "FIN" else (SECOND,):
        assert scene.get(scene.request(layer)).value == "404"
    assert [each.key.reference for each in scene.handed_back] == [FIRST.digest, SECOND.digest]
    assert scene.pull.parts[FIRST.digest].origin is Origin.REGISTRY
    scene.cancel()
    scene.wait(3)
    assert scene.count("rykte_pulls_total", ending="failed", handed_back="yes") == 1


@pytest.mark.parametrize(("ticks_s", "is_late"), [([0.2] * 16, False), ([0.8] * 4, True), ([0.2, 2.8, 0.2], False)])
def test_a_throttled_mirror_hands_back_earlier(scene: Scene, ticks_s: list[float], is_late: bool) -> None:
    """If the mirror's timers are late again and again, its 404s will be late too. A single stall does not count."""
    client = scene.get(scene.request(FIRST))
    for seconds in ticks_s:
        scene.clock.now += seconds
        scene.look()
    assert client.ready() is is_late


def test_a_throttled_mirror_does_not_take_a_pull_again(scene: Scene) -> None:
    """After the hand-back, the mirror has less to do, and its timers are on time again. The pull stays late."""
    scene.get(scene.request(FIRST))
    for seconds in [0.8] * 4 + [0.2] * 3:
        scene.clock.now += seconds
        scene.look()
    assert scene.pull.is_late


def test_bytes_buy_time(scene: Scene) -> None:
    """Each byte from a peer moves the deadline by the time that the registry would need for it."""
    scene.peers.hangs_in, scene.peers.sent = "body", 9 * MB
    client = scene.get(scene.request(FIRST))
    scene.wait(4.8)
    assert not client.ready()
    scene.wait(0.4)
    part = scene.pull.parts[FIRST.digest]
    assert (client.value, part.from_peers) == ("FIN", 9 * MB)


def test_time_at_the_registry_does_not_count(scene: Scene) -> None:
    """A pull is not late because of a part that the mirror has left to the registry, and nobody hears of that part."""
    scene.request(FIRST)
    scene.wait(60)
    assert not scene.told
    client = scene.get(scene.request(SECOND))
    scene.wait(3.8)
    assert not client.ready()
    assert scene.told


@pytest.mark.parametrize("reason", ["off", "registry down", "another client"])
def test_no_deadline(scene: Scene, reason: str) -> None:
    """There is no deadline if it is turned off, or if the client could not get the rest from the registry."""
    scene.source.max_slowdown, scene.is_up = inf if reason == "off" else 2.0, reason != "registry down"
    request = scene.request(FIRST)
    client = scene.get(replace(request, client=Client()) if reason == "another client" else request)
    scene.wait(60)
    assert not client.ready()
    assert scene.peers.queries[0].is_patient == (reason == "registry down")


def test_containerd_comes_back(scene: Scene) -> None:
    """If the registry has failed to deliver a part that was handed back, the pull has no deadline any more."""
    scene.get(scene.request(FIRST))
    scene.wait(5)
    clients = [scene.get(scene.request(layer)) for layer in (FIRST, SECOND)]
    scene.wait(60)
    assert not any(client.ready() for client in clients)
    assert [each.is_patient for each in scene.peers.queries] == [False, True, True]


@pytest.mark.parametrize("blob", [IMAGE.config, SECOND], ids=["config", "layer"])
@pytest.mark.parametrize(
    ("reference", "has_delivered", "is_late"),
    [
        (Tag("1"), False, False),
        (IMAGE.manifest.digest, False, False),
        (Tag("2"), False, True),
        (Tag("1"), True, True),
    ],
    ids=["by tag", "by digest", "another image", "the registry works"],
)
def test_another_attempt_with_the_same_manifest(
    scene: Scene, blob: TestBlob, reference: Digest | Tag, has_delivered: bool, is_late: bool
) -> None:
    """containerd may still have the manifest after a failed attempt, and then begins with any other part."""
    scene.pull.name = query(Kind.MANIFEST, Tag("1")).key.image_name
    scene.get(scene.request(FIRST))
    scene.wait(5)
    scene.grow(FIRST, MB if has_delivered else 0)
    scene.wait(0.2)
    scene.store.drop_blob(IMAGE.config.digest)
    scene.requested(query(Kind.MANIFEST, reference, start=None))
    assert scene.get(scene.request(blob)).value == ("404" if is_late else None)
