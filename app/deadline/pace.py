"""Tells a herd whether its root is too slow, and how long to wait for a root that restarts. Pure.

All nodes of a herd depend on the root's download from the registry, so `app/herd` replaces a root that is slow. That
has nothing to do with a pull's own fallback, but it takes the expected rate, which only this package knows.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf

from app.deadline import settings
from app.limits import DOWNLOAD_SLOTS, PIECE_BYTES
from app.pulls.record import Origin, Pull


@dataclass(slots=True)
class RegistryPace:
    """How much time a pull has lost at the registry, against a download at `MIN_DOWNLOAD_SHARE` of the expected rate.

    For example, 10 MB/s are expected, and a quarter of that is the minimum. A pull that gets 1 MB/s then loses 0.6 s in
    each second. If it has 50 MB, it may lose 3.5 s, and so it is slow after 6 s.
    """

    pull: Pull
    #: We count seconds, because the expected rate can be much too high for a moment. Counted in bytes, that moment
    #: would leave a huge deficit, and a healthy root would be replaced.
    _lost_s: float = 0.0

    def record_download(self, seconds: float, new_bytes: Mapping[Pull, int], expected_rate: float) -> None:
        """Record a time in which the pull waited only for the registry. `new_bytes` is what each running pull got."""
        # The bytes of all pulls from registries count together. This pull may only be waiting for the download slots
        # of another, and that must not make a healthy root look slow.
        registry_bytes = sum(size for pull, size in new_bytes.items() if not pull.waiting_requests)
        earned_s = registry_bytes / _minimum_speed(expected_rate)

        # Bytes from peers say nothing about the connection to the registry. But each pull from peers takes a share of
        # the link, so less is expected of the registry meanwhile.
        pulls_from_peers = sum(1 for pull in new_bytes if pull.waiting_requests)
        link_share = 1 / (1 + pulls_from_peers)

        # A fast download makes up for earlier losses, but saves nothing for later ones.
        self._lost_s = max(0.0, self._lost_s + seconds * link_share - earned_s)

    def is_slow(self, expected_rate: float) -> bool:
        """Return whether the pull has lost so much time that another node should be the root."""
        work_s = (self.pull.received + self.pull.missing) / expected_rate
        # Each download slot may have received a piece that its file does not show yet. Without an allowance for that,
        # a healthy download would look slow.
        unwritten_s = DOWNLOAD_SLOTS * PIECE_BYTES / _minimum_speed(expected_rate)
        return self._lost_s > settings.MAX_LOST_S + settings.MAX_LOST_SHARE * work_s + unwritten_s


def _minimum_speed(expected_rate: float) -> float:
    return settings.MIN_DOWNLOAD_SHARE * expected_rate


def awaits_registry_bytes(pull: Pull) -> bool:
    """Return whether a part that comes from the registry still lacks bytes.

    A layer with all its bytes does not count, since it can wait long for fsync on a slow disk. The root would then be
    replaced, and the next one would download a second copy for nothing.
    Case: `test_a_root_keeps_its_child_during_a_long_fsync`.
    """
    return any(part.origin is Origin.REGISTRY and part.missing for _, part in pull.open_parts())


def root_wait_budget_s(pull: Pull, expected_rate: float, max_slowdown: float, *, is_rate_measured: bool) -> float:
    """Return how long the pull can afford to wait for a root whose mirror is restarting."""
    # Spend no time on a guessed rate, as when a root dies before its first report. If the new root then measured a
    # higher one, all pulls would be late at once. Case: `test_a_lost_root_costs_at_most_one_more_copy`.
    if not is_rate_measured and max_slowdown < inf:
        return 0.0

    rest_from_registry_s = pull.missing / expected_rate
    allowed_share = min(1, max_slowdown - 1) / 2  # a half, or less if --max-slowdown is below 2
    return allowed_share * rest_from_registry_s
