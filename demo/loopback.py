"""`make run`: starts three nodes on loopback, and pulls images between them, so that the web UI has something to show.

Each node is a real `rykte serve` process with an OCI image layout as its store. There is no upstream registry, so every
byte that the client gets comes from a peer. The nodes need credentials, as in a cluster: they share a key, and the
client sends the token that containerd would send. With `--once` the program ends after the first pull, with exit code 0
only if every digest was right. Otherwise it pulls slowly until Ctrl-C, and kills a holder in each round.
"""

import argparse
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Event

import requests

from app.commands.keygen import new_key
from lab.images import TestImage, build_image, write_layout
from lab.loopback.client import Pulled, PullFailed, pull
from lab.loopback.mirrors import LoopbackNode, NodeFailed, wait_for

IMAGE = "registry.example/demo/hello:1.0"
LAYER_BYTES = (200_000, 3_000_000, 20_000_000)
#: The images of the slow pulls, and their layers in MB.
WEB, DATABASE = "registry.example/shop/web:2.4", "registry.example/shop/database:16"
SLOW_IMAGES = {WEB: (28, 9, 41, 4, 17, 12), DATABASE: (80, 14, 22, 6)}
#: The speed of each layer in the slow pulls. Like containerd, the client downloads three at once.
BYTES_PER_S = 4e6
#: A holder dies when the client has this much of a layer. The rest must be more than the sockets' buffers hold.
DEATH_AT_BYTES = 30e6
#: Seconds between two steps of a round.
PAUSE_S = 6


def say(text: str) -> None:
    print(text, flush=True)


def image_of(sizes: Sequence[int]) -> TestImage:
    return build_image(layers=[random.Random(size).randbytes(size) for size in sizes])


def prepare(root: Path) -> list[LoopbackNode]:
    """Create three nodes with one key. The layout of the first one has the image, the others are empty."""
    keys = root / "keys"
    keys.touch(mode=0o600)
    keys.write_text(f"{new_key()}\n")
    nodes = [LoopbackNode.make(number, root) for number in (1, 2, 3)]
    for node in nodes:
        node.key_file = keys
        write_layout(node.layout, {IMAGE: image_of(LAYER_BYTES)} if node is nodes[0] else {})
    say(f"image    {IMAGE}, {sum(LAYER_BYTES) / 1e6:.1f} MB in {len(LAYER_BYTES)} layers, is only on node-1")
    return nodes


def form(nodes: list[LoopbackNode]) -> None:
    """Start all nodes, and wait until each is ready and sees the others."""
    begun = time.monotonic()
    for node in nodes:
        node.start(seed=None if node is nodes[0] else nodes[0])
    for node in nodes:
        wait_for(f"{node.name} is ready", node.is_ready)
        say(f"start    {node.name}: registry {node.registry}  metrics {node.metrics}/metrics  log {node.log}")
    for node in nodes:
        wait_for(f"{node.name} sees all {len(nodes)} nodes", partial(sees, node, nodes))
    say(f"gossip   all {len(nodes)} nodes see each other, {time.monotonic() - begun:.2f} s after the first was started")


def demonstrate(nodes: list[LoopbackNode]) -> list[Pulled]:
    """Pull the image of node-1 through node-2. Print what arrived, and from where."""
    first, second, _third = nodes
    wait_for("node-1's image is known to node-2", partial(second.knows_holders, IMAGE))
    begun = time.monotonic()
    pulled = pull(second.registry, IMAGE, token=second.token)
    seconds = time.monotonic() - begun
    for content in pulled:
        say(
            f"pull     {content.digest[:19]}…  {content.size:>10,} bytes  {content.seconds * 1e3:6.1f} ms  digest right"
        )
    size = sum(content.size for content in pulled)
    rate = size / seconds / 1e6
    say(f"pull     {size / 1e6:.1f} MB through node-2 in {seconds:.3f} s ({rate:.0f} MB/s), without a registry")
    wait_for("node-1 has counted its responses", lambda: first.sample('rykte_sent_bytes_total{source="local"') >= size)
    say(f"proof    node-1 sent {first.sample('rykte_sent_bytes_total'):,.0f} bytes to node-2")
    return pulled


class Show:
    """Rounds of slow pulls. The web UI is that of the second node, which never dies."""

    def __init__(self, nodes: list[LoopbackNode]) -> None:
        self._nodes = nodes
        self._images = {name: image_of([size * 10**6 for size in sizes]) for name, sizes in SLOW_IMAGES.items()}
        self._is_over = Event()

    def run(self) -> None:
        """Play rounds until an exception, such as Ctrl-C."""
        first, second, third = self._nodes
        write_layout(first.layout, {IMAGE: image_of(LAYER_BYTES), **self._images})
        write_layout(third.layout, {DATABASE: self._images[DATABASE]})
        with ThreadPoolExecutor() as pool:
            try:
                while True:
                    say(f"pull     node-2 and node-3 pull {WEB}, which only node-1 has")
                    list(pool.map(partial(self._pull, WEB), (second, third)))
                    time.sleep(PAUSE_S)
                    self._fail_over(pool)
                    time.sleep(PAUSE_S)
            finally:
                self._is_over.set()

    def _fail_over(self, pool: ThreadPoolExecutor) -> None:
        """Kill the node that is sending a layer, and start it again after the pull."""
        puller, is_due = self._nodes[1], Event()
        say(f"pull     node-2 pulls {DATABASE}, which node-1 and node-3 have")
        pulling = pool.submit(self._pull, DATABASE, puller, is_due.set)
        pulling.add_done_callback(lambda _: is_due.set())
        is_due.wait()
        if pulling.done():
            return pulling.result()
        running = requests.get(f"{puller.metrics}/api/v1/pulls", timeout=30).json()["running"]
        layer = max((part for each in running for part in each["parts"]), key=lambda part: part["size"])
        holder = next(node for node in self._nodes if node.name == layer["peers"][-1])
        holder.kill()
        say(f"kill     {holder.name} dies in the middle of a layer")
        pulling.result()
        say("pull     the other holder has sent the rest, and every digest is right")
        time.sleep(PAUSE_S)
        holder.start(seed=puller)
        wait_for(f"{holder.name} is ready", holder.is_ready)
        return say(f"start    {holder.name} is back")

    def _pull(self, name: str, node: LoopbackNode, at_death: Callable[[], None] = lambda: None) -> None:
        begun: dict[str, float] = {}

        def pace(digest: str, received: int) -> None:
            due = begun.setdefault(digest, time.monotonic()) + received / BYTES_PER_S
            if self._is_over.wait(max(0.0, due - time.monotonic())):
                raise PullFailed("the demonstration has ended")
            if received >= DEATH_AT_BYTES:
                at_death()

        wait_for(f"{name} is known to {node.name}", partial(node.knows_holders, name))
        pull(node.registry, name, token=node.token, progress=pace, at_once=3)


def sees(node: LoopbackNode, others: list[LoopbackNode]) -> bool:
    """Return whether the node lists all these names as alive. Other nodes on this machine are ignored."""
    return {other.name for other in others} <= node.nodes_alive()


def point_the_way(nodes: list[LoopbackNode]) -> None:
    """Print commands for a closer look."""
    api = nodes[1].metrics
    say(f"try      .venv/bin/rykte status --cluster --api {api}")
    say(f"try      .venv/bin/rykte explain {IMAGE} --api {api}")
    say(f"try      curl -s {api}/metrics | grep ^rykte_peer_bytes")
    say(f"try      .venv/bin/rykte explain {IMAGE} --measure --api {api} --key-file {nodes[2].key_file}")


def main(arguments: list[str]) -> int:
    """Run the demonstration and return the exit code."""
    parser = argparse.ArgumentParser(prog="make run", description=__doc__.partition("\n")[0])
    parser.add_argument("--once", action="store_true", help="end after the first pull")
    once = parser.parse_args(arguments).once
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory(prefix="rykte-demo-") as directory:
        nodes = prepare(Path(directory))
        try:
            form(nodes)
            demonstrate(nodes)
            if not once:
                point_the_way(nodes)
                say(f"web UI   {nodes[1].metrics}/ until Ctrl-C")
                Show(nodes).run()
        except (NodeFailed, PullFailed) as error:
            say(f"FAILED   {error}")
            return 1
        except KeyboardInterrupt:
            say("")
        finally:
            for node in reversed(nodes):
                node.stop()
    say("end      all nodes have left")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
