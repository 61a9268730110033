"""Tells a node which of its peers may have a layer, a manifest or a tag, without asking any of them.

containerd waits while the mirror searches, and a cluster can have thousands of nodes, so the mirror can't ask around
for each request. Instead, each node puts the keys of its content into a Bloom filter of a few kilobytes, and keeps a
copy of every peer's filter. A lookup then only reads memory. The hard part is to keep the copies up to date. Gossip is
fast, but it loses messages and is too expensive for every change, so the nodes also compare their copies regularly.

**One key's way.** Node A gets a new layer, and `DirectoryService.announce` adds the layer's key to A's filter. A
broadcasts the key by gossip, unless many nodes have it, and node B adds it to its copy of that filter. From then on, a
lookup on B returns A. If no broadcast arrives, B gets A's filter by HTTP, at the latest through a comparison.

Read the files in this order:

1. `bloom.py` is the filter. `versions.py` numbers its changes, and has the format of a broadcast.
2. The sender: `own_filter.py` has this node's keys, and `announcer.py` decides which of them to broadcast, and when.
   `tombstones.py` revokes a key, although a Bloom filter can't remove one.
3. The receiver: `directory.py` has the copies of the peers' filters. `replica.py` knows what a copy lacks, and
   `index.py` searches all copies at once.
4. The repair: `antientropy.py` has the HTTP messages, and `sync_schedule.py` decides when to send them, and to whom.
5. `protocol.py` connects these parts. `service.py` runs them in a node, and is the only file with I/O or a clock.

**Terms.**

| Term | Meaning |
| --- | --- |
| member, peer | A member is a node in the gossip. A peer is another member that runs a compatible mirror |
| Serf agent | An optional process that gossips for a mirror. It can go on running when the mirror has stopped |
| key | Stands for a repository's digest or tag, or a claim. A filter stores its *fingerprint*, a hash of 64 bits |
| holder, candidate | A holder has a key. We know only *candidates*, whose filters match it, and take them for holders |
| withdraw, revoke | A withdrawn key is removed by a rebuild of the filter. A revoked key gets a tombstone before that |
| origin | The node that owns a filter, as 8 bytes |
| epoch | Identifies one build of a filter. The origin begins a new epoch when it rebuilds the filter |
| version, vector | A filter's version is its epoch and its count of added keys. A vector lists many versions |
| delta | One broadcast of an origin. It has new keys, announces a new epoch, or is a *refresh*: a sign of life |
| gap | Our copy of a filter is known to lack a broadcast or an epoch, so we *fetch* the filter from its origin |
| anti-entropy | The regular *rounds*, in which a node compares its vector with a peer's, and takes the newer filters |
"""


class DirectoryError(Exception):
    """A peer's data is invalid or of another release. It was ignored, unless the raising function says otherwise."""
