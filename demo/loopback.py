"""`make run`: starts three nodes on loopback, and pulls images between them, so that the web UI has something to show.

Each node is a real `rykte serve` process with an OCI image layout as its store. There is no upstream registry, so every
byte that the client gets comes from a peer. The nodes need credentials, as in a cluster: they share a key, and the
client sends the token that containerd would send. With `--once` the program ends after the first pull, with exit code 0
only if every digest was right. Otherwise it pulls slowly until Ctrl-C, and in each round kills a *holder*: a node that
has the image, and is sending it. A mirror that the visitor stops comes back too (keeper.py).
"""

import argparse
import itertools
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Event

import requests

from app.admin.documents import cut_digests
from app.commands.keygen import new_key
from demo.keeper import DOWN_S, Keeper
from demo.narration import PAUSE_S, clean_up_on_sigterm, say
from lab.images import TestImage, build_image, write_layout
from lab.loopback.client import PullFailed, pull
from lab.loopback.mirrors import LoopbackNode, NodeFailed, wait_for

#: The image of the first pull, which runs at full speed.
HELLO_IMAGE = "registry.example/demo/hello:1.0"
HELLO_LAYER_BYTES = (200_000, 3_000_000, 20_000_000)

#: The layers of the slow pulls' images, in MB.
WEB_LAYERS_MB = (28, 9, 41, 4, 17, 12)
DATABASE_LAYERS_MB = (80, 14, 22, 6)
#: The speed of each layer in the slow pulls. Like containerd, the client downloads three at once.
SLOW_BYTES_PER_S = 4e6
#: A holder is killed when the client has this much of a layer. The rest must be more than the sockets' buffers hold.
KILL_AT_BYTES = 30e6


def random_image(layer_bytes: Sequence[int], version: int = 0) -> TestImage:
    """Return an image with random layers. The same sizes and version give the same image."""
    return build_image(layers=[random.Random(f"{size} {version}").randbytes(size) for size in layer_bytes])


def replace_images(node: LoopbackNode, images: Mapping[str, TestImage]) -> None:
    """Give the node these images, and delete the blobs of its earlier ones."""
    write_layout(node.layout, images)
    needed = {digest.hex for image in images.values() for digest in image.blobs}
    for blob in (node.layout / "blobs/sha256").iterdir():
        if blob.name not in needed:
            blob.unlink()


def create_nodes(root: Path) -> list[LoopbackNode]:
    """Create three nodes with one key. The layout of the first one has the image, the others are empty."""
    key_file = root / "keys"
    key_file.touch(mode=0o600)
    key_file.write_text(f"{new_key()}\n")

    nodes = [LoopbackNode.make(number, root) for number in (1, 2, 3)]
    for node in nodes:
        node.key_file = key_file
        write_layout(node.layout, {HELLO_IMAGE: random_image(HELLO_LAYER_BYTES)} if node is nodes[0] else {})

    size_mb = sum(HELLO_LAYER_BYTES) / 1e6
    say("image", f"{HELLO_IMAGE}, {size_mb:.1f} MB in {len(HELLO_LAYER_BYTES)} layers, is only on node-1")
    return nodes


def sees_all_alive(node: LoopbackNode, nodes: list[LoopbackNode]) -> bool:
    """Return whether `node` lists all of `nodes` as alive. Other nodes on this machine are ignored."""
    return {other.name for other in nodes} <= node.nodes_alive()


def start_cluster(nodes: list[LoopbackNode]) -> None:
    """Start all nodes, and wait until each is ready and sees the others."""
    began_at = time.monotonic()
    for node in nodes:
        node.start(seed=None if node is nodes[0] else nodes[0])

    for node in nodes:
        wait_for(f"{node.name} is ready", node.is_ready)
        say("start", f"{node.name}: registry {node.registry}  metrics {node.metrics}/metrics  log {node.log}")

    for node in nodes:
        wait_for(f"{node.name} sees all {len(nodes)} nodes", partial(sees_all_alive, node, nodes))
    seconds = time.monotonic() - began_at
    say("gossip", f"all {len(nodes)} nodes see each other, {seconds:.2f} s after the first was started")


def pull_hello_image(nodes: list[LoopbackNode]) -> None:
    """Pull the image of node-1 through node-2. Print what arrived, and from where."""
    holder, puller, _ = nodes
    wait_for("node-1's image is known to node-2", partial(puller.knows_holders, HELLO_IMAGE))

    began_at = time.monotonic()
    blobs = pull(puller.registry, HELLO_IMAGE, token=puller.token)  # checks each digest
    seconds = time.monotonic() - began_at

    for blob in blobs:
        say("pull", f"{blob.digest[:19]}…  {blob.size:>10,} bytes  {blob.seconds * 1e3:6.1f} ms  digest right")
    size = sum(blob.size for blob in blobs)
    mb_per_s = size / seconds / 1e6
    say("pull", f"{size / 1e6:.1f} MB through node-2 in {seconds:.3f} s ({mb_per_s:.0f} MB/s), without a registry")

    wait_for(
        "node-1 has counted its responses", lambda: holder.read_metric('rykte_sent_bytes_total{source="local"') >= size
    )
    say("proof", f"node-1 sent {holder.read_metric('rykte_sent_bytes_total'):,.0f} bytes to node-2")


def suggest_commands(nodes: list[LoopbackNode]) -> None:
    """Print commands for a closer look."""
    api = nodes[1].metrics
    say("try", f".venv/bin/rykte status --cluster --api {api}")
    say("try", f".venv/bin/rykte explain {HELLO_IMAGE} --api {api}")
    say("try", f"curl -s {api}/metrics | grep ^rykte_peer_bytes")
    say("try", f".venv/bin/rykte explain {HELLO_IMAGE} --measure --api {api} --key-file {nodes[2].key_file}")
    processes = ", ".join(f"{node.name} is process {node.processes()[0]}" for node in nodes)
    say("try", f"stop or kill a mirror, which comes back by itself: {processes}")


@dataclass(frozen=True)
class KeptNode:
    """A node as the `Keeper` sees it."""

    node: LoopbackNode
    cluster: Sequence[LoopbackNode]

    @property
    def name(self) -> str:
        return self.node.name

    @property
    def process(self) -> subprocess.Popen[bytes]:
        assert self.node.process is not None
        return self.node.process

    def start(self) -> None:
        """Join through a node that is ready, or else through one that is starting. The seed of old may be down."""
        running = [other for other in self.cluster if other.process and other.process.poll() is None]
        self.node.start(seed=max(running, key=is_ready, default=None))

    def is_ready(self) -> bool:
        return is_ready(self.node)


def is_ready(node: LoopbackNode) -> bool:
    with suppress(NodeFailed):
        return node.is_ready()
    return False


def describe_failure(error: Exception) -> str:
    """Return the error in one short line, without the details of Python's HTTP client."""
    if isinstance(error, requests.RequestException):
        return "its mirror does not respond"
    return re.split(r"\n|: [({]", cut_digests(str(error)))[0]


class SlowPulls:
    """Rounds of pulls that are slow enough to watch. The web UI is that of the second node, which we never kill."""

    def __init__(self, nodes: list[LoopbackNode], keeper: Keeper) -> None:
        self._nodes = nodes
        self._keeper = keeper
        self._should_stop = Event()

    def run_forever(self) -> None:
        """Play rounds until an exception, such as Ctrl-C."""
        with ThreadPoolExecutor() as threads:
            try:
                for version in itertools.count():
                    self._keeper.wait_until_all_up()
                    web, database = self._release_images(version)
                    say("pull", f"node-2 and node-3 pull {web}, which only node-1 has")
                    pulls = [threads.submit(self._try_pull, web, node) for node in self._nodes[1:]]
                    for running_pull in pulls:
                        running_pull.result()
                    time.sleep(PAUSE_S)

                    self._keeper.wait_until_all_up()
                    self._pull_and_kill_holder(database, threads)
                    time.sleep(PAUSE_S)
            finally:
                self._should_stop.set()  # the pool waits for its threads

    def _release_images(self, version: int) -> tuple[str, str]:
        """Give the holders a new version of the web server and of the database, and return the two names.

        Our client stores nothing. If it asked for the same layer again, its mirror would suspect that the layer was
        corrupt, and download it twice: once to verify it, and once to send it.
        """
        web = f"registry.example/shop/web:2.{version}"
        database = f"registry.example/shop/database:16.{version}"
        web_image = random_image([mb * 10**6 for mb in WEB_LAYERS_MB], version)
        database_image = random_image([mb * 10**6 for mb in DATABASE_LAYERS_MB], version)

        first, _, third = self._nodes
        replace_images(first, {HELLO_IMAGE: random_image(HELLO_LAYER_BYTES), web: web_image, database: database_image})
        replace_images(third, {database: database_image})
        return web, database

    def _pull_and_kill_holder(self, image_name: str, threads: ThreadPoolExecutor) -> None:
        """Kill the node that is sending a layer. The keeper starts it again."""
        puller = self._nodes[1]
        say("pull", f"node-2 pulls {image_name}, which node-1 and node-3 have")
        time_to_kill: Future[None] = Future()
        running_pull = threads.submit(self._try_pull, image_name, puller, time_to_kill)

        wait([time_to_kill, running_pull], return_when=FIRST_COMPLETED)
        holder = None if running_pull.done() else self._sender_of_largest_layer(puller)
        has_killed = holder is not None and self._keeper.kill_if_all_up(holder)
        if running_pull.result() and has_killed:
            say("pull", "the pull has gone on without it, and every digest is right")

    def _sender_of_largest_layer(self, puller: LoopbackNode) -> str | None:
        """Return the name of the node, or None if the visitor has stopped a mirror, so that nobody sends it."""
        try:
            running_pulls = requests.get(f"{puller.metrics}/api/v1/pulls", timeout=30).json().get("running", [])
        except requests.RequestException:
            return None
        parts = [part for running_pull in running_pulls for part in running_pull["parts"] if part["peers"]]
        return max(parts, key=lambda part: part["size"])["peers"][-1] if parts else None

    def _try_pull(self, image_name: str, node: LoopbackNode, time_to_kill: Future[None] | None = None) -> bool:
        """Return whether the pull has worked. It can't if the visitor stops its mirror, or the only holder."""
        try:
            self._pull_slowly(image_name, node, time_to_kill)
        except (NodeFailed, PullFailed, requests.RequestException) as error:
            if not self._should_stop.is_set():
                say("pull", f"{node.name} did not get {image_name}: {describe_failure(error)}")
                say("pull", "in a cluster, containerd would now ask the registry")
            return False
        return True

    def _pull_slowly(self, image_name: str, node: LoopbackNode, time_to_kill: Future[None] | None = None) -> None:
        """Pull through this node. Complete `time_to_kill` when `KILL_AT_BYTES` of a layer have arrived."""
        layer_began_at: dict[str, float] = {}

        def slow_down(digest: str, received_bytes: int) -> None:
            due_at = layer_began_at.setdefault(digest, time.monotonic()) + received_bytes / SLOW_BYTES_PER_S
            if self._should_stop.wait(max(0.0, due_at - time.monotonic())):
                raise PullFailed("the demonstration has ended")
            if time_to_kill and not time_to_kill.done() and received_bytes >= KILL_AT_BYTES:
                time_to_kill.set_result(None)

        wait_for(f"{image_name} is known to {node.name}", partial(node.knows_holders, image_name))
        pull(node.registry, image_name, token=node.token, progress=slow_down, at_once=3)


def main(arguments: list[str]) -> int:
    """Run the demonstration and return the exit code."""
    parser = argparse.ArgumentParser(prog="make run", description=__doc__.partition("\n")[0])
    parser.add_argument("--once", action="store_true", help="end after the first pull")
    parser.add_argument(
        "--down",
        type=float,
        default=DOWN_S,
        metavar="SECONDS",
        help=f"how long a mirror stays down; default: {DOWN_S:g}",
    )
    options = parser.parse_args(arguments)
    clean_up_on_sigterm()

    with tempfile.TemporaryDirectory(prefix="rykte-demo-") as directory:
        nodes = create_nodes(Path(directory))
        try:
            start_cluster(nodes)
            pull_hello_image(nodes)
            if not options.once:
                suggest_commands(nodes)
                say("web UI", f"{nodes[1].metrics}/ until Ctrl-C")
                keeper = Keeper([KeptNode(node, nodes) for node in nodes], options.down)
                with keeper.watching():
                    SlowPulls(nodes, keeper).run_forever()
        except (NodeFailed, PullFailed, requests.RequestException) as error:
            say("FAILED", str(error))
            return 1
        except KeyboardInterrupt:
            print(flush=True)  # ends the line with the terminal's ^C
        finally:
            for node in reversed(nodes):
                node.stop()
    say("end", "all nodes have left")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
