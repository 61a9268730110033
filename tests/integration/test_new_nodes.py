"""A blank node boots by the recipe in the guide for autoscaled clusters, while the registry is down."""

import time
import tomllib
from collections.abc import Iterator

import pytest

from app.hosts.files import HostsFiles
from lab.docs.blocks import shell_blocks
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import NAME
from tests.integration.test_tags import push, wait_until_known, wait_until_served

_GUIDE = "docs/how-to/autoscaled-clusters.md"
#: The kubelet's pause after the first failed attempt of a pull.
_BACK_OFF_S = 10


@pytest.fixture
def shared_lab(release: Release) -> Iterator[Lab]:
    """Two nodes with mirrors, and two blank ones. No tag is immutable."""
    with Lab(release, ("n1", "n2", "n3", "n4"), immutable_tags="(?!)") as lab:
        lab.heal()
        lab.start_mirrors("n1", "n2")
        yield lab


def boot(node: Node, first: Node, second: Node) -> None:
    """Run the guide's script, with the lab's directory and addresses."""
    placeholders = {
        "/etc/containerd/certs.d": str(node.containerd.certs),
        "10.0.0.11": first.namespace.address,
        "10.0.0.12": second.namespace.address,
    }
    _get_token, script = shell_blocks(_GUIDE, "Boot a node while all registries are down", placeholders)
    run("env", f"TOKEN={first.rykte.token.removeprefix('Bearer ')}", "sh", "-ec", script)


def name_only_once(node: Node, mirror: Node) -> None:
    """Write a `_default` that has a single entry for another node's mirror."""
    entry = f'[host."http://{mirror.namespace.address}:{REGISTRY_PORT}"]'
    (node.containerd.certs / "_default").mkdir()
    (node.containerd.certs / "_default/hosts.toml").write_text(
        f'{entry}\nheader.Authorization = "{mirror.rykte.token}"\n'
    )


@pytest.mark.containerd("containerd-2")
def test_a_blank_node_in_an_outage(shared_lab: Lab) -> None:
    """The node pulls through other nodes' mirrors. Its own mirror then replaces them, also after a reboot.

    The first attempt works. With a single entry for a mirror, the second one does.
    """
    first, second, blank, single = shared_lab.nodes.values()
    images = {name: push(shared_lab, f"team/{name}", "1", "v1") for name in ("rykte", "web")}
    for name, image in images.items():
        second.pull(f"team/{name}:v1")
        wait_until_served(first, second, f"team/{name}:v1", *image.digests)
    file, own = blank.containerd.certs / "_default/hosts.toml", f"http://127.0.0.1:{REGISTRY_PORT}"
    name_only_once(single, second)
    with shared_lab.without_upstream():
        boot(blank, first, second)
        seed = file.read_bytes()
        call = blank.start_pull("team/rykte:v1")
        assert not single.try_pull("team/rykte:v1").ok
        time.sleep(_BACK_OFF_S)
        single.pull("team/rykte:v1")
        assert call.outcome().ok, call.outcome()
        assert all(node.has_whole(images["rykte"]) for node in (blank, single))

        for _boot in range(2):
            boot(blank, first, second)
            blank.rykte.add_to_containerd("_default")
            assert list(tomllib.loads(file.read_text())["host"]) == [f"{own}/first/v2", f"{own}/second/v2"]
        shared_lab.start_mirrors("n3")
        hosts = tomllib.loads((file.parents[1] / NAME / file.name).read_text())["host"]
        assert list(hosts) == [f"{own}/first-http/v2", f"{own}/second/v2"]
        wait_until_known(blank, second, *images["web"].digests)
        blank.pull(f"team/web@{images['web'].digest}")
        assert blank.has_whole(images["web"])
        assert "mirror-elsewhere" not in {each["name"] for each in blank.rykte.diagnose()["findings"]}
    HostsFiles(blank.containerd.certs).remove()
    assert file.read_bytes() == seed
