"""A blank node boots by the recipe in the guide for autoscaled clusters, while the registry is down.

A new node has no mirror yet, and can't pull the mirror's own image. So the guide's boot script writes a hosts.toml that
leads containerd to the mirrors of two other nodes. When the node's own mirror starts, it takes their place.

The test runs that script with the guide's commands. The node `holder` has the images, and `blank` is the new node.
"""

import shlex
import tomllib
from collections.abc import Iterator

import pytest

from app.hosts.files import HostsFiles
from lab.docs.blocks import ROOT, shell_blocks
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_known, wait_until_served
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import COMMAND, REGISTRY_PORT
from lab.nodes.upstream import REGISTRY
from tests.integration.pushes import push_image

_GUIDE = "docs/how-to/autoscaled-clusters.md"


@pytest.fixture
def shared_lab(release: Release) -> Iterator[Lab]:
    """Two nodes with mirrors, and a blank one."""
    with Lab(release, ("n1", "n2", "n3")) as lab:
        lab.repair_and_start()
        lab.start_mirrors("n1", "n2")
        yield lab


def run_boot_script(node: Node, *, mirrors: tuple[Node, Node]) -> None:
    """Run the guide's script, with the lab's directory and addresses."""
    first, second = mirrors
    script = (ROOT / "examples/boot-from-peers.sh").read_text()
    script = script.replace("https://$registry", "http://$registry")  # the lab's registry has no TLS
    placeholders = {
        "registry.example": REGISTRY,
        "10.0.0.11": first.namespace.address,
        "10.0.0.12": second.namespace.address,
        "sh boot-from-peers.sh": shlex.join(["sh", "-c", script]),
    }
    _print_token, _get_script, boot = shell_blocks(_GUIDE, "Boot a node while all registries are down", placeholders)
    token = first.rykte.token.removeprefix("Bearer ")
    ca = run(str(COMMAND), "token", "--ca", f"--key-file={first.rykte.key_file}")
    run("env", f"TOKEN={token}", f"CA={ca}", f"CERTS_DIR={node.containerd.certs_dir}", "sh", "-ec", boot)


@pytest.mark.containerd("containerd-2")
def test_a_blank_node_pulls_through_other_mirrors_until_its_own_runs(shared_lab: Lab) -> None:
    first, holder, blank = shared_lab.nodes.values()
    mirror_image = push_image(shared_lab, "team/rykte", seed="1", tag="v1")
    web_image = push_image(shared_lab, "team/web", seed="1", tag="v1")
    for reference, image in ("team/rykte:v1", mirror_image), ("team/web:v1", web_image):
        holder.pull(reference)
        wait_until_served(reference, *image.digests, holder=holder, at=first)
    hosts_toml = blank.containerd.certs_dir / REGISTRY / "hosts.toml"
    own_mirror = f"https://127.0.0.1:{REGISTRY_PORT}"

    def boot_and_install_mirror() -> list[str]:
        """Return the hosts that containerd then tries."""
        run_boot_script(blank, mirrors=(first, holder))
        blank.rykte.add_to_containerd("_default")
        blank.rykte.add_to_containerd()
        return list(tomllib.loads(hosts_toml.read_text())["host"])

    with shared_lab.without_upstream():
        # The first attempt to pull the mirror's image works.
        run_boot_script(blank, mirrors=(first, holder))
        boot_scripts_file = hosts_toml.read_bytes()
        blank.pull("team/rykte:v1")
        assert blank.has_whole(mirror_image)

        # The node's own mirror replaces the others, and does so again after a reboot.
        # The mirror is listed twice: before the registry, and after it, to hear that the registry has failed.
        only_own_mirror = [own_mirror, f"http://{REGISTRY}", f"{own_mirror}/last/v2"]
        assert boot_and_install_mirror() == only_own_mirror
        assert boot_and_install_mirror() == only_own_mirror  # the reboot

        # Further images come through the node's own mirror.
        shared_lab.start_mirrors(blank.name)
        wait_until_known(*web_image.digests, holder=holder, at=blank)
        blank.pull(f"team/web@{web_image.digest}")
        assert blank.has_whole(web_image)
        # `rykte doctor` does not warn that containerd still uses another node's mirror.
        assert "mirror-elsewhere" not in {finding["name"] for finding in blank.rykte.diagnose()["findings"]}

    # The uninstall restores the boot script's file.
    HostsFiles(blank.containerd.certs_dir).remove()
    assert hosts_toml.read_bytes() == boot_scripts_file
