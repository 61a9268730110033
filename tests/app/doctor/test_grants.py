"""Tests for the findings about who may have a node's private images in an outage."""

from pathlib import Path

from app.doctor.grants import POOL_TIMEOUT_S, UnknownPool, UnusableRecords
from app.hosts.exchange import save_kubelet_records, save_pool
from app.hosts.kubelet import KubeletRecords
from lab.fakes.clock import FakeClock
from tests.app.doctor.assertions import assert_fault
from tests.app.doctor.fake_node import FakeNode


def test_records_that_cannot_be_used_are_reported(node: FakeNode, tmp_path: Path) -> None:
    save_kubelet_records(tmp_path, KubeletRecords([], problem="1 of the 2 records"))

    node.facts["problems"] = {"kubelet-records-unusable": UnusableRecords(tmp_path).problem}

    assert_fault(node, "kubelet-records-unusable", text="1 of the 2 records")


def test_a_node_that_gets_no_records_has_no_problem_with_them(tmp_path: Path) -> None:
    assert UnusableRecords(tmp_path).problem == ""
    assert UnusableRecords(exchange_dir=None).problem == ""


def test_a_pool_that_stays_unknown_is_reported(node: FakeNode, tmp_path: Path) -> None:
    clock = FakeClock()
    unknown_pool = UnknownPool(tmp_path, clock)
    clock.now += POOL_TIMEOUT_S

    node.facts["problems"] = {"pool-unknown": unknown_pool.problem}

    assert_fault(node, "pool-unknown", text=str(tmp_path))


def test_a_new_node_has_time_to_find_its_pool(tmp_path: Path) -> None:
    clock = FakeClock()
    unknown_pool = UnknownPool(tmp_path, clock)

    clock.now += POOL_TIMEOUT_S - 1

    assert unknown_pool.problem == ""


def test_the_pool_of_nodes_without_a_label_is_a_known_one(tmp_path: Path) -> None:
    clock = FakeClock()
    unknown_pool = UnknownPool(tmp_path, clock)
    save_pool(tmp_path, "")

    clock.now += POOL_TIMEOUT_S

    assert unknown_pool.problem == ""
