"""Makes Bloom filters of random keys, which stand for the content of a cluster's members."""

import random

from app.directory.bloom import Bloom, log2_for

_KEYS_PER_FILTER = 1000
#: The members share this many filters, since it would take long to fill one for each member.
DIFFERENT_FILTERS = 16


def random_filters(cluster_size: int, rng: random.Random) -> list[Bloom]:
    """Return filters of the size that a member of such a cluster would choose."""
    log2_of_bits = log2_for(_KEYS_PER_FILTER, cluster_size)
    filters = []
    for _ in range(DIFFERENT_FILTERS):
        keys = [rng.getrandbits(64) for _ in range(_KEYS_PER_FILTER)]
        filters.append(Bloom.of(keys, log2_of_bits))
    return filters
