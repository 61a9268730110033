"""Compares the pulls of this checkout with those of another one, such as the previous release.

Method: each version has a cluster of three nodes with real containerds, and writes their hosts.toml files itself. The
clusters have different keys, and share the registry. They take turns, and each round begins with the other one. Each
pull has a new image of 12 gzipped layers. A first round warms the mirrors up, and does not count.

  peer     one node pulls an image that another one has; no link has a limit
  shared   all three nodes pull a new image at once, from a registry with `--registry-mbit`

`seconds` is the time of the slowest pull. The CPU times are the seconds of a cluster's three mirrors or containerds for
each GB that a node has pulled. All are medians. `ratio` compares the two times of each round, and shows its quartiles.
`copies` is how often the registry has sent the layers, and should be 0 for `peer` and 1 for `shared`.

Usage: python -m bench.two_versions OTHER_CHECKOUT [--megabytes 100] [--rounds 9]; needs root and `make setup`. The
other checkout runs with the libraries of this one.
"""

import argparse
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from statistics import median, quantiles

from app.commands.keygen import new_key
from bench.gzip_layer import gzip_image
from bench.herd.meters import cpu_s_of_mirrors_and_containerds
from bench.table import ROOT
from lab.nodes.command import run
from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.herd import sent_bytes
from lab.nodes.holders import wait_until_known
from lab.nodes.lab import Lab
from lab.nodes.node import Node, PullFailed
from lab.nodes.rykte import COMMAND, REGISTRY_PORT
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until_equal

_CASES = ("peer", "shared")
_NODES_PER_CLUSTER = 3
#: The mirrors get this long to finish their work on an earlier pull.
_SETTLE_S = 0.5
_PULL_TIMEOUT_S = 600.0
_image_numbers = count()


@dataclass(frozen=True)
class Sample:
    """The figures of one version in one round."""

    seconds: float
    mirrors_cpu_s_per_gb: float
    containerds_cpu_s_per_gb: float
    copies: float


def main() -> None:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other_checkout", type=Path)
    parser.add_argument("--case", choices=_CASES, action="append", help="default: all")
    parser.add_argument("--megabytes", type=int, default=100, help="the compressed size of the image")
    parser.add_argument("--registry-mbit", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    if not (options.other_checkout / "app/cli.py").is_file():
        parser.error(f"{options.other_checkout} is no checkout of Rykte: make one with `git worktree add`")

    with Lab(DEFAULT_RELEASE, nodes=()) as lab:
        lab.start_upstream()
        clusters = {
            "other": _start_cluster(lab, "other", options.other_checkout.resolve()),
            "this": _start_cluster(lab, "this", ROOT),
        }

        print(f"{'case':8}{'version':8}{'seconds':>8}{'mirrors':>9}{'containerds':>13}{'copies':>8}  ratio")
        for case in options.case or _CASES:
            samples: dict[str, list[Sample]] = {version: [] for version in clusters}
            for round_number in range(1 + options.rounds):
                for version in sorted(clusters, reverse=round_number % 2 == 1):
                    samples[version].append(_measure(lab, clusters[version], case, options))
            _print_rows(case, other=samples["other"][1:], this=samples["this"][1:])
    print(f"load average {os.getloadavg()[0]:.1f}")


def _start_cluster(lab: Lab, version: str, checkout: Path) -> list[Node]:
    nodes = [lab.add_node(f"{version}{number}") for number in range(_NODES_PER_CLUSTER)]
    lab.start_containerds(*(node.name for node in nodes))
    key_file = lab.directory / f"keys-{version}"
    key_file.touch(mode=0o600)
    key_file.write_text(new_key())

    launcher = ("env", f"PYTHONPATH={checkout}")
    for node in nodes:
        add_command = [str(COMMAND), "mirror", "add", f"--registry=http://{REGISTRY}", f"--key-file={key_file}"]
        add_command += [f"--mirror=http://127.0.0.1:{REGISTRY_PORT}", f"--certs-dir={node.containerd.certs_dir}"]
        run(*launcher, f"RYKTE_NODE_NAME={node.name}", *add_command)

        node.rykte.key_file = key_file
        node.rykte.launcher = launcher
        node.rykte.options = ("--log-level", "info", "--bootstrap-peers", nodes[0].namespace.address)
        node.rykte.start()

    names = {node.name for node in nodes}
    for node in nodes:
        wait_until_equal(f"the members that {node.name} sees alive", node.rykte.alive_members, names, timeout_s=60)
    return nodes


def _measure(lab: Lab, nodes: Sequence[Node], case: str, options: argparse.Namespace) -> Sample:
    """Run a case once with a new image, and delete the image afterwards."""
    repository = f"app{next(_image_numbers)}"
    reference = f"{repository}:v1"
    image = gzip_image(repository, options.megabytes)
    lab.upstream.namespace.full_speed()
    lab.upstream.push(image, repository, "v1")

    pullers = nodes
    if case == "peer":
        pullers = nodes[1:2]
        nodes[0].pull(reference, _PULL_TIMEOUT_S)
        wait_until_known(*image.digests, holder=nodes[0], at=pullers)
    else:
        lab.upstream.namespace.slow_down(options.registry_mbit)
    time.sleep(_SETTLE_S)

    sent_before = sent_bytes(lab, image)
    mirrors_before_s, containerds_before_s = cpu_s_of_mirrors_and_containerds(nodes)
    calls = [node.start_pull(reference, _PULL_TIMEOUT_S) for node in pullers]
    outcomes = [call.outcome() for call in calls]
    mirrors_after_s, containerds_after_s = cpu_s_of_mirrors_and_containerds(nodes)
    if not all(outcome.ok for outcome in outcomes):
        raise PullFailed(f"{reference}: {outcomes}")

    for node in nodes:
        node.remove(reference)
        node.collect_garbage()
    lab.upstream.free_disk_space_of(image)

    image_bytes = sum(layer.size for layer in image.layers)
    pulled_gb = len(pullers) * image_bytes / 1e9
    return Sample(
        seconds=max(outcome.seconds for outcome in outcomes),
        mirrors_cpu_s_per_gb=(mirrors_after_s - mirrors_before_s) / pulled_gb,
        containerds_cpu_s_per_gb=(containerds_after_s - containerds_before_s) / pulled_gb,
        copies=(sent_bytes(lab, image) - sent_before) / image_bytes,
    )


def _print_rows(case: str, *, other: Sequence[Sample], this: Sequence[Sample]) -> None:
    ratios = [ours.seconds / theirs.seconds for ours, theirs in zip(this, other, strict=True)]
    low, middle, high = quantiles(ratios, method="inclusive")

    for version, samples, remark in ("other", other, ""), ("this", this, f"  {middle:.2f} ({low:.2f} to {high:.2f})"):
        seconds = median(sample.seconds for sample in samples)
        mirrors = median(sample.mirrors_cpu_s_per_gb for sample in samples)
        containerds = median(sample.containerds_cpu_s_per_gb for sample in samples)
        copies = median(sample.copies for sample in samples)
        print(f"{case:8}{version:8}{seconds:8.2f}{mirrors:9.1f}{containerds:13.1f}{copies:8.2f}{remark}", flush=True)


if __name__ == "__main__":
    main()
