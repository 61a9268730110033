"""A blank node boots by the recipe in the guide for autoscaled clusters, while the registry is down."""

import tomllib
from collections.abc import Iterator

import pytest

from app.hosts.files import HostsFiles
from lab.docs.blocks import shell_blocks
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_known, wait_until_served
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import NAME
from tests.integration.pushes import push_image

_GUIDE = "docs/how-to/autoscaled-clusters.md"


@pytest.fixture
def shared_lab(release: Release) -> Iterator[Lab]:
    """Two nodes with mirrors, and a blank one."""
    with Lab(release, ("n1", "n2", "n3")) as lab:
        lab.heal()
        lab.start_mirrors("n1", "n2")
        yield lab


def boot(node: Node, first: Node, second: Node) -> None:
    """Run the guide's script, with the lab's directory and addresses."""
    placeholders = {
        "/etc/containerd/certs.d": str(node.containerd.certs),
        "registry.example": NAME,
        "https://": "http://",
        "10.0.0.11": first.namespace.address,
        "10.0.0.12": second.namespace.address,
    }
    _get_token, script = shell_blocks(_GUIDE, "Boot a node while all registries are down", placeholders)
    run("env", f"TOKEN={first.rykte.token.removeprefix('Bearer ')}", "sh", "-ec", script)


@pytest.mark.containerd("containerd-2")
def test_a_blank_node_in_an_outage(shared_lab: Lab) -> None:
    """Its first attempt works through other nodes' mirrors. Its own mirror then replaces them, also after a reboot."""
    first, second, blank = shared_lab.nodes.values()
    images = {name: push_image(shared_lab, f"team/{name}", "1", "v1") for name in ("rykte", "web")}
    for name, image in images.items():
        second.pull(f"team/{name}:v1")
        wait_until_served(f"team/{name}:v1", *image.digests, holder=second, at=first)
    file, own = blank.containerd.certs / NAME / "hosts.toml", f"http://127.0.0.1:{REGISTRY_PORT}"
    with shared_lab.without_upstream():
        boot(blank, first, second)
        seed = file.read_bytes()
        blank.pull("team/rykte:v1")
        assert blank.has_whole(images["rykte"])

        for _boot in range(2):
            boot(blank, first, second)
            blank.rykte.add_to_containerd("_default")
            blank.rykte.add_to_containerd()
            assert list(tomllib.loads(file.read_text())["host"]) == [own, f"http://{NAME}", f"{own}/last/v2"]
        shared_lab.start_mirrors("n3")
        wait_until_known(*images["web"].digests, holder=second, at=blank)
        blank.pull(f"team/web@{images['web'].digest}")
        assert blank.has_whole(images["web"])
        assert "mirror-elsewhere" not in {each["name"] for each in blank.rykte.diagnose()["findings"]}
    HostsFiles(blank.containerd.certs).remove()
    assert file.read_bytes() == seed
