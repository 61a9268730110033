"""The list of nodes of a cluster, through the API."""

import time

from msgspec.structs import replace

from app.admin.analysis.node_list import list_diagnoses
from app.admin.documents import DiagnosisInfo, FindingInfo, Sample, Traffic
from app.admin.reporting.collector import ReportEntry
from app.doctor.diagnosis import Finding
from gossip.membership import Member, MemberState
from tests.app.admin.fleet import FleetOf, change, get


def test_the_worst_nodes_come_first(fleet_of: FleetOf) -> None:
    """Nodes are sorted by their state. A notice of the doctor is no fault."""
    fleet = fleet_of(8)
    for number, check in enumerate(("mirror-open", "versions-differ", "hosts-missing"), 1):
        change(fleet, number, findings=[FindingInfo.of(Finding(check, "found"))])
    change(fleet, 4, not_ready="starting")
    fleet.mirrors[5].fault, fleet.mirrors[6].fault = "old", "refuses"
    fleet.mirrors[7].fail()
    assert [(each["node"][-1], each["state"]) for each in get(fleet, "nodes", scope="cluster")["nodes"]] == [
        ("7", "failed"),
        ("6", "unreachable"),
        ("3", "unhealthy"),
        ("4", "unhealthy"),
        ("2", "warning"),
        ("5", "other_version"),
        ("0", "healthy"),
        ("1", "healthy"),
    ]


def test_sums(fleet_of: FleetOf) -> None:
    """Traffic, history and outages are summed over the nodes. Without the scope, no peer is asked."""
    fleet, at = fleet_of(3), int(time.time()) // 5 * 5
    change(fleet, 0, traffic=Traffic.of(0, 100, 300, 0), samples=[Sample(at - 5, 0, 100)], outages=["a.test"])
    change(fleet, 1, traffic=Traffic.of(100, 0, 0, 100), samples=[Sample(at - 5, 100, 0)], outages=["a.test"])
    change(fleet, 2, traffic=Traffic.of(200, 0, 0, 0), samples=[Sample(at - 4000, 150, 0), Sample(at - 20, 50, 0)])
    assert (get(fleet, "nodes")["traffic"]["saved_share"], fleet.asked) == (0.0, [])
    nodes = get(fleet, "nodes", scope="cluster")
    assert list(nodes["traffic"].values()) == [300, 100, 300, 100, 0, 0.75]
    assert [list(each.values()) for each in nodes["history"]] == [[at - 20, 50, 0], [at - 5, 100, 100]]
    assert nodes["outages"] == [{"registry": "a.test", "nodes": 2, "has_worked": True}]


def test_a_flood_of_entries(fleet_of: FleetOf) -> None:
    """A report with more entries than any mirror has is not merged."""
    fleet = fleet_of(2)
    change(fleet, 1, outages=[f"{number}.test" for number in range(2000)])
    nodes = get(fleet, "nodes", scope="cluster")
    assert (nodes["outages"], nodes["nodes"][0]["state"]) == ([], "other_version")


def test_findings_count_for_the_node_that_they_are_about(fleet_of: FleetOf) -> None:
    """The reporters stay healthy, also if the fault is outside the cluster. Their notices about others are dropped."""
    fleet = fleet_of(4)
    shut, failed = Finding("peer-registry-unreachable", "shut", ("node-2",)), Finding("peer-failed", "", ("node-3",))
    change(fleet, 0, findings=[FindingInfo.of(shut), FindingInfo.of(failed)])
    change(
        fleet, 1, findings=[FindingInfo.of(shut), FindingInfo.of(Finding("gossip-foreign", "packets", ("stranger",)))]
    )
    nodes = get(fleet, "nodes", scope="cluster")["nodes"]
    assert [(each["node"], each["state"], [found["what"] for found in each["findings"]]) for each in nodes] == [
        ("node-2", "unhealthy", ["node-0 reports: shut"]),
        ("node-0", "healthy", []),
        ("node-1", "healthy", ["packets"]),
        ("node-3", "healthy", []),
    ]


def test_a_node_that_blames_all_others(fleet_of: FleetOf) -> None:
    """The response does not repeat each finding for each node. It would be huge, and leave these nodes out."""
    fleet = fleet_of(30)
    found = FindingInfo.of(Finding("clock-differs", "x" * 2000, tuple(f"node-{n}" for n in range(2, 30))))
    change(fleet, 1, findings=[replace(found, name=str(number)) for number in range(300)])
    nodes = get(fleet, "nodes", scope="cluster")["nodes"]
    assert len(nodes) == 30
    assert sum(len(each["findings"]) for each in nodes if each["node"] != "node-1") == 100


def test_advice_for_a_late_diagnosis() -> None:
    """Both the API's clients and `rykte doctor` show this text, so it names what each of them can change."""
    late_entry: ReportEntry[DiagnosisInfo] = ReportEntry(Member("late", "10.0.0.1", 7946, MemberState.ALIVE, {}))

    (diagnosis,) = list_diagnoses([late_entry]).nodes

    (skipped,) = diagnosis.skipped
    assert "--timeout of `rykte doctor`" in skipped.reason
    assert "`wait` of the API" in skipped.reason
