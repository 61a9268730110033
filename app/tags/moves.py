"""Lets the cluster remember that a tag has moved, also when the nodes with its new image are gone.

Suppose that 100 nodes have `app:main` from Monday, and one has pulled Tuesday's image. If only that one knew of the
move, its restart would let an outage start Monday's image. So it broadcasts its confirmation (`news.py`), and the 100
*mark* their image with that time. If the tag moves back, the next broadcast deletes their marks.

A rollout can overload the registry, so that Tuesday's pull breaks off. The mirror therefore sends *early news* as soon
as that pull requests its manifest. It marks Monday's image too. But Tuesday's push may be broken, so Monday's image
counts as *superseded* only after the ordinary news that a node has stored the new one.

A mark never chooses an image. It only makes the cluster refuse one (`app/fetch/search/tag_comparison.py`).

The news has gaps, in which an outage can still give the old image:

- A move is announced within 2 s, and later if the gossip is busy or the tag moves more than four times a minute. Until
  then, only the puller knows of it. Nobody hears of it if that mirror crashes first.
- There is no early news if the pull may be that of another name (`DownloaderSearch.resolved_tag`).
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

import gevent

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
#: A stopping mirror sends the news of this many of its latest pulls. The gossip's goodbye has no time for more.
_MAX_LAST_BROADCASTS = 64
#: How long a stopping mirror may take to find out what it has to tell.
_LAST_COMPARISON_TIMEOUT_S = 0.5


class _PlannedBroadcast(NamedTuple):
    """A confirmation that may be news. It outlasts its image, which the kubelet may delete at once."""

    tag: Key
    digest: Digest
    news: list[News]  # one for each platform
    manifest_at: float  # when this node has got the image's manifest, or for early news has requested it
    is_early: bool = False
    due_at: float = 0.0

    @property
    def key(self) -> tuple[Key, bool]:
        """A later plan replaces an earlier one with the same key."""
        return self.tag, self.is_early


class _Comparison(NamedTuple):
    """What some news says about this node's image for a tag."""

    confirmed_at: float
    is_same_image: bool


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
        self._planned: LimitedDict[tuple[Key, bool], _PlannedBroadcast] = LimitedDict(MAX_IMAGE_NAMES)
        #: It marks this node's own image at once, and also if no peer needs a broadcast.
        self._own_early_news: LimitedDict[Key, News] = LimitedDict(MAX_IMAGE_NAMES)
        #: The keys of marks that this node has advertised, by their manifest.
        self._mark_keys: dict[Digest, set[int]] = {}
        self._task = BackgroundTask("tag moves", self._run, retry_s=_BUDGET_DELAY_S)

    def start(self) -> None:
        self._task.start()
        self.directory.first_sync.rawlink(lambda _event: self._task.wake())

    def stop(self) -> None:
        self._task.stop()

    def send_waiting_news(self) -> None:
        """Broadcast all news now, whatever its delay and the budget. Call this before the node leaves the gossip."""
        with gevent.Timeout(_LAST_COMPARISON_TIMEOUT_S, exception=False):
            self._compare_changed_tags()

        for planned in list(self._planned.values())[-_MAX_LAST_BROADCASTS:]:
            for news in self._unsent_news(planned):
                self.directory.broadcast(TOPIC, encode(news, self.access.disguise, self.clock()))
                self._record_news(news)
        self._planned.clear()

    # -- events. None of them blocks --

    def record_confirmation(self, tag: Key) -> None:
        """Call this when a pull from the registry, or an import, has set this node's image for the tag."""
        self._changed[tag] = True
        self._task.wake()

    def record_digest(self, tag: Key, digest: Digest, confirmed_at: float) -> None:
        """Call this when the registry has given a pull this digest for the tag, and the image is not stored yet."""
        # A pull that has waited for a download slot may bring an older digest than the last one did.
        known = self._own_early_news.get(tag)
        if known is not None and known.confirmed_at >= confirmed_at:
            return

        news = News(Subject.of_early_news(tag.fingerprint), digest.fingerprint, confirmed_at)
        self._own_early_news[tag] = news
        if self._may_name(tag):
            planned = _PlannedBroadcast(tag, digest, [news], manifest_at=confirmed_at, is_early=True)
            self._plan_broadcast(planned, earliest_at=self.clock())
        self.record_change(tag)

    def record_removal(self, digest: Digest) -> None:
        """Call this when the store has lost a blob."""
        for key in self._mark_keys.pop(digest, ()):
            self.directory.withdraw(key)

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
        self._compare_changed_tags()

        # Before the first filters have arrived, no peer seems to have another image.
        if not self.directory.first_sync.is_set():
            return inf

        for key in in_turns(list(self._planned)):
            planned = self._planned.get(key)
            if planned and planned.due_at <= self.clock() and not self._broadcast_if_news(planned):
                return _BUDGET_DELAY_S
        return max(0.0, min((planned.due_at for planned in self._planned.values()), default=inf) - self.clock())

    def _compare_changed_tags(self) -> None:
        for tag in in_turns(list(self._changed)):
            is_confirmed = self._changed.pop(tag, False)
            with suppress(StoreError):  # the image is gone
                self._compare_with_news(tag, is_confirmed=is_confirmed)

    def _compare_with_news(self, tag: Key, *, is_confirmed: bool) -> None:
        """Set or delete the mark of this node's image, and plan a broadcast if that image is the more recent one."""
        image = self._store.resolve(tag)
        digest = image.target.digest
        age_s = self.confirmations.age_s(tag, image)
        confirmed_at = -inf if age_s is None else self.clock() - age_s

        ordinary = self._compare_with_ordinary_news(tag, digest)
        early = self._compare_with_early_news(tag, digest)
        for event, comparisons in (TagEvent.OUTDATED, ordinary + early), (TagEvent.SUPERSEDED, ordinary):
            latest = max(comparisons, default=None)
            marked_at = self._marked_at(tag, digest, event)
            if latest is None or (marked_at is not None and latest.confirmed_at <= marked_at):
                continue
            if latest.is_same_image:
                self._set_mark(tag, digest, event, None)
            elif latest.confirmed_at > confirmed_at:
                self._set_mark(tag, digest, event, latest.confirmed_at)
            else:
                # The sender has not heard of our confirmation, and its image has no mark.
                is_confirmed = True
        self._advertise_mark(tag, digest)

        if is_confirmed and age_s is not None and self._may_name(tag):
            manifest = self._store.contents.get(digest)
            stored_at = self._to_monotonic(manifest.committed_at) if manifest and manifest.committed_at else -inf
            news = self._own_news(tag, digest, confirmed_at)
            self._plan_broadcast(_PlannedBroadcast(tag, digest, news, manifest_at=stored_at), earliest_at=self.clock())

        if self.confirmations.is_superseded(tag, image):
            self.image_superseded.send(tag, digest)

    def _may_name(self, tag: Key) -> bool:
        """Return whether the peers may see the tag's fingerprints. They could test guesses of an excluded name."""
        return self.admission.exclusion_reason(tag, is_manifest=True) is None

    def _compare_with_ordinary_news(self, tag: Key, digest: Digest) -> list[_Comparison]:
        comparisons = []
        if news := self._board.latest(Subject(tag.fingerprint, platform_id(ANY_PLATFORM))):
            comparisons.append(_Comparison(news.confirmed_at, is_same_image=news.image == digest.fingerprint))

        # An import says nothing about the images for other platforms, which may come from archives of their own.
        news = self._board.latest(Subject(tag.fingerprint, platform_id(own_platform())))
        if news and (config := self._store.config_for(digest, own_platform())):
            comparisons.append(_Comparison(news.confirmed_at, is_same_image=news.image == config.fingerprint))
        return comparisons

    def _compare_with_early_news(self, tag: Key, digest: Digest) -> list[_Comparison]:
        """Return only those against the image. Early news deletes no mark, so a mistake in it gives no old image."""
        early = self._board.latest(Subject.of_early_news(tag.fingerprint)), self._own_early_news.get(tag)
        against = (news for news in early if news and news.image != digest.fingerprint)
        return [_Comparison(news.confirmed_at, is_same_image=False) for news in against]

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

    def _plan_broadcast(self, planned: _PlannedBroadcast, earliest_at: float) -> None:
        due_at = earliest_at + draw_delay_s(self.directory.cluster_size, self.rng)

        # Pulls that follow each other closely must not put the broadcast off for ever.
        if earlier := self._planned.get(planned.key):
            due_at = min(due_at, earlier.due_at)
        self._planned[planned.key] = planned._replace(due_at=due_at)

    def _broadcast_if_news(self, planned: _PlannedBroadcast) -> bool:
        """Send, drop or put off a broadcast that is due. Returns False if it has to wait for the gossip's budget."""
        unsent = self._unsent_news(planned)

        now = self.clock()
        allowed_at = max((self._board.next_broadcast_at(news.subject) for news in unsent), default=now)
        if allowed_at <= now:
            for news in unsent:
                if not self.directory.try_broadcast(TOPIC, encode(news, self.access.disguise, now)):
                    return False
                self._record_news(news)

        del self._planned[planned.key]
        if allowed_at > now:
            self._plan_broadcast(planned, earliest_at=allowed_at)
        return True

    def _unsent_news(self, planned: _PlannedBroadcast) -> list[News]:
        """Return the part of a plan that is still news to the peers."""
        tag = planned.tag
        agreeing = self.directory.peers_showing(tag, planned.digest)
        have_other_image = any(member.name not in agreeing for member in self.directory.candidates(tag.fingerprint))
        with_mark = self.directory.candidates(tag.mark_fingerprint(planned.digest))
        holders = Holders(
            differ=have_other_image or not self.directory.first_sync.is_set(),
            alone_since=-inf if agreeing else planned.manifest_at,
            have_mark=any(member.name in agreeing for member in with_mark),
        )
        marked_at = self._marked_at(tag, planned.digest, TagEvent.OUTDATED)
        return [news for news in planned.news if self._board.is_news(news, holders, marked_at)]

    # -- the mark, which the store keeps by the wall clock --

    def _marked_at(self, tag: Key, digest: Digest, event: TagEvent) -> float | None:
        marked_at = self.confirmations.settle_mark(tag, digest, event)
        return None if marked_at is None else self._to_monotonic(marked_at)

    def _advertise_mark(self, tag: Key, digest: Digest) -> None:
        """Show in the filter whether the image has a mark, so that the next node to confirm it tells us."""
        # The key stays when the tag moves on, until the manifest goes. A withdrawal rebuilds the filter, so in each
        # rollout, every node would fetch the filters of all others.
        key = tag.mark_fingerprint(digest)
        if self._marked_at(tag, digest, TagEvent.OUTDATED) is not None and self._may_name(tag):
            self._mark_keys.setdefault(digest, set()).add(key)
            # All holders get their mark at the same moment. If they are many, the key is left to anti-entropy.
            self.directory.announce(key, popularity_key=tag.fingerprint)
        else:
            self.directory.withdraw(key)

    def _to_monotonic(self, unix_time: float) -> float:
        return self.clock() - (self.confirmations.clock() - unix_time)

    def _set_mark(self, tag: Key, digest: Digest, event: TagEvent, at: float | None) -> None:
        wall_time = None if at is None else self.confirmations.clock() - (self.clock() - at)
        self.confirmations.record_time(event, tag, digest, wall_time)
