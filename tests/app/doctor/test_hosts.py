"""Tests for the faults of hosts.toml files, and for finding the mirror (Rykte on this node) among their hosts.

For each pull, containerd reads one file: that in the registry's own directory, or else that in `_default`. It asks the
file's hosts in order, and then its `server`. The fixture `node` has images of `docker.io` and `reg.test:5000`, and only
this file, in `_default`:

    server = "https://upstream.test"
    [host."http://127.0.0.1:5000"]            the mirror (`MIRROR_TABLE`)
    [host."https://upstream.test"]            the server again, as a host
    [host."http://127.0.0.1:5000/last/v2"]    the mirror's *last entry*, where it learns that the others have failed

`write_hosts` writes a text as it is. `write_hosts_with_last_entry` adds what the text lacks of the first, third and
fourth line, since a missing last entry would be a second fault.

The doctor also makes a test pull. The fake containerd reads no files, so a test sets `asks_mirror = False` if that pull
is to miss the mirror. The tests cover hosts.py, hosts_mirrors.py and hosts_file.py.
"""

import pytest

from app.hosts.syntax import MAX_FILE_BYTES
from tests.app.doctor.assertions import assert_fault, assert_healthy
from tests.app.doctor.fake_node import (
    CREATED_BY_RYKTE,
    LOOPBACK_ADDRESS,
    MIRROR_TABLE,
    MIRROR_URL,
    REGISTRY_ADDRESSES,
    FakeNode,
    mirror_identity,
)

OTHER_HOST_TABLE = '[host."https://a.test"]\n'
#: A port of another machine, at which nothing responds unless a test adds a mirror there.
OTHER_MACHINE_TABLE = '[host."http://10.9.9.9:30020"]\n'
#: If no file leads to the mirror, the test pull does not reach it either.
SYMPTOM = ["mirror-not-asked"]


def _listed(registry: str) -> str:
    """Return how a finding's entry for this registry begins. A whole entry is `REGISTRY (PATH OF ITS FILE)`."""
    return f"{registry} ("


# -- no file has the mirror --


def test_a_missing_file_is_reported(node: FakeNode) -> None:
    node.delete_default_hosts()
    node.containerd.asks_mirror = False

    assert_fault(node, "hosts-missing", text="no hosts.toml in", also=SYMPTOM)


def test_a_missing_certs_directory_is_reported(node: FakeNode) -> None:
    node.delete_default_hosts()
    (node.certs_dir / "_default").rmdir()
    node.certs_dir.rmdir()
    node.containerd.asks_mirror = False

    assert_fault(node, "hosts-missing", text="certs.d", also=SYMPTOM)


def test_a_file_with_only_other_hosts_counts_as_missing(node: FakeNode) -> None:
    node.write_hosts("_default", OTHER_HOST_TABLE)
    node.containerd.asks_mirror = False

    assert_fault(node, "hosts-missing", text="no hosts.toml in", also=SYMPTOM)


def test_a_file_that_is_not_toml_is_named(node: FakeNode) -> None:
    node.write_hosts("_default", "[host")
    node.containerd.asks_mirror = False

    assert_fault(node, "hosts-broken", text="_default/hosts.toml", also=[*SYMPTOM, "hosts-missing"])


def test_an_unreadable_file_is_skipped_and_does_not_count_as_missing(node: FakeNode) -> None:
    node.delete_default_hosts()
    (node.certs_dir / "_default" / "hosts.toml").mkdir()  # even root can't read a directory as a file
    node.containerd.asks_mirror = False

    diagnosis = node.diagnose()

    assert [finding.name for finding in diagnosis.findings] == ["mirror-not-asked"]
    assert [skipped.topic for skipped in diagnosis.skipped] == ["hosts.toml"]


# -- the file of one registry lacks the mirror --


def test_an_own_file_with_other_hosts_hides_the_default(node: FakeNode) -> None:
    node.write_hosts("docker.io", OTHER_HOST_TABLE)

    assert_fault(node, "registry-not-mirrored", text="docker.io/hosts.toml)")


def test_an_own_file_with_only_a_server_hides_the_default(node: FakeNode) -> None:
    node.write_hosts("reg.test:5000", 'server = "http://reg.test:5000"\n')

    assert_fault(node, "registry-not-mirrored", text=_listed("reg.test:5000"))


@pytest.mark.parametrize(
    ("directory_name", "text"),
    [
        pytest.param("docker.io", _listed("docker.io"), id="plain name"),
        pytest.param("reg.test_5000_", "reg.test_5000_/hosts.toml", id="containerd's spelling of a port"),
    ],
)
def test_an_empty_directory_of_a_registry_hides_the_default(node: FakeNode, directory_name: str, text: str) -> None:
    (node.certs_dir / directory_name).mkdir()

    assert_fault(node, "registry-not-mirrored", text=text)


def test_a_default_without_the_mirror_affects_the_registries_without_an_own_file(node: FakeNode) -> None:
    node.write_hosts_with_last_entry("docker.io", CREATED_BY_RYKTE + MIRROR_TABLE)
    node.write_hosts("_default", OTHER_HOST_TABLE)

    assert_fault(node, "registry-not-mirrored", text=_listed("reg.test:5000"))


def test_another_name_of_a_mirrored_registry_needs_the_mirror_too(node: FakeNode) -> None:
    node.facts["mirrored_registries"] = ["docker.io"]
    node.containerd.registries_of_images = ("registry-1.docker.io",)
    (node.certs_dir / "registry-1.docker.io").mkdir()

    assert_fault(node, "registry-not-mirrored", text=_listed("registry-1.docker.io"))


def test_a_registry_without_images_on_the_node_needs_no_mirror(node: FakeNode) -> None:
    (node.certs_dir / "unused.test").mkdir()

    assert_healthy(node)


def test_a_registry_that_the_mirror_does_not_serve_needs_no_mirror(node: FakeNode) -> None:
    node.facts["mirrored_registries"] = ["reg.test:5000"]
    (node.certs_dir / "docker.io").mkdir()

    assert_healthy(node)


def test_an_own_file_with_the_mirror_is_healthy(node: FakeNode) -> None:
    node.write_hosts_with_last_entry("docker.io", f'server = "https://a.test"\n{MIRROR_TABLE}')

    assert_healthy(node)


# -- the mirror is the `server` of `_default`, so containerd asks no registry --


def test_the_mirror_may_replace_a_remote_registry(node: FakeNode) -> None:
    node.write_hosts_with_last_entry("_default", f'server = "{MIRROR_URL}"\n{MIRROR_TABLE}')
    node.containerd.registries_of_images = ("docker.io",)

    assert_healthy(node)


def test_the_mirror_cannot_replace_a_registry_on_localhost(node: FakeNode) -> None:
    """Each node has a different registry under such a name, so no mirror resolves its tags."""
    node.write_hosts_with_last_entry("_default", f'server = "{MIRROR_URL}"\n{MIRROR_TABLE}')
    node.containerd.registries_of_images = ("localhost:5000",)

    assert_fault(node, "registry-cut-off", text=_listed("localhost:5000"))


def test_an_own_file_keeps_a_registry_on_localhost_reachable(node: FakeNode) -> None:
    node.write_hosts_with_last_entry("_default", f'server = "{MIRROR_URL}"\n{MIRROR_TABLE}')
    node.containerd.registries_of_images = ("localhost:5000",)
    node.write_hosts_with_last_entry("localhost:5000", MIRROR_TABLE)

    assert_healthy(node)


# -- mistakes within a file --


@pytest.mark.parametrize(
    "first_host", [pytest.param("https://a.test", id="remote"), pytest.param("http://127.0.0.9:1", id="local and down")]
)
def test_a_host_before_the_mirror_is_reported(node: FakeNode, first_host: str) -> None:
    node.write_hosts_with_last_entry("_default", f'[host."{first_host}"]\n{MIRROR_TABLE}')

    assert_fault(node, "mirror-not-first", text=f"{first_host} before")


def test_the_last_entry_of_the_mirror_must_not_stand_before_the_registry(node: FakeNode) -> None:
    node.write_hosts("_default", f'{MIRROR_TABLE}[host."{MIRROR_URL}/last/v2"]\n{OTHER_HOST_TABLE}')

    assert_fault(node, "hosts-wrong-order", text="_default/hosts.toml")


def test_the_website_of_docker_is_no_server(node: FakeNode) -> None:
    """Kubespray writes this file. The website still responds while the registry is down, which hides the outage."""
    node.write_hosts_with_last_entry(
        "docker.io", f'server = "https://docker.io"\n{MIRROR_TABLE}[host."https://registry-1.docker.io"]\n'
    )

    assert_fault(node, "hosts-server-wrong", text="docker.io/hosts.toml: https://docker.io")


def _use_ipv6_and_containerd_1(node: FakeNode) -> None:
    node.containerd.become_version_1(config_path=str(node.certs_dir))
    node.facts["registry_address"] = ("fd00::1", 5000)
    node.network.identities["fd00::1", 5000] = mirror_identity("n1")


def test_containerd_1_cannot_read_an_ipv6_address_in_the_name_of_a_table(node: FakeNode) -> None:
    _use_ipv6_and_containerd_1(node)
    node.write_hosts_with_last_entry("_default", '[host."http://[fd00::1]:5000"]\n')
    node.containerd.asks_mirror = False

    assert_fault(node, "hosts-ipv6", text="http://[fd00::1]:5000", also=SYMPTOM)


def test_toml_1_1_is_reported_only_before_containerd_2_4(node: FakeNode) -> None:
    node.write_hosts("unused.test", f"header = {{X = 'a',}}\n{OTHER_HOST_TABLE}")

    node.containerd.version_text = "2.3.8"
    assert_fault(node, "hosts-new-syntax", text="has a comma at the end of an inline table")
    node.containerd.version_text = "2.4.0"
    assert_healthy(node)


def test_containerd_2_cannot_read_a_byte_order_mark(node: FakeNode) -> None:
    node.write_hosts("unused.test", f"\ufeff{OTHER_HOST_TABLE}")

    assert_fault(node, "hosts-broken", text="byte order mark")


def test_a_wrong_dial_timeout_breaks_a_file_from_containerd_2_1_on(node: FakeNode) -> None:
    node.write_hosts("unused.test", f"{OTHER_HOST_TABLE}dial_timeout = 5")

    assert_fault(node, "hosts-broken", text="has to be a duration")
    node.containerd.version_text = "2.0.7"
    assert_healthy(node)


def test_a_file_beyond_our_limit_is_reported(node: FakeNode) -> None:
    node.write_hosts("unused.test", OTHER_HOST_TABLE + "#" * MAX_FILE_BYTES)

    assert_fault(node, "hosts-too-large", text="larger than 256 KiB")


def test_containerd_1_can_read_an_ipv6_address_in_a_key(node: FakeNode) -> None:
    _use_ipv6_and_containerd_1(node)
    node.write_hosts("_default", '[host]\n"http://[fd00::1]:5000".capabilities = ["pull"]\n')

    assert_healthy(node)


# -- who responds at the mirror's address --


def test_the_mirror_of_another_node_is_reported(node: FakeNode) -> None:
    node.write_hosts_with_last_entry("_default", OTHER_MACHINE_TABLE)
    node.network.identities["10.9.9.9", 30020] = mirror_identity("n2")

    assert_fault(node, "mirror-elsewhere", text="answered by n2")


def test_a_mirror_that_does_not_respond_is_reported(node: FakeNode) -> None:
    del node.network.identities[LOOPBACK_ADDRESS]
    node.containerd.asks_mirror = False

    assert_fault(node, "mirror-silent", text="Connection refused", also=SYMPTOM)


def test_a_silent_loopback_address_is_no_fault_in_a_pod(node: FakeNode) -> None:
    """A pod has its own loopback interface, and can't reach that of the node."""
    node.is_doctor_in_pod = True
    del node.network.identities[LOOPBACK_ADDRESS]
    node.containerd.asks_mirror = False

    assert node.find_faults() == ["mirror-not-asked"]


@pytest.mark.parametrize(
    "first_line", [pytest.param("", id="plain"), pytest.param("# File generated by k3s. DO NOT EDIT.\n", id="k3s")]
)
def test_an_unreachable_host_counts_as_the_mirror_if_rykte_wrote_the_file(node: FakeNode, first_line: str) -> None:
    node.write_hosts_with_last_entry("_default", first_line + CREATED_BY_RYKTE + OTHER_MACHINE_TABLE)
    node.containerd.asks_mirror = False

    assert node.find_faults() == ["mirror-not-asked"]


def test_an_unreachable_host_does_not_count_as_the_mirror_in_a_file_of_the_operator(node: FakeNode) -> None:
    node.write_hosts_with_last_entry("_default", OTHER_MACHINE_TABLE)
    node.containerd.asks_mirror = False

    assert node.find_faults() == ["mirror-not-asked", "hosts-missing"]


def test_hosts_that_get_no_request_do_not_use_up_the_limit_of_requests(node: FakeNode) -> None:
    """The doctor sends at most eight requests, and none to a host name. `_default` comes after these 20 files."""
    for number in range(20):
        node.write_hosts(f"{number}.test", f'[host."https://{number}.test"]\n')
    node.containerd.asks_mirror = False
    assert node.find_faults() == ["mirror-not-asked"]

    # Only a request to the mirror can reveal this fault.
    node.network.required_credential = "Bearer new"

    assert "credential-refused" in node.find_faults()


# -- credentials --


@pytest.mark.parametrize(
    ("header", "text"),
    [
        pytest.param("", "hosts.toml (no credential)", id="no credential"),
        pytest.param('header = {authorization = "Bearer old"}\n', "hosts.toml (another key)", id="removed key"),
    ],
)
def test_a_credential_that_the_mirror_refuses_is_reported(node: FakeNode, header: str, text: str) -> None:
    node.network.required_credential = "Bearer new"
    node.write_hosts_with_last_entry("_default", CREATED_BY_RYKTE + MIRROR_TABLE + header)
    node.containerd.asks_mirror = False

    assert_fault(node, "credential-refused", text=text, also=SYMPTOM)


@pytest.mark.parametrize(
    ("address", "gets_token"),
    [
        pytest.param(LOOPBACK_ADDRESS, True, id="loopback"),
        pytest.param(REGISTRY_ADDRESSES["n1"], True, id="this node"),
        pytest.param(REGISTRY_ADDRESSES["n2"], False, id="another node"),
    ],
)
def test_the_token_goes_in_plain_http_to_no_other_machine(node: FakeNode, address, gets_token: bool) -> None:
    ip, port = address
    table = f'[host."http://{ip}:{port}"]\nheader = {{Authorization = "Bearer rykte_{"0" * 64}"}}\n'
    node.write_hosts_with_last_entry("_default", table)

    node.diagnose()

    assert (address in node.network.got_plain_credential) is gets_token


def _run_doctor_in_pod_of_mirror(node: FakeNode) -> None:
    """A pod can't reach the node's loopback address, so let the mirror respond at its address for peers."""
    node.is_doctor_in_pod = True
    node.network.identities[REGISTRY_ADDRESSES["n1"]] = mirror_identity("n1")


def test_a_pod_tries_the_credential_of_a_loopback_host_on_its_own_mirror(node: FakeNode) -> None:
    _run_doctor_in_pod_of_mirror(node)
    node.network.required_credential = "Bearer new"
    node.write_hosts_with_last_entry("_default", f'{CREATED_BY_RYKTE}[host."http://127.0.0.1:7999"]\n')
    node.containerd.asks_mirror = False

    assert set(node.find_faults()) == {"mirror-not-asked", "credential-refused"}


def test_in_a_pod_one_loopback_host_with_the_right_credential_is_enough(node: FakeNode) -> None:
    """The doctor can't tell there which of the hosts is the mirror, and which is another program."""
    _run_doctor_in_pod_of_mirror(node)
    node.network.required_credential = "Bearer new"
    mirror = '[host."http://127.0.0.1:7999".header]\nAuthorization = "Bearer new"\n'
    other_program = '[host."http://127.0.0.1:65001"]\n'
    node.write_hosts_with_last_entry("_default", CREATED_BY_RYKTE + mirror + other_program)

    assert node.find_faults() == []
