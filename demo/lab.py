"""`make demo`: nodes with real containerds pull new images at once, and share one download. Needs root.

The nodes and a real registry run in network namespaces (`lab/nodes`), with slow links, so that there is time to
watch. The web UI of the first node is forwarded to 127.0.0.1, as `kubectl port-forward` would do. A mirror that
the visitor stops comes back (keeper.py).
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPException
from itertools import count

from demo.keeper import Keeper
from demo.narration import PAUSE_S, clean_up_on_sigterm, say
from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.cri import Call
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node, PullFailed
from lab.nodes.port_forward import forwarded

LAYERS_MB = (28, 9, 41, 3, 17, 12)
#: Peers are faster than the registry, as in a real cluster.
REGISTRY_MBIT_PER_S = 48
NODE_MBIT_PER_S = 96
PULL_TIMEOUT_S = 600
POLL_INTERVAL_S = 0.2
#: A mirror is killed when it has sent more than this of a layer, but not yet all.
KILL_AT_BYTES = 10e6
#: The rounds use this many images in turn, so that the registry's disk does not fill.
IMAGE_VERSIONS = 3


@dataclass(frozen=True)
class KeptNode:
    """A node as the `Keeper` sees it."""

    node: Node

    @property
    def name(self) -> str:
        return self.node.name

    @property
    def process(self) -> subprocess.Popen[bytes]:
        return self.node.rykte.process.popen

    def start(self) -> None:
        self.node.rykte.start()

    def is_ready(self) -> bool:
        return self.node.rykte.is_ready()


@contextmanager
def running_lab(node_count: int, web_ui_port: int) -> Iterator[tuple[Lab, str]]:
    """Start the lab. Yield it, and the URL of its web UI."""
    names = [f"node-{number + 1}" for number in range(node_count)]
    with Lab(DEFAULT_RELEASE, names) as lab, forwarded(lab.nodes[names[0]].namespace, web_ui_port) as url:
        lab.repair_and_start()  # starts the registry and the containerds
        lab.start_mirrors()
        lab.upstream.namespace.slow_down(REGISTRY_MBIT_PER_S)
        for node in lab.nodes.values():
            node.namespace.slow_down(NODE_MBIT_PER_S, both_ways=True)

        say("start", f"{node_count} nodes with {lab.release.label} see each other")
        say("web UI", url)
        yield lab, url


def start_rollout(lab: Lab, image_name: str, nodes: list[Node], layers_mb: tuple[int, ...] = LAYERS_MB) -> list[Call]:
    """Push a new image, and start to pull it on these nodes. Return the running pulls."""
    repository, tag = image_name.split(":")
    layer_bytes = [size_mb * 10**6 for size_mb in layers_mb]
    lab.upstream.push(Image.of(image_name, *layer_bytes), repository, tag)

    say("pull", f"{len(nodes)} nodes pull {image_name}, which only the registry has")
    return [node.start_pull(image_name, timeout_s=PULL_TIMEOUT_S) for node in nodes]


def wait_for_pulls(pulls: list[Call]) -> None:
    """Raises `PullFailed` if one of them fails."""
    for pull in pulls:
        outcome = pull.outcome()
        if not outcome.ok:
            raise PullFailed(outcome.message)


def find_sender_of_large_layer(puller: Node) -> str:
    """Return the name of a peer that is in the middle of a large layer for this node, or "" if there is none."""
    try:
        running_pulls = puller.rykte.api("pulls")["running"]
    except OSError, HTTPException, RuntimeError:  # the visitor has stopped its mirror
        return ""

    for running_pull in running_pulls:
        for part in running_pull["parts"]:
            if part["peers"] and KILL_AT_BYTES < part["received"] < part["size"]:
                current_peer: str = part["peers"][-1]
                return current_peer
    return ""


def pull_again_and_kill_sender(lab: Lab, keeper: Keeper, image_name: str) -> None:
    """Let the first node pull an image again, and kill the mirror that sends a large layer."""
    puller = lab.nodes["node-1"]
    puller.remove(image_name)
    puller.collect_garbage()
    say("pull", f"{puller.name} has deleted {image_name}, and pulls it from its peers")
    pull = puller.start_pull(image_name, timeout_s=PULL_TIMEOUT_S)

    # If the visitor stops a mirror, the pull may come from the registry, and end without such a sender.
    while not pull.is_done():
        sender_name = find_sender_of_large_layer(puller)
        if sender_name and keeper.kill_if_all_up(sender_name):
            break
        time.sleep(POLL_INTERVAL_S)
    wait_for_pulls([pull])


def play_round(lab: Lab, keeper: Keeper, image_name: str) -> None:
    """Show a shared download and a failover."""
    nodes = list(lab.nodes.values())
    keeper.wait_until_all_up()
    sent_before = lab.upstream.namespace.sent_bytes()
    wait_for_pulls(start_rollout(lab, image_name, nodes))
    sent_mb = (lab.upstream.namespace.sent_bytes() - sent_before) / 1e6
    received_mb = len(nodes) * sum(LAYERS_MB)
    say("proof", f"the nodes received {received_mb} MB, and the registry's link carried {sent_mb:.0f} MB")
    time.sleep(2 * PAUSE_S)

    keeper.wait_until_all_up()
    pull_again_and_kill_sender(lab, keeper, image_name)
    keeper.wait_until_all_up()
    time.sleep(PAUSE_S)


def play_forever(lab: Lab, keeper: Keeper) -> None:
    """Play rounds, and delete the image from the nodes after each."""
    for round_number in count():
        image_name = f"shop/web:2.{round_number % IMAGE_VERSIONS}"
        try:
            play_round(lab, keeper, image_name)
        except PullFailed as error:
            say("pull", f"a pull has failed, which a kubelet would repeat: {error}")

        for node in lab.nodes.values():
            node.remove(image_name)
            node.collect_garbage()


def main(arguments: list[str]) -> int:
    """Run the demonstration and return the exit code."""
    parser = argparse.ArgumentParser(prog="make demo", description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=4, choices=range(3, 101), metavar="3..100", help="default: 4")
    parser.add_argument("--port", type=int, default=7951, help="of the web UI; default: 7951, or the next free one")
    parser.add_argument("--once", action="store_true", help="end after one round")
    options = parser.parse_args(arguments)
    clean_up_on_sigterm()

    with suppress(KeyboardInterrupt), running_lab(options.nodes, options.port) as (lab, _url):
        keeper = Keeper([KeptNode(node) for node in lab.nodes.values()])
        with keeper.watching():
            if options.once:
                play_round(lab, keeper, "shop/web:2.0")
            else:
                play_forever(lab, keeper)
    say("end", "the lab is removed")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
