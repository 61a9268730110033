"""The web UI in Chromium. After each test, the console has no error, and no request has left the origin."""

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import pytest
import requests
from gevent.pool import Pool
from gevent.pywsgi import WSGIServer
from msgspec.structs import replace
from selenium.webdriver import Keys

from app.admin.documents import FindingInfo
from app.json_size import MAX_VALUES
from app.oci.key import Digest
from lab.browser import Browser
from lab.fakes.admin import MB, FakeFleet, fake_cluster, fake_mirror, fake_pull, held_image
from lab.images import TestImage, build_image, write_layout
from lab.loopback.engines import fresh_host
from lab.loopback.mirrors import LoopbackNode
from lab.waiting import wait_until
from tests.app.pulls import air_gap
from tests.http_client import Client

IMAGE = "registry.example/shop/web:2.0"
#: Seconds for the web UI to show something, on an idle machine.
_WAIT_S = 40
#: The client's stop must be this much longer than the rest of its pull so far. The last bytes take under a second on an
#: idle machine, so they can't change the cause.
_LEAD_S = 10


class Page:
    """The browser's tab, and the servers of one test. They stop after the tab has left them."""

    def __init__(self, browser: Browser, servers: ExitStack) -> None:
        self.browser, self.servers = browser, servers
        self.origin = ""
        #: While this is false, the server is like a proxy that has lost the mirror.
        self.is_connected = True
        #: A part of the errors that the test has caused on purpose.
        self.expected_error: str | None = None

    def serve(self, fleet: FakeFleet) -> None:
        def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
            if not self.is_connected:
                start_response("502 Bad Gateway", [])
                return []
            return fleet.app(environ, start_response)

        server = WSGIServer(("127.0.0.1", 0), app, spawn=Pool(), log=None)
        server.start()
        self.servers.callback(fleet.api.stop)
        self.servers.callback(server.stop, 0)
        self.origin = f"http://127.0.0.1:{server.server_port}"

    def open(self, path: str, text: str) -> None:
        self.browser.driver.get(f"{self.origin}/#/{path}")
        self.wait_for(text)

    def wait_for(self, text: str, selector: str = "main") -> None:
        def is_shown() -> bool:
            assert self.console_errors() == []
            return self.browser.shows(text, selector)

        try:
            wait_until(f"{selector} shows {text!r}", is_shown, timeout_s=_WAIT_S)
        except AssertionError as error:
            raise AssertionError(f"{error}; the web UI shows {self.browser.texts('body')}") from None

    def console_errors(self) -> list[str]:
        """Return the console's new errors that the test does not expect."""
        return [
            each for each in self.browser.console_errors() if not (self.expected_error and self.expected_error in each)
        ]

    def accessibility_violations(self) -> list[str]:
        """Return what axe-core finds in the light scheme on a desktop, and in the dark one on a phone."""
        found = []
        for width, scheme in ((360, "dark"), (1280, "light")):
            self.browser.set_viewport(width, 800, scheme)
            found += self.browser.accessibility_violations()
            if self.browser.run("return document.documentElement.scrollWidth") > width:
                found.append(f"the web UI is wider than {width} pixels")
        return found


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with Browser() as started:
        yield started


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with ExitStack() as servers:
        opened = Page(browser, servers)
        yield opened
        browser.driver.get("about:blank")
        complaints, requested = opened.console_errors(), browser.requests()
    assert complaints == []
    urls = [url for url in requested if urlsplit(url).scheme not in ("about", "data", "chrome")]
    assert urls
    assert [url for url in urls if not url.startswith(f"{opened.origin}/")] == []


def begin_pull(client: Client, image: TestImage) -> None:
    """Request all parts of `IMAGE`, and read the responses up to the first byte of its layer.

    The requests leave in one write. The mirror ends a pull after 2 s without a request, and this process may stall for
    longer between two of them.
    """
    parts = [f"manifests/{image.manifest.digest}", *(f"blobs/{it.digest}" for it in (*image.configs, *image.layers))]
    asked = [("HEAD", "manifests/2.0"), *(("GET", part) for part in parts)]
    heads = (
        f"{method} /v2/shop/web/{part}?ns=registry.example HTTP/1.1\r\nHost: test\r\n\r\n" for method, part in asked
    )
    client.socket.settimeout(_WAIT_S)
    client.socket.sendall("".join(heads).encode())
    assert [client.answer(has_body=method == "GET").status for method, _ in asked[:-1]] == [200] * 3
    assert client.head()[0] == 200


def has_stopped_for_long(mirror: LoopbackNode) -> bool:
    """Return whether the client's stops are certain to be the running pull's cause, even with a busy mirror."""
    (pull,) = requests.get(f"{mirror.metrics}/api/v1/pulls", timeout=_WAIT_S).json()["running"]
    # A busy mirror is the cause from a fifth of the time on.
    return bool(pull["unread_s"] > max(pull["seconds"] - pull["unread_s"], 5 * pull["starved_s"]) + _LEAD_S)


def test_a_real_pull_and_a_dead_node(page: Page, tmp_path: Path) -> None:
    """The web UI shows the progress and the cause of a pull between two real mirrors, and then the holder's death."""
    holder, puller = (LoopbackNode.make(number, tmp_path, host=fresh_host()) for number in (1, 2))
    image = build_image(layers=[random.Random(0).randbytes(MB) * 100])
    write_layout(holder.layout, {IMAGE: image})
    write_layout(puller.layout, {})
    for node, seed in ((holder, None), (puller, holder)):
        page.servers.callback(node.stop)
        node.start(seed)
        wait_until(f"{node.name} is ready", node.is_ready, timeout_s=_WAIT_S)
    wait_until("the puller knows the holder", partial(puller.knows_holders, IMAGE), timeout_s=_WAIT_S)
    page.origin = puller.metrics
    page.open(f"images/{quote(IMAGE, safe='')}", "Nodes that have it")
    assert page.accessibility_violations() == []
    page.open("", "No pulls yet")

    def shows_between(least: int, most: int) -> bool:
        return any(text.endswith("%") and least <= int(text[:-1]) <= most for text in page.browser.texts(".row .state"))

    def filled() -> float:
        return float(
            page.browser.run("return parseFloat([...document.querySelectorAll('.row .peers')].at(-1).style.width)")
        )

    # The client stops reading twice. The mirror is ahead of it by the sockets' buffers, which hold under 40 MB.
    client = page.servers.enter_context(Client((puller.host, puller.registry_port)))
    begin_pull(client, image)
    layer = client.read(2 * MB)
    wait_until("the pull has begun", partial(shows_between, 1, 45), timeout_s=_WAIT_S)
    page.wait_for("from node-1", ".row")
    assert 0 < filled() < 46
    layer += client.read(53 * MB)
    wait_until("the pull is more than half done", partial(shows_between, 50, 99), timeout_s=_WAIT_S)
    assert 49 < filled() < 100
    page.browser.run("[...document.querySelectorAll('.row')].at(-1).click()")
    page.wait_for("Running on node-2")
    wait_until(
        "the client's stops outweigh the rest of the pull", partial(has_stopped_for_long, puller), timeout_s=_WAIT_S
    )
    layer += client.read(len(image.layers[0].content) - len(layer))
    assert Digest.of(layer) == image.layers[0].digest
    page.wait_for("Done on node-2")
    page.wait_for("100% of the bytes came from peers: node-1")
    page.wait_for("containerd on node-2 stopped reading", ".cause .headline")
    page.wait_for("containerd read nothing although the mirror had bytes for it", ".cause ul")
    page.wait_for("Layer", ".waterfall li:has(.peers)")

    page.open("nodes", "node-1")
    holder.kill()
    page.wait_for("node-1", "tr:has(.status.error)")


def test_a_rollout_shows_who_copies_from_whom(page: Page) -> None:
    """Each of 50 nodes has a row, and a line from its supplier. An update keeps the rows' order and the focus."""
    fleet = fake_cluster(nodes=50, pulling=50)
    page.serve(fleet)
    page.open("", "Nodes done 0 of 50")
    names = [mirror.name for mirror in fleet.mirrors]
    lines = "return [...document.querySelectorAll('path.tree')].map(({dataset}) => [dataset.node, dataset.from])"
    assert dict(page.browser.run(lines)) == {
        each.name: each.state.running[0].slowest_peer or "" for each in fleet.mirrors
    }

    page.browser.run("document.querySelectorAll('.row')[7].focus()")
    mirror = fleet.mirrors[7]
    done = replace(mirror.state.running[0], state="done", unpacking_s=0.5)
    mirror.state = replace(mirror.state, running=[], finished=[done])
    page.wait_for("Nodes done 1 of 50")
    assert page.browser.texts(".row .node") == names
    assert page.browser.texts(":focus") == ["node-7 done"]


def test_slow_and_restarted_nodes_stay_in_their_rollout(page: Page) -> None:
    """The list has one rollout, although one mirror has missed the tag, and another node waited 30 s for it."""
    fleet = fake_cluster(nodes=3)
    changes = (
        {"image": "registry.example/shop/web", "began_at": 99},
        {"began_at": 100},
        {"began_at": 135, "resolving_s": 30},
    )
    for mirror, change in zip(fleet.mirrors, changes, strict=True):
        pull = replace(fake_pull(mirror.name, IMAGE, 1), seconds=5, **change)
        mirror.state = replace(mirror.state, finished=[pull])
    page.serve(fleet)
    page.open("pulls", "Nodes done 3 of 3")
    assert page.browser.texts("tbody .main") == [IMAGE]


def test_nodes_that_copy_from_each_other(page: Page) -> None:
    """Two nodes that get different layers from each other are both in the graph, and each row names its source."""
    fleet = fake_cluster(nodes=2)
    for mirror, other in zip(fleet.mirrors, reversed(fleet.mirrors), strict=True):
        mirror.state = replace(mirror.state, running=[fake_pull(mirror.name, IMAGE, 0.5, other.name)])
    page.serve(fleet)
    page.open("pulls", "Nodes done 0 of 2")
    assert page.browser.texts(".point") == ["node-0", "node-1"]
    assert page.browser.texts(".details > :first-child") == ["from node-1", "from node-0"]


def test_a_cache_is_named_beside_the_registry(page: Page) -> None:
    """The rollout and the root's pull name a further host of hosts.toml. A pull from peers does not."""
    fleet = fake_cluster(nodes=2, pulling=2)
    root, child = fleet.mirrors
    pull = replace(root.state.running[0], other_hosts=["cache.example"])
    root.state = replace(root.state, running=[pull])
    page.serve(fleet)

    note = "The registry's bytes may have come from cache.example"
    page.open("pulls", note)
    page.open(f"pulls/{pull.id}", f"Running on {root.name}")
    assert page.browser.shows(note)
    page.open(f"pulls/{child.state.running[0].id}", f"Running on {child.name}")
    assert not page.browser.shows(note)


def test_an_attempt_without_a_manifest(page: Page) -> None:
    """The list and the pull's own view give the reason, and no figures of a download."""
    fleet = fake_cluster(nodes=2)
    problem, mirror = "fell back to the registry, but no manifest has arrived", fleet.mirrors[0]
    failed = replace(fake_pull(mirror.name, IMAGE, 0.0, "node-1"), state="failed", parts=[], problem=problem)
    mirror.state = replace(mirror.state, running=[], finished=[failed])
    page.serve(fleet)
    page.open("pulls", "Fell back to the registry, but no manifest has arrived")
    page.open(f"pulls/{failed.id}", f"The pull {problem}.")
    assert page.browser.texts("article .facts") == []


@pytest.mark.parametrize("caches", [(), (air_gap.CACHE,)])
def test_pulls_in_an_air_gap(page: Page, caches: tuple[str, ...]) -> None:
    """No view of a pull names a registry as a source, not even in a legend or a tooltip."""
    fleet = fake_cluster(nodes=2)
    second_attempt = air_gap.cached_layer() if caches else air_gap.from_peers()
    pulls = [replace(air_gap.lost_layer(caches), id="0000000a"), replace(second_attempt, id="0000000b")]
    for mirror, pull in zip(fleet.mirrors, pulls, strict=True):
        mirror.state = replace(mirror.state, finished=[replace(pull, image="r.test/app:1")])
    page.serve(fleet)

    views = {"pulls/0000000a": "Import the image", "rollouts/0000000a": "did not get", "pulls/0000000b": "Done on"}
    for path, text in views.items():
        page.open(path, text)
        tooltips = page.browser.run("return [...document.querySelectorAll('main [title]')].map(each => each.title)")
        shown = " ".join([*page.browser.texts("main"), *tooltips]).lower()
        assert "registry" not in shown.replace("an air gap has no registry", "")
        assert ("cache" in shown) == bool(caches)


def test_a_pull_that_is_not_unpacked(page: Page) -> None:
    """The unpacking can still fail, so the pull is not shown as done."""
    fleet = fake_cluster(pulling=1)
    mirror = fleet.mirrors[0]
    pull = replace(mirror.state.running[0], state="unpacking", took_s=7.0, unpacking_s=2.0)
    mirror.state = replace(mirror.state, running=[pull])
    page.serve(fleet)
    page.open(f"pulls/{pull.id}", f"Unpacking on {pull.node}")


def test_a_lost_image(page: Page) -> None:
    """An image of which a layer is on no node is among the last copies, as lost."""
    fleet = fake_cluster()
    fleet.mirrors[1].images.append(replace(held_image(IMAGE), is_complete=False, missing=(str(Digest.of(b"base")),)))
    page.serve(fleet)

    page.open("images?last_copies", "Last copies 1")

    page.wait_for("Lost a layer is missing", "tbody tr:only-child")


def test_the_search_finds_an_image(page: Page) -> None:
    """Typing finds an image beyond the first rows, and the URL keeps the search. Enter explains the typed name."""
    fleet = fake_cluster(images=150)
    fleet.mirrors[2].images.append(held_image("zoo.example/library/redis:7"))
    page.serve(fleet)
    page.open("images", "100 of 151")
    assert not page.browser.shows("redis")
    page.browser.driver.find_element("css selector", "input").send_keys("redis")
    page.wait_for("zoo.example/library/redis:7 Last copy node-2", "tbody tr:only-child")
    assert page.browser.driver.current_url.endswith("/#/images?q=redis")
    page.browser.driver.refresh()
    page.wait_for("redis:7", "tbody tr:only-child")
    page.browser.driver.find_element("css selector", "input").send_keys(":8", Keys.ENTER)
    page.wait_for("docker.io/library/redis:8", "h1")


def test_the_search_finds_a_pull(page: Page) -> None:
    """Typing leaves only the pulls of that image. The field keeps the focus when nothing is found."""
    fleet = fake_cluster()
    mirror = fleet.mirrors[2]
    mirror.state = replace(mirror.state, finished=[fake_pull(mirror.name, "zoo.example/library/redis:7", 1)])
    page.serve(fleet)
    page.open("pulls", "shop/web:1.9")

    page.browser.driver.find_element("css selector", "input").send_keys("redis")
    page.wait_for("redis:7", "section[aria-labelledby=finished] tbody tr:only-child")
    assert not page.browser.shows("shop/web")
    assert page.browser.shows("No such pull is running")
    assert page.browser.driver.current_url.endswith("/#/pulls?q=redis")

    page.browser.driver.switch_to.active_element.send_keys(":8")
    page.wait_for("No recent pull of such an image")
    assert page.accessibility_violations() == []

    page.browser.driver.switch_to.active_element.send_keys(Keys.BACKSPACE)
    page.wait_for("redis:7")


def test_views_say_what_they_leave_out(page: Page) -> None:
    """The images and the pulls count the nodes whose reports are missing, by the reason."""
    fleet = fake_cluster(4, images=3)
    fleet.mirrors[1].body = b"[%b0]" % (b"0," * MAX_VALUES)
    fleet.mirrors[2].fail()
    page.serve(fleet)
    reasons = "may be missing. The mirror has no room for 1 report. 1 node has sent no report."
    page.open("images", f"This leaves out 2 nodes, so images and copies {reasons}")
    page.open("pulls", f"This leaves out 2 nodes, so pulls {reasons}")
    page.open("nodes", "Left out")


def test_a_hostile_name_runs_no_script(page: Page) -> None:
    """Names and findings with markup are shown as text in every view."""
    hostile = "\"'><img src=x onerror=window.hacked=1><script>window.hacked=1<\\script>"
    mirror = fake_mirror(1, hostile)
    running = fake_pull(hostile, hostile, 0.5, f"{hostile}2")
    finding = FindingInfo(hostile, f"`{hostile}`", hostile, hostile, hostile, hostile)
    mirror.state = replace(mirror.state, version=hostile, running=[running], findings=[finding], outages=[hostile])
    mirror.images.append(held_image(hostile))
    page.serve(FakeFleet([fake_mirror(0), mirror]))
    views = {"": "Pulling now", "nodes": "Fix", "images": "Last copy", f"pulls/{running.id}": "Parts"}
    for path, text in views.items():
        page.open(path, text)
        page.wait_for(hostile)
        assert page.browser.run("return [window.hacked, document.querySelector('main :is(img, script)')]") == [None] * 2


def test_a_lost_connection_is_shown_and_repaired(page: Page) -> None:
    """Without the mirror, the web UI says so and keeps its data. Then it continues by itself."""
    fleet = fake_cluster()
    page.serve(fleet)
    page.open("", "3 of 3 are healthy")
    page.is_connected, page.expected_error = False, "status of 502"
    page.wait_for("The mirror does not respond", "[role=alert]")
    assert page.browser.shows("of 3 are healthy")
    assert page.accessibility_violations() == []
    fleet.mirrors[2].fail()
    page.is_connected = True
    page.wait_for("1 failed")
    page.wait_for("Live", ".connection")
    assert page.browser.texts("[role=alert]") == [""]


def test_wrong_urls_are_explained(page: Page) -> None:
    """A URL of a view, a pull or a rollout that does not exist gives a reason."""
    page.serve(fake_cluster())
    page.expected_error = "status of 404"
    page.open("constructor", "There is no such view")
    page.open("rollouts/%", "no node reports")
    page.open("pulls/00000000", "00000000")


def test_an_outage_comes_first(page: Page) -> None:
    """The overview begins with the registry that is down, however many others a tenant has invented."""
    fleet, invented = fake_cluster(), [f"a{number}.example" for number in range(250)]
    for mirror, outages in zip(fleet.mirrors, ([], ["registry.example"], ["registry.example"]), strict=True):
        mirror.state = replace(mirror.state, outages=outages, unreachable=invented)
    page.serve(fleet)
    page.open("", "is down for 2 nodes")
    assert page.browser.texts(".card h2")[0] == "registry.example is down for 2 nodes"
    assert not page.browser.shows("a0.example", ".outage")


def test_the_uptime_is_not_cut_off(page: Page) -> None:
    """A long version and a long uptime fit into their cell on a laptop's screen."""
    fleet = fake_cluster()
    for mirror, version in zip(fleet.mirrors, ("0.1.0-rc.2", "0.1.0", "0.10.0-rc.12+g0123456789abcdef"), strict=True):
        mirror.state = replace(mirror.state, version=version, started_at=mirror.state.started_at - 400 * 86400)
    page.serve(fleet)
    page.open("nodes", "up 400 days")
    for width in 1280, 1360:
        page.browser.set_viewport(width, 800)
        cut = "[...document.querySelectorAll('td')].filter((cell) => cell.scrollWidth > cell.clientWidth)"
        assert page.browser.run(f"return {cut}.map((cell) => cell.innerText)") == []


def test_every_view_is_accessible(page: Page) -> None:
    """axe-core finds nothing serious in the light and the dark scheme, and each view fits a phone."""
    fleet = fake_cluster(nodes=5, images=3, pulling=3)
    for mirror, severity in zip(fleet.mirrors[1:], ("error", "warning", "notice"), strict=False):
        finding = FindingInfo(f"some-{severity}", "what", "node", severity, "It means this.", "Run `that`.")
        mirror.state = replace(mirror.state, findings=[finding], outages=["registry.example"])
    fleet.mirrors[4].fail()
    page.serve(fleet)
    story = f"pulls/{fleet.mirrors[0].state.running[0].id}"
    views = {"": "done 0 of 3", "nodes": "some-notice", "images": "app-0", story: "Timeline"}
    for path, text in (views | {story.replace("pulls", "rollouts"): "The registry sent"}).items():
        page.open(path, text)
        assert page.accessibility_violations() == [], path
