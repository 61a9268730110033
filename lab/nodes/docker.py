"""Docker Engine on a node. It uses the node's containerd, and that containerd's hosts.toml files."""

import json
import os
from pathlib import Path

from lab.nodes.command import CommandFailed, run
from lab.nodes.containerd import Containerd
from lab.nodes.network import Namespace
from lab.nodes.process import Process
from lab.programs import program
from lab.waiting import wait_until

# The daemon has fixed paths in /etc and /run. Only it sees these mounts. The overlay hides the lab's /etc/hosts.
_MOUNT_AND_RUN = """set -e
mount -t tmpfs none /run
mkdir -p /run/etc/docker /run/work
cp /etc/hosts /run/etc/
ln -s "$1" /run/etc/docker/certs.d
mount -t overlay none -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
shift
exec "$@"
"""
_CRI_PLUGINS = ["io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images", "io.containerd.cri.v1.runtime"]


class Docker:
    """The daemon and its client. The constructor turns off containerd's CRI plugin, as Docker's packages do."""

    def __init__(self, containerd: Containerd, namespace: Namespace, hosts: Path) -> None:
        self._containerd = containerd
        home = containerd.config.parent / "docker"
        self._home = home
        self.socket = home / "docker.sock"
        binaries = program("docker").parent
        home.mkdir()
        (home / "cli-plugins").symlink_to(binaries.resolve().parent / "libexec/docker/cli-plugins")

        containerd.config.write_text(f"disabled_plugins = {json.dumps(_CRI_PLUGINS)}\n{containerd.config.read_text()}")

        path = f"PATH={binaries}:{os.environ['PATH']}"
        daemon = ["env", path, binaries.resolve().parent / "sbin/dockerd", "--config-file", home / "daemon.json"]
        self.process = Process(
            ["sh", "-c", _MOUNT_AND_RUN, "sh", containerd.certs, *daemon], namespace, hosts, home / "log"
        )

    def start(self, **settings: object) -> None:
        """Start containerd, and start the daemon anew with these further settings. Does not wait for the daemon."""
        self.process.stop()
        self._containerd.process.start()
        wait_until("containerd listens", self._containerd.socket.exists, timeout_s=20)

        default_settings = {
            "features": {"containerd-snapshotter": True},
            "storage-driver": self._containerd.snapshotter,
            "containerd": str(self._containerd.socket),
            "hosts": [f"unix://{self.socket}"],
            "data-root": str(self._home / "root"),
            "bridge": "none",
            "userland-proxy": False,
            **dict.fromkeys(("iptables", "ip6tables", "ip-forward"), False),
        }
        (self._home / "daemon.json").write_text(json.dumps(default_settings | settings))
        self.process.start()

    def answers(self) -> bool:
        try:
            return bool(self.run("version"))
        except CommandFailed:
            return False

    def run(self, *words: str, text: str | None = None) -> str:
        """Run `docker` and return its output. `text` is its input. Raises `CommandFailed`."""
        client = str(program("docker")), "--config", str(self._home), "--host", f"unix://{self.socket}"
        return run(*client, *words, text=text, timeout_s=120)
