"""Shows a pod the registry's own error for a request that the first entry does not redirect at once.

The mirror declines such a request with a hint (`hints.py`), and remembers it until its content arrives. If containerd
repeats the request before that, it has failed at the registry. The first entry then redirects it.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from app.limited_dict import LimitedDict
from app.oci.entry import Entry
from app.oci.key import DOCTOR_REGISTRY, Digest, Tag, is_local
from app.pulls.table import Pulls
from app.source import Kind, Query
from app.upstream import hints
from app.upstream.health import FAILURE_TTL_S
from app.upstream.registries import Registries

#: For this long, a redirected request is redirected again. containerd repeats it when it has logged in at the registry.
_REDIRECT_TTL_S = 5.0
_MAX_REQUESTS = 1024


@dataclass(slots=True)
class _Declined:
    query: Query
    at: float
    is_redirected: bool = False


@dataclass(eq=False)
class Retries:
    """The requests that the second entry has left to the registry, and whose content has not arrived since."""

    registries: Registries
    pulls: Pulls
    clock: Callable[[], float]  # monotonic
    _declined: LimitedDict[tuple[Digest | Tag, bool], _Declined] = field(
        default_factory=lambda: LimitedDict(_MAX_REQUESTS), init=False
    )

    def record_decline(self, query: Query) -> None:
        if query.entry is Entry.SECOND:
            self._declined[_id(query)] = _Declined(query, self.clock())

    def record_arrival(self, digest: Digest) -> None:
        """Call this for each blob that the store gets."""
        for begins_pull in False, True:
            self._declined.pop((digest, begins_pull), None)

    def record_request(self, query: Query, search: Callable[[Query], bool]) -> None:
        """Record a request at the first entry. If it is a retry, and `search` finds no source, it gets redirected.

        Without the search, each node of a failed rollout would download its own copy. Anybody can send the request, so
        it causes only one search, and on behalf of the client that had the token.
        """
        known = self._find(query)
        if known is None or known.is_redirected or not self._may_redirect(query):
            return
        # While the download runs, the request is not containerd's. It must not disturb the pull, or learn of it.
        if not query.begins_pull and self.pulls.is_downloading(query.key):
            return
        del self._declined[_id(query)]
        client = replace(known.query.client, has_left=query.client.has_left)
        if self.clock() - known.at < FAILURE_TTL_S and not search(replace(query, client=client)):
            self._declined[_id(query)] = _Declined(query, self.clock(), is_redirected=True)

    def redirects(self, query: Query) -> bool:
        """Return whether the first entry sends this request to the registry."""
        if query.repeats_head:
            return can_redirect(query.key.registry)
        known = self._find(query)
        is_due = known is not None and known.is_redirected and self.clock() - known.at < _REDIRECT_TTL_S
        return is_due and self._may_redirect(query)

    def hint(self, query: Query) -> str | None:
        """Return where to redirect containerd in order to decline this request, or None for a 404."""
        key = query.key
        if query.containerd_major is None or key.registry == DOCTOR_REGISTRY:  # the doctor's image is in no registry
            return None
        is_download = query.is_download and isinstance(key.reference, Digest)
        if not (is_download or (query.begins_pull and query.containerd_major >= 2)):
            return None
        if query.entry.is_after_registry:
            return hints.NEXT_HOST_HINT
        if query.entry.redirects and self._may_redirect(query):
            return hints.NEXT_ATTEMPT_HINT
        if is_download:
            return hints.download_hint(key.registry, is_manifest=query.kind is Kind.MANIFEST)
        # Anybody can read the first entry's hint, so it tells only of a registry that hangs.
        may_tell = not query.entry.redirects or self.registries.hangs(key)
        return hints.resolve_hint(key.registry, self.registries.last_report(key) if may_tell else None)

    def _may_redirect(self, query: Query) -> bool:
        # A range may be the first of several chunks. containerd would ask the same host for the others, and fail.
        return can_redirect(query.key.registry) and not (query.has_range or self.registries.hangs(query.key))

    def _find(self, query: Query) -> _Declined | None:
        known = self._declined.get(_id(query))
        return known if known and known.query.key == query.key else None


def can_redirect(registry: str) -> bool:
    """Return whether a redirect can lead there. containerd has its own rules for TLS on localhost, which it loses."""
    return registry != DOCTOR_REGISTRY and not is_local(registry)


def _id(query: Query) -> tuple[Digest | Tag, bool]:
    """A pull by digest requests its manifest twice, by HEAD and by GET, and that is no retry."""
    return query.key.reference, query.begins_pull
