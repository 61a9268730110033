"""Tests for the finding that a pull secret has lost its grant, which only a pull on another node can bring back."""

import re

import pytest

from app.content.values import PullSecret, Sandbox
from app.doctor.withdrawn_grants import WithdrawnGrants
from app.grants.grantees import EVERYBODY, grantee_of
from app.names.policy import Policies
from app.oci.key import Digest
from lab.fakes.permissive import make_admission, make_air_gaps
from lab.fakes.upstream import NO_TAG
from tests.app.doctor.assertions import assert_fault
from tests.app.doctor.fake_node import FakeNode
from tests.app.grants.conftest import cluster as cluster
from tests.app.grants.conftest import simulated_hub as simulated_hub
from tests.app.grants.granting_cluster import IMAGE, OTHER_IMAGE, REPOSITORY, GrantingCluster, GrantingNode, key_of

KEY = key_of(IMAGE)
GRANTEE = grantee_of(PullSecret("id", "shop", "swordfish"), KEY)


@pytest.fixture
def holder(cluster: GrantingCluster) -> GrantingNode:
    holder = cluster.add_node()
    holder.grants.record(holder.store_image(IMAGE), GRANTEE)
    assert _problem_of(holder) == ""
    holder.grants.withdraw(KEY, GRANTEE)
    return holder


def _problem_of(holder: GrantingNode, *, shared_prefixes: tuple[str, ...] = ()) -> str:
    patterns = re.compile(NO_TAG), re.compile(NO_TAG)
    policies = Policies(make_admission(), make_air_gaps(), *patterns, shared_prefixes, False, checks_with_secret=True)
    return WithdrawnGrants(holder.grants, policies).problem


def _pod(name: str, image: Digest) -> Sandbox:
    return Sandbox(created_at=0.0, is_workload=True, images=frozenset({image}), name=name)


@pytest.mark.parametrize("image_ref", [IMAGE.config.digest, IMAGE.digest], ids=["by its ID", "by its digest"])
def test_the_pods_that_use_the_image_are_named(holder: GrantingNode, node: FakeNode, image_ref: Digest) -> None:
    holder.store.sandboxes = lambda: [_pod("shop/web-0", image_ref), _pod("blog/web-0", OTHER_IMAGE.digest)]

    problem = _problem_of(holder)
    node.facts["problems"] = {"grant-withdrawn": problem}

    assert_fault(node, "grant-withdrawn", text=f"from {REPOSITORY}; they are used by pod/shop/web-0")
    assert "blog" not in problem


def test_an_image_that_no_pod_uses_now_is_reported_too(holder: GrantingNode) -> None:
    """Its workload may be a CronJob."""
    assert _problem_of(holder).endswith(f"1 of this node's images, from {REPOSITORY}")


def test_the_finding_ends_when_another_node_has_earned_the_grant_again(
    cluster: GrantingCluster, holder: GrantingNode
) -> None:
    other = cluster.add_node()

    other.grants.record(other.store_image(IMAGE), GRANTEE)

    assert _problem_of(holder) == ""


def test_a_public_image_is_not_reported(holder: GrantingNode) -> None:
    holder.grants.record(KEY, EVERYBODY)

    assert _problem_of(holder) == ""


def test_an_image_that_an_option_opens_is_not_reported(holder: GrantingNode) -> None:
    assert _problem_of(holder, shared_prefixes=("a.test/",)) == ""
