"""Lists the registries that this node uses, so that `rykte mirror add --watch` gives each its own hosts.toml.

A tenant can invent any number of names, and with wildcard DNS even pull images from them. So the list has two parts,
which can't displace each other: the registries of the node's oldest images, and those of the latest requests.
"""

from dataclasses import dataclass
from math import inf
from pathlib import Path

import gevent
import structlog

from app.background import BackgroundTask, in_turns
from app.content.store import ContentStore
from app.hosts.exchange import MAX_LEARNED, is_learnable, save_registries
from app.limited_dict import LimitedDict

log = structlog.get_logger()

#: The places for registries of requests. Those whose tag no node has are evicted first.
_MAX_REQUESTED = 32
#: Minimum time between two lists, each of which costs a run of the command. The kubelet retries a pull after 10 s.
_LIST_INTERVAL_S = 3.0


@dataclass(eq=False)
class UsedRegistries:
    """Writes the list to `exchange_dir`, if there is one."""

    store: ContentStore
    exchange_dir: Path | None

    def __post_init__(self) -> None:
        self._requested: LimitedDict[str, bool] = LimitedDict(_MAX_REQUESTED, need=int)
        self._listed: set[str] = set()
        self._task = BackgroundTask("listing registries", self._update, retry_s=_LIST_INTERVAL_S)

    def start(self) -> None:
        if self.exchange_dir:
            self._task.start()

    def stop(self) -> None:
        self._task.stop()

    def record_use(self, registry: str, *, has_holder: bool) -> None:
        """Record a request for a tag of this registry, or a new image of it."""
        if is_learnable(registry):
            self._requested[registry] = has_holder or self._requested.get(registry, False)
            if registry not in self._listed:
                self._task.wake()

    def _update(self) -> float:
        assert self.exchange_dir is not None
        self.store.listed.wait()  # an incomplete list would remove the files from before a restart
        images = sorted(self.store.inventory.images(), key=lambda image: image.created_at)
        of_images = dict.fromkeys(image.name.partition("/")[0] for image in in_turns(images))
        names = {*list(filter(is_learnable, of_images))[: MAX_LEARNED - _MAX_REQUESTED], *self._requested}
        try:
            save_registries(self.exchange_dir, sorted(names))
            self._listed = names
        except OSError as error:
            log.warning("new registries get no hosts.toml: let the mirror write to --exchange-dir", error=str(error))
        gevent.sleep(_LIST_INTERVAL_S)
        return inf
