"""What `app/pulls/room.py` assumes about the kubelet."""

import shutil
from contextlib import closing

from app.config.config import Config
from app.content.values import Disk
from app.pulls.room import shortage
from tests.kubernetes.cluster import Cluster
from tests.kubernetes.images import data_image
from tests.real.lab.command import run
from tests.real.lab.upstream import NAME as REGISTRY
from tests.real.lab.waiting import eventually


def test_the_kubelet_acts_first() -> None:
    """With the defaults of both, the kubelet removes an unused image before the mirror would drop a layer."""
    with closing(Cluster(["n1"])) as cluster:  # the control plane is not needed, so it is not started
        node, disk, image = cluster.nodes["n1"], cluster.directory / "n1/var/lib", data_image(b"unused")
        run("mount", "-t", "tmpfs", "-o", "size=200m", "disk", str(disk))
        (node.certs / REGISTRY).mkdir()
        (node.certs / REGISTRY / "hosts.toml").write_text(f'server = "http://{REGISTRY}"\n')
        node.start()
        cluster.upstream.process.start()
        eventually(cluster.upstream.answers, 20, "the registry responds")
        name = cluster.push(image, "unused")
        eventually(lambda: node.pull(name).outcome().ok, 60, "the image is pulled")
        eventually((disk / "kubelet/pods").exists, 60, "the kubelet has started")

        reserve = Config.from_options({"gossip_addr": "127.0.0.1:1", "open": "true"}).min_free_disk
        size, _, free = shutil.disk_usage(disk)
        left_over = -shortage(Disk(size, free), reserve)
        run("fallocate", "-l", str(left_over - size * 3 // 1000), str(disk / "filler"))
        assert node.has_blob(image.digest)
        defaults = {"imageGCHighThresholdPercent": None, "imageGCLowThresholdPercent": None}
        node.collect_images(lambda: not node.has_blob(image.digest), defaults)
        assert shortage(Disk(size, shutil.disk_usage(disk).free), reserve) < 0
