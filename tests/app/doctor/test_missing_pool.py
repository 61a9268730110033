"""Tests for the finding that a node without a pool has images which no other node could start in an outage."""

import re
from dataclasses import replace

import pytest

from app.doctor.grants import GRANT_TIMEOUT_S
from app.doctor.missing_pool import MissingPool
from app.grants.grantees import EVERYBODY, NODE, Pods
from app.hosts.kubelet import KubeletGrant
from app.names.policy import Policies
from lab.fakes.permissive import make_admission, make_air_gaps
from lab.fakes.upstream import NO_TAG
from tests.app.doctor.assertions import assert_fault
from tests.app.doctor.fake_node import FakeNode
from tests.app.grants.conftest import cluster as cluster
from tests.app.grants.conftest import simulated_hub as simulated_hub
from tests.app.grants.granting_cluster import IMAGE, REPOSITORY, GrantingCluster, GrantingNode, key_of


def _add_holder(cluster: GrantingCluster, *, pool: str | None = "", password: str | None = "") -> GrantingNode:
    """Add a node whose kubelet has recorded that all pods may use the image."""
    holder = cluster.add_node(pool=pool, password=password)
    holder.store_image(IMAGE)
    holder.replace_kubelet_records(KubeletGrant(REPOSITORY, str(IMAGE.config.digest), None))
    return holder


def _problem_of(holder: GrantingNode, *, after_s: float = GRANT_TIMEOUT_S, immutable: str = NO_TAG) -> str:
    patterns = re.compile(immutable), re.compile(NO_TAG)
    policies = Policies(make_admission(), make_air_gaps(), *patterns, (), is_open=False, checks_with_secret=True)
    missing_pool = MissingPool(holder.grants, policies, holder.cluster.wall_clock)
    holder.cluster.pass_time(after_s + 0.5)
    return missing_pool.problem


@pytest.fixture
def peer(cluster: GrantingCluster) -> GrantingNode:
    return cluster.add_node(pool="")


@pytest.mark.usefixtures("peer")
def test_an_image_whose_only_grant_is_a_record_is_reported(cluster: GrantingCluster, node: FakeNode) -> None:
    problem = _problem_of(_add_holder(cluster))

    node.facts["problems"] = {"pool-missing": problem}

    assert_fault(node, "pool-missing", text=f"1 of its images, from {REPOSITORY}")
    assert "credentials" not in problem


@pytest.mark.usefixtures("peer")
def test_a_login_that_can_not_be_read_is_reported(cluster: GrantingCluster) -> None:
    holder = _add_holder(cluster, password=None)

    holder.grants.record(key_of(IMAGE), NODE)

    assert "can't read which credentials containerd sends to a.test" in _problem_of(holder)


@pytest.mark.usefixtures("peer")
@pytest.mark.parametrize(
    ("grantee", "password"),
    [
        pytest.param(EVERYBODY, "", id="a public image on containerd 2"),
        pytest.param(EVERYBODY, None, id="the same with an unreadable login"),
        pytest.param(NODE, "", id="a public image that containerd 1 has pulled after the install"),
        pytest.param(NODE, "a", id="a login in containerd's configuration"),
    ],
)
def test_an_image_with_a_grant_for_other_nodes_is_not_reported(
    cluster: GrantingCluster, grantee: Pods, password: str | None
) -> None:
    holder = _add_holder(cluster, password=password)

    holder.grants.record(key_of(IMAGE), grantee)

    assert _problem_of(holder) == ""


def test_an_image_that_a_peer_opens_is_not_reported(cluster: GrantingCluster, peer: GrantingNode) -> None:
    peer.grants.record(peer.store_image(IMAGE), NODE)

    assert _problem_of(_add_holder(cluster)) == ""


@pytest.mark.usefixtures("peer")
@pytest.mark.parametrize("pool", ["blue", None], ids=["a pool", "another finding says that it is still unknown"])
def test_only_a_node_without_a_pool_is_reported(cluster: GrantingCluster, pool: str | None) -> None:
    assert _problem_of(_add_holder(cluster, pool=pool)) == ""


@pytest.mark.usefixtures("peer")
def test_an_image_whose_tag_an_option_opens_is_not_reported(cluster: GrantingCluster) -> None:
    assert _problem_of(_add_holder(cluster), immutable=":v") == ""


@pytest.mark.usefixtures("peer")
def test_a_new_mirror_has_time_to_check_its_images(cluster: GrantingCluster) -> None:
    assert _problem_of(_add_holder(cluster), after_s=GRANT_TIMEOUT_S - 1) == ""


@pytest.mark.usefixtures("peer")
def test_a_new_image_has_time_to_be_checked(cluster: GrantingCluster) -> None:
    holder = _add_holder(cluster)
    (record,) = holder.store.inventory.images()

    holder.store.inventory.put_image(replace(record, created_at=cluster.wall_clock() + GRANT_TIMEOUT_S))

    assert _problem_of(holder) == ""


def test_a_lone_node_loses_nothing(cluster: GrantingCluster) -> None:
    assert _problem_of(_add_holder(cluster)) == ""
