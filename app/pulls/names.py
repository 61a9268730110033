"""Finds the name of each pull.

Downloads name only a repository and a digest. The tag is in a pull's `ResolveRequest`, and in
the event of its image. The request gives a guess while the pull runs, and the event decides.
"""

from collections.abc import Callable
from dataclasses import dataclass

from app.limited_dict import LimitedDict
from app.oci.key import Key, Tag
from app.pulls.leases import Leases
from app.pulls.record import Pull
from app.pulls.resolve import ResolveRequest
from app.pulls.settings import RESOLVE_TIMEOUT_S
from app.source import Query

#: Maximum number of names whose latest request is kept.
_MAX_REQUESTS = 1024


@dataclass(eq=False)
class PullNames:
    """The resolve requests whose images containerd has not stored yet."""

    leases: Leases
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        #: The latest request of each name. Those without a living lease are evicted first.
        self._requests: LimitedDict[Key, ResolveRequest] = LimitedDict(_MAX_REQUESTS, _has_living_lease)

    def record_request(self, query: Query) -> None:
        """Record a request for a manifest, if it resolves a name. May block; see `Leases.attach_leases`."""
        if query.begins_pull or isinstance(query.key.reference, Tag):
            request = ResolveRequest(query.key, self.clock())
            self._requests[query.key] = self.leases.attach_leases(request) if query.begins_pull else request

    def latest_request(self, name: Key) -> ResolveRequest:
        """Return the latest resolve request for this name, or a new one if none is known."""
        return self._requests.get(name) or ResolveRequest(name, self.clock())

    def pop_request(self, name: Key, stored_at: float) -> ResolveRequest | None:
        """Remove and return the request that has led to an image, which containerd has stored at this time."""
        return self._requests.pop(name) if name in self._requests and self._requests[name].at <= stored_at else None

    def confirm(self, pull: Pull, name: Key, request: ResolveRequest | None) -> None:
        """Give a pull the name of its image's event. `request` is the result of `pop_request`."""
        # The CRI plugin also names each image by its digest. If the tag has moved again at once, only that is seen.
        if request or isinstance(name.reference, Tag) or pull.name == pull.key.image_name:
            _take_name(pull, request or ResolveRequest(name, pull.began_at))

    def guess(self, pull: Pull) -> None:
        """Give a running pull the name that containerd has resolved for it, if only one request fits.

        A request fits if it names the pull's index or manifest, or its lease lists that. Failing that, any tag of the
        repository fits that has not led to a download yet.
        """
        now = self.clock()
        top = pull.index or pull.manifest
        repository = pull.key.repository_name
        # A later pull of the same tag replaces a request in `_requests`, but not on its lease.
        known = (*self._requests.values(), *self.leases.requests_listing(top))
        # Leave out later requests before choosing one per name. Otherwise a second pod's request would hide the pull's
        # own, and another tag of the repository would seem to be the only one that fits.
        earlier = (each for each in known if each.key.repository_name == repository and each.at <= pull.began_at)
        requests = {each.key: each for each in earlier}.values()
        own = [each for each in requests if top and (each.key.reference == top or each.lists(top))]
        if not own:
            own = [each for each in requests if isinstance(each.key.reference, Tag) and _awaits_record(each, now)]
        if len(own) == 1:
            _take_name(pull, own[0])


def _take_name(pull: Pull, request: ResolveRequest) -> None:
    request.has_digest = True
    # Leave a pull unchanged if it has this name already. `request` may be a second pod's request for the same name,
    # and would overwrite the times of the first pod.
    if pull.name != request.key.image_name:
        pull.name = request.key.image_name
        pull.resolve_s = max(0.0, pull.began_at - request.at)
        pull.resolution = request.resolution


def _awaits_record(request: ResolveRequest, now: float) -> bool:
    """Return whether this request has not led to a download yet, so it may own its repository's next manifest."""
    if request.has_digest:
        return False
    if request.leases:
        return any(lease.is_alive and not lease.digests for lease in request.leases)
    return now - request.at < RESOLVE_TIMEOUT_S


def _has_living_lease(request: ResolveRequest) -> bool:
    return any(lease.is_alive for lease in request.leases)
