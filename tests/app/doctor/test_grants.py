"""Tests for the findings about who may have a node's private images in an outage."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from app.content.values import Image
from app.doctor.grants import GRANT_TIMEOUT_S, POOL_TIMEOUT_S, ImagesWithoutGrant, UnknownPool, UnusableRecords
from app.grants.grantees import NODE, grantee_of_hash
from app.hosts.exchange import save_kubelet_records, save_pool
from app.hosts.kubelet import KubeletRecords
from app.oci.key import parse_image_name
from lab.fakes.clock import FakeClock
from lab.fakes.permissive import make_admission
from lab.fakes.store import FakeStore
from lab.fakes.upstream import NO_TAG, make_names
from lab.images import build_image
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


def test_a_node_without_a_label_does_not_wait_for_its_pool(tmp_path: Path) -> None:
    clock = FakeClock()
    unknown_pool = UnknownPool(tmp_path, clock)
    save_pool(tmp_path, "")

    clock.now += POOL_TIMEOUT_S

    assert unknown_pool.problem == ""


# -- images without a grant --

IMAGE = build_image([b"layer"])


class NodeWithImage:
    """A mirror that has `a.test/shop/web:1` from before its start, and no grant."""

    def __init__(self, *, immutable: str = NO_TAG, shared_prefixes: tuple[str, ...] = (), **options: Any) -> None:
        self.clock = FakeClock()
        self.store = FakeStore()
        self.store.put_image("a.test/shop/web:1", IMAGE)
        resolver = make_names(self.store, immutable=immutable, shared_prefixes=shared_prefixes, **options).resolver
        self.grants = resolver.grants
        self.images_without_grant = ImagesWithoutGrant(self.grants, resolver.policies, self.clock)

    def problem_after(self, seconds: float) -> str:
        self.clock.now += seconds
        return self.images_without_grant.problem


def test_the_repository_of_an_image_without_a_grant_is_reported(node: FakeNode) -> None:
    node.facts["problems"] = {"images-without-grant": NodeWithImage().problem_after(GRANT_TIMEOUT_S)}

    assert_fault(node, "images-without-grant", text="1 of its images, from a.test/shop/web; it has no grants from")


def test_an_image_with_a_grant_is_not_reported() -> None:
    mirror = NodeWithImage()

    mirror.grants.record(parse_image_name(f"a.test/shop/web@{IMAGE.digest}"), NODE)

    assert mirror.problem_after(GRANT_TIMEOUT_S) == ""


def test_the_grant_of_a_secret_is_no_proof_of_health() -> None:
    mirror = NodeWithImage()
    image = parse_image_name(f"a.test/shop/web@{IMAGE.digest}")

    mirror.grants.record(image, grantee_of_hash("0" * 64, image))

    assert mirror.problem_after(GRANT_TIMEOUT_S) == (
        "only pull secrets, which may have changed since, have grants for 1 of its images, from a.test/shop/web"
    )


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"shared_prefixes": ("a.test/shop/",)}, id="shared"),
        pytest.param({"immutable": ":1$"}, id="immutable tag"),
        pytest.param({"immutable": "@"}, id="immutable digests"),
    ],
)
def test_an_image_that_an_option_opens_is_not_reported(options: dict[str, Any]) -> None:
    assert NodeWithImage(**options).problem_after(GRANT_TIMEOUT_S) == ""


def test_an_option_opens_an_image_only_in_its_own_repository() -> None:
    mirror = NodeWithImage(shared_prefixes=("a.test/public/",))

    mirror.store.put_image("a.test/public/web:1", IMAGE)

    assert "1 of its images, from a.test/shop/web" in mirror.problem_after(GRANT_TIMEOUT_S)


def test_an_excluded_tag_does_not_open_its_image() -> None:
    mirror = NodeWithImage(admission=replace(make_admission(), filters=[re.compile(":debug$")]))

    mirror.store.put_image("a.test/shop/web:debug", IMAGE)

    assert "1 of its images, from a.test/shop/web" in mirror.problem_after(GRANT_TIMEOUT_S)


def test_an_excluded_image_is_not_named() -> None:
    mirror = NodeWithImage()

    mirror.grants.admission = replace(mirror.grants.admission, filters=[re.compile("/shop/")])

    assert mirror.problem_after(GRANT_TIMEOUT_S) == ""


def test_a_new_mirror_has_time_to_check_its_images() -> None:
    assert NodeWithImage().problem_after(GRANT_TIMEOUT_S - 1) == ""


def test_a_new_image_has_time_to_be_checked() -> None:
    mirror = NodeWithImage()
    mirror.clock.now += GRANT_TIMEOUT_S

    now = mirror.clock()
    mirror.store.inventory.put_image(Image("a.test/shop/web:1", IMAGE.target, updated_at=now, created_at=now))

    assert mirror.problem_after(GRANT_TIMEOUT_S - 1) == ""
    assert "a.test/shop/web" in mirror.problem_after(1)
