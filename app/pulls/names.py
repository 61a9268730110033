"""Finds the name of each pull.

Downloads name only a repository and a digest. The tag is in a pull's *start* (`PullStart`), its first request, and in
the event of its image. The start gives a guess while the pull runs, and the event decides.
"""

from collections.abc import Callable
from dataclasses import dataclass

from app.limited_dict import LimitedDict
from app.oci.key import Key, Tag
from app.pulls.leases import Leases
from app.pulls.record import Pull
from app.pulls.settings import RESOLVE_TIMEOUT_S
from app.pulls.start import PullStart
from app.source import Query

#: Maximum number of names whose latest start is kept.
_MAX_STARTS = 1024


@dataclass(eq=False)
class PullNames:
    """The starts whose images containerd has not stored yet."""

    leases: Leases
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        #: The latest start of each name. A start needs no token, so those without a living lease are evicted first.
        self._starts: LimitedDict[Key, PullStart] = LimitedDict(_MAX_STARTS, _has_living_lease)

    def record_request(self, query: Query) -> None:
        """Record a request for a manifest, if it is a start. May block; see `Leases.attach_leases`."""
        if query.begins_pull or isinstance(query.key.reference, Tag):
            start = PullStart(query.key, self.clock())
            self._starts[query.key] = self.leases.attach_leases(start) if query.begins_pull else start

    def start_of(self, name: Key) -> PullStart:
        """Return the latest start of a pull with this name, or a new one if none is known."""
        return self._starts.get(name) or PullStart(name, self.clock())

    def has_begun_since(self, content: Key, at: float) -> bool:
        """Return whether a pull of this content's repository has begun after this time, and may still be running."""
        starts = (each for each in self._starts.values() if each.key.repository_name == content.repository_name)
        return any(lease.is_alive and lease.created_at > at for each in starts for lease in each.leases)

    def pop_start(self, name: Key, stored_at: float) -> PullStart | None:
        """Remove and return the start that has led to an image, which containerd has stored at this time."""
        return self._starts.pop(name) if name in self._starts and self._starts[name].at <= stored_at else None

    def confirm(self, pull: Pull, name: Key, start: PullStart | None) -> None:
        """Give a pull the name of its image's event. `start` is the result of `pop_start`."""
        # The CRI plugin also names each image by its digest. If the tag has moved again at once, only that is seen.
        if start or isinstance(name.reference, Tag) or pull.name == pull.key.image_name:
            _take_name(pull, start or PullStart(name, pull.began_at))

    def guess(self, pull: Pull) -> None:
        """Give a running pull the name that containerd has resolved for it, if only one start fits.

        A start fits if it names the pull's index or manifest, or its lease lists that. Failing that, any tag of the
        repository fits that has not led to a download yet.
        """
        now = self.clock()
        top = pull.index or pull.manifest
        repository = pull.key.repository_name
        # A later pull of the same tag replaces a start in `_starts`, but not on its lease.
        known = (*self._starts.values(), *self.leases.starts_listing(top))
        # Leave out later starts before choosing one per name. Otherwise a second pod's start would hide the pull's own,
        # and another tag of the repository would seem to be the only one that fits.
        earlier = (each for each in known if each.key.repository_name == repository and each.at <= pull.began_at)
        starts = {each.key: each for each in earlier}.values()
        own = [each for each in starts if top and (each.key.reference == top or each.lists(top))]
        if not own:
            own = [each for each in starts if isinstance(each.key.reference, Tag) and _awaits_record(each, now)]
        if len(own) == 1:
            _take_name(pull, own[0])


def _take_name(pull: Pull, start: PullStart) -> None:
    start.has_digest = True
    # Leave a pull unchanged if it has this name already. `start` may be a second pod's request for the same name,
    # and would overwrite the times of the first pod.
    if pull.name != start.key.image_name:
        pull.name = start.key.image_name
        pull.resolve_s = max(0.0, pull.began_at - start.at)
        pull.resolution = start.resolution


def _awaits_record(start: PullStart, now: float) -> bool:
    """Return whether this start has not led to a download yet, so it may own its repository's next manifest."""
    if start.has_digest:
        return False
    if start.leases:
        return any(lease.is_alive and not lease.digests for lease in start.leases)
    return now - start.at < RESOLVE_TIMEOUT_S


def _has_living_lease(start: PullStart) -> bool:
    return any(lease.is_alive for lease in start.leases)
