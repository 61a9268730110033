"""Measures what it costs to look at a cluster: the time of the commands and the web UI, and the mirror's CPU time.

* `large`: one real node in a cluster of `--nodes`, with `--images` different images. `crowd` simulates the other
  members, on real sockets. 50 of them are pulling, and 10 accept connections but never respond.
* `pull`: real containerds pull 300 MB from a peer over 200 Mbit/s, with the web UI open and closed in turn. The figure
  is the CPU time of the mirror that pulls and serves the web UI.

Run it on an idle machine, as root, after `make setup`: `python -m bench.overhead.page [--only large|pull]`.
"""

# ruff: noqa: E402 - gevent first
from gevent import monkey

monkey.patch_all()

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from app.admin.collector import PREFIX
from bench.dataplane.measure import resident_megabytes
from bench.overhead.crowd import Crowd
from lab.browser import Browser
from lab.fakes.admin import fake_cluster
from lab.images import write_layout
from lab.loopback.mirrors import LoopbackNode, wait_for
from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.port_forward import forwarded
from lab.nodes.rykte import METRICS_PORT

_COMMANDS = ("status --cluster", "pulls --cluster", "images --cluster")
#: The views of the web UI, each with a text that shows that its data are there.
_VIEWS = {"": "shop/web", "nodes": "puppet-", "images": "registry.example"}
#: Scrolls for 200 frames, and returns the milliseconds of each.
_SCROLL = """
const times = [];
for (let last = performance.now(); times.length < 200; last += times.at(-1)) {
  scrollBy(0, times.length % 100 < 50 ? 40 : -40);
  times.push(await new Promise(requestAnimationFrame) - last);
}
return times;
"""
_DEAD, _PULLING = 10, 50
_WATCH_S = 15
_LAYERS, _LINK = (120, 80, 50, 30, 15, 5), 200


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process, more exactly than its ticks say."""
    return sum(int(each.read_text().split()[0]) for each in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


@contextmanager
def in_crowd(nodes: int, images: int) -> Iterator[tuple[LoopbackNode, Callable[[], None]]]:
    """Yield a node, and a function that starts it again, so that it has no report."""
    fleet = fake_cluster(nodes, images, pulling=_PULLING, dead=_DEAD)
    apis = [fleet.api_of(each) for each in fleet.mirrors]

    def answer(number: int, path: str, body: bytes) -> bytes:
        time.sleep(60 if fleet.mirrors[number].fault else 0)
        return apis[number].answer_peer(path.rpartition("/")[2], body, "") if path.startswith(PREFIX) else b""

    def restart() -> None:
        node.stop()
        node.start()
        wait_for("the node sees all", lambda: node.is_ready() and len(node.nodes_alive()) == nodes)
        time.sleep(5)  # until it has the filters, and has checked itself

    with tempfile.TemporaryDirectory(prefix="rykte-bench-") as directory, ExitStack() as ending:
        node = LoopbackNode.make(1, Path(directory), host="127.76.0.1")
        write_layout(node.layout, {})
        crowd = Crowd(nodes - 1, (node.host, node.gossip_port), node.registry, image_every_s=1.0)
        crowd.answer = answer
        node.options = ("--bootstrap", "static", "--bootstrap-peers", crowd.seed)
        ending.callback(crowd.stop)
        ending.callback(node.stop)
        crowd.start()
        yield node, restart


def large(nodes: int, images: int) -> None:
    print(f"{nodes} nodes, {images} images; nothing is collected yet", flush=True)
    with in_crowd(nodes, images) as (node, restart), Browser() as browser:
        for words in _COMMANDS:
            restart()
            command = [sys.executable, "-m", "app", *words.split(), "--api", node.metrics]
            began = time.monotonic()
            lines = subprocess.run(command, capture_output=True, check=False).stdout.count(b"\n")
            print(f"  rykte {words:17} {time.monotonic() - began:.1f} s, {lines} lines", flush=True)
        for view, text in _VIEWS.items():
            restart()
            worker, began = node.processes()[1], time.monotonic()
            megabytes = resident_megabytes(worker)
            browser.driver.get(f"{node.metrics}/#/{view}")
            wait_for(f"the web UI shows {text}", lambda text=text: browser.shows(text))
            first_s = time.monotonic() - began
            time.sleep(5)
            before = cpu_seconds(worker)
            time.sleep(_WATCH_S)
            percent, more = (cpu_seconds(worker) - before) / _WATCH_S * 100, resident_megabytes(worker) - megabytes
            cost = f"then the mirror takes {percent:.0f} % of a core, and {more:.0f} MB more"
            print(f"  page /#/{view:15} {first_s:.1f} s; {cost}", flush=True)
            frame_ms = statistics.quantiles(browser.run(_SCROLL), n=20)[-1]
            print(f"    while it scrolls, 95 % of the frames take at most {frame_ms:.0f} ms", flush=True)
            browser.driver.get("about:blank")


def pull(rounds: int) -> None:
    name = "shop/web:1"
    with Lab(DEFAULT_RELEASE, ("n1", "n2")) as lab, Browser() as browser, ExitStack() as ending:
        holder, puller = lab.nodes.values()
        lab.heal()
        lab.start_mirrors()
        lab.upstream.push(image := Image.of(name, *(size * 10**6 for size in _LAYERS)), *name.split(":"))
        lab.upstream.namespace.slow_down(_LINK)
        holder.pull(name)
        wait_for("the holder is known", lambda: holder.name in puller.rykte.holders(image.layers[-1].digest))
        holder.namespace.slow_down(_LINK)
        url = ending.enter_context(forwarded(puller.namespace, METRICS_PORT))
        master = puller.rykte.process.pid
        worker = int(Path(f"/proc/{master}/task/{master}/children").read_text().split()[0])
        costs: dict[str, list[float]] = {"about:blank": [], url: []}
        for shown in [*costs] * rounds:
            browser.driver.get(shown)
            time.sleep(3)
            before = cpu_seconds(worker)
            puller.pull(name)
            costs[shown].append(cpu_seconds(worker) - before)
            puller.remove(name)
            puller.collect_garbage()
        browser.driver.get("about:blank")
    closed, opened = map(statistics.median, costs.values())
    print(f"a pull of 300 MB: {closed:.3f} CPU-s with the UI closed, {opened:.3f} open ({opened / closed - 1:+.0%})")


def main() -> None:
    """Run the benchmark and print the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=("large", "pull"))
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--images", type=int, default=5000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if options.only != "pull":
        large(options.nodes, options.images)
    if options.only != "large":
        pull(options.rounds)


if __name__ == "__main__":
    main()
