"""The cases. Each has an image of its own, so that no candidate has anything from an earlier one.

The images are small and the links slow, so that the network decides, although all hosts share the machine's cores.
"""

import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median

from bench.dataplane.measure import cpu_seconds, distinct_megabytes, tree
from bench.peers.candidates import NODES, NoMirror
from bench.peers.front import SECURE_NAME, secure_front
from lab.nodes.containerd import Containerd, Release
from lab.nodes.cri import Call
from lab.nodes.image import Image, Layer
from lab.nodes.lab import Lab
from lab.nodes.node import Node

#: The figures of one measurement by name, and a `remark` if something went wrong.
Result = dict[str, float | str]
_TAG = "v1"
_UPLINK_MBIT = 80
_ROUND_TRIP_MS = 20
_CONNECTION_MBIT = 32
#: On much slower links, the timeouts of Dragonfly's chart would decide.
_LINK_MBIT = 100
#: A pull with a fault is stopped after this time, which is five times as long as one download from the registry.
_FAULT_LIMIT_S = 30.0
#: Mirrors get this time after a pull, to tell each other what they have.
_SPREAD_S = 1.0
_UPDATE_ROUND_TRIP_MS = 30
#: A run of `update` is the median of this many versions, because a single pull of less than a second varies too much.
_UPDATES = 5


@dataclass(frozen=True, slots=True)
class Content:
    """An image: random bytes, or the directory of an OCI layout."""

    repository: str
    source: Image | Path
    size: int


class Stage:
    """A running candidate, whose registry has the image."""

    def __init__(self, candidate: NoMirror, content: Content) -> None:
        self.upstream = candidate.lab.upstream
        self.candidate = candidate
        self.nodes = candidate.nodes
        self.content = content
        self.image = f"{content.repository}:{_TAG}"
        if isinstance(content.source, Image):
            self.upstream.push(content.source, content.repository, _TAG)
        else:
            self.upstream.push_layout(content.source, content.repository, _TAG)

    @contextmanager
    def uplink(self) -> Iterator[None]:
        """Limit the registry's speed, and delay its packets."""
        self.upstream.namespace.slow_down(_UPLINK_MBIT)
        with self.upstream.far_away(_ROUND_TRIP_MS):
            yield
        self.upstream.namespace.full_speed()

    def seed(self) -> None:
        """Let the first node pull the image, if there is a mirror that can profit from it."""
        if self.candidate.processes:
            self.nodes[0].pull(self.image, 300)
            time.sleep(_SPREAD_S)

    def pull(self, nodes: Sequence[Node], limit_s: float = 600, fault: Callable[[], Node] | None = None) -> Result:
        """Let these nodes pull at the same time.

        `fault` is called when the registry has sent half a copy. It returns a host whose pull does not count.
        """
        size = self.content.size
        sent = self.upstream.namespace.sent_bytes()
        cpu_s = self._cpu_s()
        pulls = {node: node.start_pull(self.image, limit_s) for node in nodes}
        lost = None
        while fault and not lost and not all(pull.is_done() for pull in pulls.values()):
            time.sleep(0.1)
            if self.upstream.namespace.sent_bytes() - sent > size / 2:
                lost = fault()
        outcomes = [pull.outcome() for node, pull in pulls.items() if node is not lost]
        if not lost:
            self.candidate.check()
        for outcome in outcomes:
            if not outcome.ok:
                print(f"{self.candidate.name}: {outcome.status}: {outcome.message}", file=sys.stderr)
                is_late = outcome.seconds >= limit_s - 0.5
                return {"remark": f"not done after {limit_s:g} s" if is_late else "the pull fails"}
        result: Result = {"seconds": max(outcome.seconds for outcome in outcomes)}
        if self.candidate.processes and not fault:
            result["cpu_s"] = self._cpu_s() - cpu_s
        return result | {"copies": (self._registry_bytes() - sent) / size}

    def _cpu_s(self) -> float:
        processes = (each for host in self.candidate.processes for each in self.candidate.processes_on(host))
        return sum(cpu_seconds(each.pid) for each in processes if each.is_running())

    def _registry_bytes(self) -> int:
        """Return the bytes that the registry has sent, when it has stopped. A cache may still download after a pull."""
        before, now = -1_000_000, self.upstream.namespace.sent_bytes()
        while now - before > 100_000:
            time.sleep(0.2)
            before, now = now, self.upstream.namespace.sent_bytes()
        return now


def _footprint(stage: Stage) -> Result:
    candidate = stage.candidate
    if not candidate.processes:
        return {}
    if "remark" in (result := stage.pull(stage.nodes)):
        return result
    time.sleep(3)
    result = {}
    memory = {}
    for host in candidate.processes:
        memory[host] = distinct_megabytes(pid for each in candidate.processes_on(host) for pid in tree(each.pid))
    disk = {host: sum(it.stat().st_size for it in candidate.storage(host).rglob("*")) / 1e6 for host in memory}
    for name, by_host in ("memory_mb", memory), ("disk_mb", disk):
        result[name] = mean(by_host.get(node, 0.0) for node in stage.nodes)
        result[f"central_{name}"] = sum(value for host, value in by_host.items() if host not in stage.nodes)
    return result


def _new(stage: Stage) -> Result:
    with stage.uplink():
        return stage.pull(stage.nodes)


def _links(stage: Stage) -> Result:
    hosts = [each.namespace for each in (stage.upstream, *stage.candidate.lab.nodes.values())]
    for host in hosts:
        host.slow_down(_LINK_MBIT, both_ways=True, queue_ms=20)
    result = stage.pull(stage.nodes)
    for host in hosts:
        host.full_speed()
    return result


def _connections(stage: Stage) -> Result:
    with stage.upstream.slow_connections(_CONNECTION_MBIT):
        return stage.pull(stage.nodes)


def _fast_registry(stage: Stage) -> Result:
    return stage.pull(stage.nodes)


def _held(stage: Stage) -> Result:
    stage.seed()
    with stage.uplink():
        return stage.pull(stage.nodes[1:2])


def _update(stage: Stage) -> Result:
    """Replace the image's last layer, and let two nodes pull the new version one after the other."""
    assert isinstance(stage.content.source, Image)
    *base, last = stage.content.source.layers
    repository = stage.content.repository
    for node in stage.nodes:
        _pull_securely(node, stage.image)
    stage.candidate.settle()

    first_s = []
    further_s = []
    with stage.upstream.far_away(_UPDATE_ROUND_TRIP_MS):
        for number in range(_UPDATES):
            tag = f"update-{number}"
            stage.upstream.push(Image((*base, Layer(tag, last.file_size))), repository, tag)
            first_s.append(_pull_securely(stage.nodes[0], f"{repository}:{tag}"))
            time.sleep(_SPREAD_S)
            further_s.append(_pull_securely(stage.nodes[1], f"{repository}:{tag}"))
    stage.candidate.check()
    return {"first_s": median(first_s), "further_s": median(further_s)}


def _pull_securely(node: Node, image: str) -> float:
    """Pull from the registry with TLS and a login, and return the seconds."""
    outcome = Call(node.containerd.socket, "PullImage", f"{SECURE_NAME}/{image}", 60).outcome()
    if not outcome.ok:
        raise SystemExit(f"{node.name} can't pull {image}: {outcome.status}: {outcome.message}")
    return outcome.seconds


def _moved_tag(stage: Stage) -> Result:
    stage.seed()
    newer = Image.of("newer", 100_000)
    stage.upstream.push(newer, stage.content.repository, _TAG)
    time.sleep(1)  # the cache keeps a tag for that long
    result = stage.pull(stage.nodes[1:2])
    if "remark" in result:
        return result
    return {"remark": f"gets the {'new' if stage.nodes[1].points_to(stage.image) == newer.digest else 'old'} image"}


def _outage(stage: Stage) -> Result:
    stage.seed()
    with stage.candidate.lab.without_upstream():
        time.sleep(1)  # as in `_moved_tag`
        return stage.pull(stage.nodes[1:2], _FAULT_LIMIT_S)


def _downloader_lost(stage: Stage) -> Result:
    before = stage.upstream.sent_on_connections()

    def lose_downloader() -> Node:
        (((address, _), _),) = (stage.upstream.sent_on_connections() - before).most_common(1)
        host = next(each for each in stage.candidate.lab.nodes.values() if each.namespace.address == address)
        host.namespace.cut()
        for process in host.containerd.process, *stage.candidate.processes_on(host):
            process.kill()
        return host

    with stage.uplink():
        return stage.pull(stage.nodes, _FAULT_LIMIT_S, lose_downloader)


@dataclass(frozen=True, slots=True)
class Case:
    """What is measured."""

    title: str
    measure: Callable[[Stage], Result]
    #: The figures that the table shows.
    figures: Sequence[str] = ("seconds", "copies")
    #: The sizes of the image's layers. Without any, the image is Rykte's own.
    layers_mb: Sequence[float] = (30, 15, 10, 5)
    #: Changes the configuration of each containerd.
    configure: Callable[[Containerd], None] = lambda _containerd: None
    #: Whether it pulls from the registry with TLS and a login.
    is_secure: bool = False

    def suits(self, candidate: NoMirror) -> bool:
        return candidate.has_secure_registry or not self.is_secure


#: For a candidate that `keeps_lab`, the first case needs empty disks, and the last one destroys a host.
CASES = {
    "footprint": Case(
        "All nodes have pulled one image", _footprint, ("memory_mb", "central_memory_mb", "disk_mb", "central_disk_mb")
    ),
    "new": Case(f"The registry's link has {_UPLINK_MBIT} Mbit/s", _new),
    "links": Case(f"Each host's link has {_LINK_MBIT} Mbit/s", _links),
    "connections": Case(f"{_CONNECTION_MBIT} Mbit/s for each connection to the registry", _connections, layers_mb=[60]),
    "chunks": Case(
        "The same with parallel chunks in containerd", _connections, layers_mb=[60], configure=Containerd.use_chunks
    ),
    "cri-chunks": Case(
        "The same with chunks, but containerd discards layers",
        _connections,
        layers_mb=[60],
        configure=Containerd.discard_layers_and_use_chunks,
    ),
    "fast-registry": Case("The registry has no limit", _fast_registry, layers_mb=()),
    "held": Case("One node pulls what another has", _held, ("seconds", "cpu_s")),
    "discards": Case("The same, but containerd discards layers", _held, configure=Containerd.discard_layers),
    "update": Case(
        f"A new layer of 2 MB, from a registry {_UPDATE_ROUND_TRIP_MS} ms away with TLS and a login",
        _update,
        ("first_s", "further_s"),
        layers_mb=(0.2, 0.2, 0.2, 0.2, 0.2, 2),
        is_secure=True,
    ),
    "moved-tag": Case("A tag has moved, and another node has the old image", _moved_tag, (), [0.1]),
    "outage": Case("The registry is down, and another node has the image", _outage, ("seconds",), [5]),
    "downloader-lost": Case("The machine that downloads dies halfway", _downloader_lost, layers_mb=[60]),
}


def measure(candidate: NoMirror, contents: Mapping[str, Content], release: Release) -> Iterator[tuple[str, Result]]:
    """Run the named cases with their images, and yield each name with its result. A failed pull is a result too."""
    suitable = [name for name in contents if CASES[name].suits(candidate)]
    if not suitable:
        return

    for names in [suitable] if candidate.keeps_lab else [[name] for name in suitable]:
        is_secure = any(CASES[name].is_secure for name in names)
        with Lab(release, NODES) as lab, closing(candidate), secure_front(lab) if is_secure else nullcontext():
            lab.start_upstream()
            candidate.install(lab)
            for name in names:
                with _containerds(candidate, CASES[name]):
                    if name == names[0]:
                        candidate.start()
                    # In a real cluster, a rollout is not the first pull of a node.
                    Stage(candidate, Content("earlier", Image.of(f"before-{name}", 1000), 1000)).pull(candidate.nodes)
                    candidate.settle()
                    yield name, CASES[name].measure(Stage(candidate, contents[name]))


@contextmanager
def _containerds(candidate: NoMirror, case: Case) -> Iterator[None]:
    """Run the containerds with the configuration of this case."""
    defaults = {node.containerd: node.containerd.config.read_text() for node in candidate.nodes}
    for containerd in defaults:
        case.configure(containerd)
    candidate.lab.start_containerds(*NODES)
    yield
    for containerd, text in defaults.items():
        containerd.process.kill()
        containerd.config.write_text(text)
