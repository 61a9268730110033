"""The rule of `--fallback-tags`: an earlier attempt has failed, and none has worked since. Pure.

containerd tells the mirror that one request has failed, not that the pull has. The kubelet tries a pod's secrets in
turn, and containerd repeats a request at the registry after the mirror has declined. So a single failure proves
nothing, and the tag falls back only if another one came at least `ANSWER_TIMEOUT_S` earlier.

A success is not reported. But a request that was redirected and has not come back may have worked, even if its pull
failed later, as in an image verifier. In doubt the registry resolves the tag.
"""

from dataclasses import dataclass, field
from math import inf

from app.limited_dict import LimitedDict
from app.oci.key import Key
from app.upstream.health import ANSWER_TIMEOUT_S, FAILURE_TTL_S

_MAX_TAGS = 1024
#: Maximum number of failures, and of redirects, that a tag remembers. A kubelet starts up to 35 pulls in five seconds.
_MAX_REQUESTS = 64


@dataclass(slots=True)
class _Attempts:
    #: The times of the failures, oldest first.
    failures: list[float] = field(default_factory=list)
    #: The redirected requests that have not come back: the time of each, by its connection. containerd repeats a
    #: request on the same connection after a 401 or 429, and opens a new one for each pull.
    redirects: LimitedDict[str, float] = field(default_factory=lambda: LimitedDict(_MAX_REQUESTS))
    #: The same for the requests that an entry with the token has declined before the registry. None is repeated.
    declines: list[float] = field(default_factory=list)


class FailedTags:
    """The recent failures of fallback tags. Times are those of a monotonic clock."""

    def __init__(self) -> None:
        self._tags: LimitedDict[Key, _Attempts] = LimitedDict(_MAX_TAGS)

    def redirected(self, tag: Key, connection: str, now: float) -> None:
        """Record a request of the first entry. It adds no tag, so that strangers can't evict one."""
        if tag in self._tags:
            self._tags[tag].redirects[connection] = now

    def declined(self, tag: Key, now: float) -> None:
        """Record that an entry before the registry has sent a request on to the next host. It counts as a redirect."""
        if tag in self._tags:
            self._tags[tag].declines = [*self._tags[tag].declines, now][-_MAX_REQUESTS:]

    def failed(self, tag: Key, now: float) -> None:
        """Record that a request has come back from the registry without a digest."""
        attempts = self._tags[tag] = self._tags.get(tag) or _Attempts()
        attempts.failures = [*attempts.failures, now][-_MAX_REQUESTS:]
        if attempts.redirects:
            attempts.redirects.popitem()
        del attempts.declines[-1:]

    def worked(self, tag: Key) -> None:
        """Record that the registry has given a digest."""
        self._tags.pop(tag, None)

    def used(self, tag: Key) -> None:
        """Record that the cluster has resolved the tag. That uses up this failure and the oldest one.

        So each failed attempt allows one retry. Otherwise a pod whose first secret is wrong would get the old image for
        ever, since the kubelet would never try the second one.
        """
        if tag in self._tags:
            self._tags[tag].failures = self._tags[tag].failures[1:-1]

    def is_due(self, tag: Key, at: float) -> bool:
        """Return whether the tag may fall back for a request that has failed at this time."""
        return self._failed_between(tag, self._last_redirect(tag, at), at)

    def may_become_due(self, tag: Key, at: float, now: float) -> bool:
        """Return whether `is_due` only waits for concurrent requests, which the registry may refuse in a moment."""
        is_recent = now - self._last_redirect(tag, at) < ANSWER_TIMEOUT_S
        return is_recent and self._failed_between(tag, self._last_redirect(tag, now - ANSWER_TIMEOUT_S), at)

    def _last_redirect(self, tag: Key, until: float) -> float:
        attempts = self._tags.get(tag)
        redirects = (*attempts.redirects.values(), *attempts.declines) if attempts else ()
        return max((each for each in redirects if each <= until), default=-inf)

    def _failed_between(self, tag: Key, since: float, at: float) -> bool:
        """Return whether an attempt has failed after the redirect at `since`, and before the attempt at `at`."""
        failures = self._tags[tag].failures if tag in self._tags else ()
        # A failure just after the redirect may belong to the same attempt. If a verifier rejects the registry's image,
        # the kubelet goes on to the pod's next secret.
        return any(
            max(since + ANSWER_TIMEOUT_S, at - FAILURE_TTL_S) < each <= at - ANSWER_TIMEOUT_S for each in failures
        )
