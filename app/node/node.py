"""Builds a node from its configuration, and starts and stops its parts.

This is the only module that knows all parts. There are no global objects, so a process can have several nodes.
"""

import os
import random
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog

from app import __version__
from app.access.access import Access, AccessLayer
from app.access.key_file import KeyFile, KeyFileError
from app.admin import pull_history
from app.admin.api import Api
from app.admin.collector import PREFIX as REPORTS_PREFIX
from app.admin.explain import Explainer
from app.admin.reports import Reports
from app.admin.status import NodeStatus
from app.admin.views import create_admin
from app.bootstrap.bootstrappers import BOOTSTRAPPERS
from app.bootstrap.contract import BootstrapError
from app.bootstrap.loop import Bootstrap
from app.config.addresses import default_route_address, is_own_address
from app.config.config import DEFAULT_CERTS_DIR, Config
from app.content.containerd.api import ContainerdApi
from app.content.containerd.store import ContainerdStore
from app.content.layout import LayoutStore
from app.content.store import ContentStore
from app.content.values import StoreUnavailable
from app.directory.antientropy import MAX_ANSWER_BYTES, MAX_REQUEST_BYTES
from app.directory.service import DirectoryService
from app.doctor.containerd import ContainerdSettings, Unreadable
from app.doctor.diagnosis import Diagnosis
from app.doctor.regular import node_doctor, obstacles
from app.fetch.bodies import Bodies
from app.fetch.fetch import FetchServices
from app.fetch.race import RaceRules
from app.fetch.recent import RecentDownloads
from app.fetch.rejections import REJECTIONS_PREFIX, Rejections
from app.fetch.resolver import Resolver
from app.fetch.settings import MAX_PARALLEL
from app.fetch.source import PeerSource
from app.herd.herd import Herd
from app.local.source import LocalSource
from app.local.verification import Verifier
from app.net.address import host_port
from app.node.engines import ENGINES, log_notice
from app.node.tracker import Tracker
from app.oci.key import PROBE_REGISTRY, Digest
from app.peers.client import Peers, address_of
from app.peers.messages import MAX_BYTES, BadMessage, MessageHandler
from app.peers.tags import zone
from app.pulls.attempts import Attempts
from app.pulls.table import Pulls
from app.rates.exchange import RATES_PREFIX, RateExchange
from app.registry.content import ContentHandler
from app.registry.entries import EntryLayer
from app.registry.probes import Probes
from app.registry.record import DeferredCalls, RequestRecorder
from app.registry.views import DIRECTORY_PREFIX, FastLayer, MessageLayer, create_app
from app.retention.retention import LayerRetention
from app.retention.room import spareness
from app.server.worker import DRAIN_TIMEOUT_S, StartError
from app.source import Query, WsgiApp
from app.telemetry.metrics import Metrics
from app.transfer.uploads import Uploads
from app.upstream.check import RegistryCheck
from app.upstream.confirmations import Confirmations
from app.upstream.hints import Retries
from app.upstream.registries import Registries
from app.upstream.rule import TagRule
from app.upstream.watch import PullWatcher
from gossip.errors import GossipError
from gossip.membership import Member

if TYPE_CHECKING:
    from app.kubernetes.node import ZoneFollower

log = structlog.get_logger()

#: How long the start waits for the first full listing of the store. Without a store, the node still relays content.
_LISTING_TIMEOUT_S = 2.0
#: How long the start then waits for the peers' filters. Without filters, the node responds with 404 to all requests for
#: content of peers. It can get such requests at once, for example in a rolling update with `maxSurge`.
_PEERS_TIMEOUT_S = 1.0
#: Clients of the registry port can request a check by the doctor. For this long, all get the same result.
MAX_DIAGNOSIS_AGE_S = 5.0
#: Maximum time to leave the gossip. It takes 0.15 s if the network is fine.
_LEAVE_TIMEOUT_S = 1.5


class Node:
    """The `Service` that the worker runs. Its constructor starts nothing, and raises `StartError`."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._rng = random.Random(secrets.randbits(64))  # noqa: S311 - order of peers and delays, no secrets
        self._ready = False
        self._knows_peers = False  # stays true, so that the first node does not get unready when the second joins
        # False if the advertised address belongs to no interface, because it is translated (NAT).
        self._had_address = is_own_address(config.advertise_addr)
        self.registry_addr = config.registry_addr
        self.metrics_addr = config.metrics_addr
        self.drain_s = DRAIN_TIMEOUT_S
        self.metrics = Metrics()
        self._admission = config.admission()
        self._recent = RecentDownloads(time.monotonic)
        self._retries = Retries(time.monotonic)
        self._retention: LayerRetention | None = None
        self._try_pull: Callable[[str, float], str] = lambda _name, _timeout_s: ""  # a layout can't pull
        self._build_store()
        self._verifier = Verifier(self.store, self.metrics)
        self.metrics.damaged_blobs.set_function(self.store.quarantined)
        self._build_cluster()
        self._build_search()
        self._status = self._make_status()
        self._probes = Probes(self._admission.exclusion)
        self._doctor = node_doctor(
            config,
            self._status,
            self._probes,
            self._access,
            self.membership,
            self.metrics,
            self._rng,
            self._check.works,
            self._bootstrap.problem,
        )
        self._pull_histories = pull_history.PullHistories(self.membership, self.peers.post, time.time)
        self._reports = Reports(self._status, self.pulls, self._pull_histories, time.monotonic, time.time)
        self._api = self._make_api()
        content = self._make_content_handler()
        access_layer = self._make_access_layer(content)
        self.registry_app = EntryLayer(self._check, content, access_layer)
        self.admits = self.registry_app.admits
        self.refused = access_layer.refused
        self.admin_app: WsgiApp = self._make_admin_app()

    # -- the Service that the worker runs --

    def start(self) -> None:
        try:
            self._keys.load()
            self.membership.start(self.directory)
            self.directory.start()
            self.store.start(self._tracker)
        except GossipError as error:
            is_ours = self._config.engine == "swim"
            raise StartError(f"{error} (--gossip-addr; chart: ports.gossip)" if is_ours else str(error)) from error
        except (KeyFileError, StoreUnavailable) as error:
            raise StartError(str(error)) from error
        self._check_address()
        if self._config.open:
            log.warning("this mirror is open: every client that reaches its registry port can read all images")
        self._keys.start()
        self._bootstrap.start()
        if self._zone_follower is not None:
            self._zone_follower.start()
        if not self.store.listed.wait(_LISTING_TIMEOUT_S):
            log.warning(
                "this node's content is not listed yet, serving only content of peers", problem=self.store.problem
            )
        self._knows_peers = self._wait_for_peers()
        if not self._knows_peers:
            log.info(
                "the content of peers is not known yet, serving only this node's content", timeout_s=_PEERS_TIMEOUT_S
            )
        if self._retention is not None:  # only now it can tell which layers are last copies
            self._retention.start()
        self._herd.start()
        self._attempts.start()
        self._watcher.start()
        self._verifier.start()
        self._doctor.start()
        self._reports.start()
        self._ready = True

    def _wait_for_peers(self) -> bool:
        """Wait until this node knows what its peers have. Return False after the timeout."""
        deadline = time.monotonic() + _PEERS_TIMEOUT_S
        if not self._bootstrap.wait_connected(_PEERS_TIMEOUT_S, self.directory.first_sync):
            return False
        return self.directory.wait_synchronised(max(0.0, deadline - time.monotonic()))

    def leave(self) -> None:
        self._ready = False
        self._bootstrap.stop()
        self._rates.pass_on()
        if not self.membership.leave(_LEAVE_TIMEOUT_S):
            log.warning("could not inform all members that this node is leaving: they will report it as failed")

    def stop(self) -> None:
        self._ready = False
        self._doctor.stop()
        self._reports.stop()
        self._api.stop()
        self._bootstrap.stop()
        if self._zone_follower is not None:
            self._zone_follower.stop()
        self._keys.stop()
        self._verifier.stop()
        if self._retention is not None:
            self._retention.stop()
        self.store.stop()
        self.directory.stop()
        self._watcher.stop()
        self._registries.stop()
        self._resolver.stop()
        self._rejections.stop()
        self._attempts.stop()
        self._herd.stop()
        self.peers.close()
        self.membership.stop()

    # -- health --

    def not_ready(self) -> str | None:
        """Return why the node is not ready, or None."""
        if not self._ready:
            return "starting or stopping"
        if reason := self.not_alive() or self._bootstrap.not_connected():
            return reason
        if (marker := self._config.hosts_marker) and not os.path.exists(marker):  # noqa: PTH110 - never raises
            return "hosts.toml is not written yet: see the output of `rykte mirror add` (chart: the log of watch-hosts)"
        # Pods start on a new node as soon as it is ready. Without the peers' filters, they would use the registry.
        self._knows_peers = self._knows_peers or self.directory.wait_synchronised(0.0)
        return None if self._knows_peers else "waiting for the peers to report their content"

    def not_alive(self) -> str | None:
        """Return why the node has to be restarted, or None."""
        if not self._ready:
            return None
        if not self.membership.alive:
            return "the gossip engine has ended, see the log"
        address = self._config.advertise_addr
        # Without a default route, the machine is offline and has no new address to advertise yet.
        now = default_route_address(like=address) if self._had_address and not is_own_address(address) else None
        if now is None:
            return None
        return f"this machine has lost the address {address}, at which the others reach this node; it has {now} now"

    # -- building --

    def _build_store(self) -> None:
        """Build the store, the record of the pulls that fill it, and the part that keeps their layers."""
        config = self._config
        ids = random.Random(f"{config.node_name} {time.time()}")  # noqa: S311 - names of pulls, no secrets
        if config.store == "layout":
            assert config.layout_path is not None  # the configuration has been checked
            self.store: ContentStore = LayoutStore(config.layout_path, metrics=self.metrics)
            self.pulls = Pulls(self.store, time.monotonic, self.metrics, self._admission, ids)
            return
        api = ContainerdApi(config.containerd_socket, config.containerd_namespace)
        self._try_pull = api.try_pull
        self.store = store = ContainerdStore(api, config.containerd_content_path, metrics=self.metrics)
        self.pulls = Pulls(self.store, time.monotonic, self.metrics, self._admission, ids)
        self._retention = retention = LayerRetention(
            api,
            store,
            self.pulls,
            self._admission,
            time.monotonic,
            is_on=config.keep_layers,
            min_free_percent=config.min_free_disk,
            spareness=self._spareness,
        )
        self.metrics.dropped_layers.set_function(lambda: retention.summary()["dropped_layers"])
        self.metrics.kept_bytes.set_function(lambda: retention.summary()["kept_bytes"])
        self.metrics.incomplete_images.set_function(lambda: retention.summary()["incomplete_images"])

    def _spareness(self, layer: Digest) -> tuple[int, int]:
        holders = [each.name for each in self.directory.candidates(layer.fingerprint)]
        return spareness(layer, self.membership.local().name, holders)

    def _relisted(self, digest: Digest) -> None:
        if self._retention is not None:
            self._retention.renamed(digest)

    def _arrived(self, digest: Digest) -> None:
        self._recent.arrived(digest)
        self._retries.arrived(digest)
        self._services.arrived(digest)
        self.pulls.arrived(digest)
        if self._retention is not None:
            self._retention.arrived(digest)

    def _build_cluster(self) -> None:
        """Build the gossip, and what the node knows about other nodes."""
        config = self._config
        self._access = Access((), time.time)
        self._keys = KeyFile(config.key_file, self._access, encrypts_gossip=config.encrypts_gossip)
        self.membership = ENGINES[config.engine](config, self._keys, self._rng, log_notice)
        doubts_members = config.key_file is not None and not config.encrypts_gossip
        self.peers = Peers(config.node_name, self._access, doubts_members=doubts_members)
        self._rejections = Rejections(self.store, self._recent, self.membership, self.peers)
        self.directory = DirectoryService(
            self.membership, self._ask_directory, metrics=self.metrics, rng=self._rng, forget=self._member_gone
        )
        try:
            bootstrapper = BOOTSTRAPPERS[config.bootstrap](config, self.membership)
        except BootstrapError as error:
            raise StartError(str(error)) from error
        self._bootstrap = Bootstrap(
            self.membership,
            bootstrapper,
            self._rng,
            time.monotonic,
            awaits_company=config.bootstrap != "none",
            finds_running=config.bootstrap in ("dns", "lease"),
        )
        self._zone_follower: ZoneFollower | None = None
        if config.node_labels_from_api:
            from app.kubernetes.api import KubernetesError  # imports requests, which takes 6 MB
            from app.kubernetes.node import zone_follower

            try:
                self._zone_follower = zone_follower(config, self.membership)
            except KubernetesError as error:
                raise StartError(f"--node-labels-from-api can't be used here: {error}") from error

    def _build_search(self) -> None:
        """Build the parts that find content in the cluster, and the rule that decides who resolves a tag."""
        config = self._config
        self._check = RegistryCheck(self._try_pull, self._certs_dir, self._access.is_containerd)
        self._registries = Registries(self._check, time.monotonic, self._rng, self._has_image_from)
        self._watcher = PullWatcher(self._registries, self.pulls, time.monotonic)
        self._resolver = Resolver(
            directory=self.directory,
            peers=self.peers,
            rules=RaceRules(),
            metrics=self.metrics,
            rng=self._rng,
            clock=time.monotonic,
        )
        parts = self.peers, self.membership, self.store, self.pulls
        self._herd = Herd(*parts, self._may_serve, time.monotonic, self.metrics, is_on=config.shares_downloads)
        self._rates = RateExchange(self.membership, self.peers, time.monotonic)
        self._attempts = Attempts(
            self.pulls, self._rates, self._registries.can_deliver, time.monotonic, config.max_slowdown
        )
        self._peer_source = self._make_peer_source()
        self._tag_rule = TagRule(
            config.fixed_tags,
            config.fallback_tags,
            self._admission,
            self._registries,
            self._watcher,
            self.pulls,
            Confirmations(self.store, time.time),
            self.store,
            peer_may_have=lambda key: bool(self.directory.sample(key.fingerprint, 1)),
            metrics=self.metrics,
            clock=time.monotonic,
            is_open=config.open,
        )
        self._tracker = Tracker(
            self.store,
            self.directory,
            admission=self._admission,
            metrics=self.metrics,
            arrived=self._arrived,
            relisted=self._relisted,
            named=self.pulls.named,
            recorded=self._tag_rule.recorded,
        )

    def _certs_dir(self) -> Path:
        """Return the directory of containerd's hosts.toml files; see `--certs-dir`."""
        found = self._config.certs_dir
        with suppress(Unreadable):
            found = found or ContainerdSettings.from_file(self._config.containerd_config).certs_dir
        return found or DEFAULT_CERTS_DIR

    def _may_serve(self, digest: Digest) -> bool:
        """Return whether this node has the content from an admitted repository. A request can name any repository.

        containerd records the repository of a blob only after the download. Until then, that of its image counts.
        """
        admits = self._admission.admits_any
        repositories = self.store.inventory.repositories
        if not self._admission.restricted or admits(repositories(digest)):
            return True
        return any(pull.manifest and admits(repositories(pull.manifest)) for pull in self.pulls.with_part(digest))

    def _make_peer_source(self) -> PeerSource:
        config = self._config
        self._services = FetchServices(
            resolver=self._resolver,
            peers=self.peers,
            store=self.store,
            registries=self._registries,
            rejections=self._rejections,
            metrics=self.metrics,
            rng=self._rng,
        )
        max_parallel = 1 if config.upload_rate else MAX_PARALLEL
        bodies = Bodies(self._recent, max_parallel)
        return PeerSource(self._services, self._attempts, self._herd, bodies, self._admission)

    def _requested(self, query: Query) -> None:
        if query.key.registry == PROBE_REGISTRY:
            return
        self._attempts.requested(query)
        if self._retention is not None:
            self._retention.requested(query)

    def _make_content_handler(self) -> ContentHandler:
        config = self._config
        herd = self._herd
        local = LocalSource(
            self.store,
            self._verifier,
            age_s=self._tag_rule.confirmations.age_s,
            admission=self._admission,
            may_serve=self._may_serve,
        )
        return ContentHandler(
            [local, *herd.sources, self._peer_source],
            RequestRecorder(self.metrics, (config.default_registry, *config.mirrored_registries), DeferredCalls()),
            config.default_registry,
            self._probes.exclusion,
            Uploads(
                self.metrics,
                bytes_per_s=config.upload_rate,
                caught_up=herd.caught_up,
                can_share=herd.can_share,
            ),
            self._tag_rule,
            self._retries,
            self._requested,
        )

    def _make_access_layer(self, content: ContentHandler) -> AccessLayer:
        config = self._config
        diagnose = partial(self._diagnose, MAX_DIAGNOSIS_AGE_S)
        app = create_app(content, metrics=self.metrics, node_name=config.node_name, diagnose=diagnose)
        services: dict[str, tuple[MessageHandler, int]] = {
            DIRECTORY_PREFIX: (lambda what, body, _sender: self.directory.answer(what, body), MAX_REQUEST_BYTES),
            REJECTIONS_PREFIX: (self._rehash, MAX_BYTES),
            RATES_PREFIX: (self._rates.answer, MAX_BYTES),
            REPORTS_PREFIX: (self._api.answer_peer, MAX_BYTES),
            pull_history.PREFIX: (self._pull_histories.answer, pull_history.MAX_HISTORY_BYTES),
            **self._herd.services,
        }
        return AccessLayer(
            self._access,
            FastLayer(content, MessageLayer(services, app)),
            self.metrics,
            time.monotonic,
            own_address=lambda: host_port(*address_of(self.membership.local())),
            is_open=config.open,
        )

    def _make_status(self) -> NodeStatus:
        return NodeStatus(
            config=self._config,
            store=self.store,
            membership=self.membership,
            directory=self.directory,
            not_ready=self.not_ready,
            progress=lambda: self._verifier.progress,
            keys=self._keys.count,
            metrics=self.metrics,
            diagnosis=lambda: self._doctor.latest(),
            registries=self._registries.summary,
            registry_errors=self._registries.errors,
            sharing=self._herd.status,
        )

    def _make_api(self) -> Api:
        def obstacles_for(registry: str) -> Diagnosis:
            certs_dir = self._certs_dir() if self._config.store == "containerd" else None
            return obstacles(self._doctor.diagnosis, certs_dir, self._access, registry)

        return Api(
            node=self._status,
            diagnose=self._diagnose,
            own=self._reports,
            cluster=self.membership,
            post=self.peers.post,
            explainer=Explainer(
                self._status, self.peers, self._resolver.confirm, self._tag_rule.predict, obstacles_for
            ),
        )

    def _make_admin_app(self) -> WsgiApp:
        self.metrics.members(self._status.members_by_state)
        self.metrics.registries(self._registries.summary)
        self.metrics.node_info(lambda: (self._config.node_name, self._zone(), __version__))
        self.metrics.gossip_refused(lambda: self.membership.refused)
        return create_admin(
            registry=self.metrics.registry,
            alive=self.not_alive,
            ready=lambda: self._doctor.explained(self.not_ready()),
            api=self._api,
        )

    def _diagnose(self, max_age_s: float = 0.0) -> dict[str, Any]:
        """Return what the doctor finds, with the node's name and its name in the gossip."""
        if not self.membership.alive:  # the metrics port is open before the gossip has started
            return self._doctor.diagnosis.to_json()
        names = {"node": self._config.node_name, "member": self.membership.local().name}
        found = self._doctor.refresh(max_age_s).to_json()
        registries_in = self._status.registries_in
        return {**names, **found, "outages": registries_in("down"), "unreachable": registries_in("unreachable")}

    def _has_image_from(self, registry: str) -> bool:
        return any(image.name.startswith(f"{registry}/") for image in self.store.inventory.images())

    # -- other nodes --

    def _zone(self) -> str:
        """Return this node's zone. The metrics port is open before the gossip has started."""
        return zone(self.membership.local()) if self.membership.alive else ""

    def _check_address(self) -> None:
        """Connect to peers from the gossip address. Warn if a Serf agent announces another than the configured one."""
        gossiped = self.membership.local().host
        advertised = self._config.advertise_addr
        self.peers.source = gossiped if is_own_address(gossiped) else ""
        if ip_address(gossiped) != ip_address(advertised):
            log.warning(
                "the Serf agent has another address than --advertise-addr: other nodes use the address of the agent",
                agent=gossiped,
                advertise_addr=advertised,
            )

    def _member_gone(self, member: Member) -> None:
        self.peers.forget(member)
        self.peers.health.forget(member.name)
        self._bootstrap.wake()  # this node may be alone now

    def _rehash(self, what: str, body: bytes, sender: str) -> bytes:
        """Respond to the message of `Rejections`. Raises `BadMessage`."""
        digest = Digest.parse_or_none(body.decode("latin-1"))
        if what != "rehash" or digest is None:
            raise BadMessage(f"expected `rehash` with a digest, but got {what!r:.50} with {body!r:.100}")
        self._verifier.rehash(digest, sender)
        return b""

    def _ask_directory(self, member: Member, what: str, body: bytes) -> bytes:
        return self.peers.post(member, f"{DIRECTORY_PREFIX}/{what}", body, MAX_ANSWER_BYTES)
