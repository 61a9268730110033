"""Tests for a node's list of its copies in an air gap, from which the doctor learns of imports and pins.

Only the registry `reg.test` is in an air gap, unless a test says otherwise.
"""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from app.admin.documents import DiagnosisInfo, to_json
from app.admin.reporting.bounds import read_document
from app.admin.reporting.own_copies import CopyList, DoctorReport, OwnCopies, TagCopy
from app.admin.reporting.own_images import OwnImages
from app.content.values import Image
from lab.fakes.permissive import make_air_gaps
from lab.images import TestImage, build_image, build_index
from tests.app.admin.reporting_node import ReportingNode

NAME = "reg.test/web:1"
PIN = "pinned.invalid/web:1"
AMD = build_image([b"amd"], "linux/amd64")
ARM = build_image([b"arm"], "linux/arm64")


def _store(node: ReportingNode, name: str, image: TestImage = AMD, **fields: bool) -> None:
    node.store.put_image(name, image)
    node.store.inventory.put_image(Image(name, image.target, updated_at=0, **fields))


def _report(node: ReportingNode, air_gap: str = "reg.test") -> CopyList | None:
    status = replace(node.status, air_gaps=make_air_gaps(air_gap))
    return OwnCopies(status, OwnImages(status), lambda _tag, image: image.is_imported).report()


def _copies(node: ReportingNode, air_gap: str = "reg.test") -> list[TagCopy]:
    report = _report(node, air_gap)
    assert report is not None
    return report.copies


def _build_of(image: TestImage) -> str:
    return image.configs[0].digest.hex[:12]


def test_an_import_with_a_pin_under_a_second_name_is_one_copy() -> None:
    node = ReportingNode()
    _store(node, NAME, is_imported=True)
    _store(node, f"reg.test/web@{AMD.digest}", is_imported=True)
    _store(node, PIN, is_imported=True, is_pinned=True)

    assert _copies(node, air_gap="_default") == [
        TagCopy(NAME, "linux/amd64", _build_of(AMD), is_import=True, is_pinned_and_whole=True)
    ]


def test_a_pinned_copy_without_a_layer_does_not_count() -> None:
    node = ReportingNode()
    _store(node, NAME, is_pinned=True)
    node.store.drop_blob(AMD.layers[0].digest)

    assert [copy.is_pinned_and_whole for copy in _copies(node)] == [False]


def test_a_pin_that_has_stayed_on_the_old_build_does_not_count() -> None:
    node = ReportingNode()
    _store(node, PIN, build_image([b"old"]), is_pinned=True)
    _store(node, NAME, is_imported=True)

    assert [copy.is_pinned_and_whole for copy in _copies(node)] == [False]


@pytest.mark.parametrize(
    ("image", "builds"),
    [
        pytest.param(ARM, {"linux/arm64": ARM}, id="a manifest has the platform of its config"),
        pytest.param(
            build_index({"linux/amd64": AMD, "linux/arm64": ARM, "linux/s390x": build_image([b"z"], "linux/s390x")}),
            {"linux/amd64": AMD, "linux/arm64": ARM},
            id="an index has a build for each platform of nodes",
        ),
    ],
)
def test_each_platform_is_a_copy_of_its_own(image: TestImage, builds: dict[str, TestImage]) -> None:
    node = ReportingNode()
    _store(node, NAME, image, is_imported=True)

    listed = {copy.platform: copy.build for copy in _copies(node)}

    assert listed == {platform: _build_of(build) for platform, build in builds.items()}


def test_a_tag_with_a_registry_and_an_excluded_one_are_not_listed() -> None:
    node = ReportingNode(registry_filter="secret")
    _store(node, "other.test/web:1", is_imported=True)
    _store(node, "reg.test/secret:1", is_imported=True)

    assert _copies(node) == []


def test_only_the_tags_without_import_and_pin_are_sampled() -> None:
    node = ReportingNode()
    node.status = replace(node.status, membership=SimpleNamespace(members=lambda: [node.peer] * 5000))
    for number in range(12):
        _store(node, f"reg.test/pulled:{number}")
        _store(node, f"reg.test/imported:{number}", is_imported=True)
        _store(node, f"reg.test/pinned:{number}", ARM, is_pinned=True)

    repositories = sorted(copy.tag.removeprefix("reg.test/").partition(":")[0] for copy in _copies(node))

    assert repositories == ["imported"] * 12 + ["pinned"] * 12 + ["pulled"] * 10


def test_a_node_that_is_not_ready_gives_no_list() -> None:
    assert _report(ReportingNode(why_not_ready="containerd does not respond")) is None


def test_a_list_that_is_too_long_is_not_cut() -> None:
    node = ReportingNode()
    _store(node, NAME)
    # Each copy takes more than 400 bytes, so these need more than the list's 1.5 MiB.
    for number in range(4000):
        node.store.inventory.put_image(Image(f"reg.test/{'a' * 250}:{number:0128}", AMD.target, 0, is_imported=True))

    assert _report(node) is None


def test_mirrors_with_and_without_the_list_read_each_others_reports() -> None:
    old = DiagnosisInfo([], [], node="n1")
    new = DoctorReport([], [], node="n1", air_gap=CopyList("linux/amd64", []))

    assert read_document(to_json(new), DiagnosisInfo) == old
    assert read_document(to_json(old), DoctorReport).air_gap is None
    assert new.diagnosis() == old
