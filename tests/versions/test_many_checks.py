"""containerd keeps nothing of the thousands of checks that a long outage causes.

During an outage, the mirror repeats its registry check again and again. If each check left a little behind, containerd
would grow for as long as the outage lasts.

One possible leak is a check with a pod's pull secret: the mirror hands the secret over on a gRPC stream, which
containerd must close afterwards. So the test runs a thousand such checks against a real containerd.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest
from gevent.pool import Pool

from app.content.values import PullSecret
from app.oci.key import Key
from app.outages.result import CheckResult
from lab.nodes.containerd import Release
from lab.nodes.http import ask
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until
from tests.integration.checked_node import CheckedNode, tag_key

#: The test's registry gives everybody a token for this tag.
_ALLOWED_TAG = tag_key("token-200")
#: For this tag, the registry demands a password, but accepts none.
_DENIED_TAG = tag_key("basic")
#: Any secret will do, since only its way to containerd matters.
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
    """Return the size of containerd's heap, after it has deleted unused content and Go has freed unused memory."""
    node.collect_garbage()
    profile = ask(node.namespace, _DEBUG_PORT, "GET", "/debug/pprof/heap?gc=1&debug=1").body.decode()
    return int(re.findall(r"# HeapAlloc = (\d+)", profile)[0])


def run_checks_and_assert_results(lab: Lab, *, count: int) -> None:
    """Run checks with a secret, alternately for the allowed tag and the denied tag."""
    with ExitStack() as cleanup:
        check = partial(CheckedNode(lab, cleanup).check, timeout_s=60, secret=_SECRET)
        tags = [_ALLOWED_TAG, _DENIED_TAG] * (count // 2)
        reports = Pool(_CONCURRENT_CHECKS).map(check, tags)

    results: dict[Key, set[CheckResult]] = {_ALLOWED_TAG: set(), _DENIED_TAG: set()}
    for tag, report in zip(tags, reports, strict=True):
        results[tag].add(report.result)
    # A check sometimes has to ask for a random name instead of the tag. The 404 for that name gives `RESPONDS`.
    assert results[_ALLOWED_TAG] <= {CheckResult.WORKS, CheckResult.RESPONDS}
    assert results[_DENIED_TAG] == {CheckResult.DENIES}


@pytest.mark.containerd("containerd-1.7", "containerd-2.4")
def test_checks_leave_nothing_behind(shared_lab: Lab) -> None:
    node = shared_lab.nodes["n1"]
    run_checks_and_assert_results(shared_lab, count=20)  # what containerd allocates only once must not count as growth
    heap_before = heap_bytes(node)

    run_checks_and_assert_results(shared_lab, count=1000)

    for kind in ("leases", "images", "content"):
        assert node.containerd.ctr(kind, "list", "-q") == "", kind
    growth_bytes = wait_until(
        f"containerd's heap has grown by less than {_MAX_GROWTH_BYTES} bytes",
        lambda: heap_bytes(node) - heap_before,
        satisfies=lambda growth: growth < _MAX_GROWTH_BYTES,
        timeout_s=60,
    )
    print(f"containerd's heap has grown by {growth_bytes} bytes")
