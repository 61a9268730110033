"""A repeated request gets the same response: nothing that a mirror learns from the first request causes a 404 later."""

import pytest

from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until

_REPOSITORY, _BLOBS = "team/asked-twice", 144


@pytest.mark.containerd("containerd-1.7", "containerd-2")
def test_repeated_requests(shared_lab: Lab):
    """144 blobs with one, two and three holders are each requested twice in a row, and are found each time."""
    lab, image = shared_lab, Image.of("asked-twice", *range(1000, 1000 + _BLOBS))
    asker, *holders = [*lab.nodes.values(), lab.add_node("n4")]
    lab.heal()
    lab.start_mirrors()
    lab.upstream.push(image, _REPOSITORY, "v1")
    for number, holder in enumerate(holders, 1):
        holder.pull(f"{_REPOSITORY}:v1")
        wait_until(f"{number} holders are known", lambda: knows(asker, image, set(holders[:number])), timeout_s=15)  # noqa: B023
        answers = [ask_twice(asker, layer.digest) for layer in image.layers]
        print(f"{lab.release.label}, {number} holders: {answers.count((200, 200))} of {_BLOBS} both times")
        assert answers == [(200, 200)] * _BLOBS


def knows(asker: Node, image: Image, holders: set[Node]) -> bool:
    """Return whether the node's directory names these holders for all layers."""
    names = {holder.name for holder in holders}
    return all(asker.rykte.holders(layer.digest) == names for layer in reversed(image.layers))


def ask_twice(asker: Node, digest: str) -> tuple[int, int]:
    """Request a blob twice, and return both statuses. The bodies are read completely."""
    first, second = (asker.rykte.registry("GET", f"{_REPOSITORY}/blobs/{digest}").status for _ in range(2))
    return first, second
