"""A long outage causes thousands of checks, which containerd must forget."""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest
from gevent.pool import Pool

from app.content.values import PullSecret
from app.upstream.result import CheckResult
from lab.nodes.containerd import Release
from lab.nodes.http import ask
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until
from tests.integration.checked_node import CheckedNode, tag_key

_DEBUG_PORT = 6060
#: If containerd kept the stream of each check's secret, a thousand would take 4.4 MB.
_MAX_GROWTH_BYTES = 2_000_000


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with Lab(release, ("n1",)) as lab:
        with lab.nodes["n1"].containerd.config.open("a") as config:
            config.write(f'[debug]\naddress = "127.0.0.1:{_DEBUG_PORT}"\n')
        lab.start_containerds()
        yield lab


def heap_bytes(node: Node) -> int:
    node.collect_garbage()
    profile = ask(node.namespace, _DEBUG_PORT, "GET", "/debug/pprof/heap?gc=1&debug=1").body.decode()
    return int(re.findall(r"# HeapAlloc = (\d+)", profile)[0])


@pytest.mark.containerd("containerd-1.7", "containerd-2.4")
def test_checks_leave_nothing_behind(shared_lab: Lab) -> None:
    """After a thousand checks with a secret, containerd has no lease, image or content, and its memory is free."""
    node = shared_lab.nodes["n1"]

    def run_checks(count: int) -> None:
        with ExitStack() as ending:
            check = partial(
                CheckedNode(shared_lab, ending).check, timeout_s=60, secret=PullSecret("id", "user", "word")
            )
            reports = Pool(20).map(check, [tag_key("token-200"), tag_key("basic")] * (count // 2))
        assert {each.result for each in reports[::2]} <= {CheckResult.WORKS, CheckResult.RESPONDS}
        assert {each.result for each in reports[1::2]} == {CheckResult.DENIES}

    run_checks(20)
    before = heap_bytes(node)
    run_checks(1000)
    assert [node.containerd.ctr(what, "list", "-q") for what in ("leases", "images", "content")] == ["", "", ""]
    wait_until("containerd has freed its memory", lambda: heap_bytes(node) < before + _MAX_GROWTH_BYTES, timeout_s=60)
    print(f"containerd's heap has grown by {heap_bytes(node) - before} bytes")
