"""Measures one real mirror in each role that it can have in a large cluster. The other members are simulated.

In these roles, many nodes turn to one mirror at the same time:

  coordinator      tells each node that needs a new layer where to get it
  aggregator       collects the nodes' reports on the speed of a registry
  holder of a tag  tells the nodes which digest a tag has and who may have it, while the registry is down

Method: the mirror has a cluster key, and a real containerd with `--images` images. Each other member has 60, and gets a
new one every hour. Those members are *puppets*: one `Crowd` in this process sends the traffic of all of them. The
mirror joins them, and downloads each one's *filter*, the summary of its content. Then it takes each role for clients
that all come within one second. It also collects the reports for `status --cluster`, `images --cluster` and the web UI.

Each line has the mirror's CPU time in that role, and the peak of the pod's memory. That includes the pod's second
container, `watch-hosts`, and counts each page once. `no files` leaves out the pages of files, which the kernel can
drop.

A client is *lost* if it gives up the mirror, for example after a timeout. That is a result, and no failure. The
benchmark fails if a command prints nothing, or if the mirror refuses a request.

Run it: `make bench NAME=roles`.
"""

# ruff: noqa: E402 - gevent first
from gevent import monkey

monkey.patch_all()

import argparse
import base64
import gc
import os
import resource
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from bench.overhead.crowd import Crowd
from bench.roles.pod import running_containerd, running_watch_hosts
from bench.roles.reports import HANDLERS
from bench.roles.runner import RoleRunner
from bench.roles.usage import UsageTable
from lab.loopback.mirrors import LoopbackNode
from lab.nodes.rykte import PYTHON

_HELD_IMAGES = 60
_NEW_IMAGE_INTERVAL_S = 3600.0


def _measure_all_roles(node: LoopbackNode, crowd: Crowd, watch_hosts_pid: int, options: argparse.Namespace) -> bool:
    """Print the table, and return whether the commands have succeeded."""
    table = UsageTable(node, watch_hosts_pid)
    table.print_heading(f"{len(crowd.puppets) + 1} members")
    runner = RoleRunner(node, crowd, table)
    runner.measure_join()
    runner.measure_listing(options.images)
    crowd.start_traffic()
    runner.measure_message_costs()

    # The larger numbers come last, because a mirror keeps much of the memory that an overload has taken.
    smallest_count, *larger_counts = sorted({min(count, len(crowd.puppets)) for count in options.clients})
    runner.measure_serving_roles(smallest_count)
    status_has_printed = runner.measure_cluster_command("status")
    images_has_printed = runner.measure_cluster_command("images")
    runner.measure_web_ui(options.seconds)
    for count in larger_counts:
        runner.measure_serving_roles(count)
    return status_has_printed and images_has_printed


def _write_cluster_key(directory: Path) -> Path:
    key_file = directory / "key"
    key_file.touch(0o600)
    key_file.write_bytes(base64.b64encode(os.urandom(32)))
    return key_file


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.roles", description=__doc__.partition("\n")[0])
    parser.add_argument("--members", type=int, default=5000, help="size of the cluster (default: 5000)")
    parser.add_argument(
        "--clients",
        type=int,
        nargs="+",
        default=[256, 4999],
        help="numbers of clients (default: 256, the most that a coordinator has, and 4999, which it had without cells)",
    )
    parser.add_argument("--images", type=int, default=_HELD_IMAGES, help="on the mirror's node (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=30, help="how long the web UI is open (default: 30)")
    options = parser.parse_args()
    if min(options.members - 1, options.images, *options.clients) < 1:
        parser.error("--members must be at least 2, and --clients and --images at least 1")
    return options


def main() -> str | None:
    """Run the benchmark. Return what has failed, or None."""
    options = _parse_options()
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))  # each client has a socket

    with ExitStack() as stack:
        # In memory, because containerd syncs each of the many blobs to the disk, which can take half a minute.
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rykte-bench-", dir="/dev/shm")))
        node = LoopbackNode.make(1, root, host="127.76.0.1", python=PYTHON)
        node.key_file = _write_cluster_key(root)

        new_image_interval_s = _NEW_IMAGE_INTERVAL_S / options.members
        crowd = Crowd(options.members - 1, node, new_image_interval_s=new_image_interval_s, images_each=_HELD_IMAGES)
        crowd.http.handlers.update(HANDLERS)
        stack.callback(crowd.stop)
        crowd.start()

        store_options = stack.enter_context(running_containerd(root, options.images))
        watch_hosts_pid, hosts_options = stack.enter_context(running_watch_hosts(root, node.key_file))
        bootstrap_options = "--bootstrap", "static", "--bootstrap-peers", crowd.seed
        node.options = (*store_options, *hosts_options, "--zone", "zone-0", *bootstrap_options)
        stack.callback(node.stop)

        gc.disable()  # a collection would stop all clients for a moment, and their requests would then come in a burst
        has_passed = _measure_all_roles(node, crowd, watch_hosts_pid, options)
        node.kill()  # an orderly end would only take time
    return None if has_passed else "a command has printed no result"


if __name__ == "__main__":
    sys.exit(main())
