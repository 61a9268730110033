"""Compares the speed of downloads with Go and nginx.

Method: two nodes of Rykte run on loopback with layout stores, and one of them has the content. The other servers are a
Go file server with the same files, a Go reverse proxy to the same node (`gomirror`), and nginx with sendfile.
All content is verified and in the page cache before the measurement. The servers are measured in turn, and each round
starts with another one. Figures are medians over the rounds with quartiles, and ratios are calculated within each
round. CPU time is that of all processes of a server, including the kernel's work for its sockets. The client's CPU time
is listed separately. The client discards bodies in the kernel. For relaying, only the relaying node's CPU time counts.

Run it on an idle machine: `make bench NAME=data`, or `make bench NAME=data ARGS=--short` for a quick run.
"""

import argparse
import os
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.dataplane.bars import Bar, in_turn, quartiles, ratios, spread
from bench.dataplane.measure import Load, cpu_seconds, proportional_megabytes, run, settle
from bench.dataplane.servers import Server, Servers, servers_with
from lab.images import TestImage, build_image

MANY = 8
HEAD_PERIOD_S = 0.002
SMALL_LAYER_BYTES = 5_000_000  # larger than content that is verified before the first byte is sent


@dataclass(frozen=True, slots=True)
class Transfer:
    """The result for some bodies: GB/s, and CPU seconds per GB of the server and the client."""

    rate: float
    cost: float
    client_cost: float


@dataclass(frozen=True, slots=True)
class Bench:
    """The servers and the number of rounds. Each method prints its table, and returns figures with their limits."""

    servers: Servers
    image: TestImage
    rounds: int

    def serving(self, streams: int) -> Iterator[Bar]:
        """Measure a node that sends a whole blob from its disk."""
        contenders = [self.servers.rykte, self.servers.go, self.servers.nginx]
        rykte, go, nginx = self._transfers("serving", contenders, streams)
        cost = ratios([each.cost for each in rykte], [each.cost for each in go])
        rate = ratios([each.rate for each in rykte], [each.rate for each in nginx])
        print(f"CPU per GB, Rykte / Go: {spread(cost)}; GB/s, Rykte / nginx: {spread(rate)}\n")
        yield Bar(f"serving {_streams(streams)}: CPU/GB against Go", statistics.median(cost), 1.25, "x")
        yield Bar(f"serving {_streams(streams)}: GB/s against nginx", statistics.median(rate), 0.9, "x", at_least=True)

    def relaying(self, streams: int, bound: float) -> Iterator[Bar]:
        """Measure a node that gets a whole blob from another node and sends it on."""
        contenders = [self.servers.rykte_relay, self.servers.go_relay]
        rykte, go = self._transfers("relaying", contenders, streams)
        cost = ratios([each.cost for each in rykte], [each.cost for each in go])
        print(f"CPU per GB, Rykte / Go: {spread(cost)}\n")
        yield Bar(f"relaying {_streams(streams)}: CPU/GB against Go", statistics.median(cost), bound, "x")

    def beside(self, what: str, rykte: Server, go: Server, bound_ms: float) -> Iterator[Bar]:
        """Measure a HEAD every 2 ms while eight bodies are being sent."""
        tails = in_turn([rykte, go], self.rounds, self._tail)
        print(f"| HEAD beside 8 bodies, {what} | p50 ms | p99 ms |\n| --- | --- | --- |")
        for server, found in zip((rykte, go), tails, strict=True):
            print(f"| {server.name} | {spread([p50 for p50, _ in found])} | {spread([p99 for _, p99 in found])} |")
        ours, theirs = ([p99 for _, p99 in found] for found in tails)
        print()
        yield Bar(f"HEAD beside 8 bodies, {what}: p99", statistics.median(ours), bound_ms, "ms")
        yield Bar(f"HEAD beside 8 bodies, {what}: p99 against Go", statistics.median(ratios(ours, theirs)), 1.0, "x")

    def heads(self) -> Iterator[Bar]:
        """Measure HEAD requests by digest on 16 keep-alive connections."""
        contenders = [self.servers.rykte, self.servers.go]
        found = in_turn(contenders, self.rounds, self._head_cost)
        print("| HEAD by digest, 16 connections | CPU us | per second |\n| --- | --- | --- |")
        for server, each in zip(contenders, found, strict=True):
            print(f"| {server.name} | {spread([cost for cost, _ in each])} | {spread([rate for _, rate in each])} |")
        print()
        yield Bar("HEAD by digest: CPU", statistics.median(cost for cost, _ in found[0]), 120, "us")

    def slow_clients(self, clients: int = 200, rate: int = 200_000, seconds: float = 10.0) -> Iterator[Bar]:
        """Measure many clients that read slowly."""
        server = self.servers.rykte
        before = proportional_megabytes(server.pid)
        load = Load("slow", **server.address, path=self._path(self._blob), clients=clients, rate=rate, seconds=seconds)
        load.wait_started()
        more = proportional_megabytes(server.pid) - before
        share = min(load.result()["bytes"]) / (rate * seconds)
        print(f"{clients} clients at {rate} bytes/s: {more:.1f} MB more memory, the slowest got {share:.1%}\n")
        yield Bar(f"{clients} slow clients: more memory", more, 20, "MB")
        yield Bar(f"{clients} slow clients: share of the slowest", share, 0.9, at_least=True)

    def first_bytes(self, count: int = 300) -> Iterator[Bar]:
        """Measure the time to the first byte of a response on a keep-alive connection."""
        small, manifest = (
            self._path(f"blobs/{self.image.layers[1].digest}"),
            self._path(f"manifests/{self.image.digest}"),
        )
        nowhere = self._path(f"blobs/sha256:{'0' * 64}")
        here, relay = self.servers.rykte, self.servers.rykte_relay
        rows = [
            ("hit here: manifest", here, manifest),
            ("hit here: layer", here, small),
            ("hit at a peer: manifest", relay, manifest),
            ("hit at a peer: layer", relay, small),
            ("404 without candidates", here, nowhere),
        ]
        print("| first byte | p50 ms | quartiles |\n| --- | --- | --- |")
        for name, server, path in rows:
            times = run("latency", **server.address, method="GET", path=path, count=count)["times"]
            low, median, high = quartiles(times)
            print(f"| {name} | {median:.2f} | {low:.2f}-{high:.2f} |")
            yield Bar(f"{name}: first byte", median, 1.0, "ms")
        print()

    def warm_up(self) -> None:
        """Download the content from each server, so that it is hashed and in the page cache."""
        for server in (self.servers.rykte, self.servers.go, self.servers.nginx):
            run("bodies", **server.address, path=self._path(self._blob), streams=1)
        for server in (self.servers.rykte_relay, self.servers.go_relay):
            run("bodies", **server.address, path=self._path(self._blob), streams=MANY)
        for server in (self.servers.rykte, self.servers.rykte_relay):
            settle(server.pid)

    @property
    def _blob(self) -> str:
        return f"blobs/{self.image.layers[0].digest}"

    def _path(self, what: str) -> str:
        return f"/v2/library/bench/{what}?ns=docker.io"

    def _transfers(self, what: str, contenders: Sequence[Server], streams: int) -> list[list[Transfer]]:
        found = in_turn(contenders, self.rounds, partial(self._transfer, streams=streams))
        print(f"| {what} {_streams(streams)} | GB/s | CPU-s/GB | client's |\n| --- | --- | --- | --- |")
        for server, each in zip(contenders, found, strict=True):
            rate, cost = spread([one.rate for one in each]), spread([one.cost for one in each])
            print(f"| {server.name} | {rate} | {cost} | {statistics.median(one.client_cost for one in each):.2f} |")
        return found

    def _transfer(self, server: Server, streams: int) -> Transfer:
        before = cpu_seconds(server.pid)
        took = run("bodies", **server.address, path=self._path(self._blob), streams=streams)
        gigabytes = took["bytes"] / 1e9
        spent = cpu_seconds(server.pid) - before
        return Transfer(gigabytes / (took["last"] - took["begun"]), spent / gigabytes, took["client_cpu"] / gigabytes)

    def _tail(self, server: Server) -> tuple[float, float]:
        """Return the median and 99th percentile, in ms, of HEAD response times while all bodies were being sent."""
        path = self._path(self._blob)
        heads = Load("beside", **server.address, path=path, period_s=HEAD_PERIOD_S)
        heads.wait_started()
        took = run("bodies", **server.address, path=path, streams=MANY)
        times = [ms for asked, ms in heads.result()["answers"] if took["begun"] <= asked <= took["first"]]
        return statistics.median(times), statistics.quantiles(times, n=100, method="inclusive")[98]

    def _head_cost(self, server: Server, count: int = 8000) -> tuple[float, float]:
        """Return the CPU microseconds of one HEAD, and the number of responses per second."""
        before = cpu_seconds(server.pid)
        took = run("heads", **server.address, path=self._path(self._blob), connections=16, count=count)
        return (cpu_seconds(server.pid) - before) / took["count"] * 1e6, took["count"] / took["seconds"]


def _streams(count: int) -> str:
    return "1 stream" if count == 1 else f"{count} streams"


def measure(bench: Bench) -> Iterator[Bar]:
    """Run all measurements."""
    servers = bench.servers
    bench.warm_up()
    yield from bench.first_bytes()
    yield from bench.heads()
    yield from bench.slow_clients()
    for streams in (1, MANY):
        yield from bench.serving(streams)
    for streams, bound in ((1, 0.7), (MANY, 1.1)):
        yield from bench.relaying(streams, bound)
    yield from bench.beside("serving", servers.rykte, servers.go, 5.0)
    yield from bench.beside("relaying", servers.rykte_relay, servers.go_relay, 10.0)


def main() -> None:
    """Run the benchmark. Print the tables, and at the end each figure with its limit."""
    parser = argparse.ArgumentParser(prog="python -m bench.dataplane", description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--megabytes", type=int, default=500)
    parser.add_argument("--short", action="store_true", help="3 rounds of 200 MB: fast, but less exact")
    options = parser.parse_args()
    rounds, megabytes = (3, 200) if options.short else (options.rounds, options.megabytes)
    image = build_image([os.urandom(1_000_000) * megabytes, os.urandom(SMALL_LAYER_BYTES)])
    with tempfile.TemporaryDirectory(prefix="rykte-bench-") as root, servers_with(image, Path(root)) as servers:
        bars = list(measure(Bench(servers, image, rounds)))
    print("| claim | figure | bar | |\n| --- | --- | --- | --- |")
    for bar in bars:
        print(bar.row())
    print(f"\n{sum(bar.met for bar in bars)} of {len(bars)} bars met; load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
