"""Strict registries with real containerds: the registry decides each pull, and peers send the layers."""

from collections.abc import Iterator, Sequence
from functools import partial

import pytest

from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_known, wait_until_served
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import Rykte
from lab.nodes.upstream import LOGIN, NAME
from lab.waiting import wait_until
from tests.integration.front_door import behind_front_door
from tests.integration.pushes import push_for_two_platforms, push_image

STRICT = "team/private"  # the front door demands a login for this name
PUBLIC = "team/public"
LOGINS = ("", "puller:wrong")


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """A lab in which the private tags are immutable, so only the option prevents the mirrors from resolving them."""
    with Lab(release, ("n1", "n2", "n3"), immutable_tags=f"{STRICT}:") as lab:
        for node in lab.nodes.values():
            node.rykte.options = ("--strict-registry", f"{NAME}/{STRICT}")
        lab.start_upstream()
        lab.start_containerds()
        lab.start_mirrors()
        yield lab


@pytest.fixture
def nodes(shared_lab: Lab) -> Sequence[Node]:
    """The nodes, with a running registry."""
    shared_lab.heal()
    return tuple(shared_lab.nodes.values())


def names_of(image: Image, tag: str) -> tuple[str, ...]:
    """Return three names of the private image: by tag, by digest, and by digest in a public repository."""
    return f"{STRICT}:{tag}", f"{STRICT}@{image.digest}", f"{PUBLIC}@{image.digest}"


def all_fail(nodes: Sequence[Node], names: Sequence[str], logins: Sequence[str]) -> bool:
    calls = [node.start_pull(name, login=login) for node in nodes for name in names for login in logins]
    return not [outcome for call in calls if (outcome := call.outcome()).ok]


def test_the_right_secret(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """With the right secret, manifests come from the registry, and the config and layers from a peer."""
    image = push_image(shared_lab, STRICT, "right", "right")
    blobs = [digest for digest in image.digests if digest != image.digest]
    with shared_lab.upstream.login_needed():
        nodes[0].pull(f"{STRICT}:right", login=LOGIN)
        for node, name in zip(nodes[1:], names_of(image, "right"), strict=False):
            wait_until_known(*blobs, holder=nodes[0], at=node)
            asked = shared_lab.upstream.requests_during(lambda node=node, name=name: node.pull(name, login=LOGIN))
            assert node.has_whole(image)
            assert [request for request in asked if "/manifests/" in request.path]
            assert not [request for request in asked if any(digest in request.path for digest in blobs)]


def test_a_wrong_secret_or_none(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """With a wrong secret or none, the pull fails, also on the node that has the image."""
    image = push_image(shared_lab, STRICT, "wrong", "wrong")
    with shared_lab.upstream.login_needed():
        nodes[0].pull(f"{STRICT}:wrong", login=LOGIN)
        wait_until_known(image.layers[0].digest, holder=nodes[0], at=nodes[1])
        assert all_fail(nodes[:2], names_of(image, "wrong"), LOGINS)


def test_an_outage(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """While the registry is down, private images can't be pulled. Public images can, but only under their own name."""
    private, public = (
        push_image(shared_lab, STRICT, "outage", "outage"),
        push_image(shared_lab, PUBLIC, "outage", "outage"),
    )
    for name in (f"{STRICT}:outage", f"{PUBLIC}:outage"):
        nodes[0].pull(name)
    for node in nodes[1:]:
        wait_until_served(f"{PUBLIC}:outage", *public.digests, private.layers[0].digest, holder=nodes[0], at=node)
    shared_lab.upstream.process.stop()
    assert all_fail(nodes[:2], names_of(private, "outage"), (LOGIN, *LOGINS))
    assert all_fail(nodes[:2], [f"team/another@{public.digest}"], [""])
    nodes[1].pull(f"{PUBLIC}@{public.digest}")
    nodes[2].pull(f"{PUBLIC}:outage")


def test_a_rollout(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """The registry sees each node download the manifest, by tag and by digest, and sends one copy of the layers."""
    image = Image.of("rollout", 8 * MEBIBYTE, 9 * MEBIBYTE)
    shared_lab.upstream.push(image, STRICT, "rollout")
    names = f"{STRICT}:rollout", f"{STRICT}:rollout", f"{STRICT}@{image.digest}"

    def roll_out() -> None:
        calls = [node.start_pull(name) for node, name in zip(nodes, names, strict=True)]
        assert all(call.outcome().ok for call in calls)

    downloads = [each.path for each in shared_lab.upstream.requests_during(roll_out) if each.method == "GET"]
    counts = [
        sum(digest in path for path in downloads) for digest in (image.digest, *(it.digest for it in image.layers))
    ]
    assert counts == [len(nodes), 1, 1]


def test_a_blocked_image(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """The registry's refusals count, by tag and by digest, also if it refuses only the manifests below an index."""
    holder, first, second = nodes
    image, blocked = (push_for_two_platforms(shared_lab, STRICT, tag, tag) for tag in ("fine", "blocked"))
    names = f"{STRICT}:fine", f"{STRICT}@{image.digest}"
    blocked_names = f"{STRICT}:blocked", f"{STRICT}@{blocked.digest}"
    # Like Harbor, the registry lets the index pass, and refuses everything below it.
    block = {f"/manifests/{digest}": 412 for digest in blocked.blobs if digest != blocked.digest}
    with behind_front_door(shared_lab) as set_plan:
        for name, held in (names[0], image), (blocked_names[0], blocked):
            holder.pull(name, login=LOGIN)
            for node in first, second:
                wait_until_known(str(held.config.digest), holder=holder, at=node)
        set_plan(block)
        assert all_fail([holder, first], names, LOGINS)
        assert all_fail([first, second], blocked_names, [LOGIN])

        set_plan({".": 503})
        assert all_fail(nodes, names, [LOGIN])

        set_plan(block)
        for node, name in zip((first, second), names, strict=True):
            node.pull(name, login=LOGIN)


def test_a_manifest_during_its_pull(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """A manifest is served as soon as containerd's label names its repository, before the image has its name."""
    image, rykte = Image.of("pulled", 1000, 8 * MEBIBYTE), nodes[0].rykte
    shared_lab.upstream.push(image, PUBLIC, "pulled")
    shared_lab.upstream.namespace.slow_down(megabit_per_s=1)  # needs 67 s for the layer
    try:
        call = nodes[0].start_pull(f"{PUBLIC}:pulled")
        served = partial(_is_served, rykte, f"{PUBLIC}/manifests/{image.digest}")
        wait_until("the manifest is served", served)
        assert not _is_served(rykte, f"team/another/manifests/{image.digest}")
        assert not call.is_done()
    finally:
        shared_lab.upstream.namespace.full_speed()
    assert call.outcome().ok


def _is_served(rykte: Rykte, path: str) -> bool:
    return rykte.registry("HEAD", path).status == 200
