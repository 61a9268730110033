"""Starts a *herd*, in which all nodes pull the same new images at once, and measures what that costs the registry."""

from collections import Counter

from lab.nodes.cri import Call
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until_equal


def pull_everywhere(lab: Lab, *images: Image, timeout_s: float = 240) -> dict[Node, list[Call]]:
    """Push the images, and start to pull all of them on all nodes. The first layer's seed names a repository."""
    references = []
    for image in images:
        repository = image.layers[0].seed
        lab.upstream.push(image, repository, "v1")
        references.append(f"{repository}:v1")

    pulls = {}
    for node in lab.nodes.values():
        pulls[node] = [node.start_pull(reference, timeout_s) for reference in references]
    return pulls


def unpack_and_discard(lab: Lab, node: Node, base: Image) -> None:
    """Let a node unpack these layers and delete their blobs. Its containerd then skips them when it pulls an image."""
    repository = f"{base.layers[0].seed}-base"
    lab.upstream.push(base, repository, "v1")
    node.pull(f"{repository}:v1")
    node.containerd.ctr("content", "delete", *(layer.digest for layer in base.layers))
    wait_until_equal(
        f"the layers that {node.name} still has",
        lambda: [layer.digest for layer in base.layers if node.has_file(layer.digest)],
        [],
        timeout_s=30,
    )


def sent_bytes(lab: Lab, image: Image) -> int:
    """Return how many bytes of the image's layers the registry has sent."""
    digests = [layer.digest for layer in image.layers]
    return sum(
        request.sent_bytes for request in lab.upstream.requests() if any(digest in request.path for digest in digests)
    )


def download_counts(lab: Lab, image: Image) -> dict[str, int]:
    """Return how many times the registry has sent each layer of more than 1 MiB, by digest.

    A layer can arrive in several ranges, so this divides the bytes by the layer's size, and rounds.
    """
    bytes_by_digest: Counter[str] = Counter()
    for request in lab.upstream.requests():
        digest = request.path.rpartition("/")[2].partition("?")[0]
        bytes_by_digest[digest] += request.sent_bytes

    large_layers = [layer for layer in image.layers if layer.size > MEBIBYTE]
    return {layer.digest: round(bytes_by_digest[layer.digest] / layer.size) for layer in large_layers}
