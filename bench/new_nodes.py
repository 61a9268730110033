"""Measures where the first pod of a new node gets its image, and when it runs.

Method: a kubeadm cluster has one node, which holds an image of 61 MB. Both registries send 200 Mbit/s. A pod with that
image waits for a blank node, and the time runs from the start of `kubeadm join` until the pod is ready. Three kinds of
nodes join in turns: without Rykte, with helm/values-autoscaled.yaml, and with Rykte's image already on their disk.

Run it as root: `make bench NAME=new-nodes`. The exit code is 1 if the registry sends a byte of the layer despite Rykte.
"""

# ruff: noqa: E402 - the lab's gRPC client needs the patch before its imports
from gevent import monkey

monkey.patch_all()

import argparse
import os
import sys
import time
from random import Random
from statistics import median

from lab.built_image import build_image
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
from lab.kubernetes.images import pause_image
from lab.kubernetes.release import AUTOSCALED, IMAGE, TAINT, Release

_MB = 1_000_000
_REGISTRY_MEGABIT_PER_S = 200
_KINDS = ("without", "with", "preloaded")


def join_node(cluster: Cluster, name: str, kind: str, image: str) -> float:
    """Let a node join while a pod waits for it, and delete it again. Return the seconds until the pod ran."""
    node = cluster.add(name, KUBEADM)
    if kind == "preloaded":
        assert node.pull(IMAGE).outcome().ok
    cluster.run_pod(name, name, image)
    os.sync()  # otherwise the join would wait while the node's own files are written
    with cluster.start("kubectl", "wait", "--for=condition=Ready", f"pod/{name}", "--timeout=2m") as wait:
        started = time.monotonic()
        cluster.join(name, taints=[] if kind == "without" else [TAINT])
        assert wait.wait() == 0, f"the pod on {name} does not run"
    seconds = time.monotonic() - started
    cluster.delete(name)
    return seconds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--joins", type=int, choices=range(1, 6), default=5, help="nodes of each kind")
    parser.add_argument("--megabytes", type=int, default=60, help="the size of the pod's image")
    options = parser.parse_args()
    nodes = {f"{kind}-{number}": kind for number in range(options.joins) for kind in _KINDS}
    times_s: dict[str, list[float]] = {kind: [] for kind in _KINDS}
    sent_bytes = dict.fromkeys(_KINDS, 0)
    with Cluster(["n1"], KUBEADM) as cluster:
        content = pause_image(Random(0).randbytes(options.megabytes * _MB))
        image = cluster.push(content, "shop/web")
        assert cluster.nodes["n1"].pull(image).outcome().ok
        mirrors = Release(cluster, build_image(cluster.directory))
        without = [name for name, kind in nodes.items() if kind == "without"]
        terms = [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": without}]}]
        affinity = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
        mirrors.install({"affinity.nodeAffinity": affinity}, file=AUTOSCALED)
        mirrors.kubectl("rollout", "status", "deployment/rykte-untaint")
        for registry in (cluster.upstream, cluster.system):
            registry.namespace.slow_down(_REGISTRY_MEGABIT_PER_S)
        for name, kind in nodes.items():
            before = cluster.sent_bytes(content.layers[0])
            times_s[kind].append(join_node(cluster, name, kind, image))
            sent = cluster.sent_bytes(content.layers[0]) - before
            sent_bytes[kind] += sent
            print(
                f"{name}: the pod runs after {times_s[kind][-1]:.1f} s, {sent / _MB:.0f} MB from the registry",
                flush=True,
            )
    for kind, found in times_s.items():
        print(f"{kind}: the median is {median(found):.1f} s ({min(found):.1f} to {max(found):.1f})")
    return 1 if sent_bytes["with"] or sent_bytes["preloaded"] else 0


if __name__ == "__main__":
    sys.exit(main())
