"""Tests for the verdict whether a pod would get its image on a new node if the registry failed now.

In the fixture `cluster`, `peer-a` has `NGINX`. The filter of the node `dead`, which never responds, claims it too.
"""

from collections.abc import Sequence

import pytest

from app.admin.analysis.starts import ImaginedPull, StartJudge
from app.admin.documents import StartProblem
from app.doctor.diagnosis import Diagnosis, Finding
from app.grants.grantees import grantee_of_hash
from app.hosts.registries import DEFAULT
from app.hosts.routes import Route, Routes
from app.oci.key import Key, parse_typed_name
from app.peers.probe import Hit
from app.source import TagState
from lab.images import TestImage, build_index
from tests.app.admin.analysis.explaining_cluster import (
    FOREIGN_BUILD,
    INDEX,
    NGINX_BY_DIGEST,
    NGINX_IMAGE,
    NGINX_REPOSITORY,
    SMALL_LAYER,
    Cluster,
)
from tests.app.admin.analysis.explaining_cluster import cluster as cluster
from tests.app.admin.reporting_node import NGINX

#: The hashes of two pull secrets.
GRANTED = "a" * 64
OTHER = "b" * 64


def _problems_of(cluster: Cluster, name: str = NGINX, secret_hashes: Sequence[str] = ()) -> list[StartProblem]:
    with cluster.explainer() as explainer:
        judge = StartJudge(explainer.for_empty_node(outages=()))
        (verdict,) = judge.judge([ImaginedPull(parse_typed_name(name), secret_hashes)], timeout_s=30)
    return verdict.problems


def _causes_of(cluster: Cluster, name: str = NGINX, secret_hashes: Sequence[str] = ()) -> list[str]:
    return [problem.cause for problem in _problems_of(cluster, name, secret_hashes)]


# -- the image: the cluster must have all of it --


@pytest.mark.parametrize("name", [NGINX, pytest.param(NGINX_BY_DIGEST, id="by digest")])
@pytest.mark.parametrize(
    ("options", "causes"),
    [
        pytest.param({"shared_registry": "*"}, [], id="shared"),
        pytest.param({"strict_registry": "docker.io"}, ["excluded"], id="strict"),
        pytest.param({"registry_filter": "nginx"}, ["excluded"], id="filtered"),
    ],
)
def test_the_options_decide_about_an_image_that_a_peer_has(
    cluster: Cluster, name: str, options: dict[str, str], causes: list[str]
) -> None:
    cluster.configure_node(**options)

    assert _causes_of(cluster, name) == causes


@pytest.mark.parametrize(
    ("is_claimed", "cause"),
    [
        pytest.param(False, "layers", id="no filter has it"),
        pytest.param(True, "unknown", id="a silent node may have it"),
    ],
)
def test_a_layer_is_missing_only_if_no_node_may_have_it(cluster: Cluster, is_claimed: bool, cause: str) -> None:
    cluster.configure_node(shared_registry="*")
    del cluster.blobs_of_peer[str(SMALL_LAYER.digest)]
    if not is_claimed:
        del cluster.node.directory.holders[Key(*NGINX_REPOSITORY, SMALL_LAYER.digest).fingerprint]

    assert _causes_of(cluster) == [cause]


@pytest.mark.parametrize(
    "image", [FOREIGN_BUILD, build_index({"plan9/mips": FOREIGN_BUILD})], ids=["manifest", "index"]
)
def test_an_image_for_another_platform_starts_no_pod(cluster: Cluster, image: TestImage) -> None:
    cluster.configure_node(shared_registry="*")
    cluster.replace_image_of_peer(image)

    assert _causes_of(cluster) == ["image"]


@pytest.mark.parametrize("name", [NGINX, pytest.param(NGINX_BY_DIGEST, id="by digest")])
def test_the_asked_node_counts_as_a_holder(cluster: Cluster, name: str) -> None:
    cluster.configure_node(shared_registry="*")
    cluster.blobs_of_peer.clear()
    cluster.node.store.put_image(NGINX, INDEX)

    assert _causes_of(cluster, name) == []


def test_a_grant_would_not_help_if_the_tags_new_image_is_gone(cluster: Cluster) -> None:
    cluster.tag_of_peer = Hit(INDEX.target, age_s=100, tag_state=TagState(outdated_s=5))

    assert _causes_of(cluster) == ["image"]


# -- the pod: it needs a grant --


@pytest.mark.parametrize(
    ("secret_hashes", "causes"),
    [
        pytest.param([], ["pool"], id="no secret"),
        pytest.param([OTHER], ["secret"], id="another secret"),
        pytest.param([GRANTED, OTHER], [], id="its first secret"),
        pytest.param([OTHER, GRANTED], [], id="its last secret"),
    ],
)
def test_one_secret_with_a_grant_is_enough(cluster: Cluster, secret_hashes: list[str], causes: list[str]) -> None:
    cluster.node.store.put_image(NGINX, INDEX)
    cluster.names.resolver.grants.record(NGINX_IMAGE, grantee_of_hash(GRANTED, NGINX_IMAGE))

    assert _causes_of(cluster, secret_hashes=secret_hashes) == causes


@pytest.mark.parametrize(
    ("check_with_secret", "mirror_address", "causes"),
    [
        pytest.param("true", "127.0.0.1:7950", [], id="a mirror on the node"),
        pytest.param("true", "mirror.test:7950", ["pool"], id="the secret would leave the node"),
        pytest.param("false", "127.0.0.1:7950", ["pool"], id="the option is off"),
    ],
)
def test_the_grant_of_a_secret_counts_only_if_the_mirror_may_ask_for_it(
    cluster: Cluster, check_with_secret: str, mirror_address: str, causes: list[str]
) -> None:
    cluster.configure_node(check_with_secret=check_with_secret)
    cluster.node.store.put_image(NGINX, INDEX)
    grants = cluster.names.resolver.grants
    grants.read_routes = lambda: Routes(by_directory={DEFAULT: Route(last_address=mirror_address)})
    grants.record(NGINX_IMAGE, grantee_of_hash(GRANTED, NGINX_IMAGE))

    assert _causes_of(cluster, secret_hashes=[GRANTED]) == causes


@pytest.mark.parametrize(
    ("pool", "nodes"), [("gpu", "the node pool gpu"), ("", "nodes without a pool")], ids=["a pool", "none"]
)
def test_a_missing_grant_names_the_nodes_that_lack_it(cluster: Cluster, pool: str, nodes: str) -> None:
    cluster.names.resolver.grants.pool = pool

    assert _problems_of(cluster) == [StartProblem("pool", f"no grant for {nodes}")]


# -- in doubt, the verdict is unknown --


def test_a_fault_that_keeps_containerd_from_the_mirror_leaves_the_verdict_open(cluster: Cluster) -> None:
    cluster.configure_node(shared_registry="*")
    cluster.obstacles = Diagnosis((Finding("hosts-missing", "no hosts.toml"),))

    (problem,) = _problems_of(cluster)

    assert problem.cause == "unknown"
    assert "hosts-missing" in problem.text


@pytest.mark.parametrize(
    ("options", "causes"),
    [
        pytest.param({"shared_registry": "*"}, ["unknown"], id="a tag that may move"),
        pytest.param({"immutable_tags": "nginx"}, [], id="an immutable tag"),
    ],
)
def test_an_unnoticed_outage_matters_only_to_a_name_that_needs_one(
    cluster: Cluster, options: dict[str, str], causes: list[str]
) -> None:
    cluster.configure_node(**options)
    cluster.outage_faults = ["checks-blocked"]

    assert _causes_of(cluster) == causes


def test_mixed_protocol_versions_do_not_count_as_a_missing_image(cluster: Cluster) -> None:
    """The cluster resolves the tag again when the upgrade ends."""
    cluster.configure_node(shared_registry="*")
    cluster.names.resolver.images.directory.has_other_protocol = True

    assert _causes_of(cluster) == ["unknown"]
