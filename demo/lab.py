"""`make demo`: nodes with real containerds pull new images at once, and share one download. Needs root.

The nodes and a real registry run in network namespaces (`lab/nodes`), with slow links, so that there is time to
watch. The web UI of the first node is forwarded to 127.0.0.1, as `kubectl port-forward` would do.
"""

import argparse
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count

from demo.loopback import PAUSE_S, say
from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.cri import Call
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node, PullFailed
from lab.nodes.port_forward import forwarded
from lab.waiting import wait_until

#: The layers of each image, in MB.
LAYERS = (28, 9, 41, 3, 17, 12)
#: The links, in Mbit/s. Peers are faster than the registry, as in a real cluster.
REGISTRY_LINK, NODE_LINK = 48, 96


@contextmanager
def cluster(nodes: int, port: int) -> Iterator[tuple[Lab, str]]:
    """Start the lab. Yield it, and the URL of its web UI."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    names = [f"node-{number + 1}" for number in range(nodes)]
    with Lab(DEFAULT_RELEASE, names) as lab, forwarded(lab.nodes[names[0]].namespace, port) as url:
        lab.heal()
        lab.start_mirrors()
        lab.upstream.namespace.slow_down(REGISTRY_LINK)
        for node in lab.nodes.values():
            node.namespace.slow_down(NODE_LINK, both_ways=True)
        say(f"start    {nodes} nodes with {lab.release.label} see each other")
        say(f"web UI   {url}")
        yield lab, url


def roll_out(lab: Lab, name: str, nodes: list[Node], layers: tuple[int, ...] = LAYERS) -> list[Call]:
    """Push a new image, and start to pull it on these nodes."""
    lab.upstream.push(Image.of(name, *(size * 10**6 for size in layers)), *name.split(":"))
    say(f"pull     {len(nodes)} nodes pull {name}, which only the registry has")
    return [node.start_pull(name, timeout_s=600) for node in nodes]


def finish(calls: list[Call]) -> None:
    """Wait for the pulls. Raises `PullFailed`."""
    for outcome in (call.outcome() for call in calls):
        if not outcome.ok:
            raise PullFailed(outcome.message)


def fail_over(lab: Lab, name: str) -> Node:
    """Let the first node pull an image again, and kill the mirror that sends a large layer. Return that node."""
    puller = next(iter(lab.nodes.values()))
    puller.remove(name)
    puller.collect_garbage()
    say(f"pull     {puller.name} has deleted {name}, and pulls it from its peers")
    call = puller.start_pull(name, timeout_s=600)

    def sender() -> str:
        parts = (part for each in puller.rykte.api("pulls")["running"] for part in each["parts"])
        return next(
            (part["peers"][-1] for part in parts if part["size"] > part["received"] > 10e6 and part["peers"]), ""
        )

    holder = lab.nodes[wait_until("a peer sends a large layer", sender, timeout_s=60)]
    holder.rykte.kill()
    say(f"kill     the mirror of {holder.name} dies in the middle of a layer")
    finish([call])
    return holder


def play(lab: Lab, number: int) -> None:
    """Play one round, and delete its image from the nodes."""
    name, nodes = f"shop/web:2.{number}", list(lab.nodes.values())
    before = lab.upstream.namespace.sent_bytes()
    finish(roll_out(lab, name, nodes))
    sent = (lab.upstream.namespace.sent_bytes() - before) / 1e6
    say(f"proof    the nodes received {len(nodes) * sum(LAYERS)} MB, and the registry's link carried {sent:.0f} MB")
    time.sleep(2 * PAUSE_S)
    holder = fail_over(lab, name)
    time.sleep(2 * PAUSE_S)
    lab.start_mirrors(holder.name)
    say(f"start    {holder.name} is back")
    time.sleep(PAUSE_S)
    for node in nodes:
        node.remove(name)
        node.collect_garbage()


def main(arguments: list[str]) -> int:
    """Run the demonstration and return the exit code."""
    parser = argparse.ArgumentParser(prog="make demo", description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=4, choices=range(3, 101), metavar="3..100", help="default: 4")
    parser.add_argument("--port", type=int, default=7951, help="of the web UI; default: 7951, or the next free one")
    parser.add_argument("--once", action="store_true", help="end after one round")
    given = parser.parse_args(arguments)
    with suppress(KeyboardInterrupt), cluster(given.nodes, given.port) as (lab, _):
        for number in range(1) if given.once else count():
            play(lab, number % 3)  # so that the registry's disk does not fill
    say("end      the lab is removed")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
