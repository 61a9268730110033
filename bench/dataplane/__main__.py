"""Compares the speed of downloads with Go and nginx.

A mirror *serves* content that is on its own disk, and *relays* content that it gets from another node while it sends.
For both, Rykte has *claims*, such as "at most 1.25 times the CPU time of Go". The last table says which are met.

Method: two nodes of Rykte run on loopback, with a cluster key, and with their images in OCI layouts. One, the *holder*,
has the content, and the other gets it by TLS and relays it. The client sends containerd's token in plain HTTP. The
other servers are a Go file server with the same files, a Go reverse proxy to the holder (`gomirror`), and nginx with
sendfile. None of these uses TLS, so what containerd's TLS adds is not included. All content is verified and
in the page cache before the measurement.

The servers are measured in turn, and each round starts with another one. Figures are medians over the rounds with
quartiles, and ratios are calculated within each round.

CPU time is that of all processes of a server, including the kernel's work for its sockets. For relaying, only the
relaying node's CPU time counts. The holder's is listed separately, and in Rykte's row it is the cost of sending by TLS.
The client discards bodies in the kernel, and has a column of its own too.

Run it on an idle machine: `make bench NAME=data`, or `make bench NAME=data ARGS=--short` for a quick run.
"""

import argparse
import os
import tempfile
from pathlib import Path

from bench.dataplane.comparison import ServerComparison
from bench.dataplane.servers import running_servers
from lab.images import build_image

#: A mirror verifies smaller content before it sends the first byte, which would count as latency.
_SMALL_LAYER_BYTES = 5_000_000


def main() -> None:
    """Run the benchmark. Print the tables, and at the end each figure with its limit."""
    parser = argparse.ArgumentParser(prog="python -m bench.dataplane", description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--megabytes", type=int, default=500)
    parser.add_argument("--short", action="store_true", help="3 rounds of 200 MB: fast, but less exact")
    options = parser.parse_args()
    rounds = 3 if options.short else options.rounds
    megabytes = 200 if options.short else options.megabytes

    image = build_image([os.urandom(1_000_000) * megabytes, os.urandom(_SMALL_LAYER_BYTES)])
    with tempfile.TemporaryDirectory(prefix="rykte-bench-") as root, running_servers(image, Path(root)) as servers:
        claims = list(ServerComparison(servers, image, rounds).measure_all())

    print("| claim | figure | bar | |\n| --- | --- | --- | --- |")
    for claim in claims:
        print(claim.format_row())
    met_claims = [claim for claim in claims if claim.is_met]
    print(f"\n{len(met_claims)} of {len(claims)} bars met; load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
