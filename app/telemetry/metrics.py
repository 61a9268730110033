"""All metrics, with their help texts and labels.

Each node has its own `CollectorRegistry`, so that tests can run several nodes.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import product
from typing import TypeVar

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

disable_created_metrics()  # type: ignore[no-untyped-call]  # start times of counters: a third of all samples

_RESOLVE_BUCKETS = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.04, 0.06, 0.1, 0.25, 0.5, 1.0)
_LATENCY_BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300)
_PULL_BUCKETS = (0.25, 0.5, 1, 2.5, 5, 10, 20, 40, 60, 120, 300, 600, 1800)

# The possible values of labels. The number of values must be limited, since each one is a time series.
_ANY = ()  # any text; the caller limits the number of different values
_KINDS = ("manifest", "tag", "blob")
_STORES = ("local", "peer")
_FROM = ("local", "growing", "peer")
_REASONS = ("refused", "denied", "closed", "stalled", "timeout", "protocol", "changed", "corrupt")
#: `clock` and `address`: the signature is valid, but it is too old or for another node.
_ACCESS_REASONS = ("no_credential", "wrong_credential", "clock", "address", "connections", "malformed")
#: The usual combinations of `kind`, `outcome` and `source` of a request. Only blobs come from growing files.
_RESULTS = (
    *product(_KINDS, ["hit"], _STORES),
    *product(_KINDS, ["miss"], ["local"]),
    *product(_KINDS, ["miss", "bypass", "refused"], ["none"]),
    *product(["blob"], ["refused"], _FROM),
    ("blob", "hit", "growing"),
)

Family = TypeVar("Family", Counter, Gauge, Histogram)
Collected = TypeVar("Collected", CounterMetricFamily, GaugeMetricFamily)


@dataclass(frozen=True, slots=True)
class ByteCounts:
    """Bytes since the start of this mirror. `across_zones` and `zone_unknown` are parts of `from_peers`."""

    from_peers: int = 0
    from_registries: int = 0
    to_peers: int = 0
    across_zones: int = 0
    zone_unknown: int = 0


class Metrics:
    """The metrics of a node. All parts of the node get this object and update it."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        #: For each body that is being sent, a function that counts its bytes. They are called only when somebody
        #: reads the counters, so they cost the transfer nothing.
        self.moving: set[Callable[[], None]] = set()
        self.at_scrape(self._catch_up)  # first, so that it runs before the counters are collected
        self._declare_requests()
        self._declare_relay()
        self._declare_state()

    def traffic(self) -> ByteCounts:
        """Return the bytes that pulls got from peers and from registries, and those that other mirrors got."""
        self._catch_up()
        to_peers = total(self.sent_bytes, to="peer")
        by_zone = total(self.cross_zone_bytes), total(self.unknown_zone_bytes)
        counts = total(self.peer_bytes), total(self.registry_bytes), to_peers, *by_zone
        return ByteCounts(*map(int, counts))

    def add_registry(self, registry: str) -> None:
        """Create the time series of this registry's requests at 0, so that `increase()` sees the first ones."""
        for result in _RESULTS:
            self.mirror_requests.labels(registry, *result)

    def at_scrape(self, call: Callable[[], None]) -> None:
        """Call this function at each scrape."""

        def collect() -> Iterable[Metric]:
            call()
            return ()

        self.registry.register(_AtScrape(collect))

    def _catch_up(self) -> None:
        for count in list(self.moving):
            count()

    def _declare_requests(self) -> None:
        counter, gauge, histogram = self._counter, self._gauge, self._histogram
        self.mirror_requests = counter(
            "mirror_requests",
            "Requests for content, by result and by the source of the content.",
            registry=_ANY,
            kind=_KINDS,
            outcome=("hit", "miss", "bypass", "refused"),
            source=(*_FROM, "none"),
        )
        self.request_latency = histogram(
            "request_latency_seconds",
            "Time from a request to the first and to the last byte of the response.",
            _LATENCY_BUCKETS,
            kind=_KINDS,
            source=(*_FROM, "none"),
            until=("first_byte", "last_byte"),
        )
        self.requests_inflight = gauge("requests_inflight", "Responses that are being sent.")
        self.sent_bytes = counter("sent_bytes", "Body bytes sent.", source=_FROM, to=("client", "peer"))
        for (kind, _, source), until in product(_RESULTS, ("first_byte", "last_byte")):
            self.request_latency.labels(kind, source, until)
        for way in (("local", "client"), ("local", "peer"), ("growing", "peer"), ("peer", "client")):
            self.sent_bytes.labels(*way)
        self.uploads_running = gauge("uploads_running", "Bodies over 1 MiB being sent to other mirrors.")
        self.uploads_refused = counter("uploads_refused", "Requests refused because of the upload limit.")

        self.access_refused = counter("access_refused", "Refused requests and connections.", reason=_ACCESS_REASONS)

    def _declare_relay(self) -> None:
        counter, gauge, histogram = self._counter, self._gauge, self._histogram
        self.last_success = gauge(
            "mirror_last_success_timestamp_seconds", "Time at which a client last got a complete body from a peer."
        )
        self.resolve_duration = histogram(
            "resolve_duration_seconds",
            "Time to find a peer that has the content, or to find out that there is none.",
            _RESOLVE_BUCKETS,
            outcome=("hit", "miss"),
        )
        self.pulls = counter(
            "pulls",
            "Pulls of this node's containerd, by outcome and by whether they fell back at their deadline. A pull that"
            " fails before its first download, as with a wrong tag or pull secret, is not counted.",
            outcome=("done", "failed"),
            fell_back=("yes", "no"),
        )
        for result in product(("done", "failed"), ("yes", "no")):
            self.pulls.labels(*result)
        self.pull_duration = histogram(
            "pull_duration_seconds",
            "Time from the first request of a complete pull to its last byte, by the source of most of its bytes.",
            _PULL_BUCKETS,
            source=("peers", "registry"),
        )
        self.registry_bytes = counter("registry_bytes", "Bytes that containerd got from registries.")
        self.peer_bytes = counter("peer_bytes", "Bytes that containerd got from peers.")
        self.cross_zone_bytes = counter("cross_zone_bytes", "Bytes that containerd got from peers in other zones.")
        self.unknown_zone_bytes = counter("unknown_zone_bytes", "Bytes from peers while either node had no zone.")
        self.herd_wait = histogram(
            "herd_wait_seconds",
            "Time until another node shared its download of new content, or until the registry was chosen.",
            _LATENCY_BUCKETS,
            outcome=("parent", "upstream", "given_up", "no_coordinator", "cancelled"),
        )
        self.herd_depth = histogram(
            "herd_depth", "Number of nodes through which a shared download reaches this node.", (1, 2, 4, 8, 16, 32)
        )
        self.probes = counter("probes", "HEAD requests for content to peers.", result=("hit", "miss", "full", "error"))
        self.tag_conflicts = counter("tag_conflicts", "Tags for which nodes had different digests.")
        self.outage_tags = counter("outage_tags", "Tags that the cluster resolved in an outage, or as stale tags.")
        self.relay_failovers = counter("relay_failovers", "Incomplete bodies from peers.", reason=_REASONS)
        self.relay_striped = counter("relay_striped", "Downloads that continued from several holders at once.")
        self.relay_interrupted = counter("relay_interrupted", "Bodies that ended early because no holder was left.")

    def _declare_state(self) -> None:
        counter, gauge = self._counter, self._gauge
        self.verification_failures = counter(
            "verification_failures", "Blobs and manifests whose bytes did not match their digest.", source=_STORES
        )
        self.verified_bytes = counter("verified_bytes", "Bytes that were hashed to verify them.", source=_STORES)
        self.read_errors = counter("read_errors", "Read errors of this node's disk.")
        self.unverified_blobs = gauge(
            "unverified_blobs", "Blobs that the current background verification has not hashed yet."
        )
        self.damaged_blobs = gauge("damaged_blobs", "Damaged or unreadable blobs, which are not served.")
        self.store_listings = counter("store_listings", "Listings of the content store.", result=("ok", "failed"))
        self.store_skipped_images = gauge(
            "store_skipped_images", "Images that are not served by name, for example because their manifest is invalid."
        )
        self.kept_bytes = gauge("kept_bytes", "Bytes of layers that containerd would discard, and the mirror keeps.")
        self.dropped_layers = gauge("dropped_layers", "Dropped layers of the latest image of each repository.")
        self.incomplete_images = gauge("incomplete_images", "Images that lack layers which containerd has discarded.")
        self.advertised_images = gauge("advertised_images", "Image names that this node advertises.")
        self.advertised_keys = gauge("advertised_keys", "Keys (digests and tags) that this node advertises.")

        self.directory_deltas = counter(
            "directory_deltas", "Changes of filters, sent by gossip.", direction=("sent", "received", "refused")
        )
        self.directory_gaps = counter("directory_gaps", "Missed changes of peers' filters.")
        self.directory_syncs = counter(
            "directory_syncs", "Comparisons of directories with a peer.", result=("equal", "repaired", "failed")
        )
        self.directory_misses = counter(
            "directory_misses", "Peers that lacked content of their filter.", reason=("false_positive", "stale")
        )
        self.directory_filters = gauge("directory_filters", "Number of peers whose filter this node uses.")
        self.gossip_events = counter("gossip_events", "Changes of the membership.", event=("joined", "left", "failed"))
        # The values of `name` are the names in app/doctor/faults.toml.
        self.doctor_findings = gauge("doctor_findings", "1 for each fault that the doctor found last.", name=_ANY)

    def node_info(self, labels: Callable[[], tuple[str, str, str]]) -> None:
        """Add the metric that names this node. At each scrape, `labels` returns its name, zone and version."""

        def collect() -> Iterable[Metric]:
            text = "Always 1. Join it with another metric to get the node's name."
            family = GaugeMetricFamily("rykte_node_info", text, labels=["node", "zone", "version"])
            family.add_metric(labels(), 1)
            yield family

        self.registry.register(_AtScrape(collect))

    def registries(self, states: Callable[[], Mapping[str, str]]) -> None:
        """Add the metric for outages. `states` is called at each scrape, and returns the state of each registry."""

        def collect() -> Iterable[Metric]:
            down = ((name, state == "down") for name, state in states().items() if state != "unreachable")
            text = "1 while a registry that is known to have worked fails or hangs, even if only behind its login."
            yield _family(GaugeMetricFamily, "registry_down", text, registry=down)

        self.registry.register(_AtScrape(collect))

    def gossip_refused(self, count: Callable[[], Mapping[str, int]]) -> None:
        """Add the metric for refused gossip. `count` is called at each scrape, and returns the numbers by reason."""
        text = "Gossip packets, messages and streams that were refused."
        name = "gossip_refused"
        self.registry.register(_AtScrape(lambda: [_family(CounterMetricFamily, name, text, reason=count().items())]))

    def members(self, count: Callable[[], Iterable[tuple[str, int]]]) -> None:
        """Add the metric for members. `count` is called at each scrape, and returns the numbers by state."""
        text = "Members of the cluster by state, including this node."
        self.registry.register(_AtScrape(lambda: [_family(GaugeMetricFamily, "members", text, state=count())]))

    def filters(self, fill_and_age: Callable[[], tuple[Sequence[float], Sequence[float]]]) -> None:
        """Add the metrics for filters. At each scrape, `fill_and_age` returns two lists with a value for each peer."""
        names = {
            "directory_filter_fill_ratio": "Share of the bits that are set in a peer's filter.",
            "directory_filter_age_seconds": "Time since a peer last confirmed or changed its filter.",
        }

        def collect() -> Iterable[GaugeMetricFamily]:
            for (name, text), values in zip(names.items(), fill_and_age(), strict=True):
                summary = ("mean", sum(values) / max(1, len(values))), ("max", max(values, default=0.0))
                yield _family(GaugeMetricFamily, name, text, of=summary)

        self.registry.register(_AtScrape(collect))

    def _counter(self, name: str, text: str, /, **labels: Sequence[str]) -> Counter:
        return _begun(Counter(name, text, labels, "rykte", registry=self.registry), labels)

    def _gauge(self, name: str, text: str, /, **labels: Sequence[str]) -> Gauge:
        return _begun(Gauge(name, text, labels, "rykte", registry=self.registry), labels)

    def _histogram(self, name: str, text: str, buckets: Sequence[float], **labels: Sequence[str]) -> Histogram:
        return _begun(Histogram(name, text, labels, "rykte", registry=self.registry, buckets=buckets), labels)


def total(family: Counter | Gauge, **labels: str) -> float:
    """Return the sum of a metric's time series that have these labels."""
    samples = (sample for metric in family.collect() for sample in metric.samples)
    return sum(each.value for each in samples if labels.items() <= each.labels.items())


def _begun(family: Family, labels: Mapping[str, Sequence[str]]) -> Family:
    """If a metric has only one label, create all its time series at 0, so that alerts notice the first increase."""
    if len(labels) == 1:
        for value in next(iter(labels.values())):
            family.labels(value)
    if not isinstance(family, Gauge):  # a time series of a gauge can be removed
        family.labels = cache(family.labels)  # type: ignore[method-assign]  # takes a tenth of the time
    return family


class _AtScrape(Collector):
    def __init__(self, collect: Callable[[], Iterable[Metric]]) -> None:
        self._collect = collect

    def collect(self) -> Iterable[Metric]:
        return self._collect()


def _family(kind: type[Collected], name: str, text: str, /, **label: Iterable[tuple[str, float]]) -> Collected:
    """Return a metric with one label, and a sample for each of the label's values."""
    ((label_name, values),) = label.items()
    family = kind(f"rykte_{name}", text, labels=[label_name])
    for label_value, number in values:
        family.add_metric([label_value], number)
    return family
