"""Nodes with real `Claims`, `Grants` and `PublicImages`, and fakes of the gossip, the network and the registry.

A node advertises each grant as a claim, and a peer that finds a match in the node's filter asks it to confirm. For
example, with the fixture `cluster`:

    holder = cluster.add_node()
    holder.store_image(IMAGE)
    holder.grants.record(key_of(IMAGE), EVERYBODY)
    assert cluster.add_node().grants.find(key_of(IMAGE), [EVERYBODY]) == EVERYBODY

Time is simulated, so a test may let days pass. Peers see a change of a filter after `cluster.gossip_delay_s`.
"""

import tomllib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import NamedTuple
from urllib.parse import urlsplit

import gevent
import msgspec

from app.access.access import Access
from app.content.values import STOP_AT_LOGIN, ContentInfo, PullSecret, StoreUnavailable
from app.grants.claims import Claims
from app.grants.grants import Grants
from app.grants.public_images import PublicImages
from app.hosts.check_file import CONTROL_REGISTRY
from app.hosts.exchange import GRANTS_FILE, POOL_FILE
from app.hosts.kubelet import KubeletGrant
from app.hosts.registries import DEFAULT
from app.hosts.routes import Routes, parse_route
from app.hosts.watch import read_change_time
from app.names.withdrawals import Withdrawals
from app.node.tracker import Tracker
from app.oci.admission import Admission
from app.oci.key import Digest, Key, Tag, parse_image_name
from app.outages.check import RegistryChecker
from app.outages.error_texts import read_result
from app.outages.result import CheckReport
from app.peers.errors import PeerError
from app.peers.health import PeerHealth
from app.source import Query
from app.telemetry.metrics import Metrics
from gossip.membership import Member, MemberState
from lab.fakes.permissive import make_admission
from lab.fakes.store import FakeStore
from lab.images import TestImage, build_image
from tests.app.outages.fake_containerd import Reply

REPOSITORY = "a.test/shop/web"
IMAGE = build_image([b"one"])
OTHER_IMAGE = build_image([b"two"])
#: A hosts.toml with which containerd asks only the registry, and sends it no credential of the node.
PLAIN_HOSTS_TOML = '[host."https://a.test"]'
DAY_S = 24 * 3600
#: By then, a mirror has read a change of its exchange directory, and advertised its grants with new keys.
POLL_S = 3.0
#: How long the registry takes for a check.
CHECK_S = 0.5
#: How long a broadcast takes to reach all nodes.
GOSSIP_S = 0.2

#: All nodes share these, since no test reads them, and new ones take milliseconds.
_UNREAD_METRICS = Metrics()


def key_of(image: TestImage, repository: str = REPOSITORY) -> Key:
    """Return `repository@digest`."""
    return parse_image_name(f"{repository}@{image.digest}")


class Check(NamedTuple):
    """A request that the registry has got."""

    at: float
    image: Key
    has_credential: bool
    host: str


@dataclass
class FakeRegistry:
    """Stands for all registries. By default, it refuses every image."""

    reply: Reply = Reply.HTTP_401
    #: These images get another reply.
    replies: dict[Key, Reply] = field(default_factory=dict)
    #: Whether it gives every image to a request with a header or a client certificate.
    accepts_credentials: bool = True
    #: These hosts give one reply for all images, also to a credential.
    replies_by_host: dict[str, Reply] = field(default_factory=dict)
    #: These hosts ask for a login before they reply, but also accept an anonymous one.
    hosts_with_login: set[str] = field(default_factory=set)
    #: The images that exist. Any other digest gets `reply_for_unknown_digest`, and is not listed in `checks`.
    images: set[Key] = field(default_factory=set)
    reply_for_unknown_digest: Reply = Reply.HTTP_404
    #: None means the same as for an unknown digest.
    reply_for_tag: Reply | None = None
    checks: list[Check] = field(default_factory=list)

    def respond(self, check: Check) -> Reply:
        if isinstance(check.image.reference, Tag) and self.reply_for_tag:
            return self.reply_for_tag
        if check.image not in self.images:
            return self.reply_for_unknown_digest

        self.checks.append(check)
        gevent.sleep(CHECK_S)
        if check.host in self.replies_by_host:
            return self.replies_by_host[check.host]
        if check.has_credential and self.accepts_credentials:
            return Reply.DIGEST
        return self.replies.get(check.image, self.reply)


class GrantingCluster:
    """Connects the nodes. `clock` is monotonic, and `directory` is an empty one for the nodes' files."""

    def __init__(self, clock: Callable[[], float], directory: Path) -> None:
        self._clock = clock
        self._began_at = clock()
        self.directory = directory
        self.nodes: list[GrantingNode] = []
        self.registry = FakeRegistry()
        self.gossip_delay_s = 0.0
        #: The topic and the payload of each broadcast so far.
        self.broadcasts: list[tuple[str, bytes]] = []
        self.has_gossip_budget = True
        #: The images that the cluster would choose.
        self.digests_by_tag: dict[Key, Digest] = {}

    def wall_clock(self) -> float:
        """Return the Unix time. Each test begins at midnight."""
        return 20_000 * DAY_S + self._clock() - self._began_at

    def pass_time(self, seconds: float) -> None:
        """Let the nodes work for this long, in simulated time."""
        gevent.sleep(seconds)

    def add_node(
        self,
        *,
        pool: str | None = "blue",
        keys: Sequence[bytes] = (b"key",),
        admission: Admission | None = None,
        hosts_toml: str = PLAIN_HOSTS_TOML,
        containerd_major: int = 2,
        password: str | None = "",
    ) -> GrantingNode:
        """Add a node whose mirror runs, but does not check for public images yet. A `pool` of None is unknown."""
        node = GrantingNode(self, Access(keys, self.wall_clock), admission or make_admission())
        node.hosts_toml = hosts_toml
        node.password = password
        node.containerd_major = containerd_major
        if pool is not None:
            node.write_pool(pool)

        self.nodes.append(node)
        node.start_mirror()
        return node

    def close(self) -> None:
        for node in self.nodes:
            node.stop_mirror()


class GrantingNode:
    """A node. Its store and its exchange directory outlast a restart of its mirror."""

    def __init__(self, cluster: GrantingCluster, access: Access, admission: Admission) -> None:
        self.cluster = cluster
        self.access = access
        self._admission = admission
        self.member = Member(f"node-{len(cluster.nodes)}", "127.0.0.1", 7946, MemberState.ALIVE)
        self.store = FakeStore()
        self.exchange_dir = cluster.directory / self.member.name
        self.exchange_dir.mkdir()
        self.hosts_toml = PLAIN_HOSTS_TOML
        self.containerd_major = 2
        #: The login for the registry in containerd's configuration: "" for none, and None if that can't be read.
        self.password: str | None = ""
        #: The hosts for whose checks containerd finds no directory.
        self.hosts_without_directory: set[str] = set()

        #: Whether its filter matches every key, as a real one does for some keys by mistake.
        self.matches_everything = False
        #: How it replies to a peer's message. A test may replace this, and may sleep or raise a `PeerError` in it.
        self.reply: Callable[[bytes], bytes] = lambda body: self.claims.answer("ClaimQuery", body, "peer")
        #: The messages that it has got from its peers.
        self.questions: list[bytes] = []
        #: How often its mirror has asked for a check that containerd 1 can't make.
        self.impossible_checks = 0
        self._first_downloads: set[Key] = set()

    def start_mirror(self) -> None:
        """Build and connect the parts as `app/node/node.py` does."""
        rng = Random(self.member.name)
        self.filter = _FakeDirectory(self)
        self.claims = Claims(self.filter, _FakePeers(self.cluster), self.access, rng)

        route, check_files = parse_route("a.test", self.hosts_toml.encode())
        logins = None if self.password is None else {"a.test": frozenset(filter(None, [self.password]))}
        routes = Routes("/certs.d", {DEFAULT: route}, knows_headers=True, configured_logins=logins)
        self.grants = Grants(self.store, self.claims, self._admission, self.exchange_dir, lambda: routes)
        checker = RegistryChecker(_FakeTransfers(self, check_files), lambda: routes)
        pulls = SimpleNamespace(was_first_to_download=self._first_downloads.__contains__, unfinished_count=0)
        self.public_images = PublicImages(self.grants, checker, pulls, rng, self.cluster.wall_clock)

        images = SimpleNamespace(store=self.store, directory=self.filter, choose=self._choose_image)
        self.withdrawals = Withdrawals(images, self.grants, self._check_with_secret, rng, self.cluster.wall_clock)
        self.grants.changed.connect(self.withdrawals.record_change)
        self.withdrawals.start()

        # The tracker's own keys go nowhere, so that `filter` has only claims.
        tracker = Tracker(self.store, _FakeDirectory(self), self._admission, _UNREAD_METRICS)
        tracker.image_named.connect(self.grants.record_image)
        tracker.image_named.connect(self.public_images.record_image)
        for signal in tracker.blob_arrived, tracker.blob_renamed, tracker.blob_removed:
            signal.connect(self.grants.advertise)
        self.store.start(tracker)
        for image in self.store.inventory.images():  # a new process gets them all from its first listing
            tracker.image_named.send(parse_image_name(image.name), image)

        self.grants.start()
        gevent.sleep(0.001)  # it reads the exchange directory

    def _choose_image(self, query: Query) -> object:
        digest = self.cluster.digests_by_tag.get(query.key)
        return digest and SimpleNamespace(digest=digest)

    def _check_with_secret(self, image: Key, _timeout_s: float, _secret: PullSecret) -> CheckReport:
        reply = self.cluster.registry.replies.get(image, self.cluster.registry.reply)
        return CheckReport(read_result(reply.value))

    def stop_mirror(self) -> None:
        self.withdrawals.stop()
        self.grants.stop()
        self.public_images.stop()

    def restart_mirror(self) -> None:
        self.stop_mirror()
        self.start_mirror()

    def store_image(self, image: TestImage, repository: str = REPOSITORY, *, is_first_holder: bool = False) -> Key:
        """Store an image under a tag of its own, and return `repository@digest`.

        The *first holder* is the node that has downloaded the image from the registry for the whole cluster.
        """
        key = key_of(image, repository)
        if is_first_holder:
            self._first_downloads.add(key)
        now = self.cluster.wall_clock()
        if image.digest not in self.store.contents:
            self.store.put_blob(image.top.content, sources=(), committed_at=now)
        self.store.put_image(_tag_of(key), image, updated_at=now)
        self.label_as_pulled(image, repository)
        return key

    def label_as_pulled(self, image: TestImage, repository: str, *, downloaded_at: float | None = None) -> None:
        """Give the image's target the label of a pull from this repository, which then has the image."""
        key = key_of(image, repository)
        self.cluster.registry.images.add(key)
        source = key.registry.partition(":")[0], key.repository
        self.store.inventory.put_blob(image.digest, ContentInfo(image.target.size, frozenset([source]), downloaded_at))

    def remove_name(self, image: Key) -> None:
        """Undo `store_image`, but leave the blobs, as containerd does until it collects its garbage."""
        self.store.drop_image(_tag_of(image))

    def write_pool(self, pool: str) -> None:
        (self.exchange_dir / POOL_FILE).write_text(pool)

    def replace_kubelet_records(self, *grants: KubeletGrant) -> None:
        """Write the grants of the kubelet's records as `watch-hosts` does, and let the mirror read them."""
        path = self.exchange_dir / GRANTS_FILE

        # Simulated seconds pass so quickly that the file's time may not change at the first attempt.
        earlier_change_time = read_change_time(str(path))
        while read_change_time(str(path)) == earlier_change_time:
            path.write_bytes(msgspec.json.encode(grants))
        gevent.sleep(POLL_S)

    def die(self) -> None:
        """Reply to no message from now on. The peers still find this node's filter."""

        def time_out(_body: bytes) -> bytes:
            gevent.sleep(10)
            raise PeerError("timeout", self.member.name, "does not respond")

        self.reply = time_out


def _tag_of(image: Key) -> str:
    return f"{image.repository_name}:v{image.reference.hex[:8]}"


class _FakeDirectory:
    """One node's filter, and its view of the others' filters."""

    def __init__(self, node: GrantingNode) -> None:
        self._node = node
        self._cluster = node.cluster
        self.membership = SimpleNamespace(local=lambda: node.member)
        #: The keys, each with the time from which peers see it.
        self.keys: dict[int, float] = {}

    @property
    def cluster_size(self) -> int:
        return len(self._cluster.nodes)

    def announce(self, fingerprint: int, popularity_key: int | None = None) -> None:
        self.keys[fingerprint] = self._cluster.wall_clock() + self._cluster.gossip_delay_s

    def withdraw(self, fingerprint: int) -> None:
        del self.keys[fingerprint]

    revoke = withdraw

    def try_broadcast(self, topic: str, payload: bytes) -> bool:
        if self._cluster.has_gossip_budget:
            self._cluster.broadcasts.append((topic, payload))
            for peer in (node for node in self._cluster.nodes if node is not self._node):
                gevent.spawn_later(GOSSIP_S, peer.withdrawals.receive, topic, payload)
        return self._cluster.has_gossip_budget

    def sample(self, fingerprint: int, maximum: int) -> list[Member]:
        peers = (node for node in self._cluster.nodes if node is not self._node)
        return [peer.member for peer in peers if peer.matches_everything or peer.filter.shows(fingerprint)][:maximum]

    def shows(self, fingerprint: int) -> bool:
        return fingerprint in self.keys and self.keys[fingerprint] <= self._cluster.wall_clock()


class _FakePeers:
    """Delivers a message to the node's `reply`."""

    def __init__(self, cluster: GrantingCluster) -> None:
        self._cluster = cluster
        self.health = PeerHealth(cluster.wall_clock)

    def post(self, member: Member, path: str, body: bytes, limit: int, timeout_s: float, connect_s: float) -> bytes:
        receiver = next(node for node in self._cluster.nodes if node.member is member)
        receiver.questions.append(body)
        return receiver.reply(body)


@dataclass
class _FakeTransfers:
    """containerd's transfer service, which asks the registry with the settings in one of the `check_files`."""

    node: GrantingNode
    check_files: dict[str, str]

    def try_resolve(self, name: str, _timeout_s: float, secret: PullSecret | None, host_dir: str) -> str:
        assert secret in (None, STOP_AT_LOGIN), "a check for a public image must have no secret"
        if self.node.containerd_major < 2:
            self.node.impossible_checks += 1
            raise StoreUnavailable("UNIMPLEMENTED")

        # This trial comes before each check, and reaches no registry.
        if name.startswith(CONTROL_REGISTRY):
            if any(host in self.check_files[Path(host_dir).name] for host in self.node.hosts_without_directory):
                return Reply.NO_CONNECTION.value
            return Reply.NO_CONNECTION_TO_DEAD_END.value

        settings = self.check_files[Path(host_dir).name]
        has_credential = "X-Token" in settings or "client" in settings
        cluster = self.node.cluster
        (url,) = tomllib.loads(settings)["host"]
        host = urlsplit(url).netloc
        if secret is STOP_AT_LOGIN and host in cluster.registry.hosts_with_login:
            return Reply.BROKEN_CONNECTION.value  # containerd's error is the end of our stream

        check = Check(cluster.wall_clock(), parse_image_name(name), has_credential, host)
        return cluster.registry.respond(check).value
