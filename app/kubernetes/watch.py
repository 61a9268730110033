"""Lists and watches the objects of one kind."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import structlog

from app.kubernetes.api import ASYNC_CLIENT_ERRORS, KubernetesApi, KubernetesError, http_status_of, summary_of
from app.kubernetes.taints import Document

log = structlog.get_logger()

#: Objects in one page of a list. A Node takes up to 50 kB, and only one page is in memory at a time.
_PAGE_SIZE = 100
_MIN_RELIST_S = 1.0
_MAX_RELIST_S = 15.0


@dataclass
class ObjectWatch:
    """Reports all objects of one kind, and then each change. `scope` has the namespace and the selectors, if any."""

    api: KubernetesApi
    kind: Any
    scope: dict[str, Any]
    renew_s: float
    changed: Callable[[Document, float], None]
    deleted: Callable[[str], None]
    wake: asyncio.Event
    #: Set when the first list has ended, or failed.
    tried: asyncio.Event = field(default_factory=asyncio.Event)
    #: Set when the first list has succeeded.
    listed: asyncio.Event = field(default_factory=asyncio.Event)
    _names: set[str] = field(default_factory=set)
    _watched_at: float = field(default_factory=time.monotonic)

    async def run(self, timeout_s: float) -> None:
        """Raises `KubernetesError` with the latest reason if there has been no watch for `timeout_s`."""
        pause_s = _MIN_RELIST_S
        while True:
            try:
                version = await self._list()
                while True:
                    version = await self._watch(version)
                    pause_s = _MIN_RELIST_S
            except ASYNC_CLIENT_ERRORS as error:
                if (blind_s := time.monotonic() - self._watched_at) >= timeout_s:
                    problem = f"no watch of {self.kind.__name__}s at {self.api.server} for {blind_s:.0f} s"
                    raise KubernetesError(f"{problem}: {summary_of(error)}") from error
                if http_status_of(error) != 410:  # the version is too old, which is normal
                    log.warning("can't watch the cluster", kind=self.kind.__name__, reason=summary_of(error))
            self.tried.set()
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _MAX_RELIST_S)

    async def _list(self) -> str:
        """Report all objects, and those that have vanished. Return the list's resource version."""
        missing = set(self._names)
        async with self.api.async_client() as client:
            listing = client.list(self.kind, chunk_size=_PAGE_SIZE, **self.scope)
            async for each in listing:
                missing.discard(each.metadata.name)
                self._report(each)
        for name in missing:
            self._forget(name)
        self.tried.set()
        self.listed.set()
        log.info("watching the cluster", kind=self.kind.__name__, objects=len(self._names))
        return listing.resourceVersion

    async def _watch(self, version: str) -> str:
        """Report the changes after this resource version for `renew_s`. Return the last version."""
        accepted = asyncio.Event()
        try:
            async with self.api.async_client(accepted.set) as client, asyncio.timeout(self.renew_s):
                async for change, each in client.watch(self.kind, resource_version=version, **self.scope):
                    version = each.metadata.resourceVersion
                    if change == "DELETED":
                        self._forget(each.metadata.name)
                    else:
                        self._report(each)
        except TimeoutError as error:
            if not accepted.is_set():
                raise KubernetesError(f"the API server did not respond in {self.renew_s:g} s") from error
        finally:
            if accepted.is_set():
                self._watched_at = time.monotonic()
        return version

    def _report(self, found: Any) -> None:
        self._names.add(found.metadata.name)
        self.changed(found.to_dict(), time.time())
        self.wake.set()

    def _forget(self, name: str) -> None:
        self._names.discard(name)
        self.deleted(name)
