"""What `app/retention/room.py` assumes about the kubelet."""

import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import gevent
from gevent.pool import Group

from app.config.config import Config
from app.content.values import Disk
from app.retention.room import shortage
from tests.kubernetes.cluster import Cluster
from tests.real.lab.command import run


@contextmanager
def _delayed(target: Path, path: Path) -> Iterator[str]:
    """Relay one connection to a socket, with a delay before each response. Yields the relay's URL."""

    def copy(source: socket.socket, sink: socket.socket, delay_s: float) -> None:
        with suppress(OSError):
            while source.recv(1, socket.MSG_PEEK):
                gevent.sleep(delay_s)
                sink.sendall(source.recv(1 << 16))

    def relay() -> None:
        with listener.accept()[0] as client, socket.socket(socket.AF_UNIX) as server:
            server.connect(str(target))
            group.spawn(copy, client, server, 0)
            copy(server, client, 1)

    group = Group()
    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        group.spawn(relay)
        try:
            yield f"unix://{path}"
        finally:
            group.kill()


def test_the_kubelet_acts_first() -> None:
    """With the defaults of both, the kubelet collects images before the mirror would drop a layer."""
    cluster = Cluster(["n1"])
    node, disk, log = cluster.nodes["n1"], cluster.directory / "n1/var/lib", cluster.directory / "n1/kubelet.log"
    run("mount", "-t", "tmpfs", "-o", "size=200m", "disk", str(disk))
    with cluster:
        reserve = Config.from_options({"gossip_addr": "127.0.0.1:1", "open": "true"}).min_free_disk
        size, _, free = shutil.disk_usage(disk)
        left_over = -shortage(Disk(size, free), reserve)
        run("fallocate", "-l", str(left_over - size * 3 // 1000), str(disk / "filler"))  # 15.8 % stay free
        defaults = {"imageGCHighThresholdPercent": None, "imageGCLowThresholdPercent": None}
        # Without a delay, the kubelet's first collection fails, since it does not know the disk's size yet.
        with _delayed(node.socket, cluster.directory / "images.sock") as url:
            settings = defaults | {"imageServiceEndpoint": url}
            node.collect_images(lambda: b"over the high threshold" in log.read_bytes(), settings)
        assert shortage(Disk(size, shutil.disk_usage(disk).free), reserve) < 0
