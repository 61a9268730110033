"""Tests for the names, pins, platforms and cost of a node's list of its images. `test_reports.py` covers the rest.

If one name of an image has a pin, the kubelet deletes no image that has the same config.
"""

from dataclasses import replace

import pytest

from app.admin.reporting.own_images import OwnImages
from app.content.values import Image
from app.oci.platform import own_platform
from lab.images import TestImage, build_image, build_index
from tests.app.admin.reporting_node import ReportingNode
from tests.work import measure_work

NAME = "reg.test/web:1"
IMAGE = build_image([b"web"], own_platform())


@pytest.mark.parametrize(
    ("pinned_name", "pinned_image", "is_pinned"),
    [
        pytest.param(NAME, IMAGE, True, id="its own name"),
        pytest.param("reg.test/pin:1", IMAGE, True, id="a second name"),
        pytest.param("pinned.invalid/web:1", IMAGE, True, id="a name that is not shared"),
        pytest.param("reg.test/pin:1", build_index({own_platform(): IMAGE}), True, id="another digest, same config"),
        pytest.param("reg.test/pin:1", build_image([b"old"], own_platform()), False, id="another build"),
    ],
)
def test_a_pin_counts_for_all_names_of_a_config(pinned_name: str, pinned_image: TestImage, is_pinned: bool) -> None:
    node = ReportingNode(mirrored_registry="reg.test")
    node.store.put_image(NAME, IMAGE)
    node.store.put_image(pinned_name, pinned_image)
    node.store.inventory.put_image(Image(pinned_name, pinned_image.target, updated_at=0, is_pinned=True))

    images = OwnImages(node.status).report(for_peer=True).images

    assert [image.is_pinned for image in images if NAME in image.names] == [is_pinned]


FOREIGN_IMAGE = build_image([b"foreign"], "plan9/mips")


@pytest.mark.parametrize(
    ("image", "platforms"),
    [
        pytest.param(IMAGE, (), id="the node's platform"),
        pytest.param(build_index({own_platform(): IMAGE, "plan9/mips": FOREIGN_IMAGE}), (), id="an index with both"),
        pytest.param(FOREIGN_IMAGE, ("plan9/mips",), id="a manifest for another"),
        pytest.param(build_index({"plan9/mips": FOREIGN_IMAGE}), ("plan9/mips",), id="an index for another"),
    ],
)
def test_an_image_names_its_platform_unless_that_is_the_nodes(image: TestImage, platforms: tuple[str, ...]) -> None:
    node = ReportingNode()
    node.store.put_image(NAME, image)

    (held,) = OwnImages(node.status).report(for_peer=True).images

    assert held.platforms == platforms


def test_a_digest_is_named_only_in_a_repository_without_a_tag() -> None:
    node = ReportingNode()
    promoted = f"reg.test/prod@{IMAGE.digest}"
    for name in NAME, f"reg.test/web@{IMAGE.digest}", promoted:
        node.store.put_image(name, IMAGE)

    (held,) = OwnImages(node.status).report(for_peer=True).images

    assert held.names == [promoted, NAME]


def test_a_digest_is_named_beside_an_excluded_tag() -> None:
    node = ReportingNode(registry_filter=":1$")
    by_digest = f"reg.test/web@{IMAGE.digest}"
    for name in NAME, by_digest:
        node.store.put_image(name, IMAGE)

    (held,) = OwnImages(node.status).report(for_peer=False).images

    assert (held.names, held.excluded_names) == ([NAME, by_digest], (NAME,))


def test_a_name_is_incomplete_if_its_layer_has_come_only_with_another_repository() -> None:
    node = ReportingNode()
    node.store.put_image(NAME, IMAGE)
    (layer,) = IMAGE.layers
    # A name counts only for the blobs that were there when it was stored.
    node.store.inventory.put_blob(layer.digest, replace(node.store.contents[layer.digest], committed_at=20))
    node.store.inventory.put_image(Image("reg.test/early:1", IMAGE.target, updated_at=10))
    node.store.inventory.put_image(Image(NAME, IMAGE.target, updated_at=30))

    (held,) = OwnImages(node.status).report(for_peer=True).images

    assert held.is_complete
    assert held.incomplete_names == ("reg.test/early:1",)


def test_only_the_nodes_own_list_has_an_excluded_name() -> None:
    node = ReportingNode(mirrored_registry="reg.test")
    for name in NAME, "other.test/web:1":
        node.store.put_image(name, IMAGE)

    (own,) = OwnImages(node.status).report(for_peer=False).images
    (for_peer,) = OwnImages(node.status).report(for_peer=True).images

    assert own.excluded_names == ("other.test/web:1",)
    assert (for_peer.names, for_peer.excluded_names) == ([NAME], ())


def _calls_for_report(image_count: int) -> int:
    node = ReportingNode()
    for number in range(image_count):
        node.store.put_image(f"reg.test/app{number}:1", build_image([b"base", b"%d" % number], own_platform()))
    return measure_work(lambda: OwnImages(node.status).report(for_peer=True)).total_calls


def test_the_work_for_the_list_is_linear_even_if_all_images_share_a_base_layer() -> None:
    small, large = _calls_for_report(10), _calls_for_report(100)

    assert large < 11 * small  # the rest is for the pauses
