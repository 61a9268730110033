"""Describes what goes into a simulated run: a `Scenario`, with its hosts, images, pulls and faults.

A scenario has a registry and some hosts. Each host runs containerd and a *mirror*, which is Rykte's process. containerd
asks its own mirror first, and the mirror gets the layers from other hosts if it can. A host that has an image already
is a *holder*. If there is none, one host, the *root*, downloads the image from the registry for all others.

In this scenario, a second host copies an image from the first one, whose mirror is killed a second into the copy:

    Scenario(
        hosts=[Host(link=10 * MB), Host()],
        images=[Image("app", layers=[60 * MB])],
        pulls=[Pull(host=0, image="app"), Pull(host=1, image="app", at_s=30)],
        faults=[Fault(Mishap.CRASH, at_s=31, for_s=5, host=0)],
    )

A `Pull` is a pod's wish for an image. The kubelet repeats it until it works, with one `Attempt` for each secret
that it tries. In a *check*, a mirror lets containerd send a request to the registry, only to learn whether that is
down.

Sizes are in bytes, and speeds in bytes per second. Times count from the moment at which the mirrors have started and
met, and `inf` means never. Hosts are numbered from 0, and host 1 is called "n1" in the log.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from math import inf
from pathlib import Path

MB = 1_000_000
PLATFORMS = "amd64", "arm64"
#: The oldest series of containerd that Rykte supports, and a maintained one.
OLD_CONTAINERD, NEW_CONTAINERD = "1.7.24", "2.4.0"
#: containerd 2.4 does not request layers in the manifest's order. These are the orders of 14 real pulls of 40 layers,
#: on two cores. In two of them, the first layers come last.
REAL_LAYER_ORDERS = [
    tuple(map(int, line.split())) for line in Path(__file__).with_name("orders.txt").read_text().splitlines()
]

# Values for `Host.options`.
#: The mirror never sends a pull to the registry just because the other hosts are slow.
NO_DEADLINE = {"max_slowdown": "off"}
#: The mirror serves one upload at a time, since that is all that so low a rate allows. The rate itself has no effect,
#: because the simulated sockets are not paced.
ONE_UPLOAD_SLOT = {"upload_rate": "1MB"}
#: The mirror resolves any tag itself once an attempt has failed to get its digest from the registry.
STALE_TAGS = {"stale_tags": "."}
#: The mirror resolves any tag or digest without asking the registry.
IMMUTABLE_TAGS = {"immutable_tags": "."}
#: The same only for digests. So a pull by digest begins at once, even if the registry is silent.
IMMUTABLE_DIGESTS = {"immutable_tags": "@"}
#: In an outage, the mirror resolves names for every pod, even for one to which the registry has never given the image.
SHARED_REGISTRIES = {"shared_registry": "*"}

# Values for `RegistryFault.status`, in place of an HTTP status.
#: The registry ends the running bodies early, by FIN.
BREAKS_BODIES = 0
#: The registry sends a body whose last bytes come only when the fault ends.
STALLS_BODY = 1

#: With `Scenario.has_tiny_samples`, a mirror considers only this many holders of an image. It also stops announcing an
#: image that has more holders.
TINY_SAMPLE = 2
#: A healthy registry has resolved a tag after this time.
_RESOLVE_S = 0.1
#: The kubelet repeats a failed pull after this time.
BACK_OFF_S = 10.0


class Layout(Enum):
    """The order of the servers in containerd's hosts.toml; see `app/hosts/layouts.py`."""

    #: The mirror comes before and after the registry, which has its own file from the start.
    WRAP = "wrap"
    #: As on Bottlerocket: the mirror comes only before the registry, and asks containerd for no token.
    SINGLE = "single"


@dataclass(frozen=True)
class Host:
    """A machine with a containerd and a mirror. `options` are those of `rykte serve`, like `{"herd": "false"}`."""

    #: The version of its containerd.
    containerd: str = NEW_CONTAINERD
    #: Whether containerd 2 downloads in chunks (`concurrent_layer_fetch_buffer`). Rykte then gives it a single entry.
    downloads_in_chunks: bool = False
    #: The speed at which it sends, and by default also receives.
    link: float = 125 * MB
    platform: str = PLATFORMS[0]
    options: Mapping[str, str | list[str]] = field(default_factory=dict)
    #: `soci` gets all layers from the registry itself. `stargz` leaves them to containerd, as no image is made for it.
    snapshotter: str = "overlayfs"
    #: The speed at which it receives, if that is not `link`.
    receive_speed: float | None = None

    # The disk and the unpacking. By default, they take no time.
    #: How long containerd unpacks an image after its last byte.
    unpacks_s: float = 0.0
    #: The speed at which its disk writes, and the bytes that the page cache takes ahead of the disk.
    disk_speed: float = inf
    page_cache_bytes: float = 0.0
    #: Whether containerd commits a blob only when the disk has all of it.
    waits_for_fsync: bool = False
    #: The compressed bytes that containerd unpacks in a second. It takes one layer at a time, in the manifest's order.
    unpack_rate: float = inf

    # Rarer conditions, most of which only a few tests need.
    #: Its link loses up to this share of its speed. The loss changes at random, about once a second.
    max_speed_loss: float = 0.0
    #: The order in which containerd 2 requests the layers. By default it is shuffled, or one of `REAL_LAYER_ORDERS`.
    layer_order: Sequence[int] = ()
    #: What a message needs on its link. A full queue in a router makes that seconds.
    latency_s: float = 0.0002
    #: Other hosts can't connect to it, although the gossip works.
    has_firewall: bool = False
    #: containerd links no manifest to its layers (`discard_unpacked_layers`). The model does not delete them.
    discards_layers: bool = False
    #: After a failed attempt, containerd deletes the blobs that no image and no running pull has, as a real one does.
    #: Otherwise the model keeps them, and a retry requests no manifest.
    deletes_unused_blobs: bool = False
    #: containerd writes all of a blob before it rejects wrong bytes, as a real one does, so children copy them too.
    #: Otherwise the model leaves out the last piece.
    writes_wrong_bytes: bool = False
    #: Another namespace has the same blobs, so their files stay when the images are removed.
    shares_blobs: bool = False
    #: The size of a disk that has only the blobs. With 0, the mirror measures the real disk.
    disk_bytes: int = 0
    layout: Layout = Layout.WRAP
    #: How long its image verifier takes for each pull that has a digest. It rejects all checks. 0 for no verifier.
    verifies_s: float = 0.0
    #: If this is set, every check ends with this cause, whatever the registry has responded.
    check_error: str = ""

    @property
    def release(self) -> tuple[int, ...]:
        """The major and the minor version of its containerd."""
        return tuple(map(int, self.containerd.split(".")[:2]))

    @property
    def has_single_entry(self) -> bool:
        """Whether its containerd asks the mirror only before the registry."""
        return self.layout is Layout.SINGLE or self.downloads_in_chunks

    @property
    def has_deadline(self) -> bool:
        """Whether its mirror sends a pull to the registry if the other hosts are too slow."""
        return self.options.get("max_slowdown") != "off"

    @property
    def shares_downloads(self) -> bool:
        """Whether it copies layers that another host is still downloading. `herd` is only ever set to turn that off."""
        return "herd" not in self.options

    @property
    def has_upload_limit(self) -> bool:
        return "upload_rate" in self.options


class Secret(Enum):
    """A pod's pull secret. The value is its password."""

    #: That of the tenant who owns most images.
    RIGHT = "right-password"
    #: That of a second tenant, whom the registry knows too.
    NEIGHBOUR = "neighbours-password"
    WRONG = "wrong-password"
    NONE = ""


@dataclass(frozen=True)
class Image:
    """An image in the registry. `base` and `layers` are the sizes of its layers. Equal bases are shared layers."""

    name: str
    layers: Sequence[int]
    base: Sequence[int] = ()
    #: With an index, each platform has its own layers. Without one, the image is only for `platform`.
    has_index: bool = False
    platform: str = PLATFORMS[0]
    #: The date in its config, such as "2026-12-01T00:00:00Z", or "" for none.
    created: str = ""
    #: The name of an image that has the same content in another repository.
    copy_of: str = ""
    #: Its repository, if that is not `name`.
    pushed_to: str = ""
    #: At `pushed_at_s`, these tags move to it from any earlier image of the repository.
    tags: Sequence[str] = ("v1",)
    pushed_at_s: float = -inf
    #: With `Scenario.needs_login`, only this secret may pull from its repository. With `NONE`, that is public.
    owner: Secret = Secret.RIGHT
    #: Its repository lacks the layers that its manifest lists. A registry accepts that if they are marked as foreign.
    has_foreign_layers: bool = False

    @property
    def repository(self) -> str:
        return self.pushed_to or self.name

    @property
    def original(self) -> str:
        """The name under which an `Outcome` records it. A copy has the same digest as its original."""
        return self.copy_of or self.name

    def runs_on(self, host: Host) -> bool:
        return self.has_index or self.platform == host.platform

    def named_layers(self) -> list[tuple[str, int]]:
        """Return a name and the size of each layer. Layers with the same name and size have the same digest."""
        base_layers = [(f"base {number}", size) for number, size in enumerate(self.base)]
        own_layers = [(f"{self.original} {number}", size) for number, size in enumerate(self.layers)]
        return base_layers + own_layers


@dataclass(frozen=True)
class Pull:
    """A pod that needs an image from `at_s` on. If an attempt is cancelled or fails, the kubelet repeats it.

    `host` is an index of `Scenario.hosts`, and `image` an `Image.name`. The pod names the image by its digest, unless
    `by_tag` is set. It then gets another image if the tag has moved.
    """

    host: int
    image: str
    at_s: float = 0.0
    by_tag: bool = False
    #: Which of the image's tags a pull by tag uses.
    tag_number: int = 0
    #: In each attempt, the kubelet tries this many wrong secrets before `secret`, without a pause.
    wrong_secrets: int = 0
    #: An image verifier rejects this many attempts. They have their digest then, and download nothing.
    rejections: int = 0
    secret: Secret = Secret.RIGHT
    #: The pod is deleted after this many failed attempts.
    max_failures: float = inf

    @property
    def accepted_s(self) -> float:
        """When the first attempt begins that the verifier accepts, if nothing else takes time."""
        return self.at_s + self.rejections * BACK_OFF_S


@dataclass(frozen=True)
class Import:
    """An operator loads an image's archive on a host, with all its platforms. The image gets one of its tags there."""

    host: int
    image: str
    at_s: float = 0.0
    tag_number: int = 0
    #: There is no archive. The host has the image under another name, and `ctr images tag` gives it this one too.
    is_only_tagged: bool = False


@dataclass(frozen=True)
class Removal:
    """The kubelet of a host deletes an image that no pod uses, with all its names. The host need not have it."""

    host: int
    image: str
    at_s: float


class Mishap(Enum):
    """The kind of a `Fault`. Its value appears in the log."""

    RESTART = "the mirror stops in order"
    CRASH = "the mirror is killed"
    FREEZE = "the mirror stands still"
    NO_NETWORK = "the machine has no network"
    NO_REGISTRY = "the machine can't reach the registry"
    REGISTRY_REFUSES = "the registry refuses to send blobs to the machine"
    MIRROR_CORRUPTS = "the mirror sends wrong bytes"
    REGISTRY_CORRUPTS = "the registry's layers reach the machine with a wrong byte"
    BAD_MEMORY = "all layers reach containerd with a wrong byte, as with bad memory"
    SLOW_LINK = "the link has a tenth of its speed"
    VERY_SLOW_LINK = "the link has a hundredth of its speed"
    FULL_QUEUE = "a full queue makes each round trip take more than a second"
    CANCEL = "the pulls are cancelled"
    REBOOT = "the machine is off"
    REMOVE = "the images are removed"
    DISCARD = "the layers are deleted, and the manifests stay"


#: During these, a mirror misses the pulls of its host. After most of them, it has also forgotten the earlier ones.
STOPS_MIRROR = Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE, Mishap.REBOOT


@dataclass(frozen=True)
class Fault:
    """A mishap that heals after `for_s`. It waits for the end of earlier faults of the same host.

    Without `host`, it hits the healthy host that has got most bytes from the registry. That is usually the root.
    """

    mishap: Mishap
    at_s: float
    for_s: float
    host: int | None = None


@dataclass(frozen=True)
class RegistryFault:
    """For a time, each `every`th request whose path matches gets this status. With None, it gets no response."""

    #: An HTTP status, None, `BREAKS_BODIES` or `STALLS_BODY`.
    status: int | None
    at_s: float
    for_s: float
    #: A regular expression.
    path: str = ""
    every: int = 1
    #: Whether it hits only the requests that have passed the login.
    is_behind_login: bool = False

    @property
    def hangs(self) -> bool:
        return self.status is None


@dataclass(frozen=True)
class Revocation:
    """From `at_s` on, the registry refuses a secret in a private repository. One that ends was a mistake."""

    secret: Secret
    repository: str
    at_s: float
    for_s: float = inf
    #: 401 for a deleted secret, and 403 for one that has lost its rights. Some registries hide the image with 404.
    status: int = 401

    def covers(self, repository: str, secret: Secret) -> bool:
        return (repository, secret) == (self.repository, self.secret)


@dataclass(frozen=True)
class Scenario:
    """Everything that decides a run. Most scenarios need only the first four fields."""

    hosts: Sequence[Host]
    images: Sequence[Image]
    pulls: Sequence[Pull]
    faults: Sequence[Fault] = ()
    #: The speed of the registry, which all hosts share.
    uplink: float = 25 * MB
    #: False shows how the same pulls go without Rykte.
    has_mirrors: bool = True
    #: The run ends this long after the faults have healed and the last pull would have finished without mirrors.
    patience_s: float = 30.0
    #: At these times, an operator asks each running mirror about the cluster and about itself; see
    #: `Outcome.cluster_views` and `Outcome.mirror_views`.
    look_times_s: Sequence[float] = ()
    #: Decides all random choices during the run.
    seed: int = 0

    #: The images that come and go without a pull.
    imports: Sequence[Import] = ()
    removals: Sequence[Removal] = ()
    #: containerd asks only its mirror, which has `--immutable-tags .` as with the chart. Images come from `imports`.
    is_air_gap: bool = False

    # The registry.
    registry_faults: Sequence[RegistryFault] = ()
    #: The highest speed of one connection to the registry.
    connection_speed: float = inf
    #: How long the registry needs for each request before it responds.
    first_byte_s: float = 0.0
    #: If this is set, it replaces `uplink` at `rollout_at_s`. The pulls before that time prepare the cluster.
    later_uplink: float | None = None
    rollout_at_s: float = 0.0
    #: The registry asks for Basic authentication, and refuses requests without the secret of the `Image.owner`.
    needs_login: bool = False
    revocations: Sequence[Revocation] = ()

    # Conditions that only the seeds and a few tests need.
    #: An operator watches each mirror's list of pulls, and reads it again in the end; see `Outcome.listings`.
    is_watched: bool = False
    #: The hosts pull many images at once from a slow registry.
    has_busy_hosts: bool = False
    #: The network damages all messages with which the mirrors arrange a shared download, so these are refused.
    damages_herd_messages: bool = False
    #: A large cluster is divided into *cells*, each of which fetches a blob from outside only once. If this is set, it
    #: replaces the size of a cell (`MAX_CELL_NODES`), so that even a few hosts are divided.
    hosts_per_cell: float | None = None
    #: A mirror asks only a sample of an image's holders. This shrinks the samples, so that six hosts exceed them.
    has_tiny_samples: bool = False
    #: From this time on, the registry is an empty lazy cache: it has a blob only after a request for its manifest.
    lazy_from_s: float = inf
    #: The pulls of pods that a working registry refuses. They have no limits, and must not harm the `pulls`.
    broken_pulls: Sequence[Pull] = ()
    #: An operator writes files that the mirrors read, such as their `--options-file`: the time, the path and the text.
    file_writes: Sequence[tuple[float, str, str]] = ()

    def image_of(self, event: Pull | Import | Removal) -> Image:
        return self.image_named(event.image)

    def image_named(self, name: str) -> Image:
        (image,) = (image for image in self.images if image.name == name)
        return image

    def may_pull(self, repository: str, secret: Secret) -> bool:
        """Return whether a working registry lets this secret pull from this repository, unless it is revoked."""
        owner = next((image.owner for image in self.images if image.repository == repository), Secret.RIGHT)
        return not self.needs_login or owner in (Secret.NONE, secret)

    def revocation_during(self, repository: str, secret: Secret, from_s: float, to_s: float) -> Revocation | None:
        """Return the revocation that keeps this secret from this repository for all of this time, if there is one."""
        covering = (each for each in self.revocations if each.covers(repository, secret))
        return next((each for each in covering if each.at_s <= from_s and to_s < each.at_s + each.for_s), None)

    def tagged(self, pull: Pull, from_s: float, to_s: float) -> list[Image]:
        """Return the images that the name of this pull means between these times, the oldest first."""
        named = self.image_of(pull)
        if not pull.by_tag:
            return [named]

        tag = named.tags[pull.tag_number]
        history = [image for image in self.images if image.repository == named.repository and tag in image.tags]
        history.sort(key=lambda image: image.pushed_at_s)
        pushed_before = [image for image in history if image.pushed_at_s <= from_s]
        pushed_between = [image for image in history if from_s < image.pushed_at_s <= to_s]
        return pushed_before[-1:] + pushed_between

    @property
    def size(self) -> int:
        """The bytes that the registry must send at least."""
        distinct_layers = {layer for pull in self.pulls for layer in self._needed_layers(pull)}
        return sum(size for _platform, _name, size in distinct_layers)

    @property
    def size_by_repository(self) -> int:
        """Like `size`, but a layer counts once for each of its repositories, since hosts share it only within one."""
        layers = {(self.image_of(pull).repository, layer) for pull in self.pulls for layer in self._needed_layers(pull)}
        return sum(size for _repository, (_platform, _name, size) in layers)

    @property
    def healed_s(self) -> float:
        """By this time, all pulls have begun and all faults have healed."""
        starts_s = [pull.accepted_s for pull in self.pulls] + [fault.at_s for fault in self.faults]
        # The faults of one host follow each other, and a fault that names no host may hit any.
        durations_by_host_s = [
            sum(fault.for_s for fault in self.faults if fault.host in (None, host)) for host in range(len(self.hosts))
        ]
        return max(starts_s) + max(durations_by_host_s)

    @property
    def single_host_s(self) -> float:
        """How long the pulls would take on one host."""
        return self.size / max(map(self._registry_speed, self.hosts))

    @property
    def one_by_one_s(self) -> float:
        """How long the pulls would take if each host downloaded from the registry, one after another."""
        layers = {(pull.host, layer) for pull in self.pulls for layer in self._needed_layers(pull)}
        return sum(size / self._registry_speed(self.hosts[host]) for host, (_, _, size) in sorted(layers))

    @property
    def troubles(self) -> list[str]:
        """A short text for each fault of a host or of the registry, and for whatever else can hinder a pull."""
        names = [f"{fault.mishap.name.lower()} {fault.for_s:g} s" for fault in self.faults]
        names += ["registry fault" for _ in self.registry_faults]
        if self.revocations:
            names.append("revoked secret")
        if self.removals:
            names.append("deleted images")
        if self.is_air_gap:
            names.append("air gap")
        if self.later_uplink:
            names.append(f"uplink times {self.later_uplink / self.uplink:g}")
        return names

    def _registry_speed(self, host: Host) -> float:
        """Return what the host surely gets from the registry if it pulls alone."""
        return min(
            self.uplink,
            self.later_uplink or inf,
            self.connection_speed,
            host.link * (1 - host.max_speed_loss),
            host.disk_speed,
        )

    def _needed_layers(self, pull: Pull) -> Iterator[tuple[str, str, int]]:
        """Yield the platform, the name and the size of each layer that this pull needs."""
        for image in self.tagged(pull, pull.accepted_s, pull.accepted_s + _RESOLVE_S):
            platform = self.hosts[pull.host].platform if image.has_index else PLATFORMS[0]
            yield from ((platform, name, size) for name, size in image.named_layers())
