"""`rykte status`."""

import json
from itertools import repeat
from typing import Any

import pytest
from msgspec.structs import replace

from app import __version__
from app.admin.documents import FindingInfo, Gossip, NodeInfo, NodeList, NodeState, Status, Store, Traffic, Verified
from lab.fakes.admin import MB, FakeFleet
from tests.app.plugin.node_api import NodeApi, run, without_colours, words

_STORE = Store("containerd", 40, 165, None, None, 0, True, 0, 0, 0, Verified(12, 165))
_STATUS = Status(
    *("n1", "0.1.0", False, True, None, 3725.4, _STORE, Traffic.of(900 * MB, 100 * MB, 30 * MB, 5 * MB), {}, 2, 0),
    *({"quay.io": "down"}, {"alive": 3, "failed": 1}, "swim", Gossip(True, 2), {"registry": "0.0.0.0:5000"}),
    from_peers_at=988,
)


def _answer(node: NodeApi, **told: Any) -> None:
    node.answers(replace(_STATUS, **told))
    traffic = told.get("traffic", _STATUS.traffic)
    own = NodeInfo("n1", "10.0.0.1", "", NodeState.HEALTHY)
    node.documents["/api/v1/nodes"] = repeat(NodeList("n1", 1000, [own], traffic, [], [], 0, 0, 400, 0))


def _finding(severity: str) -> FindingInfo:
    return FindingInfo(f"some-{severity}", "what was found", "node", severity, "The meaning.", "The fix.")


def test_a_node_that_is_healthy(node: NodeApi) -> None:
    """For a node that is healthy, `status` prints these lines, and exits with 0."""
    _answer(node)
    result = run(node.url, "status")
    assert (result.exit_code, result.stderr) == (0, "")
    assert words(result) == [
        "node n1",
        "state healthy",
        "version 0.1.0",
        "uptime 1h 2m",
        "from peers 900.0 MB, 5.0 MB of it from other zones",
        "from registry 100.0 MB",
        "to peers 30.0 MB",
        "saved 90% of the bytes that were pulled in the last 10m",
        "last from peer 12s ago",
        "members 3 alive, 1 failed: see `rykte status --cluster`",
        "requests 2 running",
        "upstream quay.io is down",
        "store containerd, 40 images, 165 blobs",
        "verified 12 of 165 blobs",
        "access by credential",
        "engine swim",
        "encryption on, 2 keys",
        "registry at 0.0.0.0:5000",
    ]


@pytest.mark.parametrize(
    ("told", "line"),
    [
        ({"sharing": {"parents": ["n2"]}}, "copies from n2"),
        ({"sharing": {"awaited_by": ["n3", "n4"]}}, "awaited by n3, n4"),
        ({"traffic": Traffic()}, "saved nothing yet: containerd has pulled nothing in the last 10m"),
        ({"open": True}, "access open to every client, see --open"),
        ({"findings": None}, "doctor has not inspected the node yet"),
        ({"gossip": None}, "encryption the agent's"),
        ({"gossip": Gossip(False, 0)}, "encryption off"),
        ({"store": replace(_STORE, kept_bytes=2_500_000)}, "kept 2.5 MB of layers that containerd would discard"),
        (
            {"store": replace(_STORE, dropped_layers=2)},
            "dropped 2 layers, to leave room on the disk: see `rykte doctor`",
        ),
        ({"store": replace(_STORE, damaged=2)}, "damaged 2, not served: see the log of the node"),
        ({"store": replace(_STORE, problem="no containerd")}, "problem no containerd"),
        (
            {"store": replace(_STORE, incomplete_images=3)},
            "incomplete 3 of the images, since containerd has discarded layers",
        ),
    ],
)
def test_further_lines(node: NodeApi, told: dict[str, Any], line: str) -> None:
    """Some lines appear only if there is something to say."""
    _answer(node, **told)
    assert line in words(run(node.url, "status"))


@pytest.mark.parametrize("options", [[], ["--json"]])
def test_a_node_that_is_not_ready(node: NodeApi, options: list[str]) -> None:
    """If a node is not ready, `status` prints the reason and ends with exit code 1."""
    _answer(node, ready=False, reason="starting")
    result = run(node.url, "status", *options)
    assert (result.exit_code, "starting" in result.stdout) == (1, True)


def test_cluster(fleet: FakeFleet, api: str) -> None:
    """The worst node comes first. The totals and the saved share follow, and then each problem with its nodes."""
    first, second, third = fleet.mirrors
    first.state = replace(first.state, started_at=2**40, traffic=Traffic.of(0, 100 * MB, 300 * MB, 0))
    second.state = replace(
        second.state, started_at=2**40, traffic=Traffic.of(300 * MB, 0, 0, 0, MB), outages=["quay.io"]
    )
    second.state = replace(second.state, findings=[_finding("notice"), _finding("error")])
    third.fail()
    result = run(api, "status", "--cluster")
    assert result.exit_code == 1
    assert words(result) == [
        "NODE STATE ADDRESS ZONE VERSION UPTIME FROM PEERS FROM REGISTRY TO PEERS FINDINGS",
        "node-2 failed 10.0.0.2 zone-c - - - - - -",
        f"node-1 unhealthy 10.0.0.1 zone-b {__version__} 0s 300.0 MB 0 B 0 B some-notice,some-error",
        f"node-0 healthy 10.0.0.0 zone-a {__version__} 0s 0 B 100.0 MB 300.0 MB -",
        "",
        "nodes 1 healthy, 1 unhealthy, 1 failed",
        "from peers 300.0 MB, 1.0 MB with an unknown zone",
        "from registry 100.0 MB",
        "to peers 300.0 MB",
        "saved 75% of the bytes that were pulled in the last 0s",
        "incomplete: 1 node may have pulled bytes that were not counted",
        "",
        "outage: quay.io is down for 1 node",
        "failed: node-2",
        "the gossip has lost it: is its mirror running?",
        "error: some-error: node-1",
        "what was found",
        "notice: some-notice: node-1",
        "what was found",
        "`rykte doctor --cluster` names the fixes.",
    ]
    narrow = run(api, "status", "--cluster", columns=80).stdout
    assert "\x1b[1;31mfailed" in narrow
    assert max(map(len, without_colours(narrow).splitlines())) <= 80


@pytest.mark.parametrize(
    ("fault", "severity", "code"),
    [("", "notice", 0), ("", "warning", 1), ("refuses", "notice", 1), ("old", "error", 3)],
)
def test_exit_code_of_a_cluster(fleet: FakeFleet, api: str, fault: str, severity: str, code: int) -> None:
    """The exit code is 1 if a node is not healthy, and 3 if the state of one is unknown."""
    peer = fleet.mirrors[1]
    peer.fault, peer.state = fault, replace(peer.state, findings=[_finding(severity)])
    result = run(api, "status", "--cluster", "--json")
    assert (result.exit_code, len(json.loads(result.stdout)["nodes"])) == (code, 3)
