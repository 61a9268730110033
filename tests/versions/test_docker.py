"""Two hosts with Docker Engine and the containerd image store, set up as in docs/how-to/docker.md."""

from collections.abc import Callable, Iterator
from functools import partial

import pytest

from lab.nodes.docker import Docker
from lab.nodes.holders import wait_until_known
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import NAME
from lab.waiting import wait_until, wait_until_equal

pytestmark = pytest.mark.containerd("containerd-2")

Hosts = dict[Node, Docker]
Use = Callable[[Docker, str], str]


def pull(docker: Docker, name: str) -> str:
    return docker.run("pull", f"{NAME}/{name}:v1")


def build(docker: Docker, name: str) -> str:
    return docker.run("build", "--tag", f"built-on-{name}", "-", text=f"FROM {NAME}/{name}:v1\nCOPY <<END /a\nb\nEND\n")


@pytest.fixture(scope="module")
def hosts(shared_lab: Lab) -> Iterator[Hosts]:
    """Two hosts whose mirrors allow stale tags for one repository."""
    hosts = {node: shared_lab.docker(node) for node in (shared_lab.nodes["n1"], shared_lab.nodes["n2"])}
    try:
        for node, docker in hosts.items():
            docker.start(**{"insecure-registries": [NAME]})
            node.rykte.options = ("--containerd-namespace", "moby", "--docker-socket", str(docker.socket))
            node.rykte.options += ("--stale-tags", "/fallback")
        shared_lab.start_upstream()
        shared_lab.start_mirrors("n1", "n2")
        for docker in hosts.values():
            wait_until("Docker responds", docker.answers, timeout_s=30)
        yield hosts
    finally:
        for docker in hosts.values():
            docker.process.stop()


def held(lab: Lab, hosts: Hosts, use: Use, name: str, mebibytes: int = 5) -> Image:
    """Return a new image that the first host has used."""
    (holder, docker), (other, _) = hosts.items()
    image = Image.of(name, mebibytes * MEBIBYTE, 1000)
    lab.upstream.push(image, name, "v1")
    use(docker, name)
    wait_until_known(*image.digests, holder=holder, at=other)
    return image


def found(node: Node) -> set[str]:
    return {each["name"] for each in node.rykte.diagnose()["findings"]} - {"docker-outages-unnoticed"}


@pytest.mark.parametrize("use", [pull, build])
def test_layers_come_from_the_peer(shared_lab: Lab, hosts: Hosts, use: Use) -> None:
    """The second host gets the image through its mirror, which counts the bytes from the peer."""
    image, node = held(shared_lab, hosts, use, use.__name__), shared_lab.nodes["n2"]
    before = node.rykte.sample("rykte_peer_bytes_total")
    use(hosts[node], use.__name__)
    assert node.has_whole(image)
    assert node.rykte.sample("rykte_peer_bytes_total") > before


def test_push(shared_lab: Lab, hosts: Hosts) -> None:
    """A push goes to the registry, although the mirror comes first in hosts.toml."""
    image, docker = held(shared_lab, hosts, pull, "pushed"), hosts[shared_lab.nodes["n1"]]
    docker.run("tag", f"{NAME}/pushed:v1", f"{NAME}/copy:v1")
    assert image.manifest.digest in docker.run("push", f"{NAME}/copy:v1")


@pytest.mark.parametrize("use", [pull, build])
def test_the_registry_takes_over(shared_lab: Lab, hosts: Hosts, use: Use) -> None:
    """The deadline applies to Docker: it gets the rest from the registry if the holder is much too slow."""
    holder, node = hosts
    fell_back = partial(node.rykte.sample, "rykte_pulls_total", outcome="done", fell_back="yes")
    image, before = held(shared_lab, hosts, use, name := f"late-{use.__name__}", 30), fell_back()
    holder.namespace.slow_down(8)
    try:
        use(hosts[node], name)
    finally:
        holder.namespace.full_speed()
    assert node.has_whole(image)
    wait_until("the pull is counted as a fallback", lambda: fell_back() > before, timeout_s=30)


def test_stale_tags(shared_lab: Lab, hosts: Hosts) -> None:
    """Without CRI, a repeated pull gets a stale tag from the peer while the registry is down."""
    holder, node = hosts
    image = held(shared_lab, hosts, pull, "fallback", 1)
    wait_until_known(f"{NAME}/fallback:v1", holder=holder, at=node)
    shared_lab.upstream.process.kill()
    try:
        wait_until("the cluster resolves the tag", partial(pull, hosts[node], "fallback"), timeout_s=20)
    finally:
        shared_lab.start_upstream()
    assert node.has_whole(image)


def test_doctor(shared_lab: Lab, hosts: Hosts) -> None:
    """With Docker's test pull, the doctor finds a missing file, an ignored setting and the classic store."""
    node = shared_lab.nodes["n1"]
    held(shared_lab, hosts, build, "inspected", 1)  # Docker names the built image as one of Docker Hub
    node.rykte.add_to_containerd("_default")
    wait_until_equal(
        "the registry without its own file is found", lambda: found(node), {"hosts-single-entry"}, timeout_s=30
    )
    node.rykte.add_to_containerd("docker.io")
    wait_until_equal(
        "the doctor has checked everything, and found nothing", lambda: node.rykte.doctor()[0], 0, timeout_s=30
    )
    assert node.rykte.diagnose()["findings"] == []  # no notice about outages, since the mirror has stale tags
    hosts[node].start(**{"insecure-registries": ["plain.test:5000"]})
    wait_until_equal("the setting is found", lambda: found(node), {"docker-settings-ignored"}, timeout_s=30)
    hosts[node].start(features={"containerd-snapshotter": False}, **{"storage-driver": "vfs"})
    wait_until_equal(
        "the store is found", lambda: found(node), {"docker-store-classic", "mirror-not-asked"}, timeout_s=30
    )
