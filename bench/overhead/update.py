"""Measures a small update of a private image: its time and its requests at the registry, with and without Rykte.

The commonest pull is a new version of an image whose other layers the node has already. Round trips then decide its
time. Even if a peer sends the new layer, the registry approves the pull: it gets the HEAD, and the manifests' GETs.

Method: real containerds run in network namespaces. The registry is 30 ms away, has TLS and a token service, demands a
pull secret, and redirects each request for a blob to its storage. The image has an index, five layers that the nodes
have, and a new one of 2 MB. Three nodes pull each version, one after another:

  first node     has a mirror, but no peer has the version yet
  from a peer    has a mirror, and gets the config and the new layer from the first node
  without Rykte  has no mirror

The last two take turns in their order. The figures are medians of the rounds, and `ratio` compares the seconds with
those without Rykte. `requests` includes those for tokens, and those to the storage. The last line counts the requests
between the pulls, which are the mirrors' checks whether the image is public.

Run it as root: `make bench NAME=update`. The exit code is 1 if the node `from a peer` gets a blob from the registry.
"""

import argparse
import random
import time
from dataclasses import dataclass
from statistics import median

from bench.idle_share import IdleMeter
from bench.peers.front import SECURE_NAME, FrontRequest, front_requests, secure_front
from lab.images import build_image, build_index, tar_layer, write_layout
from lab.nodes.containerd import RELEASES
from lab.nodes.cri import Call
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN

_REPOSITORY = "private/web"
_ROUND_TRIP_MS = 30
_BASE_LAYER_SIZES = (200_000,) * 5
_NEW_LAYER_BYTES = 2_000_000
#: After a pull, the mirrors get this long to tell each other what they have, and to finish their other work on it.
_SETTLE_S = 0.5

_FIRST = "first"
_FROM_PEER = "further"
_WITHOUT = "without"
#: The title of each node's row.
_TITLES = {_FIRST: "first node", _FROM_PEER: "from a peer", _WITHOUT: "without Rykte"}


@dataclass(frozen=True, slots=True)
class _Pull:
    node_name: str
    #: `tag` or `digest`.
    by: str
    seconds: float
    requests: list[FrontRequest]


def main() -> str | None:
    """Run the benchmark and print the table. Return what has failed, or None."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7, help="versions to pull by tag, and as many by digest")
    parser.add_argument("--containerd", choices=RELEASES, default="containerd-2.4")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")

    with Lab(RELEASES[options.containerd], list(_TITLES)) as lab, secure_front(lab):
        _start_nodes(lab)
        base_version = _push_version(lab, "base", by="tag")
        warm_up_pulls = [_measure_pull(lab, node, base_version, by="tag") for node in lab.nodes.values()]

        idle_meter = IdleMeter()
        with lab.upstream.adding_latency(_ROUND_TRIP_MS):
            pulls = [pull for number in range(options.rounds) for pull in _measure_round(lab, number)]
        idle_share = idle_meter.idle_share()
        other_request_count = len(front_requests(lab)) - sum(len(pull.requests) for pull in (*warm_up_pulls, *pulls))

    _print_table(pulls)
    print(f"{other_request_count} requests between the pulls; {idle_share:.0%} of the CPU time was idle")

    # A HEAD for a blob is the mirror's check whether the image is public.
    requests = [request for pull in pulls if pull.node_name == _FROM_PEER for request in pull.requests]
    has_sent_blob = any(request.method == "GET" and "/blobs/" in request.path for request in requests)
    return "the registry has sent a blob that a peer had" if has_sent_blob else None


def _start_nodes(lab: Lab) -> None:
    lab.repair_and_start()
    for name in _FIRST, _FROM_PEER:
        rykte = lab.nodes[name].rykte
        rykte.options = ("--log-level", "info")  # the lab's default is debug
        rykte.add_to_containerd(f"https://{SECURE_NAME}")
    lab.start_mirrors(_FIRST, _FROM_PEER)


def _measure_round(lab: Lab, number: int) -> list[_Pull]:
    """Let all nodes pull one new version by its tag, and another by its digest."""
    compared_names = (_FROM_PEER, _WITHOUT) if number % 2 else (_WITHOUT, _FROM_PEER)
    pulls = []
    for by in "tag", "digest":
        image_name = _push_version(lab, f"{by}-{number}", by=by)
        pulls += [_measure_pull(lab, lab.nodes[name], image_name, by=by) for name in (_FIRST, *compared_names)]
    return pulls


def _push_version(lab: Lab, tag: str, *, by: str) -> str:
    """Push a version with a new last layer. Return the name by which to pull it."""
    base_rng = random.Random(0)
    files = [base_rng.randbytes(size) for size in _BASE_LAYER_SIZES]
    files.append(random.Random(tag).randbytes(_NEW_LAYER_BYTES))
    image = build_index({"linux/amd64": build_image([tar_layer({"data": file}) for file in files])})

    layout = lab.directory / f"layout-{tag}"
    write_layout(layout, {tag: image})
    lab.upstream.push_layout(layout, _REPOSITORY, tag)

    reference = f":{tag}" if by == "tag" else f"@{image.digest}"
    return f"{SECURE_NAME}/{_REPOSITORY}{reference}"


def _measure_pull(lab: Lab, node: Node, image_name: str, *, by: str) -> _Pull:
    earlier_count = len(front_requests(lab))
    outcome = Call(node.containerd.socket, "PullImage", image_name, timeout_s=60, login=LOGIN).outcome()
    requests = front_requests(lab)[earlier_count:]
    if not outcome.ok:
        raise SystemExit(f"{node.name} can't pull {image_name}: {outcome.status}: {outcome.message}")

    time.sleep(_SETTLE_S)
    own_requests = [request for request in requests if request.client_address == node.namespace.address]
    return _Pull(node.name, by, outcome.seconds, own_requests)


def _print_table(pulls: list[_Pull]) -> None:
    print(f"{'by':8}{'node':15}{'seconds':>8}{'range':>15}{'ratio':>7}{'requests':>10}")
    for by in "tag", "digest":
        pulls_by_node = {name: [pull for pull in pulls if (pull.node_name, pull.by) == (name, by)] for name in _TITLES}
        without_s = median(pull.seconds for pull in pulls_by_node[_WITHOUT])

        for name, title in _TITLES.items():
            times_s = [pull.seconds for pull in pulls_by_node[name]]
            spread = f"{min(times_s):.2f} to {max(times_s):.2f}"
            ratio = median(times_s) / without_s
            request_count = median(len(pull.requests) for pull in pulls_by_node[name])
            print(f"{by:8}{title:15}{median(times_s):8.2f}{spread:>15}{ratio:7.2f}{request_count:10g}")


if __name__ == "__main__":
    raise SystemExit(main())
