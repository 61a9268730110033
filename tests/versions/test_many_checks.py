"""containerd keeps nothing of the thousands of checks that a long outage causes.

A *check* is a request that the mirror lets containerd send, in order to learn whether a registry works. If the check
has a pod's pull secret, the mirror hands that to containerd on a gRPC stream, which containerd must close afterwards.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest
from gevent.pool import Pool

from app.content.values import PullSecret
from app.oci.key import Key
from app.upstream.result import CheckResult
from lab.nodes.containerd import Release
from lab.nodes.http import ask
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until
from tests.integration.checked_node import CheckedNode, tag_key

#: The test's registry gives everybody a token for the first of these, and accepts no password for the second.
_TAG_WITH_TOKEN = tag_key("token-200")
_TAG_WITH_PASSWORD = tag_key("basic")
_SECRET = PullSecret("id", "user", "word")
_CONCURRENT_CHECKS = 20
_DEBUG_PORT = 6060
#: If containerd kept the stream of each check's secret, a thousand would take 4.4 MB.
_MAX_GROWTH_BYTES = 2_000_000


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """One node without a mirror, whose containerd shows its memory on `_DEBUG_PORT`."""
    with Lab(release, ("n1",)) as lab:
        with lab.nodes["n1"].containerd.config.open("a") as config:
            config.write(f'[debug]\naddress = "127.0.0.1:{_DEBUG_PORT}"\n')
        lab.start_containerds()
        yield lab


def heap_bytes(node: Node) -> int:
    """Return the memory that the node's containerd still uses after its own garbage collection, and that of Go."""
    node.collect_garbage()
    profile = ask(node.namespace, _DEBUG_PORT, "GET", "/debug/pprof/heap?gc=1&debug=1").body.decode()
    return int(re.findall(r"# HeapAlloc = (\d+)", profile)[0])


def run_checks(lab: Lab, *, count: int) -> None:
    """Run checks with a secret, of which every second one is denied."""
    with ExitStack() as cleanup:
        check = partial(CheckedNode(lab, cleanup).check, timeout_s=60, secret=_SECRET)
        tags = [_TAG_WITH_TOKEN, _TAG_WITH_PASSWORD] * (count // 2)
        reports = Pool(_CONCURRENT_CHECKS).map(check, tags)

    results: dict[Key, set[CheckResult]] = {_TAG_WITH_TOKEN: set(), _TAG_WITH_PASSWORD: set()}
    for tag, report in zip(tags, reports, strict=True):
        results[tag].add(report.result)
    assert results[_TAG_WITH_TOKEN] <= {CheckResult.WORKS, CheckResult.RESPONDS}
    assert results[_TAG_WITH_PASSWORD] == {CheckResult.DENIES}


@pytest.mark.containerd("containerd-1.7", "containerd-2.4")
def test_checks_leave_nothing_behind(shared_lab: Lab) -> None:
    node = shared_lab.nodes["n1"]
    run_checks(shared_lab, count=20)  # what containerd allocates only once must not count as growth
    heap_before = heap_bytes(node)

    run_checks(shared_lab, count=1000)

    for kind in ("leases", "images", "content"):
        assert node.containerd.ctr(kind, "list", "-q") == "", kind
    growth_bytes = wait_until(
        f"containerd's heap has grown by less than {_MAX_GROWTH_BYTES} bytes",
        lambda: heap_bytes(node) - heap_before,
        satisfies=lambda growth: growth < _MAX_GROWTH_BYTES,
        timeout_s=60,
    )
    print(f"containerd's heap has grown by {growth_bytes} bytes")
