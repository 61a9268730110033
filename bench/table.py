"""All benchmarks. The periodic job `release` runs each at its smallest size, so that none breaks unnoticed."""

from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]

# Commands for `Benchmark.set_up`.
_CONTAINERDS = ("lab/setup/programs.sh containerd-1.7 containerd-2.4",)
_CLUSTER = ("make --silent cluster-parts",)
_NGINX = "lab/setup/packages.sh nginx-light"
_OTHER_SERVERS = (_NGINX, "lab/setup/programs.sh gomirror")


@dataclass(frozen=True)
class Benchmark:
    #: What `python -m` runs.
    module: str
    #: Its line in the list of `make bench`.
    summary: str
    #: The arguments of the shortest run. It must not write into the docs.
    smallest: str
    #: Commands that get what it needs, besides `make setup`.
    set_up: tuple[str, ...] = ()


BENCHMARKS = {
    "peers": Benchmark(
        "bench.peers",
        "the same pulls with no mirror, a cache, Spegel, Dragonfly and Rykte",
        smallest="footprint new update --runs 1 --scale 4 --no-save",
        set_up=(*_CONTAINERDS, _NGINX),
    ),
    "herd": Benchmark(
        "bench.herd", "many nodes pull a new image at once", smallest="small --off --without", set_up=_CONTAINERDS
    ),
    "slowdown": Benchmark(
        "bench.slowdown",
        "how much slow links and frozen mirrors delay a pull",
        smallest="holder-frozen --containerd containerd-2.4",
        set_up=_CONTAINERDS,
    ),
    "busy-node": Benchmark(
        "bench.busy_node", "pulls on a node whose CPUs are full", smallest="--rounds 1 --megabytes 5"
    ),
    "two-versions": Benchmark(
        "bench.two_versions", "the same pulls with this checkout and another one", smallest=". --rounds 1 --megabytes 5"
    ),
    "new-nodes": Benchmark(
        "bench.new_nodes", "the first pod of a node that joins a cluster", smallest="--joins 1", set_up=_CLUSTER
    ),
    "rolling": Benchmark(
        "bench.rolling",
        "a rolling update, also after a pre-pull",
        smallest="--nodes 1 --rounds 1 --megabytes 5",
        set_up=_CLUSTER,
    ),
    "fleet": Benchmark(
        "bench.fleet", "simulated rollouts on up to 5,000 nodes", smallest="slow --nodes 6 --seeds 1 --no-save"
    ),
    "fleet-real": Benchmark(
        "bench.fleet.real",
        "a simulated rollout beside a real one",
        smallest="--nodes 3 --rounds 1",
        set_up=_CONTAINERDS,
    ),
    "data": Benchmark(
        "bench.dataplane",
        "the speed of downloads, beside Go and nginx",
        smallest="--rounds 1 --megabytes 50",
        set_up=_OTHER_SERVERS,
    ),
    "several-holders": Benchmark(
        "bench.dataplane.several_holders", "a large layer from several slow holders", smallest="--rounds 1"
    ),
    "gossip": Benchmark(
        "bench.gossip.cluster", "how fast gossip spreads changes, and finds failures", smallest="--nodes 10"
    ),
    "directory": Benchmark("bench.gossip.directory", "lookups and updates of the directory", smallest="10"),
    "deltas": Benchmark(
        "bench.gossip.rollout", "the broadcasts of a rollout on thousands of nodes", smallest="--nodes 50 30"
    ),
    "engines": Benchmark(
        "bench.gossip.engines", "our gossip engine beside Serf", smallest="--seconds 2 --changes 2 --simulated 10"
    ),
    "cold": Benchmark("bench.overhead.cold", "what the mirror adds to the pull of a new image", smallest="--pairs 2"),
    "update": Benchmark(
        "bench.overhead.update",
        "a small update of a private image, from a peer and without Rykte",
        smallest="--rounds 1",
        set_up=(*_CONTAINERDS, _NGINX),
    ),
    "idle": Benchmark(
        "bench.overhead.idle", "an idle node in a large cluster", smallest="--size 10 --images 2 --seconds 5"
    ),
    "roles": Benchmark(
        "bench.roles",
        "one real mirror among 5,000 members, as coordinator and in its other roles",
        smallest="--members 30 --clients 20 --seconds 2",
        set_up=_CONTAINERDS,
    ),
}
