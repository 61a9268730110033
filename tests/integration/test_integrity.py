"""Content on one node's disk is damaged, and other nodes pull it with real containerds. No pull gets wrong bytes.

In most tests, the mirrors run before the damage. They saw containerd download the content, so they trust it until its
file changes.

The wrong bytes are at the end of the layer, which a holder sends only after its check. Earlier ones would reach the
client if the check is slow, and the pull would fail.
"""

import mmap
import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from lab.nodes.holders import wait_until_forgotten, wait_until_known
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import NAME
from lab.waiting import wait_until, wait_until_equal


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    """A running lab whose mirrors know each other."""
    shared_lab.heal()
    shared_lab.start_mirrors()
    return shared_lab


def pulled(lab: Lab, seed: str) -> tuple[Image, str, Path]:
    """An image that the first node has, its name, and the file of its large layer. All other nodes know this holder."""
    image, node = Image.of(seed, 1000, 12 * MEBIBYTE), lab.nodes["n1"]
    repository = f"team/{seed}"
    lab.upstream.push(image, repository, "v1")
    node.pull(f"{repository}:v1")
    wait_until_known(image.layers[1].digest, holder=node, at=lab.nodes_except(node), timeout_s=90)
    wait_until(
        "all know the tag",
        lambda: all(node.name in each.rykte.holders(f"{NAME}/{repository}:v1") for each in lab.nodes.values()),
        timeout_s=30,
    )
    return image, f"{repository}:v1", node.containerd.blob(image.layers[1].digest)


def write_end(path: Path, content: bytes) -> None:
    """Change the last bytes of the file, like a failing disk."""
    with path.open("r+b") as file:
        file.seek(-len(content), os.SEEK_END)
        file.write(content)


def damaged(node: Node) -> int:
    """Return how many blobs the mirror has quarantined."""
    return int(node.rykte.api("status")["store"]["damaged"])


def trusted(lab: Lab, seed: str) -> tuple[Image, str, Path]:
    """Like `pulled`, but the first node has served the large layer without hashing it.

    The mirror learns late that containerd has accepted a download. If a request arrives before that, the layer is
    hashed. So this may need several images.
    """
    node, numbers = lab.nodes["n1"], count()

    def served_without_hashing() -> tuple[Image, str, Path] | None:
        before = node.rykte.sample("rykte_verified_bytes_total", source="local")
        image, name, path = pulled(lab, f"{seed}-{next(numbers)}")
        answer = node.rykte.registry("GET", f"{name.partition(':')[0]}/blobs/{image.layers[1].digest}")
        assert answer.body == b"".join(image.layers[1].chunks())
        hashed = node.rykte.sample("rykte_verified_bytes_total", source="local") - before
        return (image, name, path) if hashed < image.layers[1].size else None

    found = wait_until("a layer is not hashed again", served_without_hashing, timeout_s=30)
    assert found is not None
    return found


def pull_and_notice(lab: Lab, image: Image, name: str) -> None:
    """Let the second node pull, and wait until the first one knows of the damage."""
    first, second = lab.nodes["n1"], lab.nodes["n2"]
    second.pull(name)
    assert second.has_whole(image)
    second.remove(name)
    wait_until_equal("the mirror knows of the damage", lambda: damaged(first), 1, timeout_s=40)


def test_downloaded_content_is_not_hashed_again(lab: Lab):
    """Content that containerd downloaded while the mirror ran is not hashed again, and another node gets it."""
    image, name, _ = trusted(lab, "committed")
    first, second = lab.nodes["n1"], lab.nodes["n2"]
    before = first.rykte.sample("rykte_verified_bytes_total", source="local")
    lab.pull_from_peers(second, f"{name}@{image.digest}")
    assert second.has_whole(image)
    assert first.rykte.sample("rykte_verified_bytes_total", source="local") - before < image.layers[1].size


def test_wrong_bytes_in_a_layer(lab: Lab):
    """If a node's layer has wrong bytes, others get it from the registry. The node reports the damage until it is
    repaired.
    """
    image, name, path = trusted(lab, "wrong-layer")
    first, third = lab.nodes["n1"], lab.nodes["n3"]
    right = path.read_bytes()[-10:]
    write_end(path, b"not right!")
    pull_and_notice(lab, image, name)
    assert first.rykte.sample("rykte_verification_failures_total", source="local") == 1
    assert "content is damaged" in first.rykte.process.tail(1000)
    wait_until_forgotten(image.layers[1].digest, holder=first, at=lab.nodes_except(first), timeout_s=90)
    write_end(path, right)
    wait_until_known(image.layers[1].digest, holder=first, at=lab.nodes_except(first), timeout_s=90)
    assert damaged(first) == 0
    lab.pull_from_peers(third, f"{name}@{image.digest}")
    assert third.has_whole(image)


def test_a_byte_changes_without_a_trace(lab: Lab):
    """If a trusted layer changes but its file's times don't, the first failed pull makes the holder find the damage."""
    image, name, path = pulled(lab, "rotten")
    first, second, third = lab.nodes.values()
    before = damaged(first)
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as view:
        view[-1] = view[-1]  # only the first write to a mapped page sets the times
        assert first.rykte.registry("GET", f"team/rotten/blobs/{image.layers[1].digest}").status == 200
        view[-1] ^= 0xFF

    def has_failed_or_is_noticed() -> bool:
        """A pull works if the holder has stalled or checked the layer, as after the kernel has saved the page."""
        outcome = second.try_pull(name)
        if outcome.ok:
            assert second.has_whole(image)
            second.remove(name)
            return damaged(first) > before
        assert "unexpected commit digest" in outcome.message
        return True

    wait_until("the second node has asked for the layer", has_failed_or_is_noticed, timeout_s=40)
    wait_until("the holder knows of the damage", lambda: damaged(first) > before, timeout_s=30)
    third.pull(name)
    assert third.has_whole(image)
    first.remove(name)
    wait_until("the layer is deleted", lambda: damaged(first) == before, timeout_s=30)


def test_a_layer_that_is_damaged_before_the_mirror_starts(lab: Lab):
    """If a layer was damaged before the mirror started, the mirror notices it when it first hashes the layer."""
    image, name, path = pulled(lab, "damaged-before")
    lab.nodes["n1"].rykte.process.stop()
    write_end(path, b"not right!")
    lab.start_mirrors()
    pull_and_notice(lab, image, name)


@pytest.mark.parametrize("change", [-1, 1], ids=["shorter", "longer"])
def test_a_layer_of_another_size(lab: Lab, change: int):
    """If the file of a layer has the wrong size, the mirror reports it, and neither serves nor advertises it."""
    image, name, path = pulled(lab, f"size{change}")
    first, second = lab.nodes["n1"], lab.nodes["n2"]
    os.truncate(path, path.stat().st_size + change)
    second.pull(name)
    assert second.has_whole(image)
    assert first.name not in first.rykte.holders(image.layers[1].digest)
    told = first.rykte.process.tail(1000)
    # the mirror notices the wrong size at a request, or earlier when it lists containerd's content
    assert "content lost" in told or "its file has the wrong size" in told
