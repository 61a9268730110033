"""Two mirrors for tests with clients other than containerd, such as skopeo. The fixture `mirror_pair` starts them.

Such a client sends the mirror's token as its password, and names the registry in the path. There is an image for each
rule that a mirror can have for a name: the tag of `FIXED` is immutable and that of `MOVING` is not, the registry of
`PRIVATE` is in `--strict-registry`, and that of `EXCLUDED` is in `--registry-filter`.
"""

import subprocess
from functools import partial
from pathlib import Path

from click.testing import CliRunner

from app.cli import cli
from lab.images import build_image, tar_layer
from lab.nodes.process import namespace_prefix
from lab.nodes.rykte import REGISTRY_PORT
from lab.waiting import wait_until
from tests.integration.machines import Machine, Network

MIRROR = f"127.0.0.1:{REGISTRY_PORT}"
FIXED, MOVING = "registry.example/team/app:1", "registry.example/team/app:main"
PRIVATE, EXCLUDED = "private.example/team/app:1", "excluded.example/team/app:1"
IMAGES = {name: build_image([tar_layer({"name": name.encode()})]) for name in (FIXED, MOVING, PRIVATE, EXCLUDED)}


class MirrorPair:
    """`holder` has all images, and `other` has none."""

    def __init__(self, net: Network) -> None:
        self.net = net
        keys = net.keys("keys")
        rules = ("--immutable-tags", ":1$", "--strict-registry", "private.example", "--registry-filter", "^excluded")
        self.holder = Machine(net, "holder", IMAGES, *rules, keys=keys)
        self.other = Machine(net, "other", {}, *rules, keys=keys)
        net.start(self.holder, self.other)

        for reference in (FIXED, *IMAGES[FIXED].blobs, *IMAGES[MOVING].blobs):
            wait_until(
                f"other knows a holder of {reference}", partial(self.other.holders, str(reference)), timeout_s=60
            )
        self.password = CliRunner().invoke(cli, ["token", "--key-file", str(keys)]).stdout.strip()

    def run(self, machine: Machine, *command: str | Path) -> subprocess.CompletedProcess[str]:
        """Run a client on this machine."""
        words = [*namespace_prefix(machine.namespace, self.net.hosts), *command]
        return subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)

    def copy(self, machine: Machine, name: str, target: Path, password: str | None = None) -> str:
        """Copy an image from the machine's mirror with skopeo. Return its error, or an empty text."""
        login = f"--src-creds=anybody:{self.password if password is None else password}"
        source = ("--src-tls-verify=false", login, f"docker://{MIRROR}/{name}")
        done = self.run(machine, "skopeo", "--insecure-policy", "copy", *source, f"dir:{target}")
        return done.stderr if done.returncode else ""
