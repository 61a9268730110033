"""Remembers the declined attempts for stale tags, so that the cluster can resolve their retries. Pure.

For example, a registry responds 429, and two pods with the same secret pull a stale tag at 0 s and 1 s. Both are
declined, and both attempts are recorded. The kubelet retries them at 10 s and 11 s. Each retry finds an attempt that is
older than `MIN_RETRY_DELAY_S`, uses it up, and gets the cluster's image. A third pod at 12 s finds none, and is
declined.
"""

from typing import NamedTuple

from app.oci.key import Key


class _Attempt(NamedTuple):
    tag: Key
    secret_id: str
    declined_at: float


class StaleAttempts:
    """The attempts at one registry. Each counts for `ttl_s`, and the oldest is dropped beyond `max_attempts`."""

    def __init__(self, max_attempts: int, ttl_s: float) -> None:
        self._max_attempts = max_attempts
        self._ttl_s = ttl_s
        self._attempts: list[_Attempt] = []  # oldest first

    def __len__(self) -> int:
        return len(self._attempts)

    def record(self, tag: Key, secret_id: str, now: float) -> None:
        self._attempts.append(_Attempt(tag, secret_id, now))
        del self._attempts[: -self._max_attempts]

    def oldest_at(self, tag: Key, secret_id: str | None, now: float) -> float:
        """Return the time of the oldest attempt that still counts, or `now` if none does. None matches any secret."""
        for attempt in self._attempts:
            is_match = attempt.tag == tag and secret_id in (attempt.secret_id, None)
            if is_match and now - attempt.declined_at < self._ttl_s:
                return attempt.declined_at
        return now

    def use_oldest(self, tag: Key, secret_id: str, now: float) -> None:
        """Forget the oldest attempt that still counts, of which there must be one.

        So each attempt allows only one retry from the cluster. Otherwise a pod whose first secret gets a 404 would get
        the old image for ever, since the kubelet would never try its second secret.
        """
        self._attempts.remove(_Attempt(tag, secret_id, self.oldest_at(tag, secret_id, now)))

    def forget(self, tag: Key) -> None:
        """Forget the tag's attempts with all secrets, because the registry has given a digest for it."""
        self._attempts = [attempt for attempt in self._attempts if attempt.tag != tag]
