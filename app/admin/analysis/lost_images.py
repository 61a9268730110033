"""Finds *lost* images: a node has the image, but its config or one of its layers is on no node.

A node can run an image that it can't serve. containerd does not download a layer that it has unpacked before, even if
that came from another kind of archive, and so had another digest. Nobody notices while some other node has the layer.
But when that node removes it, the pods keep running, and no further node can get the image from the cluster.

The missing layer may belong to other images too, so a list of this image's copies can't tell whether it is gone. The
directory can, but not alone: among 5,000 full Bloom filters, a layer that no node has still finds a match in one of
three cases, and a deleted layer stays in its filter for a minute. So we ask the nodes that match.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

from app.admin.reporting.status import NodeStatus
from app.background import in_turns
from app.content.image_config import parse_image_config
from app.content.values import StoreError
from app.content.walk import MAX_MANIFEST_BYTES, Manifest, manifests_for
from app.doctor.diagnosis import join_names
from app.oci.key import Digest, Key, Tag, parse_image_name
from app.oci.platform import ANY_PLATFORM, runnable_platforms
from app.peers.client import Peers
from app.peers.errors import PeerError
from app.peers.probe import Miss, read_answer, request_path
from app.source import Kind
from gossip.membership import Member

#: If more peers than this may have a blob, we ask none of them. So many filters don't match by chance.
_MAX_ASKED_PEERS = 8
_PROBE_TIMEOUT_S = 1.0
#: After this time, a search sends no further request, so that its client gets a response.
_SEARCH_TIMEOUT_S = 3.0


class BlobSearch:
    """Looks for blobs in the cluster, for one list of images or one inspection. It asks for each blob only once."""

    def __init__(self, node: NodeStatus, peers: Peers) -> None:
        self._node = node
        self._peers = peers
        self._deadline = time.monotonic() + _SEARCH_TIMEOUT_S
        self._results: dict[Digest | Tag, bool] = {}
        #: The peers that have failed to respond. Asking them for each blob would use up the time.
        self._silent_peers: set[str] = set()

    def is_on_no_node(self, blob: Key) -> bool:
        """Return whether no running mirror has the blob, or False in doubt. It must not be of an excluded image."""
        if blob.reference not in self._results:
            self._results[blob.reference] = self._search(blob)
        return self._results[blob.reference]

    def _search(self, blob: Key) -> bool:
        if blob.reference in self._node.store.contents:
            return False

        # A mirror that is starting may not have found its peers yet, and would take all their layers for lost.
        if self._node.health.why_not_ready() is not None:
            return False

        # We can't see what a mirror of another protocol version has.
        if self._node.directory.has_other_protocol:
            return False

        possible_holders = [*self._node.directory.candidates(blob.fingerprint), *self._peers_without_filter]
        if len(possible_holders) > _MAX_ASKED_PEERS:
            return False
        return all(self._denies_having(member, blob) for member in possible_holders)

    @cached_property
    def _peers_without_filter(self) -> list[Member]:
        """The peers that may have any blob, since they have just joined."""
        members = in_turns(self._node.membership.members())
        statuses = ((member, self._node.directory.filter_status(member)) for member in members)
        return [member for member, status in statuses if status is not None and status.keys is None]

    def _denies_having(self, member: Member, blob: Key) -> bool:
        if member.name in self._silent_peers or time.monotonic() >= self._deadline:
            return False
        try:
            head = self._peers.head(member, request_path(Kind.BLOB, blob), {}, _PROBE_TIMEOUT_S)
        except PeerError:
            self._silent_peers.add(member.name)
            return False
        return isinstance(read_answer(blob, head), Miss)


@dataclass(frozen=True, slots=True)
class OwnLostImages:
    """Tells the doctor which of this node's images are lost in an air gap, where no registry can replace a layer."""

    node: NodeStatus
    peers: Peers

    @property
    def problem(self) -> str:
        """The text of the finding, or "". Sends requests to peers, but only for parts that this node lacks."""
        search = BlobSearch(self.node, self.peers)
        lost_names = []
        for target, names in in_turns(self._names_in_air_gaps().items(), size=20):
            with suppress(StoreError):  # the store has findings of its own
                if self._is_lost(target, names[0], search):
                    # containerd stores each tagged image under its digest too, which would name it twice.
                    tags = [name for name in names if isinstance(name.reference, Tag)]
                    lost_names.append(min(name.image_name for name in tags or names))
        return f"no node offers some layer of {join_names(lost_names)}" if lost_names else ""

    def _names_in_air_gaps(self) -> dict[Digest, list[Key]]:
        """Return the names by their target. Peers see the finding and the requests, so only shared images count."""
        names_by_target = defaultdict(list)
        for image in in_turns(self.node.store.inventory.images()):
            name = parse_image_name(image.name)
            if self.node.air_gaps.has(name.registry) and self.node.may_name_parts(name):
                names_by_target[image.target.digest].append(name)
        return names_by_target

    def _is_lost(self, target: Digest, name: Key, search: BlobSearch) -> bool:
        manifest = next(self._runnable_manifests(target), None)
        if manifest is None:
            return False

        missing = [part.digest for part in manifest.children if part.digest not in self.node.store.contents]
        if not missing or self._is_foreign(manifest):
            return False
        return any(search.is_on_no_node(replace(name, reference=digest)) for digest in missing)

    def _runnable_manifests(self, target: Digest) -> Iterator[Manifest]:
        """Yield the best one first. An index also lists other platforms and attestations, which no pull here needs."""
        for platform in runnable_platforms():
            for _, manifest in manifests_for(target, platform, self.node.store.read_manifest):
                yield manifest

    def _is_foreign(self, manifest: Manifest) -> bool:
        """Return whether the config names another platform. An image without an index names it nowhere else."""
        content = self.node.store.reader.read(manifest.children[0].digest, MAX_MANIFEST_BYTES)
        return parse_image_config(content).platform not in (ANY_PLATFORM, *runnable_platforms())
