"""Knows which registries are in an *air gap*. All that the mirror does differently there follows from this one fact.

A registry is in an air gap if its hosts.toml is known and valid, and no host but the mirror resolves its tags, as after
`rykte mirror add --no-upstream`. So a cache that resolves tags is a registry, and an unknown file is no air gap.

In an air gap, operators *import* images on some nodes, and nobody stands behind the mirror. So the imports decide
what a tag means (`app/names/builds.py`), and errors say what has to be imported (`app/registry/hints.py`).

So a mirror knows of an air gap only when `watch-hosts` has run, which is usually before the mirror is ready. Until
then, it prefers any pulled copy to an import.

A hosts.toml that is too large for our blocks stays as the operator wrote it, so `--no-upstream` makes no air gap there.
"""

from collections.abc import Callable
from math import inf

from app.hosts.routes import Routes
from app.signals import Signal

#: The files are read at most this often, since each request for a tag and each declined download asks.
_ROUTES_TTL_S = 1.0


class AirGaps:
    """Follows the node's hosts.toml files, which can change while the mirror runs. `clock` is monotonic."""

    def __init__(self, read_routes: Callable[[], Routes], clock: Callable[[], float]) -> None:
        self._read_routes = read_routes
        self._clock = clock
        self._routes = Routes()
        self._read_at = -inf
        #: Sent within a question, if the files then show an air gap that they did not show before.
        self.found: Signal[[]] = Signal()

    def has(self, registry: str) -> bool:
        """Return whether this registry is in an air gap."""
        return self._recent_routes().of(registry).is_air_gap

    def caches_of(self, registry: str) -> tuple[str, ...]:
        """Return the `host:port` of the hosts that containerd asks after the mirror. In an air gap, only by digest."""
        return self._recent_routes().of(registry).host_names

    def _recent_routes(self) -> Routes:
        if self._clock() - self._read_at >= _ROUTES_TTL_S:
            known = _air_gap_directories(self._routes)
            self._routes = self._read_routes()
            self._read_at = self._clock()
            if _air_gap_directories(self._routes) - known:
                self.found.send()
        return self._routes


def _air_gap_directories(routes: Routes) -> set[str]:
    return {directory for directory, route in routes.by_directory.items() if route.is_air_gap}
