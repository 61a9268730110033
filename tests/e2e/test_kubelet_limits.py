"""What `app/retention/room.py` assumes about the kubelet."""

import json
import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import gevent
from gevent.pool import Group

from app.config.config import Config
from app.content.values import Disk
from app.retention.room import shortage_bytes
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import Settings
from lab.kubernetes.kubeadm import KUBELET
from lab.nodes.command import run
from lab.waiting import wait_until


@contextmanager
def _delayed(target: Path, path: Path) -> Iterator[None]:
    """Relay one connection to a socket, with a delay before each response."""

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
            yield
        finally:
            group.kill()


def test_the_kubelet_acts_first() -> None:
    """With the defaults of both, the kubelet collects images before the mirror would drop a layer."""
    with Cluster([]) as cluster:
        node = cluster.add("n1", Settings(disk_mebibytes=200))
        disk, log = node.root / "var/lib", node.root / "var/log/kubelet.log"
        reserve = Config.from_options({"gossip_addr": "127.0.0.1:1", "open": "true"}).min_free_disk
        size, _, free = shutil.disk_usage(disk)
        left_over = -shortage_bytes(Disk(size, free), reserve)
        run("fallocate", "-l", str(left_over - size * 3 // 1000), str(disk / "filler"))  # 15.8 % stay free
        # The kubelet collects images without a control plane too, but then nobody can authorize its clients.
        alone = {"authentication": {"webhook": {"enabled": False}}, "authorization": {"mode": "AlwaysAllow"}}
        defaults = {"imageGCHighThresholdPercent": None, "imageGCLowThresholdPercent": None}
        # Without a delay, the kubelet's first collection fails, since it does not know the disk's size yet.
        with _delayed(node.socket, node.root / "images.sock"):
            settings = KUBELET | alone | defaults | {"imageServiceEndpoint": "unix:///images.sock"}
            (node.root / "etc/kubelet.json").write_text(json.dumps(settings))
            output = "--property=StandardOutput=append:/var/log/kubelet.log"
            node.run("systemd-run", output, "kubelet", "--config=/etc/kubelet.json")
            wait_until(
                "the kubelet collects images", lambda: b"over the high threshold" in log.read_bytes(), timeout_s=30
            )
        assert shortage_bytes(Disk(size, shutil.disk_usage(disk).free), reserve) < 0
