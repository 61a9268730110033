"""Tests that `NameResolver` lets the cluster resolve a name only for a pod with a *grant*, unless an option opens it.

The node has `OLD_IMAGE` under `TAG`, and in these tests the registry shares nothing by `--shared-registry`.
"""

from dataclasses import replace

import pytest

from app.grants.grantees import EVERYBODY, NODE, grantee_of
from app.oci.key import Key
from tests.app.names.resolving_node import (
    ALL_TAGS,
    NEW_IMAGE,
    NO_PASSWORD,
    OLD_IMAGE,
    TAG,
    MakeNode,
    Pod,
    ResolvingNode,
    TagOutcome,
)
from tests.app.outages.check_results import GOT_401, GOT_429

DIGEST = replace(TAG, reference=OLD_IMAGE.digest)
WITH_SECRET = grantee_of(Pod("right").ask_for_secret(), DIGEST)


def _pull_in_outage(node: ResolvingNode, pod: Pod | None) -> TagOutcome:
    node.upstream.begin_outage(found_by_pull_of=TAG)
    return node.pull_with_registry_error(pod=pod)


@pytest.mark.parametrize("name", [TAG, DIGEST], ids=["tag", "digest"])
@pytest.mark.parametrize(
    ("grantee", "password", "outcome"),
    [
        pytest.param(EVERYBODY, NO_PASSWORD, TagOutcome.RESOLVED_IN_OUTAGE, id="public"),
        pytest.param(NODE, NO_PASSWORD, TagOutcome.RESOLVED_IN_OUTAGE, id="for the pool"),
        pytest.param(NODE, "wrong", TagOutcome.RESOLVED_IN_OUTAGE, id="for the pool, with a needless secret"),
        pytest.param(WITH_SECRET, "right", TagOutcome.RESOLVED_IN_OUTAGE, id="the right secret"),
        pytest.param(WITH_SECRET, "wrong", TagOutcome.LEFT_TO_REGISTRY, id="a wrong secret"),
        pytest.param(WITH_SECRET, NO_PASSWORD, TagOutcome.LEFT_TO_REGISTRY, id="no secret"),
    ],
)
def test_in_an_outage_a_pod_needs_a_grant(
    make_node: MakeNode, name: Key, grantee: str, password: str, outcome: TagOutcome
) -> None:
    node = make_node(shared_prefixes=())
    node.grants.record(DIGEST, grantee)
    node.upstream.begin_outage(found_by_pull_of=TAG)

    assert node.pull_with_registry_error(name, pod=Pod(password)) is outcome


@pytest.mark.parametrize("grantee", [EVERYBODY, NODE])
def test_a_pod_is_not_asked_for_its_secret_if_it_needs_none(make_node: MakeNode, grantee: str) -> None:
    node = make_node(shared_prefixes=())
    node.grants.record(DIGEST, grantee)
    pod = Pod("right")

    assert _pull_in_outage(node, pod) is TagOutcome.RESOLVED_IN_OUTAGE
    assert not pod.was_asked


def test_the_grant_of_a_tags_old_image_does_not_cover_its_new_one(make_node: MakeNode) -> None:
    node = make_node(shared_prefixes=())
    node.grants.record(DIGEST, EVERYBODY)

    node.store.put_image(TAG.image_name, NEW_IMAGE)

    assert _pull_in_outage(node, Pod("right")) is TagOutcome.LEFT_TO_REGISTRY
    assert node.last_decline.reason == "no grant"


@pytest.mark.parametrize(
    ("pod", "ending"),
    [
        pytest.param(Pod("wrong"), "nor for the pod's pull secret", id="a wrong secret"),
        pytest.param(Pod(NO_PASSWORD), "the pod has no pull secret", id="no secret"),
        pytest.param(Pod(NO_PASSWORD, is_unreadable=True), "can't read the pod's pull secret", id="unreadable"),
        pytest.param(Pod("right", "10.0.0.1:7950"), "may not ask for the pod's pull secret", id="not on loopback"),
        pytest.param(None, "may not ask for the pod's pull secret", id="another client"),
    ],
)
def test_a_refusal_says_which_grant_is_missing(make_node: MakeNode, pod: Pod | None, ending: str) -> None:
    node = make_node(shared_prefixes=())
    node.grants.record(DIGEST, WITH_SECRET)

    _pull_in_outage(node, pod)

    assert node.last_decline.text.endswith(ending)


@pytest.mark.parametrize(
    ("pool", "nodes"),
    [
        pytest.param("blue", "the node pool blue", id="a pool"),
        pytest.param("", "the nodes with this node's login", id="no pool"),
        pytest.param(None, "its pool is not known yet", id="not known yet"),
    ],
)
def test_a_refusal_says_whose_grants_would_have_counted(make_node: MakeNode, pool: str | None, nodes: str) -> None:
    node = make_node(shared_prefixes=())
    node.grants.pool = pool

    _pull_in_outage(node, Pod(NO_PASSWORD))

    assert nodes in node.last_decline.text


def test_a_pull_that_has_logged_in_in_vain_is_not_refused_again_for_a_wrong_cause(make_node: MakeNode) -> None:
    """containerd logs in only once in a pull, so a second search would take the pod for one without a secret."""
    node = make_node(shared_prefixes=())
    pod = Pod(NO_PASSWORD, has_logged_in_before=True)

    assert _pull_in_outage(node, pod) is TagOutcome.LEFT_TO_REGISTRY
    assert node.last_decline.reason == "refused before"
    assert not pod.was_asked


# -- the options --


@pytest.mark.parametrize(
    ("options", "needs_grant"),
    [
        pytest.param({"shared_prefixes": ()}, True, id="by default"),
        pytest.param({"shared_prefixes": (), "stale": ALL_TAGS}, True, id="a stale tag"),
        pytest.param({"shared_prefixes": (), "immutable": ALL_TAGS}, False, id="an immutable tag"),
        pytest.param({"shared_prefixes": ("docker.io/library/",)}, False, id="a shared registry"),
        pytest.param({"shared_prefixes": ("quay.io/",)}, True, id="another registry is shared"),
    ],
)
def test_only_immutable_tags_and_shared_registries_need_no_grant(
    make_node: MakeNode, options: dict[str, object], needs_grant: bool
) -> None:
    node = make_node(**options)
    node.upstream.begin_outage(found_by_pull_of=TAG)

    outcome = node.pull_with_registry_error(pod=Pod(NO_PASSWORD))

    assert (outcome is TagOutcome.LEFT_TO_REGISTRY) is needs_grant


@pytest.mark.parametrize("name", [TAG, DIGEST], ids=["tag", "digest"])
def test_a_shared_registry_still_decides_while_it_works(make_node: MakeNode, name: Key) -> None:
    node = make_node(shared_prefixes=("",))
    node.upstream.result = GOT_401

    assert node.pull_with_registry_error(name, pod=Pod(NO_PASSWORD)) is TagOutcome.LEFT_TO_REGISTRY


def test_no_secret_is_requested_for_a_grant_if_the_operator_has_turned_that_off(make_node: MakeNode) -> None:
    node = make_node(shared_prefixes=(), checks_with_secret=False)
    node.grants.record(DIGEST, WITH_SECRET)
    pod = Pod("right")

    assert _pull_in_outage(node, pod) is TagOutcome.LEFT_TO_REGISTRY
    assert not pod.was_asked


def test_a_stale_tag_does_not_give_a_private_image_to_a_pod_without_a_secret(make_node: MakeNode) -> None:
    node = make_node(stale=ALL_TAGS, shared_prefixes=())
    node.grants.record(DIGEST, WITH_SECRET)
    node.upstream.result = GOT_401

    for _attempt in range(4):
        assert node.pull_with_registry_error(pod=Pod(NO_PASSWORD)) is TagOutcome.LEFT_TO_REGISTRY
        node.wait_until_kubelet_retries()


def test_a_stale_tag_is_resolved_for_the_retry_of_a_pod_with_a_grant(make_node: MakeNode) -> None:
    node = make_node(stale=ALL_TAGS, shared_prefixes=())
    node.grants.record(DIGEST, WITH_SECRET)
    node.upstream.result = GOT_429
    node.pull_with_registry_error(pod=Pod("right"))
    node.wait_until_kubelet_retries()

    assert node.pull_with_registry_error(pod=Pod("right")) is TagOutcome.RESOLVED_AS_STALE
