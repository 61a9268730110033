"""Tests for the faults that follow from what a running mirror reports about itself, its cluster and its store.

The fixture `node` is the healthy node n1, which has been up for more than an hour, with the peers n2 and n3. A test
changes one part of its mirror's report:

- `status` is the document of `/api/v1/status`,
- `members` has the rows of `/api/v1/members`, by node,
- `facts` has the other fields of `InspectedNode`. Among them, `problems` has texts that other parts of the mirror have
  worded, by the name of their fault.

`assert_fault` runs the doctor, and expects only this fault. The finding must contain `text`, and blame `about`.
"""

import pytest

from app.doctor.diagnosis import Diagnosis, Skipped, Topic
from tests.app.doctor.assertions import assert_fault, assert_healthy
from tests.app.doctor.fake_node import (
    FakeNode,
)

# -- the mirror itself --


def test_a_node_that_stays_unready_is_reported_with_its_reason(node: FakeNode) -> None:
    node.status.update(ready=False, reason="looking for members")

    assert_fault(node, "not-ready", text="looking for members")


def test_a_node_that_has_just_started_need_not_be_ready(node: FakeNode) -> None:
    node.status.update(ready=False, reason="looking for members", uptime_s=4.0)

    assert node.diagnose() == Diagnosis(skipped=(Skipped(Topic.NODE, "looking for members"),))


def test_a_problem_of_the_key_file_is_passed_on(node: FakeNode) -> None:
    node.facts["problems"] = {"key-file-unusable": "its own text"}

    assert_fault(node, "key-file-unusable", text="its own text")


def test_a_problem_of_the_options_file_is_passed_on(node: FakeNode) -> None:
    node.facts["problems"] = {"options-file-unusable": "its own text"}

    assert_fault(node, "options-file-unusable", text="its own text")


def test_a_problem_with_keeping_layers_is_passed_on(node: FakeNode) -> None:
    node.facts["problems"] = {"layers-not-kept": "its own text"}

    assert_fault(node, "layers-not-kept", text="its own text")


def test_a_problem_with_chunks_is_passed_on(node: FakeNode) -> None:
    node.facts["problems"] = {"chunks-unsafe": "its own text"}

    assert_fault(node, "chunks-unsafe", text="its own text")


def test_restarts_of_the_mirror_are_passed_on(node: FakeNode) -> None:
    node.facts["problems"] = {"mirror-restarts": "its own text"}

    assert_fault(node, "mirror-restarts", text="its own text")


def test_lost_images_are_passed_on(node: FakeNode) -> None:
    node.facts["problems"] = {"images-lost": "no node offers some layer of a.test/web:1"}

    assert_fault(node, "images-lost", text="a.test/web:1")


def test_a_mirror_that_requires_no_credential_is_reported(node: FakeNode) -> None:
    node.status["open"] = True

    assert_fault(node, "mirror-open", text="n1 serves every client")


def test_throttling_by_a_cpu_limit_is_reported_in_whole_seconds(node: FakeNode) -> None:
    node.facts["throttled_s"] = 7.2

    assert_fault(node, "cpu-throttled", text="for 7 s")


def test_registries_that_are_down_are_listed_with_their_known_errors(node: FakeNode) -> None:
    """An `unreachable` registry has never worked. It is left out, because any pod can name such a registry."""
    node.status["registries"] = {"a.test": "down", "b.test": "unreachable", "c.test": "up", "d.test": "down"}
    node.status["registry_errors"] = {"a.test": "502 Bad Gateway", "b.test": "502 Bad Gateway"}

    assert_fault(node, "registry-down", text="a.test (502 Bad Gateway), d.test")


# -- its cluster --


def test_a_failed_search_for_the_cluster_is_reported(node: FakeNode) -> None:
    node.facts["bootstrap_problem"] = "no DNS"

    assert_fault(node, "cluster-not-found", text="no DNS")


def test_gossip_with_another_key_is_blamed_on_its_sender(node: FakeNode) -> None:
    node.facts["foreign_gossip_count"] = 12

    assert_fault(node, "gossip-foreign", text="12 packets", about=("a machine outside the cluster",))


def test_a_node_needs_a_zone_if_a_peer_has_one(node: FakeNode) -> None:
    node.members["n2"]["zone"] = "b"

    assert_fault(node, "zone-missing", text="n1 has no zone, but its peers are in b")


def test_nodes_may_be_in_different_zones(node: FakeNode) -> None:
    node.facts["zone"] = "a"
    node.members["n2"]["zone"] = "b"

    assert_healthy(node)


# A peer's *filter* tells the node which content the peer has. In the peer's row, `keys` counts the filter's entries,
# and `age_s` is the filter's age. Until the first filter arrives, `keys` is None, and `age_s` counts from the join.


@pytest.mark.parametrize(
    "row",
    [
        pytest.param({"keys": None, "age_s": 200.0}, id="no filter long after the join"),
        pytest.param({"keys": None, "age_s": None}, id="nothing known"),
        pytest.param({"age_s": 900.0}, id="an old filter"),
    ],
)
def test_a_peer_without_a_recent_filter_is_reported(node: FakeNode, row: dict[str, float | None]) -> None:
    node.members["n2"].update(row)

    assert_fault(node, "filters-stale", text="n2", about=("n2",))


def test_a_node_that_has_just_started_needs_no_filters_yet(node: FakeNode) -> None:
    node.status["uptime_s"] = 5.0
    node.members["n2"].update(keys=None, age_s=None)

    assert_healthy(node)


def test_a_peer_that_has_just_joined_needs_no_filter_yet(node: FakeNode) -> None:
    node.members["n2"].update(keys=None, age_s=3.0)

    assert_healthy(node)


# -- its store --


def test_a_store_that_has_stopped_is_reported(node: FakeNode) -> None:
    node.status["store"]["problem"] = "containerd does not answer"

    assert_fault(node, "store-stopped", text="does not answer")


def test_damaged_blobs_are_counted(node: FakeNode) -> None:
    node.status["store"]["damaged"] = 2

    assert_fault(node, "blobs-damaged", text="2 blobs")


def test_content_files_that_cannot_be_read_are_reported(node: FakeNode) -> None:
    node.status["store"]["files_problem"] = "no file below /old"

    assert_fault(node, "content-unreadable", text="no file below /old")


def test_content_files_that_cannot_be_watched_are_reported(node: FakeNode) -> None:
    node.status["store"]["watch_problem"] = "can't watch files"

    assert_fault(node, "content-unwatched", text="can't watch files")


def test_dropped_layers_are_counted(node: FakeNode) -> None:
    node.status["store"]["dropped_layers"] = 3

    assert_fault(node, "layers-dropped", text="dropped 3")


def test_images_over_the_budget_are_named(node: FakeNode) -> None:
    node.status["store"]["over_budget"] = ["a.test/big:1"]

    assert_fault(node, "images-over-budget", text="a.test/big:1")


# -- layers that containerd discards after unpacking them, unless the mirror keeps them --


def test_discarding_is_a_fault_if_the_mirror_keeps_no_layers(node: FakeNode) -> None:
    node.containerd.export_settings(config_path="/a", discards_layers=True)
    node.status["store"]["keeps_layers"] = False

    assert_fault(node, "layers-discarded", text="is off")


def test_discarding_is_no_fault_if_the_mirror_keeps_the_layers(node: FakeNode) -> None:
    node.containerd.export_settings(config_path="/a:/b", discards_layers=True)
    node.status["store"]["incomplete_images"] = 6

    assert_healthy(node)


def test_incomplete_images_reveal_discarding_if_containerd_does_not_report_its_setting(node: FakeNode) -> None:
    node.status["store"].update(keeps_layers=False, incomplete_images=6)

    assert_fault(node, "layers-discarded", text="6 images")


def test_incomplete_images_are_no_fault_if_containerd_reports_that_it_discards_nothing(node: FakeNode) -> None:
    node.containerd.export_settings(config_path="/a", discards_layers=False)
    node.status["store"].update(keeps_layers=False, incomplete_images=6)

    assert_healthy(node)


def test_the_mirror_need_not_keep_layers_while_all_images_are_complete(node: FakeNode) -> None:
    node.status["store"]["keeps_layers"] = False

    assert_healthy(node)
