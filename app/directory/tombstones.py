"""Takes a key back at once, although a Bloom filter can't remove it.

For each tag, a node has a key that says "for me, this tag points to this digest". When the tag moves, that key must
stop being valid at once, or the node would still seem to agree with others on the old digest. A rebuild of the filter
would remove the key, but all peers would then have to fetch the filter, and tags move too often for that.

So the node *revokes* the key: it adds a second key, the *tombstone*, which travels in a delta like any other. If the
tag moves back, the tombstone gets a tombstone too. A key is thus *valid* if its chain of tombstones has an even length:

| The tag | Keys in the filter | Key K is |
| --- | --- | --- |
| points to the digest | K | valid |
| moves away | K, T1 = tombstone_of(K) | revoked |
| moves back | K, T1, T2 = tombstone_of(T1) | valid |

The next rebuild leaves out all tombstones and revoked keys. Case: `test_a_tag_that_moves_twice_in_a_minute`.
"""

from collections.abc import Callable

#: A full filter would match a chain of any length, so a key with more tombstones counts as revoked. If that is wrong,
#: it only costs a request to the peer.
_MAX_TOMBSTONES = 8


def tombstone_of(fingerprint: int) -> int:
    """Return the key which says that this key is revoked."""
    return (fingerprint + 0x9E3779B97F4A7C15) % 2**64  # any odd number will do that changes many bits of both halves


def find_peers_with_valid_key(fingerprint: int, candidate_names: Callable[[int], set[str]]) -> dict[str, bool]:
    """Return the names of the peers for which the key is valid, each with whether it was revoked in between.

    `candidate_names` returns the peers whose filters match a fingerprint.
    """
    was_revoked_by_name: dict[str, bool] = {}
    names = candidate_names(fingerprint)  # in the loop: the peers that have at least `chain_length` tombstones
    tombstone = fingerprint
    for chain_length in range(_MAX_TOMBSTONES + 1):
        tombstone = tombstone_of(tombstone)
        names_with_longer_chain = names & candidate_names(tombstone)

        # The chains of the other peers end here.
        if chain_length % 2 == 0:
            was_revoked = chain_length > 0
            was_revoked_by_name |= dict.fromkeys(names - names_with_longer_chain, was_revoked)

        if not names_with_longer_chain:
            break
        names = names_with_longer_chain
    return was_revoked_by_name
