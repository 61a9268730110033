"""Measures where the first pod of a new node gets its image, and when it runs.

Method: a kubeadm cluster has one node, which holds an image of 61 MB. Both registries send 200 Mbit/s. A pod with that
image waits for a blank node, and the time runs from the start of `kubeadm join` until the pod is ready. Five nodes join
one after another without Rykte, and then five with helm/values-autoscaled.yaml. Every second one pulls in parallel.

Run it as root: `make bench NAME=new-nodes`. The exit code is 1 if the registry sends a byte of the layer despite Rykte.
"""

# ruff: noqa: E402 - the lab's gRPC client needs the patch before its imports
from gevent import monkey

monkey.patch_all()

import argparse
import os
import sys
import time
from functools import partial
from random import Random
from statistics import median

from lab.built_image import build_image
from lab.images import TestBlob
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM, Settings
from lab.kubernetes.images import pause_image
from lab.kubernetes.release import AUTOSCALED, TAINT, Release
from lab.nodes.waiting import eventually

_MB = 1_000_000
_REGISTRY_MEGABIT_PER_S = 200


def join_nodes(cluster: Cluster, label: str, image: str, layer: TestBlob, taints: list[str], joins: int) -> int:
    """Let nodes join one after another, and print the results. Return the layer's bytes that the registry has sent."""
    times_s = []
    at_start = cluster.sent_bytes(layer)
    for number in range(joins):
        name = f"{label}-{number}"
        is_serial = number % 2 == 0
        cluster.add(name, Settings(kubelet={"serializeImagePulls": is_serial}))
        cluster.run_pod(name, name, image)
        before = cluster.sent_bytes(layer)
        started = time.monotonic()
        cluster.join(name, taints=taints)
        eventually(partial(cluster.pod_runs, name), 120, f"the pod on {name} runs")
        times_s.append(time.monotonic() - started)
        print(
            f"{label} Rykte, {'serial' if is_serial else 'parallel'} pulls: the pod runs after {times_s[-1]:.1f} s,"
            f" {(cluster.sent_bytes(layer) - before) / _MB:.0f} MB from the registry, load {os.getloadavg()[0]:.1f}",
            flush=True,
        )
        cluster.delete(name)
    print(f"{label} Rykte: the median is {median(times_s):.1f} s")
    return cluster.sent_bytes(layer) - at_start


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--joins", type=int, default=5, help="nodes that join without Rykte, and as many with it")
    joins = parser.parse_args().joins
    with Cluster(["n1"], KUBEADM) as cluster:
        content = pause_image(Random(0).randbytes(60 * _MB))
        image = cluster.push(content, "shop/web")
        mirrors = Release(cluster, build_image(cluster.directory))
        assert cluster.nodes["n1"].pull(image).outcome().ok
        for registry in (cluster.upstream, cluster.system):
            registry.namespace.slow_down(_REGISTRY_MEGABIT_PER_S)
        join_nodes(cluster, "without", image, content.layers[0], [], joins)
        mirrors.install_plain(AUTOSCALED)
        mirrors.kubectl("rollout", "status", "deployment/rykte-untaint")
        return 1 if join_nodes(cluster, "with", image, content.layers[0], [TAINT], joins) else 0


if __name__ == "__main__":
    sys.exit(main())
