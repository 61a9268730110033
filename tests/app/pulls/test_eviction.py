"""Tests for the limits of the table of pulls. Any pod can start pulls, and must not push the usual ones out."""

from dataclasses import replace

import pytest

from app.oci.key import Digest, Key
from app.pulls.eviction import MAX_FINISHED_PULLS, MAX_TOTAL_PARTS
from app.pulls.record import Part, Pull
from app.pulls.settings import MAX_RUNNING_PULLS
from app.source import Kind
from lab.images import build_image
from tests.app.pulls.pulling_node import IMAGE, MB, REGISTRY, PullingNode, query, wide_image

FIRST_LAYER, SECOND_LAYER, _ = IMAGE.layers
SMALL_IMAGE = build_image([b"small"])


def _begin_pull_of_invented_manifest(node: PullingNode, number: int, registry: str, repository: str) -> Pull:
    key = Key(registry, repository, Digest.of(b"%d" % number))
    node.record_request(replace(query(Kind.MANIFEST, key.reference), key=key))
    pull = node.pulls.running[-1]
    node.pulls.record_pull_fallback(pull)  # without that, the table does not keep a finished pull that has no bytes
    return pull


def test_the_table_keeps_256_running_pulls_and_64_finished_ones(node: PullingNode) -> None:
    for number in range(300):
        _begin_pull_of_invented_manifest(node, number, REGISTRY, "app")
    assert len(node.pulls.running) == 256

    node.pass_time(3)  # they have no leases, and so they end
    assert len(node.pulls.finished) == 64


def test_a_pull_records_about_a_thousand_parts_at_most(node: PullingNode) -> None:
    image = build_image([b"%d" % number for number in range(1100)])

    pull = node.begin_pull(image)

    assert len(pull.parts) < 1010


def test_pulls_with_many_layers_evict_each_other_and_no_usual_pull(node: PullingNode) -> None:
    usual_finished = node.begin_pull(SMALL_IMAGE)
    node.store_image(SMALL_IMAGE)
    node.pass_time(3)
    usual_running = node.begin_pull(IMAGE)
    node.request(FIRST_LAYER)

    for number in range(14):  # six of these images fill the running pulls, and six more the finished ones
        image = wide_image(number)
        node.begin_pull(image)
        node.request(image.layers[0])
        node.pass_time(0.2)

    assert usual_running in node.pulls.running
    assert usual_finished in node.pulls.finished
    for pulls in node.pulls.running, node.pulls.finished:
        total_parts = sum(len(pull.parts) for pull in pulls)
        assert MAX_TOTAL_PARTS / 2 < total_parts <= MAX_TOTAL_PARTS


@pytest.mark.parametrize(
    ("registry_pattern", "repository_pattern", "received_bytes"),
    [
        pytest.param("r{}.test", "a{}", 0, id="pulls without bytes"),
        pytest.param("tenant.test", "a{}", 1, id="pulls of one registry"),
        pytest.param(REGISTRY, "own", 1, id="pulls of one repository"),
    ],
)
def test_a_flood_of_pulls_evicts_only_its_own(
    node: PullingNode, registry_pattern: str, repository_pattern: str, received_bytes: int
) -> None:
    usual_finished = node.begin_pull(SMALL_IMAGE)
    node.request(SMALL_IMAGE.layers[0])
    node.commit(SMALL_IMAGE.layers[0])
    node.store_image(SMALL_IMAGE)
    node.pass_time(3)
    usual_running = node.begin_pull(IMAGE)
    node.request(FIRST_LAYER, start=MB)

    for number in range(MAX_RUNNING_PULLS + MAX_FINISHED_PULLS + 10):
        pull = _begin_pull_of_invented_manifest(
            node, number, registry_pattern.format(number), repository_pattern.format(number)
        )
        pull.children = ()  # as if its manifest had been read
        pull.parts[SECOND_LAYER.digest] = Part(offset=received_bytes, is_layer=True)

    assert node.pulls.running[0] is usual_running
    assert node.pulls.finished[0] is usual_finished
