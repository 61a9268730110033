"""A containerd that downloads a layer in several chunks at once (an option of 2.1 and later) works with the mirror.

If a chunk fails, the whole pull fails, and containerd asks no other host. So the mirror responds to the first request,
for `bytes=0-`, with the whole layer. containerd then uses a single stream, which it can resume from another host.
"""

import pytest

from lab.nodes.containerd import CHUNK_BYTES
from lab.nodes.holders import wait_until_known, wait_until_served
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import Request
from lab.waiting import wait_until

pytestmark = pytest.mark.containerd("containerd-2.4-chunks")

LAYER_BYTES = 24 * MEBIBYTE
MIRROR_GAVE_THE_WHOLE = "remote host ignored content range, forcing parallelism to 1"


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """A running lab whose mirrors know each other."""
    shared_lab.heal()
    shared_lab.start_mirrors()
    return shared_lab


def chunks(requests: list[Request], image: Image) -> list[Request]:
    """Return the requests for parts of the image's layer."""
    return [request for request in requests if request.path.endswith(image.layers[0].digest) and request.status == 206]


def chunks_refused(node: Node) -> int:
    """Return how often this node's containerd got a whole layer instead of the first chunk."""
    return node.containerd.process.log.read_text().count(MIRROR_GAVE_THE_WHOLE)


def test_chunks_are_used(lab: Lab):
    """Without a mirror, this containerd does download a layer from the registry in chunks."""
    image = Image.of("chunks-upstream", LAYER_BYTES)
    lab.upstream.push(image, "team/chunks", "upstream")
    node = lab.nodes["n1"]
    node.pull("team/chunks:upstream")
    assert node.has_whole(image)
    assert len(chunks(lab.upstream.requests(), image)) == -(-image.layers[0].size // CHUNK_BYTES)


def test_a_peer_serves_in_one_stream(lab: Lab):
    """A peer sends the layer in one stream, and nothing comes from the registry."""
    image = Image.of("chunks-peer", LAYER_BYTES)
    lab.upstream.push(image, "team/chunks", "peer")
    first, second = lab.nodes["n1"], lab.nodes["n2"]
    first.pull("team/chunks:peer")
    wait_until_served("team/chunks:peer", *image.digests, holder=first, at=second)
    lab.upstream.process.stop()
    before = chunks_refused(second)
    second.pull(f"team/chunks@{image.digest}")
    assert second.has_whole(image)
    assert chunks_refused(second) > before


def test_the_only_holder_is_lost(lab: Lab):
    """If the only holder stops while sending a layer, the rest comes from the registry in chunks. The pull succeeds."""
    image = Image.of("chunks-lost", LAYER_BYTES)
    lab.upstream.push(image, "team/chunks", "lost")
    holder, puller = lab.nodes["n1"], lab.nodes["n3"]
    puller.rykte.stop()
    puller.rykte.options = ("--max-slowdown", "off")  # or else the registry would take over before the holder stops
    lab.start_mirrors(puller.name)
    holder.pull("team/chunks:lost")
    wait_until_known(*image.digests, holder=holder, at=puller)
    holder.namespace.slow_down(megabit_per_s=10)  # needs 20 s for the layer
    seen, sent = len(lab.upstream.requests()), holder.namespace.sent_bytes()
    call = puller.start_pull("team/chunks:lost")
    wait_until(
        "the holder is serving the layer", lambda: holder.namespace.sent_bytes() > sent + 4 * MEBIBYTE, timeout_s=20
    )
    holder.rykte.process.kill()
    assert call.outcome().ok
    assert puller.has_whole(image)
    assert 1 < len(chunks(lab.upstream.requests()[seen:], image)) < LAYER_BYTES // CHUNK_BYTES


def test_an_interrupted_layer_while_the_registry_is_down(lab: Lab):
    """A peer sends the rest of an interrupted layer, again in one stream."""
    image = Image.of("chunks-down", LAYER_BYTES)
    lab.upstream.push(image, "team/chunks", "down")
    holder, puller, reference = lab.nodes["n1"], lab.nodes["n2"], f"team/chunks@{image.digest}"
    holder.pull(reference)
    wait_until_known(*image.digests, holder=holder, at=puller)
    lab.upstream.process.stop()
    holder.namespace.slow_down(megabit_per_s=10)  # needs 20 s for the layer
    sent, call = holder.namespace.sent_bytes(), puller.start_pull(reference)
    wait_until(
        "the holder is serving the layer", lambda: holder.namespace.sent_bytes() > sent + 4 * MEBIBYTE, timeout_s=20
    )
    call.cancel()
    call.outcome()
    holder.namespace.slow_down(megabit_per_s=10_000)  # `full_speed` would drop the waiting packets
    puller.pull(reference)
    assert puller.has_whole(image)
