"""A containerd that downloads a layer in several chunks at once (an option of 2.1 and later) works with the mirror.

The holder of a layer can vanish at any time. If a chunk then fails, the whole pull fails, and containerd asks no other
host. So the mirror responds to the first request, for `bytes=0-`, with the whole layer. containerd then uses a single
stream, which it can resume from another host.

The tests share one lab with the nodes n1 to n3, so each has an image and a tag of its own.
"""

import math
from http import HTTPStatus

import pytest

from lab.nodes.containerd_config import CHUNK_BYTES
from lab.nodes.cri import Call
from lab.nodes.holders import wait_until_granted, wait_until_known, wait_until_served
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import Request
from lab.waiting import wait_until

pytestmark = pytest.mark.containerd("containerd-2.4-chunks")

LAYER_BYTES = 24 * MEBIBYTE
#: containerd logs this if it has asked for the first chunk, and got the whole layer.
SINGLE_STREAM_MESSAGE = "remote host ignored content range, forcing parallelism to 1"


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """A running lab whose mirrors know each other."""
    shared_lab.repair_and_start()
    shared_lab.start_mirrors()
    return shared_lab


def push_image(lab: Lab, *, tag: str) -> Image:
    """Push a new image with one layer to the repository `team/chunks`."""
    image = Image.of(f"chunks-{tag}", LAYER_BYTES)
    lab.upstream.push(image, "team/chunks", tag)
    return image


def count_chunks(requests: list[Request], image: Image) -> int:
    """Return for how many of these requests the registry has sent a range of the image's layer."""
    (layer,) = image.layers
    layer_requests = [request for request in requests if request.path.endswith(layer.digest)]
    return len([request for request in layer_requests if request.status == HTTPStatus.PARTIAL_CONTENT])


def count_single_streams(node: Node) -> int:
    """Return how often this node's containerd got a whole layer instead of the first chunk."""
    return node.containerd.process.log.read_text().count(SINGLE_STREAM_MESSAGE)


def start_slow_pull(puller: Node, reference: str, *, holder: Node) -> Call:
    """Slow the holder down, start a pull, and return it when the holder has sent the first 4 MiB of the layer."""
    holder.namespace.slow_down(megabit_per_s=10)  # needs 20 s for the layer
    sent_before = holder.namespace.sent_bytes()
    pull = puller.start_pull(reference)
    wait_until(
        "the holder has sent 4 MiB",
        lambda: holder.namespace.sent_bytes() - sent_before,
        satisfies=lambda sent_bytes: sent_bytes > 4 * MEBIBYTE,
        timeout_s=30,  # the proof of an outage takes 10 s
    )
    return pull


def test_a_layer_that_no_peer_has_comes_from_the_registry_in_chunks(lab: Lab) -> None:
    """This shows that the containerd of the other tests really uses chunks."""
    image = push_image(lab, tag="upstream")
    node = lab.nodes["n1"]

    node.pull("team/chunks:upstream")

    assert node.has_whole(image)
    assert count_chunks(lab.upstream.requests(), image) == math.ceil(image.layers[0].size / CHUNK_BYTES)


def test_a_peer_sends_a_layer_in_one_stream(lab: Lab) -> None:
    image = push_image(lab, tag="peer")
    holder = lab.nodes["n1"]
    puller = lab.nodes["n2"]
    holder.pull("team/chunks:peer")
    wait_until_served("team/chunks:peer", *image.digests, holder=holder, at=puller)
    wait_until_granted(image.digest, holder=holder)
    lab.stop_upstream()
    single_streams_before = count_single_streams(puller)

    puller.pull(f"team/chunks@{image.digest}")

    assert puller.has_whole(image)
    assert count_single_streams(puller) > single_streams_before


def test_the_registry_sends_the_remaining_chunks_if_the_only_holder_dies(lab: Lab) -> None:
    image = push_image(lab, tag="lost")
    holder = lab.nodes["n1"]
    puller = lab.nodes["n3"]
    # By default, the puller's mirror would give up the slow holder before it dies.
    puller.rykte.stop()
    puller.rykte.options = ("--max-slowdown", "off")
    lab.start_mirrors(puller.name)
    holder.pull("team/chunks:lost")
    wait_until_known(*image.digests, holder=holder, at=puller)
    earlier_request_count = len(lab.upstream.requests())

    pull = start_slow_pull(puller, "team/chunks:lost", holder=holder)
    holder.rykte.process.kill()

    assert pull.outcome().ok
    assert puller.has_whole(image)
    new_requests = lab.upstream.requests()[earlier_request_count:]
    chunks_of_whole_layer = LAYER_BYTES // CHUNK_BYTES
    # More than one shows that containerd uses chunks again. Fewer than all shows that it has kept the holder's bytes.
    assert 1 < count_chunks(new_requests, image) < chunks_of_whole_layer


def test_a_peer_completes_a_cancelled_pull_while_the_registry_is_down(lab: Lab) -> None:
    image = push_image(lab, tag="down")
    reference = f"team/chunks@{image.digest}"
    holder = lab.nodes["n1"]
    puller = lab.nodes["n2"]
    holder.pull(reference)
    wait_until_known(*image.digests, holder=holder, at=puller)
    wait_until_granted(image.digest, holder=holder)
    lab.stop_upstream()

    first_pull = start_slow_pull(puller, reference, holder=holder)
    first_pull.cancel()
    first_pull.outcome()  # waits for its end
    holder.namespace.slow_down(megabit_per_s=10_000)  # `full_speed` would drop the waiting packets
    puller.pull(reference)

    assert puller.has_whole(image)
