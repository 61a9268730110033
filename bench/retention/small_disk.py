"""Checks on a real kubelet that kept layers cost no pod.

Method: one node has containerd's settings of EKS, the kubelet's default limits, and a disk of about 1 GiB. It starts
five pods whose images can't be compressed, two of them at once, and one whose image is mostly zeros. Then another
program writes to the disk until 18 % is free. This runs first without the chart, and then with it.

Run it as root, after `make e2e`: `python -m bench.retention.small_disk`.
The exit code is 1 if a pod does not run, the disk gets full, or the kubelet reports a fault.
With `--min-free-disk 0`, it shows what the reserve prevents.
"""

# ruff: noqa: E402 - the lab's gRPC client needs the patch before its imports
from gevent import monkey

monkey.patch_all()

import argparse
import shutil
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random

from lab.built_image import build_image
from lab.kubernetes.api import CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import EKS
from lab.kubernetes.images import pause_image
from lab.kubernetes.release import Release
from lab.nodes.command import CommandFailed, run
from lab.nodes.image import MEBIBYTE
from lab.nodes.upstream import NAME as REGISTRY
from lab.nodes.waiting import eventually

_LIMITS = {
    "imageGCHighThresholdPercent": 85,
    "imageGCLowThresholdPercent": 80,
    "evictionHard": {"nodefs.available": "10%", "imagefs.available": "15%"},
}
#: 1,000 MiB, and the room for the images of kube-proxy and the network plugin.
_DISK_MEBIBYTES = 1070
#: The kubelet looks at the disk every 10 s.
_NOTICED_S = 25.0
_FAULTS = ("Failed", "Evicted", "EvictionThresholdMet", "NodeHasDiskPressure")


def run_pods(cluster: Cluster, label: str, images: list[str], disk: Path) -> bool:
    """Start a pod for each image, fill the disk, and print the result. Return whether all went well."""
    pods = [f"{label}-{number}" for number in range(len(images))]
    for pod, image in zip(pods, images, strict=True):
        cluster.run_pod(pod, "n1", image)
        with suppress(AssertionError):
            eventually(lambda pod=pod: pod == pods[2] or cluster.pod_runs(pod), 30, f"{pod} runs")
    usage = shutil.disk_usage(disk)
    # The other program needs the same space in both runs, however much the mirror keeps.
    kept = sum(file.stat().st_size for file in cluster.nodes["n1"].content.glob("blobs/*/*"))
    count = (usage.free + kept - usage.total * 18 // 100) // MEBIBYTE
    faults = set()
    try:
        run("dd", "if=/dev/zero", f"of={disk}/filler", "bs=1M", f"count={max(0, count)}")
    except CommandFailed:
        faults.add("the disk is full")
    time.sleep(_NOTICED_S)
    running = sum(map(cluster.pod_runs, pods))
    faults |= {each["reason"] for each in cluster.api.items(f"{CORE}/events") if each["reason"] in _FAULTS}
    print(f"{label}: {running} of {len(pods)} pods run, {usage.used / usage.total:.0%} used, faults: {sorted(faults)}")
    (disk / "filler").unlink()
    return running == len(pods) and not faults


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--min-free-disk", type=int, default=15, metavar="PERCENT")
    options = parser.parse_args()
    with Cluster(["control-plane"]) as cluster:
        node = cluster.add("n1", replace(EKS, kubelet={**EKS.kubelet, **_LIMITS}, disk_mebibytes=_DISK_MEBIBYTES))
        disk = node.root / "var/lib"
        cluster.join("n1")
        eventually(lambda: cluster.node_is_ready("n1"), 90, "n1 is ready")
        ballasts = [*(Random(number).randbytes(90 * MEBIBYTE) for number in range(5)), bytes(150 * MEBIBYTE)]
        images = [cluster.push(pause_image(each), f"test/{number}") for number, each in enumerate(ballasts)]
        is_healthy = run_pods(cluster, "without", images, disk)
        cluster.run("kubectl", "delete", "pods", "--all")
        eventually(lambda: not node.has_containers("without"), 90, "the containers are removed")
        for image in images:
            node.remove(image).outcome()
        mirrors = Release(cluster, build_image(cluster.directory))
        mirrors.install_plain(mirroredRegistries=[f"http://{REGISTRY}"], containerd__minFreeDisk=options.min_free_disk)
        is_healthy &= run_pods(cluster, "with", images, disk)
        print(mirrors.ask("n1", "status")["store"])
    return 0 if is_healthy else 1


if __name__ == "__main__":
    sys.exit(main())
