"""Chooses the pulls of this node that go into a report, or into its pull history.

They come from two places. `Pulls` has the records of this mirror. The pulls from before its start are in the pull
histories of this node's earlier mirrors, which other nodes have kept and sent back (pull_history.py).

A finished pull stays visible until newer ones push it out. `Pulls` keeps `MAX_FINISHED_PULLS`, a collector asks each
peer for its share of `_MAX_LISTED_PULLS`, and `_MAX_SAVED_PULLS` survive a restart. Peers keep a history for a day,
but each mirror saves the pulls of earlier ones again, so they can stay longer.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from app.admin.documents import MAX_OTHER_HOSTS, PullInfo
from app.admin.reporting.progress import describe
from app.admin.reporting.pull_history import PullHistories
from app.admin.reporting.status import NodeStatus
from app.hosts.routes import Routes
from app.oci.key import parse_image_name
from app.pulls.eviction import MAX_FINISHED_PULLS
from app.pulls.record import Pull
from app.pulls.table import Pulls

#: Number of finished pulls that outlive the mirror.
_MAX_SAVED_PULLS = 20


class OwnPulls:
    """This node's pulls as documents.

    With `for_peer`, we leave out this mirror's pulls of images that its options exclude from sharing. The pulls of
    earlier mirrors were filtered when they were saved, by the options of that time.
    """

    def __init__(
        self,
        node: NodeStatus,
        pulls: Pulls,
        histories: PullHistories,
        routes: Callable[[], Routes],
        *,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
    ) -> None:
        self._node = node
        self._pulls = pulls
        self._histories = histories
        self._routes = routes
        self._clock = clock
        self._wall_clock = wall_clock
        #: A finished pull is described only once, so that it is the same in each report.
        self._final_documents: WeakKeyDictionary[Pull, PullInfo] = WeakKeyDictionary()

    def is_downloading(self) -> bool:
        return any(pull.missing for pull in self._pulls.running)

    def running(self, *, for_peer: bool) -> list[PullInfo]:
        """Return the pulls whose records can still change."""
        return [self._describe(pull) for pull in self._running_records(for_peer=for_peer)]

    def finished(self, limit: int, *, for_peer: bool) -> list[PullInfo]:
        """Return the latest finished pulls, the latest first. Those of earlier mirrors come after our own."""
        return list(islice(self._all_finished(for_peer=for_peer), limit))

    def remembers_all(self) -> bool:
        """Return whether no finished pull of this mirror has been pushed out yet."""
        return len(self._pulls.finished) < MAX_FINISHED_PULLS

    def worth_saving(self) -> list[PullInfo]:
        """Return the pulls for the pull history, which peers keep. The latest is the first."""
        # We save pulls that are still unpacking as done. If the mirror ends now, no later one would learn of them.
        # Their `took_s` still includes the unpacking so far.
        downloaded = []
        for record in reversed(self._running_records(for_peer=True)):
            if record.has_all_parts:
                pull = self._describe(record)
                if pull.received:
                    downloaded.append(replace(pull, state="done", unpacking_s=None))
        return downloaded + self.finished(_MAX_SAVED_PULLS, for_peer=True)

    def _running_records(self, *, for_peer: bool) -> list[Pull]:
        # A request for an image that does not exist creates an empty record, which would look like a pull.
        records = [pull for pull in self._pulls.running if pull.received or pull.missing or pull.waiting_requests]
        return [pull for pull in records if self._may_show(pull, for_peer=for_peer)]

    def _all_finished(self, *, for_peer: bool) -> Iterator[PullInfo]:
        for record in reversed(self._pulls.finished):
            if self._may_show(record, for_peer=for_peer):
                yield self._describe(record)

        # Each mirror saves the pulls of those before it too, so the same pull can be in several histories.
        seen_ids = set()
        for details in self._histories.own_earlier_details():
            for pull in details.finished[:_MAX_SAVED_PULLS]:
                if pull.id not in seen_ids:
                    seen_ids.add(pull.id)
                    yield pull

    def _may_show(self, record: Pull, *, for_peer: bool) -> bool:
        # A pull's key has only a digest, but its document shows the name, whose tag a filter may exclude.
        has_full_name = record.name != record.key.repository_name
        name = parse_image_name(record.name) if has_full_name else record.key
        return self._node.may_name(record.key, to_peer=for_peer) and self._node.may_name(name, to_peer=for_peer)

    def _describe(self, record: Pull) -> PullInfo:
        if record in self._final_documents:
            return self._final_documents[record]

        epoch = self._wall_clock() - self._clock()
        has_fallen_back = self._pulls.has_fallen_back(record)
        pull = describe(record, self._node.config.node_name, self._clock(), epoch, has_fallen_back=has_fallen_back)

        # The mirror sees these bytes arrive, but not who sends them. If hosts.toml has a cache, naming only the
        # registry would send the operator to look for a slow download in the wrong place.
        if pull.from_registry and not pull.is_air_gap:
            pull = replace(pull, other_hosts=self._routes().other_hosts(record.registry)[:MAX_OTHER_HOSTS])

        if record.state.is_over:
            self._final_documents[record] = pull
        return pull
