"""Measures a DaemonSet's rolling update from a fast registry: without a mirror, with Rykte, and after a pre-pull.

Method: on a kubeadm cluster, the new image has one new gzip layer with the files of this Python environment, which each
node really unpacks. The update replaces one pod at a time, and a pod counts as available 5 s after its start. The three
kinds take turns. Without a mirror, the mirrors are turned off as in docs/how-to/turn-it-off.md.

Run it as root: `make bench NAME=rolling`. The exit code is 1 if the registry sends more than one copy despite Rykte.
"""

# ruff: noqa: E402 - the lab's gRPC client needs the patch before its imports
from gevent import monkey

monkey.patch_all()

import argparse
import gzip
import io
import os
import sys
import tarfile
import time
from pathlib import Path
from statistics import median

from lab.built_image import build_image as build_rykte
from lab.images import build_image
from lab.kubernetes.api import APPS
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.images import pause_image
from lab.kubernetes.release import Release

_MB = 1_000_000
_KINDS = ("without", "with", "pre-pulled")


def real_layer(directory: str, size: int) -> bytes:
    """Return a compressed layer of about this size, with programs, libraries and source files in this directory."""
    packed = io.BytesIO()
    with gzip.open(packed, "wb", compresslevel=1) as plain, tarfile.open(fileobj=plain, mode="w") as archive:
        for file in filter(Path.is_file, sorted(Path(sys.prefix, "lib").rglob("*"))):
            if packed.tell() < size:
                archive.add(file, f"{directory}/{file.relative_to(sys.prefix)}")
    return packed.getvalue()


def update(cluster: Cluster, name: str, size: int, *, pre_pulls: bool) -> tuple[float, float, float]:
    """Create a DaemonSet and update it. Return the seconds of the pre-pull and of the update, and the copies."""
    old = pause_image()
    layers = [old.layers[0].content, real_layer(name, size)]
    new = build_image(layers, config={"Entrypoint": ["/usr/local/bin/catatonit", "-P"]})
    image = cluster.push(new, f"{name}/new")
    pod = {"containers": [{"name": "main", "image": cluster.push(old, f"{name}/old")}]}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"minReadySeconds": 5, "selector": {"matchLabels": {"app": name}}, "template": template}
    cluster.api.post(f"{APPS}/namespaces/default/daemonsets", {"metadata": {"name": name}, "spec": spec})
    workload = f"daemonset/{name}"
    cluster.run("kubectl", "rollout", "status", workload)
    os.sync()
    began_at = time.monotonic()
    if pre_pulls:
        cluster.run("kubectl", "rykte", "pre-pull", workload, image)
    pulled_at = time.monotonic()
    cluster.run("kubectl", "set", "image", workload, f"main={image}")
    cluster.run("kubectl", "rollout", "status", workload)
    updated_at = time.monotonic()
    cluster.run("kubectl", "delete", workload)
    return pulled_at - began_at, updated_at - pulled_at, cluster.sent_bytes(new.layers[1]) / len(layers[1])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--megabytes", type=int, default=80, help="the size of the new layer, at most about 100")
    options = parser.parse_args()
    line = "{}: pre-pull {:.1f} s, update {:.1f} s, {:.2f} copies"
    results: dict[str, list[tuple[float, float, float]]] = {kind: [] for kind in _KINDS}
    with Cluster([f"n{number + 1}" for number in range(options.nodes)]) as cluster:
        mirrors = Release(cluster, build_rykte(cluster.directory))
        mirrors.install()
        for number in range(options.rounds):
            mirrors.turn_off()
            for kind in _KINDS:
                if kind == "with":
                    mirrors.turn_on()
                found = update(cluster, f"{kind}-{number}", options.megabytes * _MB, pre_pulls=kind == "pre-pulled")
                results[kind].append(found)
                print(line.format(kind, *found), flush=True)
    for kind, runs in results.items():
        print(line.format(f"{kind}, medians", *map(median, zip(*runs, strict=True))))
    return 1 if any(copies > 1 for _, _, copies in results["with"] + results["pre-pulled"]) else 0


if __name__ == "__main__":
    sys.exit(main())
