"""Follows the pulls that outlast their attempt, so that a confirmation never looks later than it was.

The mirror sees attempts and stored images, but not which attempt has stored an image. A tenant can delay a pull until
the tag has moved, and end it during another attempt. So an image is dated by the earliest running pull that can have
brought it. containerd's leases show these pulls. An entry lasts as long as its lease, so no other pull pushes it out.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from math import inf

from app.content.store import ContentStore
from app.content.values import Image, StoreError
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.upstream.health import ANSWER_TIMEOUT_S, RESOLVE_TIMEOUT_S

POLL_INTERVAL_S = 2.0
#: A pull is kept for this long after its end, since the event of its image can be late.
_ENDED_TTL_S = 60.0
#: Maximum number of attempts within `ANSWER_TIMEOUT_S` and one poll. A kubelet makes five a second.
_MAX_ATTEMPTS = 1024


@dataclass(slots=True)
class _Pull:
    seen_at: float
    attempts: dict[Key, float] = field(default_factory=dict)  # those that may be its own, with their times
    leased: set[Digest] = field(default_factory=set)  # its first parts, which include the top manifest
    awaited: set[Digest] = field(default_factory=set)  # until it has any: the manifests that others have locked
    ended_by: float = inf


class SlowPulls:
    """See the module's description. `clock` is the wall clock, like containerd's. Call `poll` regularly."""

    def __init__(self, store: ContentStore, clock: Callable[[], float]) -> None:
        self._store = store
        self._clock = clock
        self._attempts: LimitedDict[tuple[Key, float], None] = LimitedDict(_MAX_ATTEMPTS)
        self._pulls: dict[str, _Pull] = {}  # by their leases

    def attempted(self, tag: Key) -> None:
        """Record that a pull of this tag begins."""
        self._attempts[tag, self._clock()] = None

    def began_at(self, tag: Key, image: Image) -> float:
        """Return when the earliest slow pull began that can have stored this record. Infinite if there is none."""
        running = (it for it in self._pulls.values() if it.attempts.get(tag, inf) <= image.updated_at <= it.ended_by)
        return min(
            (it.attempts[tag] for it in running if image.target.digest in (it.leased or it.awaited)), default=inf
        )

    def poll(self) -> float:
        """Ask containerd, if a pull may be running. Return the seconds until the next call."""
        if self._attempts or self._pulls:
            with suppress(StoreError):  # the store reports that containerd does not answer
                leases = self._store.leases()
                self._match_attempts(leases)
                self._follow(leases)
        return POLL_INTERVAL_S

    def _match_attempts(self, leases: Mapping[str, float]) -> None:
        now = self._clock()
        for tag, at in list(self._attempts):
            if abs(now - at) >= ANSWER_TIMEOUT_S:  # the clock may be set back
                del self._attempts[tag, at]
                for lease, created_at in leases.items():
                    if 0 <= at - created_at < ANSWER_TIMEOUT_S:
                        self._pulls.setdefault(lease, _Pull(now)).attempts.setdefault(tag, at)

    def _follow(self, leases: Mapping[str, float]) -> None:
        now, locked = self._clock(), cache(self._store.locked_manifests)
        for lease, pull in list(self._pulls.items()):
            if lease not in leases:
                pull.ended_by = min(pull.ended_by, now)
                if now - pull.ended_by > _ENDED_TTL_S:
                    del self._pulls[lease]
            elif not pull.leased:
                with suppress(StoreError):  # one lease must not hide the others
                    pull.leased = self._store.leased(lease)
                    # Later downloads don't count. Otherwise any pull that hangs would make a new image look old.
                    if not pull.leased and now - pull.seen_at < RESOLVE_TIMEOUT_S:
                        pull.awaited |= locked()
