"""Lets the cluster remember that a tag has moved, also when the nodes with its new image are gone.

Suppose that 100 nodes have `app:main` from Monday, and one has pulled Tuesday's image. If only that one knew of the
move, its restart would let an outage start Monday's image. So it broadcasts its confirmation (`news.py`), and the 100
*mark* their image with that time. If the tag moves back, the next broadcast deletes their marks.

A mark never chooses an image. It only makes the cluster refuse one (`app/fetch/search/tag_comparison.py`).

The news has gaps, in which an outage can still give the old image:

- A move is announced within 2 s, and later if the gossip is busy or the tag moves more than four times a minute. Until
  then, only the new image's holder knows of it. Nobody hears of it if that mirror stops first.
- A holder misses it if its mirror is down or cut off at that moment.
- An image that was pulled without a mirror is not announced. A pull by digest or under another tag moves no tag.

After a partition, a stock Serf agent can also deliver the news minutes late, and so mark the latest image.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from random import Random
from typing import NamedTuple

from app.access.access import Access
from app.background import BackgroundTask, in_turns
from app.content.name_limit import MAX_IMAGE_NAMES
from app.content.values import StoreError, TagEvent
from app.directory.service import DirectoryService
from app.limited_dict import LimitedDict
from app.oci.admission import Admission
from app.oci.key import Digest, Key
from app.oci.platform import ANY_PLATFORM, own_platform
from app.signals import Signal
from app.tags.confirmations import Confirmations
from app.tags.news import TOPIC, Holders, News, NewsBoard, Subject, decode, draw_delay_s, encode, platform_id

#: An import is broadcast for this many of its platforms at most.
_MAX_PLATFORMS = 16
#: If the gossip's budget is used up, a broadcast waits this long. The budget grows by one broadcast a second.
_BUDGET_DELAY_S = 1.0


class _PlannedBroadcast(NamedTuple):
    """A confirmation that may be news. It outlasts its image, which the kubelet may delete at once."""

    digest: Digest
    news: list[News]  # one for each platform
    stored_at: float  # when this node has got the image's manifest
    due_at: float = 0.0


@dataclass(eq=False)
class TagMoves:
    """Sends and receives the news, in the background. `clock` is monotonic."""

    confirmations: Confirmations
    directory: DirectoryService
    access: Access
    admission: Admission
    rng: Random
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        #: `Confirmations.is_superseded` holds for this node's image for the tag. Sent in the background, whenever the
        #: tag's record or its news change, and for each such tag at the start. Early news never causes it.
        self.image_superseded: Signal[[Key, Digest]] = Signal()

        self._store = self.confirmations.store
        self._board = NewsBoard()
        #: The tags to compare with the latest news, each with whether this node has got a confirmation of it.
        self._changed: LimitedDict[Key, bool] = LimitedDict(MAX_IMAGE_NAMES)
        self._planned: LimitedDict[Key, _PlannedBroadcast] = LimitedDict(MAX_IMAGE_NAMES)
        self._task = BackgroundTask("tag moves", self._run, retry_s=_BUDGET_DELAY_S)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._task.stop()

    # -- events. None of them blocks --

    def record_confirmation(self, tag: Key) -> None:
        """Call this when a pull from the registry, or an import, has set this node's image for the tag."""
        self._changed[tag] = True
        self._task.wake()

    def record_change(self, tag: Key) -> None:
        """Call this when the tag's record has changed. A slow pull can store an image after the news of the next."""
        self._changed.setdefault(tag, False)
        self._task.wake()

    def receive(self, topic: str, payload: bytes) -> None:
        news = decode(payload, self.access.disguise, self.clock()) if topic == TOPIC else None
        if news is not None:
            self._record_news(news)

    def _record_news(self, news: News) -> None:
        self._board.record(news, self.clock())
        if tag := self._store.inventory.tag_with_fingerprint(news.subject.tag):
            self.record_change(tag)

    # -- the background work --

    def _run(self) -> float:
        self.directory.first_sync.wait()  # until then, no peer seems to have another image

        changed = list(self._changed.items())
        self._changed.clear()
        for tag, is_confirmed in in_turns(changed):
            with suppress(StoreError):  # the image is gone
                self._compare_with_news(tag, is_confirmed=is_confirmed)

        for tag, planned in in_turns(list(self._planned.items())):
            if planned.due_at <= self.clock() and not self._broadcast_if_news(tag, planned):
                return _BUDGET_DELAY_S
        return max(0.0, min((planned.due_at for planned in self._planned.values()), default=inf) - self.clock())

    def _compare_with_news(self, tag: Key, *, is_confirmed: bool) -> None:
        """Set or delete the mark of this node's image, and plan a broadcast if that image is the more recent one."""
        image = self._store.resolve(tag)
        digest = image.target.digest
        age_s = self.confirmations.age_s(tag, image)
        confirmed_at = -inf if age_s is None else self.clock() - age_s

        latest, is_same_image = self._latest_news(tag, digest)
        for event in TagEvent.OUTDATED, TagEvent.SUPERSEDED:
            marked_at = self._marked_at(tag, digest, event)
            if latest is None or (marked_at is not None and latest.confirmed_at <= marked_at):
                continue
            if is_same_image:
                self._set_mark(tag, digest, event, None)
            elif latest.confirmed_at > confirmed_at:
                self._set_mark(tag, digest, event, latest.confirmed_at)
            else:
                # The sender has not heard of our confirmation, and its image has no mark.
                is_confirmed = True

        # A peer could test guesses of an excluded name against its fingerprint.
        if is_confirmed and age_s is not None and self.admission.exclusion_reason(tag, is_manifest=True) is None:
            manifest = self._store.contents.get(digest)
            stored_at = self._to_monotonic(manifest.committed_at) if manifest and manifest.committed_at else -inf
            news = self._own_news(tag, digest, confirmed_at)
            self._plan_broadcast(tag, _PlannedBroadcast(digest, news, stored_at), earliest_at=self.clock())

        if self.confirmations.is_superseded(tag, image):
            self.image_superseded.send(tag, digest)

    def _latest_news(self, tag: Key, digest: Digest) -> tuple[News | None, bool]:
        """Return the latest news that concerns this node's image for the tag, and whether it names that very image."""
        candidates = []
        if news := self._board.latest(Subject(tag.fingerprint, platform_id(ANY_PLATFORM))):
            candidates.append((news, news.image == digest.fingerprint))

        # An import says nothing about the images for other platforms, which may come from archives of their own.
        news = self._board.latest(Subject(tag.fingerprint, platform_id(own_platform())))
        if news and (config := self._store.config_for(digest, own_platform())):
            candidates.append((news, news.image == config.fingerprint))
        return max(candidates, key=lambda each: each[0].confirmed_at, default=(None, False))

    def _own_news(self, tag: Key, digest: Digest, confirmed_at: float) -> list[News]:
        images: dict[str, Digest | None] = {ANY_PLATFORM: digest}
        if self.confirmations.air_gaps.has(tag.registry):
            top = self._store.read_manifest(digest)
            listed = [each for each in (top.platforms if top else ()) if each and not each.endswith("/unknown")]
            platforms = list(dict.fromkeys([own_platform(), *listed]))[:_MAX_PLATFORMS]
            images = {platform: self._store.config_for(digest, platform) for platform in platforms}
        return [
            News(Subject(tag.fingerprint, platform_id(platform)), image.fingerprint, confirmed_at)
            for platform, image in images.items()
            if image is not None
        ]

    def _plan_broadcast(self, tag: Key, planned: _PlannedBroadcast, earliest_at: float) -> None:
        due_at = earliest_at + draw_delay_s(self.directory.cluster_size, self.rng)

        # Pulls that follow each other closely must not put the broadcast off for ever.
        if earlier := self._planned.get(tag):
            due_at = min(due_at, earlier.due_at)
        self._planned[tag] = planned._replace(due_at=due_at)

    def _broadcast_if_news(self, tag: Key, planned: _PlannedBroadcast) -> bool:
        """Send, drop or put off a broadcast that is due. Returns False if it has to wait for the gossip's budget."""
        marked_at = self._marked_at(tag, planned.digest, TagEvent.OUTDATED)
        agreeing = self.directory.peers_showing(tag, planned.digest)
        holders = Holders(
            differ=any(member.name not in agreeing for member in self.directory.candidates(tag.fingerprint)),
            alone_since=-inf if agreeing else planned.stored_at,
        )
        unsent = [news for news in planned.news if self._board.is_news(news, holders, marked_at)]

        now = self.clock()
        allowed_at = max((self._board.next_broadcast_at(news.subject) for news in unsent), default=now)
        if allowed_at <= now:
            for news in unsent:
                if not self.directory.try_broadcast(TOPIC, encode(news, self.access.disguise, now)):
                    return False
                self._record_news(news)

        del self._planned[tag]
        if allowed_at > now:
            self._plan_broadcast(tag, planned, earliest_at=allowed_at)
        return True

    # -- the mark, which the store keeps by the wall clock --

    def _marked_at(self, tag: Key, digest: Digest, event: TagEvent) -> float | None:
        marked_at = self.confirmations.settle_mark(tag, digest, event)
        return None if marked_at is None else self._to_monotonic(marked_at)

    def _to_monotonic(self, unix_time: float) -> float:
        return self.clock() - (self.confirmations.clock() - unix_time)

    def _set_mark(self, tag: Key, digest: Digest, event: TagEvent, at: float | None) -> None:
        wall_time = None if at is None else self.confirmations.clock() - (self.clock() - at)
        self.confirmations.record_time(event, tag, digest, wall_time)
