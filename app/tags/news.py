"""The broadcast by which a node says that a tag has moved, and the rules for when to send it. Pure.

Every pull confirms a tag, and 5,000 nodes may pull it at the same moment. So a confirmation is broadcast only if it is
*news*: it contradicts the last broadcast about its tag, or a peer has another image and has not been told.

*Early news* says that the registry has given a digest to a pull, which may never store that image. It has the form of
ordinary news, for a platform that no node has. So mirrors that don't know this kind ignore it.
"""

import struct
from collections.abc import Callable
from math import inf, log
from random import Random
from typing import NamedTuple
from zlib import crc32

from app.limited_dict import LimitedDict
from app.oci.platform import ANY_PLATFORM

#: The gossip's name for these broadcasts.
TOPIC = "rykte-moved"
#: The tag, the platform, the image, and the confirmation's age in milliseconds. A MAC follows.
_FIELDS = struct.Struct(">QIQQ")
_MAC_BYTES = 8

#: Replicas that disagree move a tag at each pull. So after this many broadcasts, a tag gets one in each interval.
_MAX_BURST = 4
_BROADCAST_INTERVAL_S = 15.0
#: While nodes wait to send the same news, the number of those whose wait is over grows by the factor e in this time.
_DELAY_STEP_S = 0.25
#: The same news is repeated after this time at the earliest. A deleted mark has left the filters by then.
_REPETITION_DELAY_S = 120.0
#: Maximum number of subjects to remember, which is two for a tag. A forgotten one can cause another broadcast.
_MAX_SUBJECTS = 8192
#: The platform of early news.
_UNSTORED = "unstored"

#: Returns the MAC of a text with each of the cluster's keys, in hex: `Access.disguise`.
Macs = Callable[[str], list[str]]


class Subject(NamedTuple):
    """What a broadcast is about."""

    tag: int  # its `Key.fingerprint`
    platform: int  # `platform_id`. A registry confirms a tag for all platforms, and an import for those that it has.

    @classmethod
    def of_early_news(cls, tag: int) -> Subject:
        return cls(tag, platform_id(_UNSTORED))

    @property
    def is_early(self) -> bool:
        return self == Subject.of_early_news(self.tag)


class News(NamedTuple):
    subject: Subject
    #: The `Digest.fingerprint` of the tag's target. For one platform, it is that of the config, as one build can have
    #: several targets.
    image: int
    #: By this node's clock. It is late by the time that the broadcast has travelled.
    confirmed_at: float


def platform_id(platform: str) -> int:
    return crc32(platform.encode())


def encode(news: News, macs: Macs, now: float) -> bytes:
    age_ms = max(0, round(1000 * (now - news.confirmed_at)))
    body = _FIELDS.pack(*news.subject, news.image, age_ms)
    return body + _short_macs(body, macs)[0]


def decode(payload: bytes, macs: Macs, now: float) -> News | None:
    """Return None for an invalid broadcast. Without the MAC, any member of the gossip could block tags."""
    body = payload[: _FIELDS.size]
    if len(body) != _FIELDS.size or payload[_FIELDS.size :] not in _short_macs(body, macs):
        return None
    tag, platform, image, age_ms = _FIELDS.unpack(body)
    return News(Subject(tag, platform), image, now - age_ms / 1000)


def _short_macs(body: bytes, macs: Macs) -> list[bytes]:
    return [bytes.fromhex(mac)[:_MAC_BYTES] for mac in macs(f"{TOPIC} {body.hex()}")]


def draw_delay_s(cluster_size: int, rng: Random) -> float:
    """Return how long to wait before a broadcast, so that few send it if all nodes have the same news at once.

    Most delays are near the maximum, which is 0.3 s for 3 nodes and 2.1 s for 5,000. So about one node sends first, and
    the others hear it in time (Nonnenmacher and Biersack, "Scalable feedback for large groups", 1999).
    """
    return _DELAY_STEP_S * log(rng.uniform(1, max(1, cluster_size)))


class _Record(NamedTuple):
    latest: News
    heard_at: float
    next_broadcast_at: float


class Holders(NamedTuple):
    """What the filters show about the peers that have a tag."""

    #: Whether a peer may have another image than this node.
    differ: bool
    #: If no peer shows this node's image, when this node has got it.
    alone_since: float = -inf
    #: Whether a peer has this node's image with a mark.
    have_mark: bool = False


class NewsBoard:
    """The latest news about each subject that this node has heard or sent."""

    def __init__(self) -> None:
        self._records: LimitedDict[Subject, _Record] = LimitedDict(_MAX_SUBJECTS)

    def latest(self, subject: Subject) -> News | None:
        record = self._records.get(subject)
        return None if record is None else record.latest

    def next_broadcast_at(self, subject: Subject) -> float:
        record = self._records.get(subject)
        return -inf if record is None else record.next_broadcast_at

    def record(self, news: News, now: float) -> None:
        known = self._records.get(news.subject, _Record(news, heard_at=-inf, next_broadcast_at=-inf))
        next_at = known.next_broadcast_at

        # Several nodes may send the same news before they hear each other. That must not use up the tag's broadcasts.
        if known.latest.image != news.image or known.heard_at < news.confirmed_at:
            burst_began_at = now - (_MAX_BURST - 1) * _BROADCAST_INTERVAL_S
            next_at = min(max(next_at, burst_began_at), now) + _BROADCAST_INTERVAL_S
        latest = max(known.latest, news, key=lambda each: each.confirmed_at)
        self._records[news.subject] = _Record(latest, now, next_at)

    def is_news(self, own: News, holders: Holders, marked_at: float | None) -> bool:
        """Return whether to broadcast this node's confirmation."""
        if own.subject.is_early:
            return self._is_early_news(own, holders)

        # The other holders of this image have the same mark, and the tag has now moved back.
        if marked_at is not None:
            return marked_at < own.confirmed_at

        # A mirror that has just started has heard of no move, and sees only the right image after a rollback. Its peers
        # would keep their marks, and refuse that image once this node is gone. So would a peer that was away.
        # Case: `test_the_latest_image_starts_although_it_was_marked_once`.
        known = self._records.get(own.subject)
        if holders.have_mark and (known is None or known.heard_at < own.confirmed_at - _REPETITION_DELAY_S):
            return True

        # Early news deletes no mark and supersedes no image, so the next stored image must settle what it has begun.
        early = self.latest(Subject.of_early_news(own.subject.tag))
        if early and (known.latest.confirmed_at if known else -inf) < early.confirmed_at < own.confirmed_at:
            return True

        if known is None:
            return holders.differ
        if known.latest.image != own.image:
            return known.latest.confirmed_at < own.confirmed_at

        # The image had vanished from the cluster. Meanwhile, a new node may have confirmed the others' image without a
        # broadcast, since all holders agreed. Case: `test_an_image_that_returns_to_the_cluster_is_news_again`.
        return holders.differ and known.heard_at < holders.alone_since

    def _is_early_news(self, own: News, holders: Holders) -> bool:
        subjects = own.subject, Subject(own.subject.tag, platform_id(ANY_PLATFORM))
        records = [record for subject in subjects if (record := self._records.get(subject))]
        if not records:
            return holders.differ

        known = max(records, key=lambda record: record.latest.confirmed_at)
        if known.latest.image != own.image:
            return known.latest.confirmed_at < own.confirmed_at

        # As for ordinary news, but no peer shows an image while it is downloaded, and each pull would repeat the news.
        return holders.differ and known.heard_at < holders.alone_since - _REPETITION_DELAY_S
