"""The simulated members of a large cluster, the *puppets*. They are only data: a `Crowd` sends their traffic.

Each piece of content, such as a layer, has a *key*, which is a number of 64 bits. A member tells the others what it
holds by a Bloom *filter* of its keys. The cluster's images are just numbers here, each with some random keys.
"""

import random
import time
from collections.abc import Iterator
from functools import reduce
from operator import or_

from gevent import socket

from app.directory import bloom
from app.directory.own_filter import OwnFilter
from app.directory.versions import origin_of
from app.peers.tags import PROTOCOL_VERSION, format_time
from gossip.wire.messages import NodeEntry, WireState
from gossip.wire.serf import encode_tags

#: The number of different images in the cluster.
CLUSTER_IMAGES = 2000
#: An image has 17 blobs, and one *grant*, which says who may have it while its registry is down.
KEYS_PER_IMAGE = 18


class Puppet:
    """A simulated member: an address, the numbers of its images, their filter, and an entry in the member table."""

    def __init__(
        self, number: int, images: list[int], key_filter: bloom.Bloom, *, gossip_port: int, registry_port: int
    ) -> None:
        now = int(time.time())
        start_id = f"{number:06x}"  # a real mirror gets a new one at each start
        self.node_name = f"puppet-{number:05}.region-1.compute.example"  # as long as the names of a cloud's nodes
        self.name = f"{self.node_name}-{start_id}"
        self.host = f"127.77.{number // 256}.{number % 256}"

        self.images = images
        self.filter = OwnFilter(origin_of(self.name), first_epoch=now)
        self.filter.filter = key_filter
        self.filter.revision = len(images) * KEYS_PER_IMAGE  # as if each key had been added by itself

        # What a real mirror tells the others about itself; see `app/peers/tags.py`.
        tags = {
            "node": self.node_name,
            "v": PROTOCOL_VERSION,
            "http": str(registry_port),
            "start": start_id,
            "since": format_time(now * 1000),
            "herd": format_time(now),
            "zone": f"zone-{number % 3}",
        }
        self.table_entry = NodeEntry(
            name=self.name,
            addr=socket.inet_aton(self.host),
            port=gossip_port,
            meta=encode_tags(tags),
            incarnation=1,
            state=WireState.ALIVE,
        )


def make_puppets(
    size: int, images_each: int, rng: random.Random, *, gossip_port: int, registry_port: int
) -> Iterator[Puppet]:
    """Yield `size` members. A quarter of each member's images is on all of them, and the others are random."""
    # It would take minutes to add millions of keys one by one. So each image gets a filter, whose bits are kept as one
    # number, and a member's filter is the union of those.
    log2_of_bits = bloom.log2_for(images_each * KEYS_PER_IMAGE, size + 1)
    bits_of_image = []
    for _ in range(CLUSTER_IMAGES):
        image_keys = [rng.getrandbits(64) for _ in range(KEYS_PER_IMAGE)]
        bits_of_image.append(int.from_bytes(bloom.Bloom.of(image_keys, log2_of_bits).bits))

    common_images = images_each // 4
    for number in range(1, size + 1):
        random_images = rng.sample(range(common_images, CLUSTER_IMAGES), images_each - common_images)
        images = [*range(common_images), *random_images]

        key_filter = bloom.Bloom(log2_of_bits)
        union_of_bits = reduce(or_, (bits_of_image[image] for image in images))
        key_filter.bits[:] = union_of_bits.to_bytes(len(key_filter.bits))
        yield Puppet(number, images, key_filter, gossip_port=gossip_port, registry_port=registry_port)
