"""Lists the registries that this node uses, so that `rykte mirror add --watch` gives each its own hosts.toml.

The last entry must stand behind the registry, and the `_default` hosts.toml can't name one. So each registry needs a
file of its own. That command writes them, and reads our list from a directory that it shares with the mirror.

A registry is listed only after it has worked: this node has an image of it, or some node has the requested tag. An
operator who mends a failed first pull would otherwise find our file in the place where theirs belongs.

A tenant can invent any number of names, and with wildcard DNS even pull images from them. So the list has two parts,
which can't displace each other: the registries of the node's oldest images, and those that were used last.
"""

from dataclasses import dataclass
from pathlib import Path

import gevent
import structlog

from app.background import BackgroundTask, in_turns
from app.content.store import ContentStore
from app.hosts.exchange import MAX_LEARNED, is_learnable, load_registries, save_registries
from app.limited_dict import LimitedDict

log = structlog.get_logger()

#: This many of the list's `MAX_LEARNED` places are for the registries that were used last.
_MAX_RECENT = 32
#: Minimum time between two lists, each of which costs a run of the command. The kubelet retries a pull after 10 s.
_LIST_INTERVAL_S = 3.0
#: The file is compared with our list this often. It may have been deleted, or our last write may have failed.
_COMPARE_INTERVAL_S = 60.0


@dataclass(eq=False)
class UsedRegistries:
    """Writes the list to `exchange_dir`, if there is one."""

    store: ContentStore
    exchange_dir: Path | None

    def __post_init__(self) -> None:
        self._recent: LimitedDict[str, None] = LimitedDict(_MAX_RECENT)
        self._listed: set[str] = set()
        self._task = BackgroundTask("listing registries", self._write_list, retry_s=_LIST_INTERVAL_S)

    def start(self) -> None:
        if self.exchange_dir:
            self._task.start()

    def stop(self) -> None:
        self._task.stop()

    def record_use(self, registry: str) -> None:
        """Record a new image of this registry, or a request for one of its tags that some node has."""
        if is_learnable(registry):
            self._recent[registry] = None
            if registry not in self._listed:
                self._task.wake()

    def _write_list(self) -> float:
        """Write the list if it has a new registry, or if the file differs. Return the seconds until the next call."""
        assert self.exchange_dir is not None
        self.store.listed.wait()  # an incomplete list would remove the files from before a restart

        # A registry whose images are gone keeps its place until a new one needs a list, since its pods may come back.
        registries = self._listed
        if not registries or not registries.issuperset(self._recent):
            registries = {*self._registries_of_oldest_images(), *self._recent}
        if load_registries(self.exchange_dir) == sorted(registries):
            self._listed = registries
            return _COMPARE_INTERVAL_S

        try:
            save_registries(self.exchange_dir, sorted(registries))
            self._listed = registries
        except OSError as error:
            log.warning("new registries get no hosts.toml: let the mirror write to --exchange-dir", error=str(error))

        gevent.sleep(_LIST_INTERVAL_S)
        return _COMPARE_INTERVAL_S

    def _registries_of_oldest_images(self) -> list[str]:
        images = sorted(self.store.inventory.images(), key=lambda image: image.created_at)
        # `in_turns` lets other greenlets run during a long list.
        registries = dict.fromkeys(image.name.partition("/")[0] for image in in_turns(images))
        learnable = [registry for registry in registries if is_learnable(registry)]
        return learnable[: MAX_LEARNED - _MAX_RECENT]
