"""Tests for hosts.toml files that name the mirror with TLS, and for the CA file by which containerd verifies it."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from app.access.client_tls import trusted_certificates
from app.hosts.ca_file import CA_FILE
from app.hosts.files import HostsFiles
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from tests.app.doctor.assertions import assert_fault, assert_healthy
from tests.app.doctor.fake_node import LOOPBACK_ADDRESS, MIRROR_URL, REGISTRY_ADDRESSES, FakeNode, mirror_identity
from tests.app.hosts.certs_dir import FileSystemWithoutFsync

TOKEN = f"Bearer rykte_{0:064}"
CERTIFICATES = trusted_certificates([b"key"], "n1")
WITH_KEY = Mirrors((MIRROR_URL,)).with_key(token=TOKEN, certificates=CERTIFICATES)
#: If containerd can't verify the mirror, the test pull does not reach it either.
SYMPTOM = ["mirror-not-asked"]

in_any_place = pytest.mark.parametrize("in_pod", [False, True], ids=["on the node", "in the mirror's pod"])


def _install(node: FakeNode, mirrors: Mirrors = WITH_KEY, *, in_pod: bool = False) -> None:
    """Replace the node's files by those of `rykte mirror add --key-file`."""
    shutil.rmtree(node.certs_dir)
    registries = [Registry.parse(name) for name in ("_default", *node.containerd.registries_of_images)]
    HostsFiles(node.certs_dir, FileSystemWithoutFsync()).add(registries, mirrors)

    node.network.required_credential = TOKEN
    node.network.fitting_certificates = CERTIFICATES
    node.network.identities[REGISTRY_ADDRESSES["n1"]] = mirror_identity("n1")
    node.is_doctor_in_pod = in_pod


@in_any_place
@pytest.mark.parametrize(
    "mirrors",
    [
        pytest.param(WITH_KEY, id="plain and last entry"),
        pytest.param(replace(WITH_KEY, uses_chunks=True), id="single entry"),
        pytest.param(replace(WITH_KEY, upstream=False), id="air gap"),
    ],
)
def test_the_files_of_a_mirror_with_a_key_are_healthy(node: FakeNode, mirrors: Mirrors, in_pod: bool) -> None:
    _install(node, mirrors, in_pod=in_pod)

    assert_healthy(node)


@in_any_place
@pytest.mark.parametrize(
    ("damage", "text"),
    [
        pytest.param(Path.unlink, "is missing", id="deleted"),
        pytest.param(lambda path: path.write_text("\n"), "is empty", id="emptied"),
        pytest.param(lambda path: path.write_text(CERTIFICATES[:100]), "has no valid certificate", id="cut off"),
        pytest.param(lambda path: path.write_bytes(b"\xff\0text"), "has no valid certificate", id="binary"),
        pytest.param(
            lambda path: path.write_text(trusted_certificates([b"key"], "n2")),
            "does not fit the mirror at https://127.0.0.1:5000",
            id="of another node",
        ),
    ],
)
def test_an_unusable_ca_file_is_an_error(
    node: FakeNode, damage: Callable[[Path], object], text: str, in_pod: bool
) -> None:
    _install(node, in_pod=in_pod)
    damage(node.certs_dir / CA_FILE)
    node.containerd.asks_mirror = False

    assert_fault(node, "ca-file-unusable", text=f"{node.certs_dir / CA_FILE} {text}", also=SYMPTOM)


def test_a_missing_ca_file_is_found_while_the_mirror_is_stopped(node: FakeNode) -> None:
    """That is when it does most harm, since the node can't pull the mirror's image."""
    _install(node)
    (node.certs_dir / CA_FILE).unlink()
    node.is_mirror_running = False
    del node.network.identities[LOOPBACK_ADDRESS]

    (finding,) = (each for each in node.diagnose().findings if each.name == "ca-file-unusable")

    assert finding.is_error
    assert "`rykte mirror add`" in finding.fault.fix


def test_a_ca_file_that_no_hosts_toml_names_is_no_fault(node: FakeNode) -> None:
    (node.certs_dir / CA_FILE).write_text("")

    assert_healthy(node)


@in_any_place
def test_a_verified_mirror_may_still_refuse_the_token(node: FakeNode, in_pod: bool) -> None:
    _install(node, in_pod=in_pod)
    node.network.required_credential = "that of another key"
    node.containerd.asks_mirror = False

    assert_fault(node, "credential-refused", text="another key", also=SYMPTOM)


def test_a_verified_mirror_that_does_not_respond_is_reported(node: FakeNode) -> None:
    _install(node)
    del node.network.identities[LOOPBACK_ADDRESS]
    node.containerd.asks_mirror = False

    assert_fault(node, "mirror-silent", text="Connection refused", also=SYMPTOM)


def test_a_cache_on_loopback_with_its_own_tls_is_not_taken_for_the_mirror(node: FakeNode) -> None:
    node.write_hosts("_default", '[host."https://127.0.0.1:5443"]\n')
    node.containerd.asks_mirror = False

    assert_fault(node, "hosts-missing", text="has a mirror", also=SYMPTOM)
