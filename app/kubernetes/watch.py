"""Follows all Kubernetes objects of one kind, by the API server's usual pattern of *list and watch*.

A list returns the present objects and a *resource version*. A watch is a long request that reports each change after
such a version. When a watch fails, changes may be lost, so we list again, and find the deleted objects by comparison.

Two faults would go unnoticed without more care. A dead connection looks like a quiet cluster, so we renew each watch
regularly. And a process that retries for ever looks healthy, so we give up if no watch has worked for too long.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

import structlog

from app.kubernetes.api import KubernetesApi, KubernetesError
from app.kubernetes.async_api import ASYNC_CLIENT_ERRORS, async_client, http_status_of, summary_of
from app.kubernetes.taints import Document

log = structlog.get_logger()

#: Objects in one page of a list. A Node takes up to 50 kB, and only one page is in memory at a time.
_PAGE_SIZE = 100
#: The pause between a failure and the next list. It doubles with each failure, until a watch runs to its end.
_MIN_RELIST_DELAY_S = 1.0
_MAX_RELIST_DELAY_S = 15.0


@dataclass
class ObjectWatch:
    """Reports all objects of one kind, and then each change."""

    api: KubernetesApi
    #: One of lightkube's typed classes, such as `Node`.
    object_class: Any
    #: lightkube's arguments that select the objects: `namespace`, `labels` and `fields`. Empty for all objects.
    filters: dict[str, Any]
    #: How long one watch runs before we replace it.
    renew_interval_s: float
    #: Gets each new or changed object. After each list, it also gets the unchanged ones again.
    on_update: Callable[[Document], None]
    #: Gets the name of each object that is gone.
    on_delete: Callable[[str], None]
    #: We set this after each call of `on_update`, to wake whoever acts on the objects and then clears it.
    updated: asyncio.Event

    #: Set once a list has succeeded or failed, for a caller that can also work without the objects.
    list_attempted: asyncio.Event = field(default_factory=asyncio.Event, init=False)
    #: Set once a list has succeeded, for a readiness probe.
    list_succeeded: asyncio.Event = field(default_factory=asyncio.Event, init=False)
    _known_names: set[str] = field(default_factory=set, init=False)
    #: The end of the last watch that worked. Before the first, when we were created.
    _last_watched_at: float = field(default_factory=time.monotonic, init=False)

    async def run(self, *, give_up_after_s: float) -> None:
        """Run until cancelled. Once no watch has worked for `give_up_after_s`, a failure raises `KubernetesError`."""
        delay_s = _MIN_RELIST_DELAY_S
        while True:
            try:
                version = await self._list_objects()
                while True:
                    version = await self._watch_changes(version)
                    delay_s = _MIN_RELIST_DELAY_S
            except ASYNC_CLIENT_ERRORS as error:
                self._log_or_give_up(error, give_up_after_s)
                self.list_attempted.set()  # it may be the first list that has failed

            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, _MAX_RELIST_DELAY_S)

    def _log_or_give_up(self, error: Exception, give_up_after_s: float) -> None:
        # Only a watch counts as success here. A Role may allow lists and forbid watches.
        unwatched_s = time.monotonic() - self._last_watched_at
        if unwatched_s >= give_up_after_s:
            problem = f"no watch of {self.object_class.__name__}s at {self.api.server} for {unwatched_s:.0f} s"
            raise KubernetesError(f"{problem}: {summary_of(error)}") from error

        # The API server forgets old resource versions, and then responds with "Gone". That is normal.
        if http_status_of(error) != HTTPStatus.GONE:
            log.warning("can't watch the cluster", kind=self.object_class.__name__, reason=summary_of(error))

    async def _list_objects(self) -> str:
        """Report all objects, and those that have vanished. Return the list's resource version."""
        vanished_names = set(self._known_names)
        async with async_client(self.api) as client:
            listing = client.list(self.object_class, chunk_size=_PAGE_SIZE, **self.filters)
            async for listed_object in listing:
                vanished_names.discard(listed_object.metadata.name)
                self._report_update(listed_object)
        for name in vanished_names:
            self._report_deletion(name)

        self.list_attempted.set()
        self.list_succeeded.set()
        log.info("watching the cluster", kind=self.object_class.__name__, objects=len(self._known_names))
        return listing.resourceVersion

    async def _watch_changes(self, version: str) -> str:
        """Report the changes after this resource version for `renew_interval_s`. Return the last version."""
        # lightkube's watch never returns, so we end it by a timeout. It has worked if the API server has accepted it,
        # by sending the headers of a successful response.
        accepted = asyncio.Event()
        try:
            async with (
                async_client(self.api, on_success=accepted.set) as client,
                asyncio.timeout(self.renew_interval_s),
            ):
                async for change, changed_object in client.watch(
                    self.object_class, resource_version=version, **self.filters
                ):
                    version = changed_object.metadata.resourceVersion
                    if change == "DELETED":
                        self._report_deletion(changed_object.metadata.name)
                    else:
                        self._report_update(changed_object)
        except TimeoutError as error:
            if not accepted.is_set():
                raise KubernetesError(f"the API server did not respond in {self.renew_interval_s:g} s") from error
        finally:
            if accepted.is_set():  # even if it has ended in an error
                self._last_watched_at = time.monotonic()
        return version

    def _report_update(self, kubernetes_object: Any) -> None:
        self._known_names.add(kubernetes_object.metadata.name)
        self.on_update(kubernetes_object.to_dict())
        self.updated.set()

    def _report_deletion(self, name: str) -> None:
        self._known_names.discard(name)
        self.on_delete(name)
