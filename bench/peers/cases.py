"""The situations in which `bench.peers` compares the mirrors, and how each is measured.

A *candidate* is one of the compared mirrors, or none at all. A *case* is a situation, such as a slow registry. Each
case has a function that gets a `Trial`, which is the running candidate with four nodes, and returns the figures. The
main figures are `seconds`, the time of the slowest pull, and `copies`: the bytes that the registry has sent, divided by
the size of the image. Each case has an image of its own, so that no candidate has anything from an earlier case.

The images are small and the links slow, so that the network decides, although all hosts share the machine's cores.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import mean, median

from bench.dataplane.measure import distinct_megabytes, process_tree
from bench.peers.candidates import Candidate
from bench.peers.front import SECURE_NAME
from bench.peers.many_pulls import pull_many, pull_many_with_login
from bench.peers.trial import GOSSIP_DELAY_S, REGISTRY_LINK_MBIT, TAG, Result, Trial
from lab.nodes.containerd import Containerd
from lab.nodes.cri import Call
from lab.nodes.image import Image, Layer
from lab.nodes.node import Node

#: The speed of each single connection to the registry, in the cases that limit it.
_CONNECTION_MBIT = 32
#: The speed of each host in the case `links`. On much slower links, the timeouts of Dragonfly's chart would decide.
_HOST_LINK_MBIT = 100
#: A pull with a fault is stopped after this time, which is five times as long as one download from the registry.
_FAULT_TIMEOUT_S = 30.0
_UPDATE_ROUND_TRIP_MS = 30
#: A run of `update` is the median of this many versions, because a single pull of less than a second varies too much.
_UPDATES_PER_RUN = 5
#: The candidate nginx caches a tag for this long. Some cases wait for that, so that it asks the registry again.
_CACHE_TAG_TTL_S = 1


def _measure_footprint(trial: Trial) -> Result:
    """Return the memory and the extra disk after a pull: the mean of the nodes, and the sum of the central hosts."""
    candidate = trial.candidate
    if not candidate.processes:  # there is no mirror
        return {}

    pull_result = trial.pull(trial.nodes)
    if "remark" in pull_result:  # a pull has failed
        return pull_result

    time.sleep(3)  # measure the candidate at rest
    memory_mb = {host: _memory_mb(candidate, host) for host in candidate.processes}
    disk_mb = {host: _disk_mb(candidate, host) for host in candidate.processes}

    # A central host is one that the candidate has added to the pulling nodes, such as that of a cache.
    result: Result = {}
    for name, by_host in ("memory_mb", memory_mb), ("disk_mb", disk_mb):
        result[name] = mean(by_host.get(node, 0.0) for node in trial.nodes)
        result[f"central_{name}"] = sum(value for host, value in by_host.items() if host not in trial.nodes)
    return result


def _memory_mb(candidate: Candidate, host: Node) -> float:
    return distinct_megabytes(pid for process in candidate.processes_on(host) for pid in process_tree(process.pid))


def _disk_mb(candidate: Candidate, host: Node) -> float:
    return sum(path.stat().st_size for path in candidate.storage(host).rglob("*")) / 1e6


def _pull_from_slow_registry(trial: Trial) -> Result:
    with trial.slow_registry():
        return trial.pull(trial.nodes)


def _pull_over_slow_links(trial: Trial) -> Result:
    hosts = [trial.upstream.namespace, *(node.namespace for node in trial.candidate.lab.nodes.values())]
    for host in hosts:
        host.slow_down(_HOST_LINK_MBIT, both_ways=True, queue_ms=20)
    result = trial.pull(trial.nodes)
    for host in hosts:
        host.full_speed()
    return result


def _pull_over_slow_connections(trial: Trial) -> Result:
    with trial.upstream.limiting_each_connection(_CONNECTION_MBIT):
        return trial.pull(trial.nodes)


def _pull_from_fast_registry(trial: Trial) -> Result:
    return trial.pull(trial.nodes)


def _pull_held_image(trial: Trial) -> Result:
    trial.give_first_node_the_image()
    with trial.slow_registry():
        return trial.pull([trial.nodes[1]])


def _pull_updates(trial: Trial) -> Result:
    """Replace the image's last layer, and let two nodes pull the new version one after the other.

    Return the seconds of the first node, and of a further one, which can get the new layer from the first.
    """
    assert isinstance(trial.image.source, Image)
    *base, last = trial.image.source.layers
    repository = trial.image.repository
    for node in trial.nodes:
        _pull_securely(node, trial.reference)
    trial.candidate.wait_until_settled()

    first_s = []
    further_s = []
    with trial.upstream.adding_latency(_UPDATE_ROUND_TRIP_MS):
        for number in range(_UPDATES_PER_RUN):
            tag = f"update-{number}"
            trial.upstream.push(Image((*base, Layer(tag, last.file_size))), repository, tag)
            first_s.append(_pull_securely(trial.nodes[0], f"{repository}:{tag}"))
            time.sleep(GOSSIP_DELAY_S)
            further_s.append(_pull_securely(trial.nodes[1], f"{repository}:{tag}"))
    trial.candidate.exit_if_crashed()
    return {"first_s": median(first_s), "further_s": median(further_s)}


def _pull_securely(node: Node, reference: str) -> float:
    """Pull from the registry with TLS and a login, and return the seconds."""
    outcome = Call(node.containerd.socket, "PullImage", f"{SECURE_NAME}/{reference}", timeout_s=60).outcome()
    if not outcome.ok:
        raise SystemExit(f"{node.name} can't pull {reference}: {outcome.status}: {outcome.message}")
    return outcome.seconds


def _pull_moved_tag(trial: Trial) -> Result:
    """Point the tag to a new image while one node has the old image, and report which of them another node gets."""
    trial.give_first_node_the_image()
    newer = Image.of("newer", 100_000)
    trial.upstream.push(newer, trial.image.repository, TAG)
    time.sleep(_CACHE_TAG_TTL_S)

    puller = trial.nodes[1]
    result = trial.pull([puller])
    if "remark" in result:  # the pull has failed
        return result
    version = "new" if puller.points_to(trial.reference) == newer.digest else "old"
    return {"remark": f"gets the {version} image"}


def _pull_during_outage(trial: Trial) -> Result:
    """Stop the registry, and let a node pull an image that another node has."""
    trial.give_first_node_the_image()
    with trial.candidate.lab.without_upstream():
        time.sleep(_CACHE_TAG_TTL_S)
        return trial.pull([trial.nodes[1]], _FAULT_TIMEOUT_S)


def _pull_and_lose_downloader(trial: Trial) -> Result:
    """Let all nodes pull, and destroy the host that downloads for the others when it has half of the image."""
    sent_before = trial.upstream.sent_on_connections()

    def lose_downloader() -> Node:
        """Destroy the host of the connection on which the registry has sent most."""
        bytes_by_connection = trial.upstream.sent_on_connections() - sent_before
        busiest_connection, _ = bytes_by_connection.most_common(1)[0]
        address, _ = busiest_connection
        host = next(node for node in trial.candidate.lab.nodes.values() if node.namespace.address == address)

        host.namespace.cut()
        for process in host.containerd.process, *trial.candidate.processes_on(host):
            process.kill()
        return host

    with trial.slow_registry():
        return trial.pull(trial.nodes, _FAULT_TIMEOUT_S, fault=lose_downloader)


@dataclass(frozen=True, slots=True)
class Case:
    """A situation that each candidate goes through. Its `title` and `figures` go into the table of the docs."""

    title: str
    measure: Callable[[Trial], Result]
    #: The figures that the table shows.
    figures: Sequence[str] = ("seconds", "copies")
    #: The sizes of the image's layers. Without any, the image is Rykte's own.
    layers_mb: Sequence[float] = (30, 15, 10, 5)
    #: Changes the configuration of each containerd.
    configure: Callable[[Containerd], None] = lambda _containerd: None
    #: Whether it pulls from the registry with TLS and a login.
    needs_tls_and_login: bool = False
    #: Whether the result depends on who resolves the tag: the registry or the cluster.
    is_about_tags: bool = False
    #: Whether a node pulls `--images` such images at once.
    has_many_images: bool = False

    def suits(self, candidate: Candidate) -> bool:
        if candidate.is_only_for_tag_cases and not self.is_about_tags:
            return False
        return candidate.supports_tls_and_login or not self.needs_tls_and_login


#: The order matters, since some candidates go through all cases in one lab. The first case needs empty disks,
#: and the last case destroys a host.
CASES = {
    "footprint": Case(
        "All nodes have pulled one image",
        _measure_footprint,
        figures=("memory_mb", "central_memory_mb", "disk_mb", "central_disk_mb"),
    ),
    "new": Case(f"The registry's link has {REGISTRY_LINK_MBIT} Mbit/s", _pull_from_slow_registry),
    "links": Case(f"Each host's link has {_HOST_LINK_MBIT} Mbit/s", _pull_over_slow_links),
    "connections": Case(
        f"{_CONNECTION_MBIT} Mbit/s for each connection to the registry", _pull_over_slow_connections, layers_mb=[60]
    ),
    "chunks": Case(
        "The same with parallel chunks in containerd",
        _pull_over_slow_connections,
        layers_mb=[60],
        configure=Containerd.configure_chunks,
    ),
    "cri-chunks": Case(
        "The same with chunks, but containerd discards layers",
        _pull_over_slow_connections,
        layers_mb=[60],
        configure=Containerd.configure_discarding_and_chunks,
    ),
    "fast-registry": Case("The registry has no limit", _pull_from_fast_registry, layers_mb=()),
    "held": Case("One node pulls what another has", _pull_held_image, figures=("seconds", "cpu_s")),
    "discards": Case(
        "The same, but containerd discards layers", _pull_held_image, configure=Containerd.configure_discarding
    ),
    "update": Case(
        f"A new layer of 2 MB, from a registry {_UPDATE_ROUND_TRIP_MS} ms away with TLS and a login",
        _pull_updates,
        figures=("first_s", "further_s"),
        layers_mb=(0.2, 0.2, 0.2, 0.2, 0.2, 2),
        needs_tls_and_login=True,
        is_about_tags=True,
    ),
    "many": Case(
        "One node pulls many images at once",
        pull_many,
        figures=("new_s", "held_s", "cpu_s"),
        layers_mb=[1.2],
        has_many_images=True,
    ),
    "many-login": Case(
        "The same with TLS and a login",
        pull_many_with_login,
        figures=("new_s", "held_s", "cpu_s"),
        layers_mb=[1.2],
        needs_tls_and_login=True,
        has_many_images=True,
    ),
    "moved-tag": Case(
        "A tag has moved, and another node has the old image",
        _pull_moved_tag,
        figures=(),
        layers_mb=[0.1],
        is_about_tags=True,
    ),
    "outage": Case(
        "The registry is down, and another node has the image",
        _pull_during_outage,
        figures=("seconds",),
        layers_mb=[5],
        is_about_tags=True,
    ),
    "downloader-lost": Case("The machine that downloads dies halfway", _pull_and_lose_downloader, layers_mb=[60]),
}
