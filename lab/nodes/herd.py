"""Pulls of new images on all nodes of a lab at once."""

from lab.nodes.cri import Call
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until


def pull_everywhere(lab: Lab, *images: Image, timeout_s: float = 240) -> dict[Node, list[Call]]:
    """Start to pull all images on all nodes."""
    for image in images:
        lab.upstream.push(image, image.layers[0].seed, "v1")
    return {
        node: [node.start_pull(f"{image.layers[0].seed}:v1", timeout_s) for image in images]
        for node in lab.nodes.values()
    }


def unpack_and_discard(lab: Lab, node: Node, base: Image) -> None:
    """Let a node unpack these layers and delete their blobs. Its containerd then skips them when it pulls an image."""
    repository = f"{base.layers[0].seed}-base"
    lab.upstream.push(base, repository, "v1")
    node.pull(f"{repository}:v1")
    node.containerd.ctr("content", "delete", *(layer.digest for layer in base.layers))
    wait_until(
        "the layers are deleted", lambda: not any(node.has_file(layer.digest) for layer in base.layers), timeout_s=30
    )


def sent_bytes(lab: Lab, image: Image) -> int:
    """Return how many bytes of the image's layers the registry has sent."""
    digests = [layer.digest for layer in image.layers]
    return sum(request.sent_bytes for request in lab.upstream.requests() if any(d in request.path for d in digests))


def sent_times(lab: Lab, image: Image) -> dict[str, int]:
    """Return how often the registry sent each large layer completely."""
    sent = {layer.digest: 0 for layer in image.layers if layer.size > MEBIBYTE}
    for request in lab.upstream.requests():
        digest = request.path.rpartition("/")[2].partition("?")[0]
        if digest in sent:
            sent[digest] += request.sent_bytes
    return {
        digest: round(sent[digest] / next(each.size for each in image.layers if each.digest == digest))
        for digest in sent
    }
