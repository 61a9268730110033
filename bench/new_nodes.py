"""Measures where the first pod of a new node gets its image, and when it runs.

When an autoscaler adds a node, its first pod can start before the node's mirror does, and then pulls from the registry.
A taint can hold the pod back until the mirror is ready, but that takes time. This benchmark shows both effects.

Method: a kubeadm cluster has one node, which holds an image of 61 MB (`--megabytes`, and a small program). One registry
has that image, and another has Rykte's own. Each sends 200 Mbit/s. A pod with the image waits for a blank node, and the
time runs from the start of `kubeadm join` until the pod is ready. Three kinds of nodes join in turns:

  without    Rykte does not run on the node
  with       Rykte has helm/values-autoscaled.yaml: a taint keeps the pod away until the node's mirror is ready
  preloaded  the same, but Rykte's image is on the node's disk already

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


def _install_rykte(cluster: Cluster, *, except_on: list[str]) -> None:
    """Install the chart for autoscaled clusters. A node affinity keeps the mirrors away from the named nodes."""
    other_nodes = {"key": "kubernetes.io/hostname", "operator": "NotIn", "values": except_on}
    terms = [{"matchExpressions": [other_nodes]}]
    affinity = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}

    release = Release(cluster, build_image(cluster.directory))
    release.install({"affinity.nodeAffinity": affinity}, file=AUTOSCALED)
    release.kubectl("rollout", "status", "deployment/rykte-untaint")


def _time_first_pod(cluster: Cluster, node_name: str, kind: str, image_name: str) -> float:
    """Let a node join while a pod waits for it, and delete it again. Return the seconds until the pod ran."""
    node = cluster.add(node_name, KUBEADM)
    if kind == "preloaded":
        assert node.pull(IMAGE).outcome().ok

    # The pod is there first and stays pending, like the pod that makes an autoscaler add a node.
    pod_name = node_name
    cluster.run_pod(pod_name, node=node_name, image=image_name)
    os.sync()  # otherwise the join would wait while the node's own files are written

    with cluster.start("kubectl", "wait", "--for=condition=Ready", f"pod/{pod_name}", "--timeout=2m") as kubectl:
        started_at = time.monotonic()
        cluster.join(node_name, taints=[] if kind == "without" else [TAINT])
        assert kubectl.wait() == 0, f"the pod on {node_name} does not run"
    seconds = time.monotonic() - started_at

    cluster.delete(node_name)
    return seconds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--joins", type=int, choices=range(1, 6), default=5, help="nodes of each kind")
    parser.add_argument("--megabytes", type=int, default=60, help="the size of the pod's image")
    options = parser.parse_args()

    kinds_by_node_name = {f"{kind}-{number}": kind for number in range(options.joins) for kind in _KINDS}
    times_s: dict[str, list[float]] = {kind: [] for kind in _KINDS}
    registry_bytes = dict.fromkeys(_KINDS, 0)
    with Cluster(["n1"], KUBEADM) as cluster:
        image = pause_image(Random(0).randbytes(options.megabytes * _MB))
        image_name = cluster.push(image, "shop/web")
        assert cluster.nodes["n1"].pull(image_name).outcome().ok

        _install_rykte(cluster, except_on=[name for name, kind in kinds_by_node_name.items() if kind == "without"])
        for registry in (cluster.upstream, cluster.system):
            registry.namespace.slow_down(_REGISTRY_MEGABIT_PER_S)

        for name, kind in kinds_by_node_name.items():
            sent_before = cluster.sent_bytes(image.layers[0])
            seconds = _time_first_pod(cluster, name, kind, image_name)
            sent = cluster.sent_bytes(image.layers[0]) - sent_before

            times_s[kind].append(seconds)
            registry_bytes[kind] += sent
            print(f"{name}: the pod runs after {seconds:.1f} s, {sent / _MB:.0f} MB from the registry", flush=True)

    for kind, times in times_s.items():
        print(f"{kind}: the median is {median(times):.1f} s ({min(times):.1f} to {max(times):.1f})")
    return 1 if registry_bytes["with"] or registry_bytes["preloaded"] else 0


if __name__ == "__main__":
    sys.exit(main())
