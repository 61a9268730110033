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

# dockerd has fixed paths in /etc and /run, so this script gives it private versions of both before it starts it. The
# arguments are the directory of the hosts.toml files, and then dockerd's command.
_MOUNT_AND_RUN = """set -e
mount -t tmpfs none /run
mkdir -p /run/etc/docker /run/work
# /run/etc will be laid over /etc. That hides the lab's /etc/hosts, which is a mount, so it needs a copy.
cp /etc/hosts /run/etc/
ln -s "$1" /run/etc/docker/certs.d
mount -t overlay none -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
shift
exec "$@"
"""
_CRI_PLUGINS = ["io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images", "io.containerd.cri.v1.runtime"]


class Docker:
    """The daemon and its client. The constructor turns off containerd's CRI plugin, as Docker's packages do."""

    def __init__(self, containerd: Containerd, namespace: Namespace, etc_hosts: Path) -> None:
        self._containerd = containerd
        self._home = containerd.config.parent / "docker"
        self.socket = self._home / "docker.sock"
        bin_directory = program("docker").parent
        installation = bin_directory.resolve().parent
        self._home.mkdir()
        (self._home / "cli-plugins").symlink_to(installation / "libexec/docker/cli-plugins")
        _disable_cri(containerd)

        with_private_mounts = ["sh", "-c", _MOUNT_AND_RUN, "sh", str(containerd.certs_dir)]  # the second "sh" is $0
        with_docker_in_path = ["env", f"PATH={bin_directory}:{os.environ['PATH']}"]
        dockerd = [str(installation / "sbin/dockerd"), "--config-file", str(self._home / "daemon.json")]
        command = [*with_private_mounts, *with_docker_in_path, *dockerd]
        self.process = Process(command, namespace, etc_hosts, log=self._home / "log")

    def start(self, **settings: object) -> None:
        """Start containerd, and start the daemon anew with these further settings. Does not wait for the daemon."""
        self.process.stop()
        self._containerd.process.start()
        wait_until("containerd listens", self._containerd.socket.exists, timeout_s=20)

        default_settings = {
            "features": {"containerd-snapshotter": True},
            "storage-driver": self._containerd.snapshotter,
            "containerd": str(self._containerd.socket),
            "hosts": [f"unix://{self.socket}"],  # where the daemon listens
            "data-root": str(self._home / "root"),
            # The tests need no network for containers, so the daemon leaves the node's network alone.
            "bridge": "none",
            "userland-proxy": False,
            "iptables": False,
            "ip6tables": False,
            "ip-forward": False,
        }
        (self._home / "daemon.json").write_text(json.dumps(default_settings | settings))
        self.process.start()

    def is_responding(self) -> bool:
        """Return whether the daemon responds to its client."""
        try:
            return bool(self.run("version"))
        except CommandFailed:
            return False

    def run(self, *words: str, text: str | None = None) -> str:
        """Run `docker` and return its output. `text` is its input. Raises `CommandFailed`."""
        client = str(program("docker")), "--config", str(self._home), "--host", f"unix://{self.socket}"
        return run(*client, *words, text=text, timeout_s=120)


def _disable_cri(containerd: Containerd) -> None:
    settings = containerd.config.read_text()
    containerd.config.write_text(f"disabled_plugins = {json.dumps(_CRI_PLUGINS)}\n{settings}")
