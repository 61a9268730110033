"""The web UI in a real Chromium.

The web UI shows the nodes, their images and their pulls. A *rollout* is the pulls of one image on several nodes, which
the UI draws as a graph that links each pull to its `parent`.

The first four tests watch real mirrors. The others serve the real UI and API for a `FakeFleet`, whose
mirrors report whatever `state` the test gives them. `fake_cluster` builds such a fleet, by default of three nodes
named `node-0` and so on. The UI polls, so a change of the state soon shows on the page.

`page.open(…, wait_for=…)` fails unless the text appears, so it is a check too. After each test, the fixture `page`
asserts that the console has no error, and that no request has left the origin.
"""

import os
import random
import re
import signal
import subprocess
import sys
import time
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
from app.oci.platform import own_platform
from lab.browser import Browser
from lab.fakes.admin import MB, FakeFleet, FakeMirror, fake_cluster, fake_mirror, fake_pull, held_image
from lab.images import TestImage, build_image, write_layout
from lab.loopback.engines import fresh_host
from lab.loopback.mirrors import LoopbackNode
from lab.waiting import wait_until
from tests.app.pulls import air_gap
from tests.http_client import Client

IMAGE = "registry.example/shop/web:2.0"
#: Seconds for the web UI to show something, on an idle machine.
_WAIT_S = 40
#: The client must have stopped reading for this much longer than the rest of its pull has taken so far. The last bytes
#: take under a second on an idle machine, so they can't change what the mirror names as the cause of the slow pull.
_STOP_MARGIN_S = 10
_DAY_S = 86400


class Page:
    """The browser's tab, and the servers of one test. They stop after the tab has left them."""

    def __init__(self, browser: Browser, servers: ExitStack) -> None:
        self.browser = browser
        self.servers = servers
        self.origin = ""
        #: While this is false, the server is like a proxy that has lost the mirror.
        self.is_connected = True
        #: Console errors with this text are ignored, because the test causes them on purpose.
        self.expected_error: str | None = None

    def serve(self, fleet: FakeFleet) -> None:
        """Start a web server for this fleet, and make it the page's origin."""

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

    def open(self, path: str, *, wait_for: str) -> None:
        """Go to a view, and wait until it shows a text."""
        self.browser.driver.get(f"{self.origin}/#/{path}")
        self.wait_for(wait_for)

    def wait_for(self, text: str, selector: str = "main") -> None:
        """Wait until an element that matches the CSS selector shows the text. A console error ends the wait."""

        def read_texts() -> dict[str, list[str]]:
            assert self.unexpected_console_errors() == []
            return {selector: self.browser.texts(selector), "the whole page": self.browser.texts("body")}

        wait_until(
            f"{selector} shows {text!r}",
            read_texts,
            satisfies=lambda texts: any(text in shown for shown in texts[selector]),
            timeout_s=_WAIT_S,
        )

    def type_into_search(self, *keys: str) -> None:
        self.browser.driver.find_element("css selector", "input").send_keys(*keys)

    def click(self, selector: str) -> None:
        self.browser.driver.find_element("css selector", selector).click()

    def unexpected_console_errors(self) -> list[str]:
        """Return the errors since the last call, apart from `expected_error`."""
        errors = self.browser.console_errors()
        if self.expected_error is None:
            return errors
        return [error for error in errors if self.expected_error not in error]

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
        console_errors = opened.unexpected_console_errors()
        requested = browser.requests()

    assert console_errors == []
    urls = [url for url in requested if urlsplit(url).scheme not in ("about", "data", "chrome")]
    assert urls
    assert [url for url in urls if not url.startswith(f"{opened.origin}/")] == []


def begin_pull(client: Client, image: TestImage) -> None:
    """Request all parts of `IMAGE`, and read the responses up to the first byte of its layer.

    The requests leave in one write. The mirror ends a pull after 2 s without a request, and this process may stall for
    longer between two of them.
    """
    request_lines = [
        "HEAD /v2/shop/web/manifests/2.0",
        f"GET /v2/shop/web/manifests/{image.manifest.digest}",
        *(f"GET /v2/shop/web/blobs/{blob.digest}" for blob in (*image.configs, *image.layers)),
    ]
    heads = [f"{line}?ns=registry.example HTTP/1.1\r\nHost: test\r\n\r\n" for line in request_lines]
    client.socket.settimeout(_WAIT_S)
    client.socket.sendall("".join(heads).encode())

    assert client.answer(has_body=False).status == 200  # the tag
    assert client.answer(has_body=True).status == 200  # the manifest
    assert client.answer(has_body=True).status == 200  # the config
    assert client.head()[0] == 200  # the layer


def start_holder_and_puller(page: Page, directory: Path, image: TestImage) -> tuple[LoopbackNode, LoopbackNode]:
    """Start two real mirrors, of which the first has `IMAGE`. The page's origin becomes the second."""
    holder, puller = (LoopbackNode.make(number, directory, host=fresh_host()) for number in (1, 2))
    write_layout(holder.layout, {IMAGE: image})
    write_layout(puller.layout, {})
    for node, seed in ((holder, None), (puller, holder)):
        page.servers.callback(node.stop)
        node.start(seed)
        wait_until(f"{node.name} is ready", node.is_ready, timeout_s=_WAIT_S)
    wait_until("the puller knows the holder", partial(puller.knows_holders, IMAGE), timeout_s=_WAIT_S)
    page.origin = puller.metrics
    return holder, puller


def wait_for_progress(page: Page, *, min_percent: int, max_percent: int) -> None:
    def is_in_range(state: str) -> bool:
        return state.endswith("%") and min_percent <= int(state.removesuffix("%")) <= max_percent

    wait_until(
        f"a row shows {min_percent} to {max_percent} %",
        partial(page.browser.texts, ".row .state"),
        satisfies=lambda states: any(map(is_in_range, states)),
        timeout_s=_WAIT_S,
    )


def peers_bar_percent(page: Page) -> float:
    """Return how much of the last row's progress bar is filled with bytes from peers."""
    script = "return parseFloat([...document.querySelectorAll('.row .peers')].at(-1).style.width)"
    return float(page.browser.run(script))


def wait_until_client_is_to_blame(mirror: LoopbackNode) -> None:
    """Wait until the client's stops are certain to be the cause of the running pull's slowness."""

    def running_pull() -> Any:
        (pull,) = requests.get(f"{mirror.metrics}/api/v1/pulls", timeout=_WAIT_S).json()["running"]
        return pull

    def stops_outweigh_other_causes(pull: Any) -> bool:
        reading_s = pull["seconds"] - pull["unread_s"]
        # A mirror that lacks CPU time is the cause from a fifth of the time on.
        return bool(pull["unread_s"] > max(reading_s, 5 * pull["starved_s"]) + _STOP_MARGIN_S)

    wait_until(
        "the client's stops outweigh the rest of the pull",
        running_pull,
        satisfies=stops_outweigh_other_causes,
        timeout_s=_WAIT_S,
    )


# -- real mirrors ------------------------------------------------------------------


def test_the_ui_follows_a_real_pull_and_the_death_of_its_source(page: Page, tmp_path: Path) -> None:
    image = build_image(layers=[random.Random(0).randbytes(MB) * 100])
    (layer,) = image.layers
    holder, puller = start_holder_and_puller(page, tmp_path, image)
    page.open(f"images/{quote(IMAGE, safe='')}", wait_for="Nodes that have it")
    assert page.accessibility_violations() == []
    page.open("", wait_for="No pulls yet")

    # The client stops after 2 of the 100 MB. The mirror is ahead of it by the sockets' buffers, which hold under 40 MB.
    client = page.servers.enter_context(Client((puller.host, puller.registry_port)))
    begin_pull(client, image)
    received = client.read(2 * MB)
    wait_for_progress(page, min_percent=1, max_percent=45)
    page.wait_for("from node-1", ".row")
    assert 0 < peers_bar_percent(page) < 46

    # The client stops again after 55 MB.
    received += client.read(53 * MB)
    wait_for_progress(page, min_percent=50, max_percent=99)
    assert 49 < peers_bar_percent(page) < 100
    page.browser.run("[...document.querySelectorAll('.row')].at(-1).click()")
    page.wait_for("Running on node-2")

    # The pull ends, and its view says why it was slow.
    wait_until_client_is_to_blame(puller)
    received += client.read(len(layer.content) - len(received))
    assert Digest.of(received) == layer.digest
    page.wait_for("Done on node-2")
    page.wait_for("100% of the bytes came from peers: node-1")
    page.wait_for("containerd on node-2 stopped reading", ".cause .headline")
    page.wait_for("containerd read nothing although the mirror had bytes for it", ".cause ul")
    page.wait_for("Layer", ".waterfall li:has(.peers)")

    # The holder dies.
    page.open("nodes", wait_for="node-1")
    holder.kill()
    page.wait_for("node-1", "tr:has(.status.error)")


def test_the_view_of_an_image_ticks_only_the_nodes_that_deliver_it_now(page: Page, tmp_path: Path) -> None:
    """One test has all these steps, since real mirrors take seconds to start."""
    image = build_image([b"base", b"top"], own_platform())
    other_build = build_image([b"base", b"other top"], own_platform())
    holder, asked = start_holder_and_puller(page, tmp_path, image)
    write_layout(asked.layout, {IMAGE: other_build})
    page.expected_error = "net::ERR_"

    # Each build of the tag has a row and a view of its own.
    page.open("images", wait_for=str(other_build.digest)[:19])
    page.click(f"tbody a[href*='{image.digest.hex}']")
    page.wait_for("node-1 confirmed", ".holders")
    assert page.browser.texts(".holders li") == ["node-1 confirmed"]

    # The holder loses a layer, and then stops.
    (holder.layout / "blobs/sha256" / image.layers[1].digest.hex).unlink()
    page.wait_for("node-1 lacks parts", ".holders")
    holder.stop()
    page.wait_for("This leaves out node-1")
    assert page.browser.texts(".holders .good") == []

    asked.stop()
    page.wait_for("Offline", ".connection")
    page.wait_for("This is the state of", "[role=alert]")


def test_a_name_on_one_node_is_a_last_copy_and_a_restarted_mirror_still_names_that_node(
    page: Page, tmp_path: Path
) -> None:
    """One test has both steps, since real mirrors take seconds to start. Two nodes have one image by different tags."""
    image = build_image([b"base", b"top"], own_platform())
    tagged = "registry.example/shop/api:1.4"
    witness, asked, holder = (LoopbackNode.make(number, tmp_path, host=fresh_host()) for number in (1, 2, 3))
    for node, images in (witness, {}), (asked, {"registry.example/shop/api:latest": image}), (holder, {tagged: image}):
        write_layout(node.layout, images)
        page.servers.callback(node.stop)
        node.start(seed=None if node is witness else witness)
    wait_until("node-2 knows the holder", partial(asked.knows_holders, tagged), timeout_s=_WAIT_S)
    page.origin = asked.metrics

    # The list and the image's view agree.
    page.open("images?q=api:1.4", wait_for="Last copies 1")
    page.wait_for(f"{tagged} Last copy node-3", "tbody tr:only-child")
    page.click("tbody a")
    page.wait_for("Last copy Only node-3 serves it")

    # The holder dies, and the mirror that serves the page restarts. Its gossip has then never heard of node-3.
    page.browser.driver.get("about:blank")
    holder.kill()
    asked.stop()
    wait_until("node-1 misses node-3", witness.nodes_alive, satisfies=lambda alive: "node-3" not in alive)
    asked.start(seed=witness)
    wait_until("node-2 is ready", asked.is_ready, timeout_s=_WAIT_S)
    page.open("", wait_for="1 failed: node-3")
    page.open("images?q=api:1.4", wait_for="None of the other nodes has such an image")


def test_the_demo_brings_back_the_mirrors_that_a_visitor_ends_and_the_rollout_shows_the_loss(
    page: Page, tmp_path: Path
) -> None:
    output = tmp_path / "output"
    with output.open("w") as file:
        command = [sys.executable, "-m", "demo.loopback", "--down", "1"]
        demo = subprocess.Popen(command, stdout=file, stderr=subprocess.STDOUT)
    page.servers.callback(demo.wait)
    page.servers.callback(demo.terminate)

    def wait_for_line(pattern: str) -> re.Match[str]:
        text = wait_until(pattern, output.read_text, satisfies=partial(re.search, pattern), timeout_s=_WAIT_S)
        return re.search(pattern, text)

    def send(node: str, number: signal.Signals) -> None:
        os.kill(int(wait_for_line(rf"{node} is process (\d+)")[1]), number)

    page.origin = wait_for_line(r"web UI +(\S+)/ ")[1]
    page.open("", wait_for="Nodes done 0 of 2")

    # One of the two pulling nodes dies. Its row stays, also when its mirror is back without the pull.
    send("node-3", signal.SIGKILL)
    wait_for_line("node-3 was killed by signal 9")
    wait_for_line("node-3 is back")
    page.wait_for("Nodes done 1 of 2")
    page.wait_for("node-3 lost", ".row")

    # The mirror that serves the page stops, and another freezes.
    page.expected_error = "Failed to load resource"
    send("node-2", signal.SIGTERM)
    send("node-1", signal.SIGSTOP)
    for line in "node-1 is frozen", "node-1 is back", "node-2 has stopped", "node-2 is back", "node-2 pulls .*database":
        wait_for_line(line)
    page.wait_for("shop/database")
    assert "Traceback" not in output.read_text()


# -- pulls and rollouts ------------------------------------------------------------


def test_a_rollout_draws_a_line_to_each_node_from_its_source(page: Page) -> None:
    fleet = fake_cluster(nodes=50, pulling=50)
    page.serve(fleet)

    page.open("", wait_for="Nodes done 0 of 50")

    script = "return [...document.querySelectorAll('path.tree')].map(({dataset}) => [dataset.node, dataset.from])"
    drawn_sources = dict(page.browser.run(script))
    # The registry has an empty name.
    assert drawn_sources == {mirror.name: mirror.state.running[0].slowest_peer or "" for mirror in fleet.mirrors}


def test_an_update_of_a_rollout_keeps_the_order_of_its_rows_and_the_focus(page: Page) -> None:
    fleet = fake_cluster(nodes=50, pulling=50)
    page.serve(fleet)

    page.open("", wait_for="Nodes done 0 of 50")
    page.browser.run("document.querySelectorAll('.row')[7].focus()")

    focused = fleet.mirrors[7]
    done = replace(focused.state.running[0], state="done", unpacking_s=0.5)
    focused.state = replace(focused.state, running=[], finished=[done])
    page.wait_for("Nodes done 1 of 50")

    assert page.browser.texts(".row .node") == [mirror.name for mirror in fleet.mirrors]
    assert page.browser.texts(":focus") == ["node-7 done"]


def test_slow_and_restarted_nodes_stay_in_their_rollout(page: Page) -> None:
    """The list has one rollout, although one mirror has missed the tag, and another node waited 30 s for it."""
    fleet = fake_cluster(nodes=3)
    missed_the_tag = {"image": "registry.example/shop/web", "began_at": 99}
    ordinary = {"began_at": 100}
    waited_for_the_tag = {"began_at": 135, "resolving_s": 30}
    for mirror, fields in zip(fleet.mirrors, (missed_the_tag, ordinary, waited_for_the_tag), strict=True):
        pull = replace(fake_pull(mirror.name, IMAGE, share=1), seconds=5, **fields)
        mirror.state = replace(mirror.state, finished=[pull])
    page.serve(fleet)

    page.open("pulls", wait_for="Nodes done 3 of 3")

    assert page.browser.texts("tbody .main") == [IMAGE]


def test_two_nodes_that_copy_from_each_other_are_both_in_the_graph(page: Page) -> None:
    fleet = fake_cluster(nodes=2)
    for mirror, other in zip(fleet.mirrors, reversed(fleet.mirrors), strict=True):
        mirror.state = replace(mirror.state, running=[fake_pull(mirror.name, IMAGE, share=0.5, parent=other.name)])
    page.serve(fleet)

    page.open("pulls", wait_for="Nodes done 0 of 2")

    assert page.browser.texts(".point") == ["node-0", "node-1"]
    assert page.browser.texts(".details > :first-child") == ["from node-1", "from node-0"]


def test_a_cache_is_named_beside_the_registry(page: Page) -> None:
    """The root of a rollout pulls from the registry or a further host of hosts.toml. Its child uses only peers."""
    fleet = fake_cluster(nodes=2, pulling=2)
    root, child = fleet.mirrors
    pull = replace(root.state.running[0], other_hosts=["cache.example"])
    root.state = replace(root.state, running=[pull])
    page.serve(fleet)

    note = "The registry's bytes may have come from cache.example"
    page.open("pulls", wait_for=note)
    page.open(f"pulls/{pull.id}", wait_for=f"Running on {root.name}")
    assert page.browser.shows(note)
    page.open(f"pulls/{child.state.running[0].id}", wait_for=f"Running on {child.name}")
    assert not page.browser.shows(note)


def test_a_pull_with_only_its_manifests_from_the_registry_is_one_from_peers(page: Page) -> None:
    fleet = fake_cluster(nodes=2)
    mirror = fleet.mirrors[1]
    pull = replace(mirror.state.finished[0], from_registry=2000, approvals=2000)
    mirror.state = replace(mirror.state, finished=[pull])
    page.serve(fleet)

    page.open(f"pulls/{pull.id}", wait_for="100% of the bytes of the config and the layers came from peers")

    assert page.browser.shows("The registry sent only manifests, to approve the pull.")


def test_the_view_of_an_image_says_who_could_pull_it_in_an_outage(page: Page) -> None:
    page.serve(fake_cluster(nodes=2))

    page.open(f"images/{quote(IMAGE, safe='')}", wait_for="In an outage, no pod could pull it")


def test_an_attempt_without_a_manifest_shows_its_reason_and_no_figures(page: Page) -> None:
    fleet = fake_cluster(nodes=2)
    mirror = fleet.mirrors[0]
    problem = "fell back to the registry, but no manifest has arrived"
    failed = replace(
        fake_pull(mirror.name, IMAGE, share=0.0, parent="node-1"), state="failed", parts=[], problem=problem
    )
    mirror.state = replace(mirror.state, running=[], finished=[failed])
    page.serve(fleet)

    page.open("pulls", wait_for="Fell back to the registry, but no manifest has arrived")
    page.open(f"pulls/{failed.id}", wait_for=f"The pull {problem}.")

    assert page.browser.texts("article .facts") == []


@pytest.mark.parametrize("caches", [pytest.param((), id="no cache"), pytest.param((air_gap.CACHE,), id="a cache")])
def test_in_an_air_gap_the_views_of_pulls_name_no_registry(page: Page, caches: tuple[str, ...]) -> None:
    """An air gap has no registry, so the word would mislead. One node's pull has failed, and the other's has worked."""
    fleet = fake_cluster(nodes=2)
    second_attempt = air_gap.cached_layer() if caches else air_gap.from_peers()
    pulls = [replace(air_gap.lost_layer(caches), id="0000000a"), replace(second_attempt, id="0000000b")]
    for mirror, pull in zip(fleet.mirrors, pulls, strict=True):
        mirror.state = replace(mirror.state, finished=[replace(pull, image="r.test/app:1")])
    page.serve(fleet)

    text_by_view = {
        "pulls/0000000a": "Import the image",
        "rollouts/0000000a": "did not get",
        "pulls/0000000b": "Done on",
    }
    for path, text in text_by_view.items():
        page.open(path, wait_for=text)
        tooltips = page.browser.run("return [...document.querySelectorAll('main [title]')].map(each => each.title)")
        shown = " ".join([*page.browser.texts("main"), *tooltips]).lower()
        assert "registry" not in shown.replace("an air gap has no registry", "")
        assert ("cache" in shown) == bool(caches)


def test_a_pull_is_not_shown_as_done_while_its_unpacking_can_still_fail(page: Page) -> None:
    fleet = fake_cluster(pulling=1)
    mirror = fleet.mirrors[0]
    pull = replace(mirror.state.running[0], state="unpacking", took_s=7.0, unpacking_s=2.0)
    mirror.state = replace(mirror.state, running=[pull])
    page.serve(fleet)

    page.open(f"pulls/{pull.id}", wait_for=f"Unpacking on {pull.node}")


@pytest.mark.parametrize(
    "dead_node", [pytest.param(1, id="the pull that names it"), pytest.param(2, id="another pull")]
)
def test_a_finished_pull_stays_in_its_rollout_when_its_node_dies(page: Page, dead_node: int) -> None:
    fleet = fake_cluster()
    page.serve(fleet)
    page.open(f"rollouts/{fleet.mirrors[1].state.finished[0].id}", wait_for=f"node-{dead_node}")
    header = page.browser.texts("article header")

    fleet.mirrors[dead_node].fail()

    page.wait_for(f"the records of node-{dead_node} have a gap")
    assert page.browser.texts("article header") == header


def test_the_view_of_a_running_pull_stays_on_the_page_when_its_node_dies(page: Page) -> None:
    fleet = fake_cluster(pulling=2)
    page.serve(fleet)
    page.expected_error = "status of 404"
    page.open(f"pulls/{fleet.mirrors[1].state.running[0].id}", wait_for="node-1")
    header = page.browser.texts("article header")

    fleet.mirrors[1].fail()

    page.wait_for("The mirror can't update it")
    assert page.browser.texts("article header") == header


def test_a_rollout_keeps_the_rows_that_the_mirror_has_forgotten(page: Page) -> None:
    """The mirror that we ask forgets the pulls of dead nodes if it restarts. Here, the reports just lose them."""
    fleet = fake_cluster(pulling=3)
    page.serve(fleet)
    page.open(f"rollouts/{fleet.mirrors[0].state.running[0].id}", wait_for="Nodes done 0 of 3")

    fleet.mirrors[2].state = replace(fleet.mirrors[2].state, running=[])

    page.wait_for("Some pulls on node-2 are no longer reported")
    page.wait_for("node-2 lost", ".row")


@pytest.mark.parametrize("dead_node", [pytest.param(1, id="the first pull"), pytest.param(2, id="another pull")])
def test_the_pull_of_a_dead_node_stays_in_its_rollout_as_lost(page: Page, dead_node: int) -> None:
    fleet = fake_cluster()
    for number in 1, 2:
        pull = replace(fake_pull(f"node-{number}", IMAGE, share=0.45), began_at=time.time() + number)
        fleet.mirrors[number].state = replace(fleet.mirrors[number].state, running=[pull])
    page.serve(fleet)
    page.open("pulls", wait_for="Nodes done 0 of 2")
    page.click("h3 a")
    page.wait_for("The registry sent", ".outcome")

    fleet.mirrors[dead_node].fail()
    survivor = fleet.mirrors[3 - dead_node]
    survivor.state = replace(survivor.state, running=[], finished=[replace(survivor.state.running[0], state="done")])

    page.wait_for("Nodes done 1 of 2")
    page.browser.driver.refresh()
    page.wait_for("Nodes done 1 of 2")
    page.wait_for(f"node-{dead_node} lost from the registry last seen at 45%", ".row")
    page.wait_for(f"It is unknown whether node-{dead_node} got the image")


def test_the_link_of_a_rollout_works_at_a_mirror_that_has_never_seen_its_first_node(page: Page) -> None:
    seen, unseen = fake_cluster(), fake_cluster()
    for fleet in seen, unseen:
        first = fleet.mirrors[1]
        first.state = replace(first.state, finished=[replace(first.state.finished[0], resolving_s=5)])
    page.serve(seen)
    page.open("pulls", wait_for="Nodes done 3 of 3")
    link = page.browser.run("return document.querySelector('h3 a').getAttribute('href')")
    assert seen.mirrors[1].state.finished[0].id in link.partition("?")[0]
    page.browser.driver.get("about:blank")
    page.browser.requests()  # those went to another origin

    unseen.mirrors[1].fail()
    page.serve(unseen)
    page.open(link.removeprefix("#/"), wait_for="the records of node-1 have a gap")

    assert page.browser.texts(".row .node") == ["node-0", "node-2"]


# -- images and the search ---------------------------------------------------------


def test_a_pin_is_shown_only_for_the_node_that_has_it(page: Page) -> None:
    fleet = fake_cluster()
    fleet.mirrors[1].images.append(held_image(IMAGE))
    fleet.mirrors[2].images.append(replace(held_image(IMAGE), is_pinned=True))
    page.serve(fleet)

    page.open("images", wait_for="pinned")

    page.wait_for("node-1, node-2 pinned: node-2 2 zones", "tbody tr:only-child")


def test_an_image_with_a_layer_on_no_node_is_listed_as_lost(page: Page) -> None:
    fleet = fake_cluster()
    missing_layer = str(Digest.of(b"base"))
    fleet.mirrors[1].images.append(replace(held_image(IMAGE), is_complete=False, missing=(missing_layer,)))
    page.serve(fleet)

    page.open("images?last_copies", wait_for="Last copies 1")

    page.wait_for("Lost a layer is missing", "tbody tr:only-child")


def test_the_search_finds_an_image(page: Page) -> None:
    """Typing finds an image beyond the first rows, and the URL keeps the search. Enter explains the typed name."""
    fleet = fake_cluster(images=150)
    fleet.mirrors[2].images.append(held_image("zoo.example/library/redis:7"))
    page.serve(fleet)

    page.open("images", wait_for="100 of 151")
    assert not page.browser.shows("redis")

    page.type_into_search("redis")
    page.wait_for("zoo.example/library/redis:7 Last copy node-2", "tbody tr:only-child")
    assert page.browser.driver.current_url.endswith("/#/images?q=redis")

    page.browser.driver.refresh()
    page.wait_for("redis:7", "tbody tr:only-child")

    page.type_into_search(":8", Keys.ENTER)
    page.wait_for("docker.io/library/redis:8", "h1")


def test_enter_opens_the_only_match_and_the_link_back_keeps_the_search(page: Page) -> None:
    fleet = fake_cluster(images=3)
    fleet.mirrors[2].images.append(held_image(IMAGE))
    page.serve(fleet)
    page.open("images?last_copies=true&q=typo", wait_for="No node has such an image")
    page.open("images", wait_for="app-0")

    page.type_into_search("shop/web", Keys.ENTER)
    page.wait_for(IMAGE, "h1")

    page.click(".back")
    page.wait_for("1 found for “shop/web”")


def test_a_long_list_keeps_the_focus_and_the_scroll_position(page: Page) -> None:
    page.serve(fake_cluster(images=150))
    page.open("images", wait_for="100 of 150")

    page.click(".more button")
    page.wait_for("app-", "tbody tr:nth-child(150)")
    assert page.browser.texts(":focus") == page.browser.texts("tbody tr:nth-child(100)")

    position = page.browser.run("return scrollY")
    page.browser.run("const link = document.querySelector(':focus a'); link.focus(); link.click()")
    page.wait_for("pulled it now")
    page.browser.driver.back()
    page.wait_for("app-", "tbody tr:nth-child(150)")
    assert page.browser.run("return scrollY") == position > 0
    assert page.browser.texts(":focus") == page.browser.texts("tbody tr:nth-child(100) a")  # so Tab goes on from there


def test_only_a_whole_and_valid_name_is_offered_for_an_explanation(page: Page) -> None:
    fleet = fake_cluster()
    fleet.mirrors[1].images += [held_image(IMAGE), held_image("docker.io/library/redis:7.4")]
    page.serve(fleet)
    explained_by_search = {
        "REDIS": None,
        "VALKEY:8": None,
        "shop/we": None,
        "web:2.0": None,  # a piece of the name that it finds
        "4f4fb7": None,
        "sha256:4f4fb7": None,
        "registry.example:5000": None,
        "redis:7": "docker.io/library/redis:7",
        "team/app:1": "docker.io/team/app:1",
        "registry.example:5000/app:1": "registry.example:5000/app:1",
    }

    for search, name in explained_by_search.items():
        page.open(f"images?q={search}", wait_for=f"found for “{search}”")

        links = [text for text in page.browser.texts("main a") if text.startswith("Explain")]
        assert links == ([f"Explain what a pull of {name} would do"] if name else []), search


def test_a_phone_shows_the_node_of_a_last_copy_and_breaks_names_only_at_separators(page: Page) -> None:
    fleet = fake_cluster()
    fleet.mirrors[1].images.append(held_image("registry.example/accounting/reconciliation:20240101"))
    page.serve(fleet)
    page.servers.callback(page.browser.set_viewport, 1280, 800)
    page.browser.set_viewport(360, 800)

    page.open("images", wait_for="on node-1 Last copy")

    broken_words = """
        const words = document.createTreeWalker(document.querySelector(".image-name"), NodeFilter.SHOW_TEXT);
        const broken = [];
        while (words.nextNode()) {
          const range = new Range();
          range.selectNode(words.currentNode);
          if (range.getClientRects().length > 1) broken.push(words.currentNode.data);
        }
        return broken;
    """
    assert page.browser.run(broken_words) == []


def test_a_search_for_the_id_of_a_pull_marks_its_row_and_enter_opens_it(page: Page) -> None:
    fleet = fake_cluster()
    pull_id = fleet.mirrors[2].state.finished[0].id
    page.serve(fleet)

    page.open(f"pulls?q={pull_id}", wait_for=f"{pull_id} is the pull on node-2")
    assert page.browser.texts(".row[aria-current=true] .node") == ["node-2"]
    assert not page.browser.shows("No such pull")

    page.type_into_search(Keys.ENTER)
    page.wait_for("Done on node-2")


def test_the_search_finds_a_pull(page: Page) -> None:
    """Typing leaves only the pulls of that image. The field keeps the focus when nothing is found."""
    fleet = fake_cluster()
    mirror = fleet.mirrors[2]
    mirror.state = replace(mirror.state, finished=[fake_pull(mirror.name, "zoo.example/library/redis:7", share=1)])
    page.serve(fleet)

    page.open("pulls", wait_for="shop/web:1.9")

    page.type_into_search("redis")
    page.wait_for("redis:7", "section[aria-labelledby=finished] tbody tr:only-child")
    assert not page.browser.shows("shop/web")
    assert page.browser.shows("No such pull is running")
    assert page.browser.driver.current_url.endswith("/#/pulls?q=redis")

    page.browser.driver.switch_to.active_element.send_keys(":8")
    page.wait_for("No recent pull matches")
    assert page.accessibility_violations() == []

    page.browser.driver.switch_to.active_element.send_keys(Keys.BACKSPACE)
    page.wait_for("redis:7")


# -- faults, hostile data and accessibility ----------------------------------------


def test_views_say_how_many_nodes_they_leave_out_and_why(page: Page) -> None:
    fleet = fake_cluster(nodes=4, images=3)
    too_large_report = b"[" + b"0," * MAX_VALUES + b"0]"
    fleet.mirrors[1].body = too_large_report
    fleet.mirrors[2].fail()
    page.serve(fleet)

    reasons = "may be missing. The mirror has no room for 1 report. 1 node has sent no report."
    page.open("images", wait_for=f"This leaves out 2 nodes, so images and copies {reasons}")
    page.open("pulls", wait_for=f"This leaves out 2 nodes, so pulls {reasons}")
    page.open("nodes", wait_for="Left out")


@pytest.mark.parametrize(
    ("end", "state", "fault"),
    [(FakeMirror.stop, "stopped", "mirror-stopped"), (FakeMirror.fail, "failed", "node-unreachable")],
)
def test_an_ended_mirror_is_named_and_leads_to_a_fix(
    page: Page, end: Callable[[FakeMirror], None], state: str, fault: str
) -> None:
    """node-10 has a warning, which must not hide node-1, and a name that begins with the other's."""
    fleet = fake_cluster(nodes=11)
    warning = FindingInfo("some-warning", what="what", topic="node", severity="warning", meaning="This.", fix="That.")
    fleet.mirrors[10].state = replace(fleet.mirrors[10].state, findings=[warning])
    fleet.mirrors[1].images.append(held_image(IMAGE))
    end(fleet.mirrors[1])
    page.serve(fleet)

    page.open("images?q=web", wait_for="None of the other nodes has such an image")
    page.open("", wait_for=f"9 of 11 are healthy 1 {state}: node-1 1 warning: node-10")
    page.click(".lines a")
    page.wait_for(fault, ".finding:has(h4) h3")
    page.click(".occurrences a[href$='node-1%22']")
    page.wait_for("node-1", "tbody tr:only-child")


def test_markup_in_names_and_findings_is_shown_as_text_in_every_view(page: Page) -> None:
    hostile = "\"'><img src=x onerror=window.hacked=1><script>window.hacked=1<\\script>"
    mirror = fake_mirror(1, hostile)
    running = fake_pull(node=hostile, image=hostile, share=0.5, parent=f"{hostile}2")
    finding = FindingInfo(
        name=hostile, what=f"`{hostile}`", topic=hostile, severity=hostile, meaning=hostile, fix=hostile
    )
    mirror.state = replace(mirror.state, version=hostile, running=[running], findings=[finding], outages=[hostile])
    mirror.images.append(held_image(hostile))
    page.serve(FakeFleet([fake_mirror(0), mirror]))

    text_by_view = {"": "Pulling now", "nodes": "Fix", "images": "Last copy", f"pulls/{running.id}": "Parts"}
    for path, text in text_by_view.items():
        page.open(path, wait_for=text)
        page.wait_for(hostile)
        # The markup has neither run nor created an element.
        assert page.browser.run("return window.hacked") is None
        assert page.browser.run("return document.querySelector('main :is(img, script)')") is None


def test_a_lost_connection_is_shown_and_repaired(page: Page) -> None:
    """Without the mirror, the web UI says so and keeps its data. Then it continues by itself."""
    fleet = fake_cluster()
    page.serve(fleet)

    page.open("", wait_for="3 of 3 are healthy")

    page.expected_error = "status of 502"
    page.is_connected = False
    page.wait_for("The mirror does not respond", "[role=alert]")
    assert page.browser.shows("It may be down", "[role=alert]")
    assert page.browser.shows("of 3 are healthy")
    assert page.accessibility_violations() == []

    fleet.mirrors[2].fail()  # a change that only new data can show
    page.is_connected = True
    page.wait_for("1 failed")
    page.wait_for("Live", ".connection")
    assert page.browser.texts("[role=alert]") == [""]


def test_without_the_mirror_each_view_shows_its_old_data_or_says_that_it_has_none(page: Page) -> None:
    page.serve(fake_cluster(images=3))
    page.open("nodes", wait_for="node-2")
    page.open("images", wait_for="app-0")
    page.expected_error = "status of 502"
    page.is_connected = False

    page.type_into_search("typo")
    page.wait_for("This is the earlier list")
    assert not page.browser.shows("found")

    page.open("nodes", wait_for="node-2")
    page.open("pulls", wait_for="No data for this view")
    assert page.browser.shows("Offline", ".connection")


def test_the_url_of_an_unknown_view_rollout_or_pull_gives_a_reason(page: Page) -> None:
    page.serve(fake_cluster())
    page.expected_error = "status of 404"

    page.open("constructor", wait_for="There is no such view")  # each JavaScript object has this property
    page.open("rollouts/%", wait_for="no node reports")  # an invalid escape
    page.open("pulls/00000000", wait_for="00000000")


def test_the_overview_shows_an_outage_first(page: Page) -> None:
    """The overview begins with the registry that is down, however many others a tenant has invented."""
    fleet = fake_cluster()
    invented = [f"a{number}.example" for number in range(250)]
    for mirror, outages in zip(fleet.mirrors, ([], ["registry.example"], ["registry.example"]), strict=True):
        mirror.state = replace(mirror.state, outages=outages, unreachable=invented)
    page.serve(fleet)

    page.open("", wait_for="is down for 2 nodes")

    assert page.browser.texts(".card h2")[0] == "registry.example is down for 2 nodes"
    assert not page.browser.shows("a0.example", ".outage")


def test_a_long_version_and_uptime_fit_their_cell_on_a_laptop(page: Page) -> None:
    fleet = fake_cluster()
    for mirror, version in zip(fleet.mirrors, ("0.1.0-rc.2", "0.1.0", "0.10.0-rc.12+g0123456789abcdef"), strict=True):
        mirror.state = replace(mirror.state, version=version, started_at=mirror.state.started_at - 400 * _DAY_S)
    page.serve(fleet)

    page.open("nodes", wait_for="up 400 days")

    for width in 1280, 1360:
        page.browser.set_viewport(width, 800)
        overflowing = "[...document.querySelectorAll('td')].filter((cell) => cell.scrollWidth > cell.clientWidth)"
        assert page.browser.run(f"return {overflowing}.map((cell) => cell.innerText)") == []


def test_every_view_is_accessible(page: Page) -> None:
    """axe-core finds nothing serious in the light and the dark scheme, and each view fits a phone."""
    fleet = fake_cluster(nodes=5, images=3, pulling=3)
    for mirror, severity in zip(fleet.mirrors[1:], ("error", "warning", "notice"), strict=False):
        finding = FindingInfo(
            f"some-{severity}",
            what="what",
            topic="node",
            severity=severity,
            meaning="It means this.",
            fix="Run `that`.",
        )
        mirror.state = replace(mirror.state, findings=[finding], outages=["registry.example"])
    fleet.mirrors[4].fail()
    page.serve(fleet)

    pull_id = fleet.mirrors[0].state.running[0].id
    text_by_view = {
        "": "done 0 of 3",
        "nodes": "some-notice",
        "images": "app-0",
        f"pulls/{pull_id}": "Timeline",
        f"rollouts/{pull_id}": "The registry sent",
    }
    for path, text in text_by_view.items():
        page.open(path, wait_for=text)
        assert page.accessibility_violations() == [], path
