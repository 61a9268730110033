"""Finds content that other nodes are still downloading. The resolver, which this uses, finds only complete content.

`wait.py` decides what a waiting request does next. This module does it.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from math import inf

import gevent
import structlog

from app.access.access import INSIST, PLACED
from app.content.store import ContentStore
from app.content.values import Descriptor
from app.herd import settings, wait
from app.herd.client import CoordinatorClient
from app.herd.members import Sharers
from app.herd.messages import Advice, AskAgain, ParentRequest, ReplaceRoot, UseParent
from app.herd.reporter import Reporter
from app.herd.roots import Roots
from app.herd.wait import Done, EmptyResponses, Need, Refused, Situation, WaitEnd, Waiting
from app.limited_dict import LimitedDict
from app.oci.key import Digest
from app.peers.client import Peers
from app.peers.connection import PeerStream
from app.peers.errors import PeerError
from app.pulls.record import Pull
from app.resolver.health import PeerHealth
from app.resolver.probe import media_type_in, path_of
from app.resolver.resolver import TRIAL_WAIT_S, Failover, Holders, ParentTerms, Pending, Resolver
from app.source import SMALL_BYTES, Kind, Query
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: Empty responses are counted for this many digests and offsets: far more than all running pulls have.
_MOST_COUNTED = 4096


@dataclass(eq=False, slots=True)
class _Request:
    """A download of containerd. `pull` is None if its image is unknown, and `failover` if this is its first search."""

    query: Query
    digest: Digest
    pull: Pull | None
    failover: Failover | None = None
    #: A holder in another zone, and the content's size.
    far: tuple[str, int] | None = None

    @property
    def registry(self) -> str:
        return self.query.key.registry

    @property
    def is_manifest(self) -> bool:
        return self.query.kind is Kind.MANIFEST

    @property
    def busy(self) -> tuple[str, int] | None:
        return None if self.failover is None else self.failover.busy


@dataclass(eq=False)
class HerdFinder:
    """A `Finder`. If no peer has the content, it asks the coordinator, and waits for a parent."""

    _resolver: Resolver
    _sharers: Sharers
    _client: CoordinatorClient
    _roots: Roots
    _reporter: Reporter
    _peers: Peers
    _store: ContentStore
    _health: PeerHealth
    _clock: Callable[[], float]
    _metrics: Metrics

    def __post_init__(self) -> None:
        self._empty: LimitedDict[tuple[Digest, int], EmptyResponses] = LimitedDict(_MOST_COUNTED)
        #: Parents that did not respond, and since when.
        self._failed_at: dict[str, float] = {}
        self._waiting: set[_Request] = set()

    def awaited_roots(self) -> set[str]:
        """Return the other nodes whose downloads the requests of containerd wait for."""
        return {self._roots.root(each.pull) for each in self._waiting} - {"", self._sharers.own}

    def find(self, query: Query, failover: Failover | None = None, /) -> Holders | Pending | None:
        """See `Finder`."""
        if query.start is None or (request := self._shareable(query, failover)) is None:
            return self._resolver.find(query)
        if not request.busy and (found := self._search(request)) is not None:
            if self._health.load(found.winner.name) and found.descriptor.size > SMALL_BYTES:
                self._reporter.follow(request.digest, request.registry, found.winner.name)  # others may copy it
            return found
        if query.start == 0 and not (request.busy or request.far) and self._is_first(request):
            self._metrics.herd_wait.labels(WaitEnd.UPSTREAM).observe(0.0)
            query.trace.is_first = True
            return None
        position = request.digest, query.start
        empty = self._empty[position] = self._empty.get(position, EmptyResponses())
        return self._run(request, Waiting(self._need(request), empty, self._clock()))

    def _search(self, request: _Request) -> Holders | None:
        """Return the holders in this node's zone. One in another zone is only named to the coordinator, which lets one
        node of this zone copy from it. Small content may come from any zone, and so may all after a holder's failure.
        """
        found = self._resolver.find(request.query)
        if found is None or found.descriptor.size <= SMALL_BYTES or (request.failover and not request.busy):
            return found
        is_far = self._sharers.is_far
        near = [each for each in (found.winner, *found.others) if not is_far(each)]
        if is_far(found.winner) and found.opened is not None:
            found.opened.close()
        if near:
            return replace(found, winner=near[0], others=tuple(near[1:]))
        request.far = found.winner.name, found.descriptor.size
        return None

    def handed_back(self, query: Query) -> None:
        """Record that the deadline has left this request to the registry. Never blocks.

        A small layer is complete about as soon as it is reported, and the reports would take a third of the CPU time of
        a mirror that may be late for lack of it (case `own-cpu-50m-40-layers`).
        """
        if (request := self._shareable(query)) is not None:
            part = None if request.pull is None else request.pull.parts[request.digest]
            if part is None or not part.is_layer or part.size > SMALL_BYTES:
                self._take_over(request)

    def _shareable(self, query: Query, failover: Failover | None = None) -> _Request | None:
        """Return None if this node will not serve the download, so that nobody may wait for it."""
        digest, store = query.key.reference, self._store
        if not isinstance(digest, Digest) or store.files_problem or store.problem or store.is_unshared(digest):
            return None
        pull = self._roots.pull_of(digest, query.key.registry)
        # A remote snapshotter may get the layers itself. So only a request for a layer can make this node a root.
        if store.remote_snapshotter and (pull is None or not pull.parts[digest].is_layer):
            return None
        return _Request(query, digest, pull, failover)

    def _need(self, request: _Request) -> Need:
        digest, failover = request.digest, request.failover or Failover()
        part = None if request.pull is None or request.is_manifest else request.pull.parts[digest]
        return Need(
            start=request.query.start or 0,
            size=0 if part is None else part.size,
            is_manifest=request.is_manifest,
            is_layer=part is not None and part.is_layer and part.size > 0,
            failed=(*failover.avoid, *self._health.all_excluded(digest)),
            busy=(failover.busy or request.far or ("", 0))[0],
        )

    def _is_first(self, request: _Request) -> bool:
        """Return whether this node goes to the registry at once, because no other node can know the content yet.

        This makes pulls faster. A request to a coordinator takes some milliseconds, and a pull needs index, manifest,
        config and layers one after another.
        """
        if request.pull is None:
            return False
        if not request.is_manifest:
            return self._roots.needs_no_coordinator(request.pull, request.digest)
        if not self._roots.has_index_alone(request.pull):
            return False
        self._use_registry(request)
        self._reporter.spawn(self._ask_later, request)
        return True

    def _ask_later(self, request: _Request) -> None:
        """Report this download of a manifest to the coordinator. If another node was first, that node is the root."""
        self._ask(request, Need(), wait.Ask(0.0, ()))

    # -- the actions of a waiting request --

    def _run(self, request: _Request, waiting: Waiting) -> Holders | Pending | None:
        """Carry out the actions until a peer delivers, or containerd must get a response."""
        self._waiting.add(request)
        try:
            result: wait.WaitEvent | Holders = Done()
            while not isinstance(result, Holders):
                action = waiting.step(result, self._situation(request))
                if isinstance(action, wait.SendHead | wait.SendEmpty | wait.Leave):
                    return self._respond(request, waiting, action)
                result = self._do(request, waiting.need, action)
        finally:
            self._waiting.remove(request)
        self._metrics.herd_wait.labels("parent").observe(self._clock() - waiting.began_at)
        return result

    def _situation(self, request: _Request) -> Situation:
        client, pull, downloads = request.query.client, request.pull, self._reporter.downloads
        silent_s = 0.0 if pull is None else pull.silent_s
        if not client.shares_slots:
            return Situation(self._clock(), client.has_left(), silent_s=silent_s)
        # containerd needs a slot for content from the registry, and again for each chunk of it. It also needs one for
        # another layer of an image that has long got no byte: all slots may wait for those that the root gets last.
        others = (each for digest, each in downloads.items() if digest != request.digest)
        needs_slot = (
            any(each.pending_at is not None or (client.in_chunks and not each.parent) for each in others)
            or silent_s > settings.GIVE_UP_S - settings.LAST_CHANCE_S
            or self._roots.owes(self._sharers.own, besides=pull)
        )
        has_queue = request.failover is None and pull is not None and self._roots.may_step_back(pull)
        return Situation(self._clock(), client.has_left(), needs_slot, has_queue, silent_s)

    def _do(
        self, request: _Request, need: Need, action: wait.Ask | wait.Open | wait.Pause | wait.Search | wait.Replace
    ) -> wait.WaitEvent | Holders:
        match action:
            case wait.Ask():
                return self._ask(request, need, action)
            case wait.Open(parent):
                return self._open(request, need, parent)
            case wait.Search():
                return self._search(request) or Done()
            case wait.Replace(lost):
                self._replace_root(request, lost)
                gevent.sleep(settings.FIRST_PAUSE_S)
            case wait.Pause(seconds):
                gevent.sleep(seconds)
        return Done()

    def _respond(
        self, request: _Request, waiting: Waiting, action: wait.SendHead | wait.SendEmpty | wait.Leave
    ) -> Holders | Pending | None:
        if isinstance(action, wait.SendHead):
            return Pending(action.size, partial(self._resume, request, waiting))
        if isinstance(action, wait.SendEmpty):
            if action.is_requeued:  # or the pause would count as waiting
                self._reporter.cancelled(request.digest, request.registry)
            return Pending(action.size)
        self._metrics.herd_wait.labels(action.why).observe(self._clock() - waiting.began_at)
        request.query.trace.is_first = action.why is WaitEnd.UPSTREAM
        request.query.trace.is_given_up = action.why is WaitEnd.GIVEN_UP
        match action.why:
            case WaitEnd.CANCELLED:
                self._reporter.cancelled(request.digest, request.registry)
            case WaitEnd.NO_COORDINATOR if request.busy:
                return self._resolver.find(request.query)
            case WaitEnd.NO_COORDINATOR | WaitEnd.GIVEN_UP if request.far:
                return self._resolver.find(request.query)
            case WaitEnd.UPSTREAM:
                self._use_registry(request)
            # Only then is it sure that containerd gets a 404.
            case WaitEnd.GIVEN_UP if not (waiting.has_head or waiting.need.start or request.busy):
                self._take_over(request, had_parent=waiting.had_parent)
        return None

    def _resume(self, request: _Request, waiting: Waiting) -> Holders | None:
        """Go on after the head was sent. Any response but a body is now an empty one."""
        found = self._run(request, waiting)
        return None if isinstance(found, Pending) else found

    def _use_registry(self, request: _Request) -> None:
        """Record that containerd downloads this content for all nodes."""
        if request.is_manifest:
            self._set_root(request.pull, self._sharers.own, is_first=True)
        self._reporter.follow(request.digest, request.registry)

    def _take_over(self, request: _Request, *, had_parent: bool = False) -> None:
        """Record that containerd downloads content that another node should have sent.

        A root that has not even got the manifest or the config is probably busy with another image, so it is replaced.
        Otherwise each waiting node would download the layers too (case `root-occupied`). If there was a parent, the
        root has done its part.
        """
        self._reporter.follow(request.digest, request.registry)
        if request.pull is not None and not (had_parent or request.pull.parts[request.digest].is_layer):
            self._reporter.spawn(self._replace_root, request, self._roots.root(request.pull))

    # -- the coordinator --

    def _ask(self, request: _Request, need: Need, ask: wait.Ask) -> Advice | None:
        root = self._roots.root(request.pull)
        if not root and request.pull is not None and not (request.is_manifest or request.busy or request.far):
            root = self._replace_root(request, "")
        if root in need.failed:  # this node needs a root that can deliver
            root = self._replace_root(request, root)
        holder, total = request.busy or request.far or ("", 0)
        fields = self._sharers.own, need.start, root, ask.avoid, holder, total, int(ask.hold_s * 1000)
        advice = self._client.ask(ParentRequest(request.digest, *fields, registry=request.registry))
        if isinstance(advice, UseParent | AskAgain) and request.is_manifest and advice.root != self._sharers.own:
            self._set_root(request.pull, advice.root or root)
        return advice

    def _replace_root(self, request: _Request, lost: str) -> str:
        """Find out who downloads the image from the registry, after `lost` has given up. It may be this node."""
        own, manifest = self._sharers.own, None if request.pull is None else request.pull.manifest
        reply = self._client.replace_root(ReplaceRoot(manifest or request.digest, own, lost, registry=request.registry))
        root = own if reply is None else reply.root
        self._set_root(request.pull, root, is_first=not lost and root == own)
        return root

    def _set_root(self, pull: Pull | None, root: str, *, is_first: bool = False) -> None:
        if pull is not None and root == self._sharers.own != self._roots.root(pull):
            log.info("downloading an image from the registry for the cluster", image=str(pull.manifest))
        self._roots.set_root(pull, root, is_first=is_first)

    # -- the parent --

    def _open(self, request: _Request, need: Need, parent: UseParent) -> Holders | Refused:
        """Request the content from the parent."""
        # Don't rely on the coordinator to leave out a parent that has failed: both may be the same hostile member.
        if parent.node in need.failed or (stream := self._get(request, need.start, parent)) is None:
            return self._unreachable(request, parent.node)
        # After a timeout, only a body proves that the parent works again. A response head is not enough.
        if not self._health.unresponsive(parent.node):
            self._failed_at.pop(parent.node, None)
        head = stream.head
        is_sent = head.status == (206 if need.start else 200) and head.content_length is not None
        size = need.start + (head.content_length or 0)
        if not is_sent or need.size not in (0, size):
            stream.close()
            # A parent takes the size from its own manifest, and anybody who may start a pod can supply a wrong one.
            # containerd's pull would fail with this body.
            return Refused(is_final=is_sent)
        log.info("sharing a download", peer=parent.node, digest=str(request.digest), offset=need.start)
        self._metrics.herd_depth.observe(parent.depth)
        self._reporter.follow(request.digest, request.registry, parent.node)
        terms = ParentTerms(min(max(settings.LEASE_S, settings.PAUSES * parent.pace_ms / 1000), settings.SILENT_S))
        return Holders(stream.member, (), Descriptor(request.digest, size, media_type_in(head)), None, stream, terms)

    def _get(self, request: _Request, start: int, parent: UseParent) -> PeerStream | None:
        """Return the parent's response, or None if there is none.

        After a timeout, the parent is asked only now and then, with a short time limit, until it has delivered a body.
        """
        member = self._sharers.member(parent.node)
        if member is None or not self._health.trial_due(member.name):
            return None
        wait_s = TRIAL_WAIT_S if self._health.unresponsive(member.name) else settings.PARENT_HEAD_S
        headers = {PLACED: "1"} | ({} if parent.may_refuse else {INSIST: "1"})
        headers |= {"Range": f"bytes={start}-"} if start else {}
        try:
            return self._peers.get(member, path_of(request.query.kind, request.query.key), headers, wait_s)
        except PeerError as error:
            log.info("parent does not respond", peer=member.name, digest=str(request.digest), reason=str(error))
            if error.reason == "timeout":
                self._health.timed_out(member.name)
            return None

    def _unreachable(self, request: _Request, parent: str) -> Refused:
        """Record a parent that did not respond. If it stays out of reach and is the root, stop waiting for it."""
        now, unresponsive = self._clock(), self._health.unresponsive
        recent = {
            name: at for name, at in self._failed_at.items() if now - at < settings.MEMORY_S or unresponsive(name)
        }
        self._failed_at = {parent: now} | recent
        is_out_of_reach = now - self._failed_at.get(parent, inf) > settings.OUT_OF_REACH_S
        if is_out_of_reach and parent == self._roots.root(request.pull):
            self._set_root(request.pull, self._sharers.own)
        return Refused(is_final=is_out_of_reach)
