"""Tests for the table of refused names, from which the doctor and a metric say which pulls wait in an outage."""

from collections.abc import Mapping
from dataclasses import replace

import pytest

from app.grants.grantees import grantee_of
from app.names.policy import Policy
from app.names.refused import MAX_REFUSED_NAMES, RefusalCause, RefusedRepository
from app.oci.key import Tag
from app.outages.health import ATTEMPT_TTL_S
from tests.app.names.resolving_node import OLD_IMAGE, TAG, TAG_ON_NO_NODE, MakeNode, Pod, ResolvingNode
from tests.app.outages.check_results import GOT_401

DIGEST = replace(TAG, reference=OLD_IMAGE.digest)
WITHOUT_GRANT = RefusedRepository(TAG.registry, TAG.repository, RefusalCause.NO_GRANT)


@pytest.fixture
def node(make_node: MakeNode) -> ResolvingNode:
    """A node in an outage, whose image has a grant for the password `right`."""
    node = make_node(shared_prefixes=())
    node.grants.record(DIGEST, grantee_of(Pod("right").ask_for_secret(), DIGEST))
    node.upstream.begin_outage(found_by_pull_of=TAG)
    return node


def _counts(node: ResolvingNode) -> Mapping[RefusedRepository, int]:
    return node.names.refused.count_by_repository()


def test_each_name_counts_once_however_often_the_kubelet_tries(node: ResolvingNode) -> None:
    for name in TAG, TAG, DIGEST, TAG:
        node.pull_with_registry_error(name, pod=Pod("rotated"))

    assert _counts(node) == {WITHOUT_GRANT: 2}


def test_the_pods_next_secret_ends_the_refusal(node: ResolvingNode) -> None:
    node.pull_with_registry_error(pod=Pod("rotated"))

    node.pull_with_registry_error(pod=Pod("right"))

    assert not _counts(node)


def test_a_pull_from_the_registry_ends_the_refusal(node: ResolvingNode) -> None:
    node.pull_with_registry_error(pod=Pod("rotated"))

    node.store_pulled_image(OLD_IMAGE)

    assert not _counts(node)


@pytest.mark.parametrize(
    ("after_s", "count"),
    [pytest.param(300, 1, id="the kubelet's longest pause"), pytest.param(ATTEMPT_TTL_S, 0, id="the pod is gone")],
)
def test_a_refusal_lasts_until_the_next_attempt_is_overdue(node: ResolvingNode, after_s: float, count: int) -> None:
    node.pull_with_registry_error(pod=Pod("rotated"))

    node.let_all_pulls_run(for_s=after_s)

    assert _counts(node)[WITHOUT_GRANT] == count


def test_an_image_that_no_node_has_is_no_refusal(node: ResolvingNode) -> None:
    node.pull_with_registry_error(TAG_ON_NO_NODE, pod=Pod("rotated"))

    assert not _counts(node)


def test_the_registrys_own_denial_is_no_refusal(make_node: MakeNode) -> None:
    node = make_node(shared_prefixes=())
    node.upstream.result = GOT_401

    node.pull_with_registry_error(pod=Pod("wrong"))

    assert not _counts(node)


@pytest.mark.parametrize(
    ("options", "causes"),
    [
        pytest.param({"shared_prefixes": ()}, {"no_grant", "tag_moved"}, id=Policy.DEFAULT.name),
        pytest.param({"shared_prefixes": ("",)}, {"tag_moved"}, id=Policy.SHARED.name),
        pytest.param({"shared_prefixes": (), "stale": "."}, {"no_grant"}, id=Policy.STALE.name),
        pytest.param({"is_air_gap": True}, set(), id=Policy.AIR_GAP.name),
    ],
)
def test_a_refusal_counts_only_while_a_value_would_open_it(
    make_node: MakeNode, options: dict[str, object], causes: set[str]
) -> None:
    node = make_node(**options)

    node.names.refused.record_refusal(DIGEST, RefusalCause.NO_GRANT)
    node.names.refused.record_refusal(TAG, RefusalCause.TAG_MOVED)

    assert {refused.cause for refused in _counts(node)} == causes


def test_the_table_is_limited(node: ResolvingNode) -> None:
    for number in range(2 * MAX_REFUSED_NAMES):
        node.names.refused.record_refusal(replace(TAG, reference=Tag.parse(f"v{number}")), RefusalCause.NO_GRANT)

    assert _counts(node) == {WITHOUT_GRANT: MAX_REFUSED_NAMES}
