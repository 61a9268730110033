"""Decides whether a pull has failed whose name the cluster has refused. Pure.

A refusal does not end a pull, since containerd goes on to its next host. That may be the registry, which has just
returned, or the mirror's next entry, which may find the holders in agreement by then. So the rule of `ends.py` applies
here too: the pull has failed if its lease ends without an image. Until then, its record waits here, and no view has it.

If the mirror sees no lease for the request, as for another client than containerd, the refusal counts at once.
"""

from app.limited_dict import LimitedDict
from app.pulls.record import Pull
from app.pulls.resolve import ResolveRequest
from app.pulls.settings import ABANDONED_TIMEOUT_S, MAX_RUNNING_PULLS


class Refusals:
    """The refused pulls whose result is still open. If there are too many, the oldest is never listed."""

    def __init__(self) -> None:
        self._open: LimitedDict[ResolveRequest, Pull] = LimitedDict(MAX_RUNNING_PULLS)

    @property
    def is_any_open(self) -> bool:
        return bool(self._open)

    def add(self, request: ResolveRequest, pull: Pull) -> None:
        """Keep the record that becomes the request's pull if that fails."""
        self._open[request] = pull

    def take_failed(self, now: float) -> list[Pull]:
        """Remove the pulls whose result is known now, and return those that have failed at their refusal."""
        failed = []
        for request in list(self._open):
            # With its digest, a pull goes on like any other, and gets its own record if it downloads something.
            if request.has_digest:
                del self._open[request]
            elif not _may_be_running(request, now):
                failed.append(self._open.pop(request))
        return failed


def _may_be_running(request: ResolveRequest, now: float) -> bool:
    if now - request.at > ABANDONED_TIMEOUT_S:
        return False

    # A pull that has begun at the same moment is a candidate too, and may download for minutes.
    own_repository = request.key.repository_name
    return any(lease.is_alive and lease.repository_name in ("", own_repository) for lease in request.leases)
