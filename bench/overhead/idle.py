"""Measures the resource usage of an idle node in a large cluster. `crowd` simulates the other members.

Even a node that serves no pull has work: it takes part in the gossip, and keeps its *directory* up to date, the table
of which member holds which content.

Method: the node has `--images` images in an OCI layout, and is measured alone first. Then it is measured in a cluster
of `--size` members. Each of the others gets a new image every ten minutes, and the node gets one halfway through. With
`--engine serf`, a Serf agent does the node's gossip. The CPU time of each thread comes from /proc:

  web hub   the main thread of the worker process, which runs the directory, the store and the HTTP server
  gossip    the thread of the gossip
  others    gevent's helper threads, and the master process
  process   the sum of these three

The directory has no thread of its own. Its CPU time is what the web hub needs more in the cluster than alone.

Run it: `python -m bench.overhead.idle`.
"""

# ruff: noqa: E402 - gevent first
from gevent import monkey

monkey.patch_all()

import argparse
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.dataplane.measure import resident_megabytes
from bench.overhead.crowd import Crowd
from lab.images import TestImage, build_image, write_layout
from lab.loopback.mirrors import LoopbackNode, wait_for
from lab.loopback.serf_agent import SerfAgent
from lab.nodes.rykte import PYTHON
from lab.process_stat import own_cpu_seconds

#: Each of the other members gets a new image at this interval.
_NEW_IMAGE_INTERVAL_S = 600.0
#: The node gets this long after its start, alone and in the cluster. The work of a start must not count as idle.
_SETTLE_ALONE_S = 5
_SETTLE_IN_CLUSTER_S = 20.0

#: CPU seconds per minute, by the part of the node. The module's docstring explains the parts.
CpuRates = dict[str, float]


def _cpu_s_by_thread(pid: int) -> dict[int, float]:
    """Return the CPU seconds that each thread of a process has used so far, by the thread's id."""
    cpu_s = {}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        cpu_ns = int((thread / "schedstat").read_text().split()[0])
        cpu_s[int(thread.name)] = cpu_ns / 1e9
    return cpu_s


def _measure_cpu(
    node: LoopbackNode, seconds: float, new_images: dict[str, TestImage] | None = None, agent: SerfAgent | None = None
) -> CpuRates:
    """Watch a running node for this long. After half of the time, replace its images by `new_images`, if given."""
    master, worker = node.processes()
    threads_before_s = _cpu_s_by_thread(worker)
    master_before_s = own_cpu_seconds(master)
    agent_before_s = own_cpu_seconds(agent.pid) if agent else 0.0

    time.sleep(seconds / 2)
    if new_images is not None:
        write_layout(node.layout, new_images)
    time.sleep(seconds / 2)

    threads_after_s = _cpu_s_by_thread(worker)
    threads_s = {thread: cpu_s - threads_before_s.get(thread, 0.0) for thread, cpu_s in threads_after_s.items()}
    master_s = own_cpu_seconds(master) - master_before_s

    # The web hub is the main thread, which has the id of the process. The busiest other thread is that of the gossip.
    web_hub_s = threads_s.pop(worker)
    gossip_s = 0.0 if agent else max(threads_s.values())  # an agent gossips in its own process
    others_s = sum(threads_s.values()) - gossip_s + master_s

    parts_s = {"web hub": web_hub_s, "gossip": gossip_s, "others": others_s, "process": web_hub_s + gossip_s + others_s}
    if agent:
        parts_s["agent"] = own_cpu_seconds(agent.pid) - agent_before_s
    return {part: cpu_s * 60 / seconds for part, cpu_s in parts_s.items()}


def _print_cpu(title: str, rates: CpuRates) -> None:
    print(f"{title:<22}" + "  ".join(f"{part} {rate:.3f}" for part, rate in rates.items()), flush=True)


def _measure_alone(node: LoopbackNode, seconds: float) -> CpuRates:
    node.start()
    try:
        wait_for("the node is ready", node.is_ready)
        time.sleep(_SETTLE_ALONE_S)
        return _measure_cpu(node, seconds)
    finally:
        node.stop()


@contextmanager
def _running_in_idle_cluster(node: LoopbackNode, size: int, engine: str) -> Iterator[tuple[Crowd, SerfAgent | None]]:
    """Run the node among simulated members. Yield those, and the node's Serf agent if it has one."""
    other_members = size - 1
    crowd = Crowd(other_members, node, new_image_interval_s=_NEW_IMAGE_INTERVAL_S / other_members)
    agent = SerfAgent("agent", node.host, node.gossip_port, watched=False) if engine == "serf" else None
    node.options = ("--bootstrap", "static", "--bootstrap-peers", crowd.seed)

    with ExitStack() as stack:
        if agent:
            stack.enter_context(agent)
            node.options += ("--engine", "serf", "--serf-rpc-addr", f"{agent.host}:{agent.rpc_port}")
        stack.callback(node.stop)
        stack.callback(crowd.stop)
        crowd.start()
        node.start()
        wait_for("the node sees all", lambda: node.is_ready() and len(node.nodes_alive()) == size, timeout_s=60)

        crowd.start_traffic()
        time.sleep(_SETTLE_IN_CLUSTER_S)
        yield crowd, agent


def _compare_alone_with_cluster(
    node: LoopbackNode, new_images: dict[str, TestImage], size: int, engine: str, seconds: float
) -> None:
    """Print the figures of the node alone, and then in a cluster of `size` members."""
    alone = _measure_alone(node, seconds / 3)
    _print_cpu("alone", alone)

    with _running_in_idle_cluster(node, size, engine) as (crowd, agent):
        packets_before = crowd.sent_packets
        messages_before = crowd.sent_messages
        in_cluster = _measure_cpu(node, seconds, new_images=new_images, agent=agent)
        packets_per_s = (crowd.sent_packets - packets_before) / seconds
        messages_per_s = (crowd.sent_messages - messages_before) / seconds

        _print_cpu(f"among {size}", in_cluster)
        directory_rate = in_cluster["web hub"] - alone["web hub"]
        print(f"gossip + directory    {in_cluster['gossip'] + directory_rate:.3f}")
        print(f"it was sent           {packets_per_s:.1f} packets a second, {messages_per_s:.1f} messages")

        agent_memory = f", agent {resident_megabytes(agent.pid):.0f} MB" if agent else ""
        print(f"memory                {sum(map(resident_megabytes, node.processes())):.0f} MB{agent_memory}")
        for metric in ("rykte_directory_deltas_total", "rykte_directory_syncs_total", "rykte_directory_gaps_total"):
            print(f"{metric:<32}{node.read_metric(metric):.0f}")


def main() -> None:
    """Run the benchmark and print the figures."""
    parser = argparse.ArgumentParser(prog="python -m bench.overhead.idle", description=__doc__.partition("\n")[0])
    parser.add_argument("--size", type=int, default=500, help="members of the cluster, with the real node")
    parser.add_argument("--images", type=int, default=12)
    parser.add_argument("--seconds", type=int, default=180, help="time in the cluster; a third of it alone")
    parser.add_argument("--engine", choices=("swim", "serf"), default="swim")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="rykte-bench-") as directory:
        node = LoopbackNode.make(1, Path(directory), host="127.76.0.1", python=PYTHON)
        images = {
            f"registry.example/bench/{number}:v1": build_image(layers=[b"layer %d" % number])
            for number in range(options.images)
        }
        write_layout(node.layout, images)

        print(f"CPU seconds per minute, --engine {options.engine}:", flush=True)
        images_after_change = images | {"registry.example/bench/new:v1": build_image(layers=[b"new"])}
        _compare_alone_with_cluster(
            node, images_after_change, size=options.size, engine=options.engine, seconds=options.seconds
        )


if __name__ == "__main__":
    main()
