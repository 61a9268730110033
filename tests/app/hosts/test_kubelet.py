"""Tests for reading the kubelet's records of who has pulled each image."""

from pathlib import Path
from typing import Any

import pytest

from app.hosts.kubelet import (
    MAX_KUBELET_GRANTS,
    MAX_RECORD_BYTES,
    KubeletGrant,
    KubeletRecords,
    read_kubelet_records,
)
from tests.app.hosts.kubelet_records import FOR_ALL_PODS, IMAGE_ID, for_secrets, write_record

HASH_A = "a" * 64
HASH_B = "b" * 64
OTHER_IMAGE_ID = f"sha256:{'2' * 64}"
NOTHING = KubeletRecords([], problem="")


@pytest.mark.parametrize(
    ("credentials", "secret_hashes"),
    [
        pytest.param(FOR_ALL_PODS, [None], id="all pods of the node"),
        pytest.param(for_secrets(HASH_B, HASH_A), [HASH_A, HASH_B], id="two secrets"),
        pytest.param(for_secrets(HASH_A, HASH_A), [HASH_A], id="copies of one secret"),
        pytest.param(for_secrets(""), [], id="a secret without a hash"),
        pytest.param({"kubernetesServiceAccounts": [{"uid": "1", "name": "web"}]}, [], id="a service account"),
        pytest.param({"kubernetesSecrets": None, "nodePodsAccessible": False}, [], id="nobody"),
    ],
)
def test_a_record_grants_its_image_to_those_who_have_pulled_it(
    tmp_path: Path, credentials: dict[str, Any], secret_hashes: list[str | None]
) -> None:
    write_record(tmp_path, {"a.test/app": credentials})

    records = read_kubelet_records(tmp_path)

    assert records == KubeletRecords([KubeletGrant("a.test/app", IMAGE_ID, each) for each in secret_hashes], problem="")


@pytest.mark.parametrize(
    ("spelling", "repository_name"),
    [
        pytest.param("redis", "docker.io/library/redis", id="official image"),
        pytest.param("team/app", "docker.io/team/app", id="Docker Hub"),
        pytest.param("a.test:5000/team/app", "a.test:5000/team/app", id="port"),
    ],
)
def test_a_pods_spelling_becomes_the_whole_name(tmp_path: Path, spelling: str, repository_name: str) -> None:
    write_record(tmp_path, {spelling: FOR_ALL_PODS})

    assert read_kubelet_records(tmp_path).grants == [KubeletGrant(repository_name, IMAGE_ID, None)]


def test_each_repository_of_an_image_keeps_its_own_grants(tmp_path: Path) -> None:
    write_record(tmp_path, {"no name": FOR_ALL_PODS, "a.test/open": FOR_ALL_PODS, "a.test/app": for_secrets(HASH_A)})

    records = read_kubelet_records(tmp_path)

    assert records.grants == [KubeletGrant("a.test/open", IMAGE_ID, None), KubeletGrant("a.test/app", IMAGE_ID, HASH_A)]
    assert records.problem == ""


def test_the_format_from_before_kubernetes_1_35_is_read_too(tmp_path: Path) -> None:
    write_record(tmp_path, {"a.test/app": FOR_ALL_PODS}, apiVersion="kubelet.config.k8s.io/v1alpha1")

    assert read_kubelet_records(tmp_path).grants == [KubeletGrant("a.test/app", IMAGE_ID, None)]


def test_a_kubelet_without_records_is_no_problem(tmp_path: Path) -> None:
    assert read_kubelet_records(tmp_path) == NOTHING


def test_a_record_without_credentials_is_no_problem(tmp_path: Path) -> None:
    """The kubelet writes one for a pull that its own restart has interrupted."""
    write_record(tmp_path, None)

    assert read_kubelet_records(tmp_path) == NOTHING


@pytest.mark.parametrize("suffix", [".tmp", ".revoked"])
def test_a_file_with_another_name_is_no_record(tmp_path: Path, suffix: str) -> None:
    file = write_record(tmp_path, {"a.test/app": FOR_ALL_PODS})
    file.rename(file.with_suffix(suffix))

    assert read_kubelet_records(tmp_path) == NOTHING


@pytest.mark.parametrize(
    ("changed_fields", "reason"),
    [
        pytest.param({"apiVersion": "kubelet.config.k8s.io/v2"}, "kubelet.config.k8s.io/v2", id="unknown version"),
        pytest.param({"kind": "ImagePullIntent"}, "ImagePullIntent", id="unknown kind"),
        pytest.param({"imageRef": f"a.test/hidden@{IMAGE_ID}"}, "no image ID", id="another runtime's imageRef"),
        pytest.param({"credentialMapping": {"a.test/hidden": {"nodePodsAccessible": "no"}}}, "bool", id="wrong type"),
        pytest.param({"padding": " " * MAX_RECORD_BYTES}, "bytes", id="too large"),
    ],
)
def test_an_unknown_record_grants_nothing_and_is_reported_without_its_images_name(
    tmp_path: Path, changed_fields: dict[str, Any], reason: str
) -> None:
    unknown_file = write_record(tmp_path, {"a.test/hidden": FOR_ALL_PODS}, OTHER_IMAGE_ID, **changed_fields)
    write_record(tmp_path, {"a.test/app": FOR_ALL_PODS})

    records = read_kubelet_records(tmp_path)

    assert records.grants == [KubeletGrant("a.test/app", IMAGE_ID, None)]
    assert records.problem.startswith("1 of the 2 records")
    assert reason in records.problem.partition(unknown_file.name)[2]
    assert "hidden" not in records.problem


@pytest.mark.parametrize("content", [b"", b'{"kind": "ImagePul', b"\xff", b'{"x":' + b"[" * 100_000], ids=len)
def test_a_damaged_record_is_reported(tmp_path: Path, content: bytes) -> None:
    file = write_record(tmp_path, None)
    file.write_bytes(content)

    assert file.name in read_kubelet_records(tmp_path).problem


def test_a_directory_that_cannot_be_read_is_reported(tmp_path: Path) -> None:
    (tmp_path / "image_manager").touch()

    assert read_kubelet_records(tmp_path).problem == f"{tmp_path}/image_manager/pulled can't be read (Not a directory)"


def test_a_tenant_with_too_many_secrets_displaces_no_small_record(tmp_path: Path) -> None:
    record_count = 5  # one record can't have so many secrets
    hashes = [f"{number:064x}" for number in range(MAX_KUBELET_GRANTS // record_count)]
    for number in range(record_count):
        write_record(tmp_path, {"a.test/greedy": for_secrets(*hashes)}, f"sha256:{number:064x}")
    write_record(tmp_path, {"a.test/app": FOR_ALL_PODS})

    records = read_kubelet_records(tmp_path)

    assert KubeletGrant("a.test/app", IMAGE_ID, None) in records.grants
    assert len(records.grants) <= MAX_KUBELET_GRANTS
    assert f"more than {MAX_KUBELET_GRANTS} grants" in records.problem
