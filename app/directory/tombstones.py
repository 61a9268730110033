"""Takes a key back without a rebuild, although a Bloom filter can't remove it.

For each tag, a node has a key that says "for me, this tag points to this digest". When the tag moves, that key must
stop being valid soon, or the node would still seem to agree with others on the old digest. A rebuild of the filter
would remove the key, but all peers would then have to fetch the filter, and tags move too often for that.

So the node *revokes* the key: it adds a second key, the *tombstone*, which travels in a delta like any other. If the
tag moves back, the tombstone gets a tombstone too. A key is thus *valid* if its chain of tombstones has an even length:

| The tag | Keys in the filter | Key K is |
| --- | --- | --- |
| points to the digest | K | valid |
| moves away | K, T1 = tombstone_of(K) | revoked |
| moves back | K, T1, T2 = tombstone_of(T1) | valid |

The next rebuild leaves out all tombstones and revoked keys. Case: `test_a_tombstone_reveals_a_tags_quick_second_move`.

A tombstone is broadcast unless many peers have just broadcast the same one, as in a rollout (`announcer.py`). The key
then seems valid for this node until anti-entropy has spread the filter.
"""

from collections.abc import Callable

#: A full filter would match a chain of any length, so a key with more tombstones counts as revoked. If that is wrong,
#: it only costs a request to the peer.
_MAX_TOMBSTONES = 8


def tombstone_of(fingerprint: int) -> int:
    """Return the key which says that this key is revoked."""
    return (fingerprint + 0x9E3779B97F4A7C15) % 2**64  # any odd number will do that changes many bits of both halves


def next_tombstone(fingerprint: int, has_tombstone: Callable[[int], bool]) -> int:
    """Return the tombstone that extends this node's chain for a key, and so turns it from valid to revoked or back."""
    tombstone = tombstone_of(fingerprint)
    while has_tombstone(tombstone):
        tombstone = tombstone_of(tombstone)
    return tombstone


def find_peers_with_valid_key(fingerprint: int, candidate_names: Callable[[int], set[str]]) -> dict[str, bool]:
    """Return the names of the peers for which the key is valid, each with whether it was revoked in between.

    `candidate_names` returns the peers whose filters match a fingerprint.
    """
    was_revoked_by_name: dict[str, bool] = {}
    names = candidate_names(fingerprint)
    end_of_chain = fingerprint
    for tombstone_count in range(_MAX_TOMBSTONES + 1):
        # `names` have the chain up to `end_of_chain`. For those that lack the next tombstone, it ends there.
        names_with_more = names & candidate_names(tombstone_of(end_of_chain))
        is_valid = tombstone_count % 2 == 0
        if is_valid:
            was_revoked = tombstone_count > 0
            was_revoked_by_name |= dict.fromkeys(names - names_with_more, was_revoked)

        if not names_with_more:
            break
        names = names_with_more
        end_of_chain = tombstone_of(end_of_chain)
    return was_revoked_by_name
