"""Lets a node make a *claim*, such as "this image is public", that the other nodes can find without asking everybody.

A node adds each of its claims to its Bloom filter. But a filter can match by mistake, and among thousands of nodes some
filter often does. A false claim could open a private image, so a match only says whom to ask, and the reply decides.

Claims travel only as MACs. Some contain the hash of a pull secret, against which a listener could test its guesses.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Annotated

import msgspec
from gevent.pool import Group
from gevent.queue import Empty, Queue

from app.access.access import Access
from app.directory.service import DirectoryService
from app.peers.client import Peers
from app.peers.errors import PeerError
from app.peers.messages import MAX_BYTES, BadMessage, Name, PeerMessage, parse_message
from app.peers.tags import zone
from gossip.membership import Member

CLAIMS_PREFIX = "/_rykte/v1/claims"
#: Maximum number of peers to ask for one claim.
_MAX_ASKED_PEERS = 32
#: If a peer has not replied after this time, the next one is asked too. Otherwise each dead one would cost its timeout.
_NEXT_PEER_DELAY_S = 0.25
#: How long a peer may take. It may be the only one with the claim, and busy with the pulls of all others.
REPLY_TIMEOUT_S = 10.0


class ClaimQuery(PeerMessage, frozen=True):
    """Asks which of these claims the receiver makes."""

    macs: Annotated[tuple[Name, ...], msgspec.Meta(max_length=8)]


class ClaimReply(PeerMessage, frozen=True):
    macs: tuple[Name, ...]


@dataclass(eq=False)
class Claims:
    """This node's claims, and the questions to its peers. A claim is any text."""

    directory: DirectoryService
    peers: Peers
    access: Access
    rng: Random

    def __post_init__(self) -> None:
        self._macs_by_subject: dict[Hashable, tuple[str, ...]] = {}
        self._subject_counts_by_mac: Counter[str] = Counter()

    # -- this node's claims --

    def replace(self, subject: Hashable, claims: Mapping[str, int | None]) -> None:
        """Make these the node's claims about a subject. A claim lasts while any subject has it.

        Each claim has its `popularity_key` for `DirectoryService.announce`. Call this again after the keys have
        changed.
        """
        old = set(self._macs_by_subject.pop(subject, ()))
        new = {mac: popularity_key for claim, popularity_key in claims.items() for mac in self.access.disguise(claim)}
        if new:
            self._macs_by_subject[subject] = tuple(new)

        for mac in new.keys() - old:
            self._subject_counts_by_mac[mac] += 1
            if self._subject_counts_by_mac[mac] == 1:
                self.directory.announce(_fingerprint(mac), new[mac])
        for mac in old - new.keys():
            self._subject_counts_by_mac[mac] -= 1
            if self._subject_counts_by_mac[mac] == 0:
                del self._subject_counts_by_mac[mac]
                self.directory.withdraw(_fingerprint(mac))

    def is_own(self, claim: str) -> bool:
        return self.access.disguise(claim)[0] in self._subject_counts_by_mac

    def answer(self, _message_name: str, body: bytes, _sender: str) -> bytes:
        """Respond to a peer's `ClaimQuery`. Raises `BadMessage`."""
        query: ClaimQuery = parse_message(body, ClaimQuery)
        return ClaimReply(tuple(mac for mac in query.macs if mac in self._subject_counts_by_mac)).to_json()

    # -- the peers' claims --

    def find(self, claims: Sequence[str]) -> str | None:
        """Return one of these claims that a peer confirms, or None. Blocks only if some filter matches."""
        claims_by_mac = {self.access.disguise(claim)[0]: claim for claim in claims}
        unasked = self._candidates(claims_by_mac)

        replies: Queue[Sequence[str]] = Queue()
        questions = Group()
        awaited_count = 0
        try:
            while unasked or awaited_count:
                if unasked:
                    questions.spawn(self._ask, unasked.pop(0), tuple(claims_by_mac), replies)
                    awaited_count += 1

                with suppress(Empty):
                    confirmed_macs = replies.get(timeout=_NEXT_PEER_DELAY_S if unasked else None)
                    awaited_count -= 1
                    if claim := next((claim for mac, claim in claims_by_mac.items() if mac in confirmed_macs), None):
                        return claim
        finally:
            questions.kill()
        return None

    def is_in_some_filter(self, claims: Sequence[str]) -> bool:
        """Return whether a peer seems to make one of these claims. This asks nobody, so it must open no image."""
        return any(self.directory.sample(_fingerprint(self.access.disguise(claim)[0]), 1) for claim in claims)

    def _candidates(self, macs: Collection[str]) -> list[Member]:
        """Return the peers whose filters match, the best one first."""
        matches = {
            peer.name: peer for mac in macs for peer in self.directory.sample(_fingerprint(mac), _MAX_ASKED_PEERS)
        }
        if not matches:
            return []

        own_zone = zone(self.directory.membership.local())
        return self.peers.health.rank(list(matches.values()), own_zone, self.rng)[:_MAX_ASKED_PEERS]

    def _ask(self, peer: Member, macs: tuple[str, ...], replies: Queue[Sequence[str]]) -> None:
        """Put the MACs that the peer confirms into `replies`. Those are none if it does not reply."""
        confirmed_macs: Sequence[str] = ()
        try:
            with suppress(PeerError, BadMessage):
                body = ClaimQuery(macs).to_json()
                # The connection may take all of that time, or one lost packet would cost a pod its grant.
                # Case: `test_a_pod_waits_for_the_only_holder_of_its_grant`.
                path = f"{CLAIMS_PREFIX}/ClaimQuery"
                reply = self.peers.post(peer, path, body, MAX_BYTES, REPLY_TIMEOUT_S, connect_s=REPLY_TIMEOUT_S)
                confirmed_macs = parse_message(reply, ClaimReply).macs
        finally:
            replies.put(confirmed_macs)


def _fingerprint(mac: str) -> int:
    return int(mac[:16], 16)
