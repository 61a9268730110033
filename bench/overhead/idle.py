"""Measures the resource usage of an idle node in a large cluster. `crowd` simulates the other members.

Method: the node (with a layout store of `--images` images) is measured alone first. Then it is measured in a cluster of
`--size` members. Each of the others gets a new image every ten minutes, and the node gets one halfway through. The CPU
time of each thread comes from /proc. `web hub` contains the directory, the store and HTTP, `gossip` the engine, and
`others` gevent's helper threads and the master process. The CPU time of the directory is the difference between the two
measurements of the web hub. With `--engine serf`, the node uses a Serf agent.

Run it: `python -m bench.overhead.idle`.
"""

# ruff: noqa: E402 - gevent first
from gevent import monkey

monkey.patch_all()

import argparse
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from bench.dataplane.measure import resident_megabytes
from bench.overhead.crowd import Crowd
from lab.images import TestImage, build_image, write_layout
from lab.loopback.mirrors import LoopbackNode, wait_for
from lab.loopback.serf_agent import SerfAgent
from lab.process_stat import own_cpu_seconds

_IMAGE_EVERY_S = 600.0
_SETTLE_S = 20.0


def thread_seconds(pid: int) -> dict[int, float]:
    """Return the CPU seconds that each thread of a process has used so far."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    return {int(each.name): int((each / "schedstat").read_text().split()[0]) / 1e9 for each in threads}


def rates(
    node: LoopbackNode, seconds: float, images: dict[str, TestImage] | None = None, agent: SerfAgent | None = None
) -> dict[str, float]:
    """Return the CPU seconds per minute of the node's parts, which the module's docstring explains. After half of the
    time, the node's images are replaced by `images`.
    """
    master, worker = node.processes()
    agents = [agent.pid] if agent is not None else []
    before, of_master, of_agent = thread_seconds(worker), own_cpu_seconds(master), own_cpu_seconds(*agents)
    time.sleep(seconds / 2)
    if images is not None:
        write_layout(node.layout, images)
    time.sleep(seconds / 2)
    used = {tid: now - before.get(tid, 0.0) for tid, now in thread_seconds(worker).items()}
    web = used.pop(worker)
    gossip = max(used.values()) if agent is None else 0.0
    others = sum(used.values()) - gossip + own_cpu_seconds(master) - of_master
    parts = {"web hub": web, "gossip": gossip, "others": others, "process": web + gossip + others}
    if agent is not None:
        parts["agent"] = own_cpu_seconds(agent.pid) - of_agent
    return {part: value * 60 / seconds for part, value in parts.items()}


def show(title: str, parts: dict[str, float]) -> None:
    print(f"{title:<22}" + "  ".join(f"{part} {value:.3f}" for part, value in parts.items()), flush=True)


def alone(node: LoopbackNode, seconds: float) -> dict[str, float]:
    """Start a node without a cluster, and return its `rates`."""
    node.start()
    try:
        wait_for("the node is ready", node.is_ready)
        time.sleep(5)
        return rates(node, seconds)
    finally:
        node.stop()


def in_crowd(node: LoopbackNode, images: dict[str, TestImage], size: int, engine: str, seconds: float) -> None:
    """Print the figures of the node in a cluster of `size` members."""
    by_itself = alone(node, seconds / 3)
    show("alone", by_itself)
    crowd = Crowd(size - 1, node, _IMAGE_EVERY_S / (size - 1))
    agent = SerfAgent("agent", node.host, node.gossip_port, watched=False) if engine == "serf" else None
    node.options = ("--bootstrap", "static", "--bootstrap-peers", crowd.seed)
    with ExitStack() as stack:
        if agent is not None:
            stack.enter_context(agent)
            node.options += ("--engine", "serf", "--serf-rpc-addr", f"{agent.host}:{agent.rpc_port}")
        stack.callback(node.stop)
        stack.callback(crowd.stop)
        crowd.start()
        node.start()
        wait_for("the node sees all", lambda: node.is_ready() and len(node.nodes_alive()) == size, 60)
        crowd.talk()
        time.sleep(_SETTLE_S)  # the work after a join must not count as that of an idle node
        packets, messages = crowd.packets, crowd.messages
        among = rates(node, seconds, images, agent)
        packets, messages = crowd.packets - packets, crowd.messages - messages
        show(f"among {size}", among)
        print(f"gossip + directory    {among['gossip'] + among['web hub'] - by_itself['web hub']:.3f}")
        print(f"it was sent           {packets / seconds:.1f} packets a second, {messages / seconds:.1f} messages")
        print(f"memory                {sum(map(resident_megabytes, node.processes())):.0f} MB", end="")
        print(f", agent {resident_megabytes(agent.pid):.0f} MB" if agent is not None else "")
        for metric in ("rykte_directory_deltas_total", "rykte_directory_syncs_total", "rykte_directory_gaps_total"):
            print(f"{metric:<32}{node.sample(metric):.0f}")


def main() -> None:
    """Run the benchmark and print the figures."""
    parser = argparse.ArgumentParser(prog="python -m bench.overhead.idle", description=__doc__.partition("\n")[0])
    parser.add_argument("--size", type=int, default=500)
    parser.add_argument("--images", type=int, default=12)
    parser.add_argument("--seconds", type=int, default=180)
    parser.add_argument("--engine", choices=("swim", "serf"), default="swim")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="rykte-bench-") as directory:
        node = LoopbackNode.make(1, Path(directory), host="127.76.0.1")
        held = range(options.images)
        images = {f"registry.example/bench/{number}:v1": build_image(layers=[b"layer %d" % number]) for number in held}
        write_layout(node.layout, images)
        print(f"CPU seconds per minute, --engine {options.engine}:", flush=True)
        images["registry.example/bench/new:v1"] = build_image(layers=[b"new"])
        in_crowd(node, images, options.size, options.engine, options.seconds)


if __name__ == "__main__":
    main()
