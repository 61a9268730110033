"""The boot script for new nodes never leaves a hosts.toml whose CA file containerd can't read.

containerd would then fail all pulls, and the node would never start. The script's variable `CA` has passed through a
secret store and templates, which may have changed its lines. `tests/integration/test_new_nodes.py` boots a real node.
"""

import json
import os
import subprocess
import textwrap
import tomllib
from pathlib import Path

import pytest

from app.access.client_tls import trusted_certificates
from app.hosts.ca_file import CA_FILE, CA_OPTION
from lab.docs.blocks import ROOT

#: The output of `rykte token --ca` while the cluster has two keys.
CA = trusted_certificates([b"new key", b"old key"])
ONE_CERTIFICATE = trusted_certificates([b"key"])


def boot(certs_dir: Path, ca: str | None) -> str:
    """Run the script, which must succeed, and return what it prints to standard error."""
    variables = {"TOKEN": "t", "REGISTRIES": "docker.io", "MIRRORS": "http://10.0.0.1:7950 https://10.0.0.2:7950"}
    variables |= {"CERTS_DIR": str(certs_dir), "PATH": os.environ["PATH"]}
    if ca is not None:
        variables["CA"] = ca
    command = ["sh", str(ROOT / "examples/boot-from-peers.sh")]
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=True, umask=0o077).stderr


def test_each_mirror_is_verified_by_the_ca_file(tmp_path: Path) -> None:
    boot(tmp_path, CA)

    hosts = tomllib.loads((tmp_path / "docker.io/hosts.toml").read_text())["host"]
    assert {url: options.get("ca") for url, options in hosts.items()} == {
        "https://10.0.0.1:7950": CA_OPTION,
        "https://10.0.0.2:7950": CA_OPTION,
        "https://registry-1.docker.io": None,
        "https://10.0.0.1:7950/last/v2": CA_OPTION,
        "https://10.0.0.2:7950/last/v2": CA_OPTION,
    }
    assert {path.name for path in tmp_path.iterdir()} == {CA_FILE, "docker.io", "_default"}
    assert (tmp_path / CA_FILE).stat().st_mode & 0o777 == 0o644


@pytest.mark.parametrize(
    "ca",
    [
        pytest.param(CA, id="unchanged"),
        pytest.param(" ".join(CA.split()), id="on one line, as by echo without quotes"),
        pytest.param(CA.replace("\n", ""), id="line ends dropped"),
        pytest.param(CA.replace("\n", "\r\n"), id="Windows, or kubectl exec with a terminal"),
        pytest.param(json.dumps(CA.replace("\n", "\r\n")), id="a string of JSON"),
        pytest.param(json.dumps(json.dumps(CA)), id="escaped twice"),
        pytest.param(textwrap.indent(CA, "    "), id="indented, as in YAML"),
        pytest.param(f'\ufeffDefaulted container "mirror"\n{CA}', id="other text before it"),
    ],
)
def test_the_lines_of_the_certificates_are_repaired(tmp_path: Path, ca: str) -> None:
    assert boot(tmp_path, ca) == ""

    assert (tmp_path / CA_FILE).read_text() == CA


def _with_wrong_character(certificate: str) -> str:
    """Change a character of the signature, which is at the end. The certificate can still be parsed."""
    place = certificate.index("\n-----END") - 8
    while certificate[place] in "A\n":
        place -= 1
    return f"{certificate[:place]}A{certificate[place + 1 :]}"


@pytest.mark.parametrize(
    "ca",
    [
        pytest.param(None, id="unset"),
        pytest.param("", id="empty"),
        pytest.param("rykte_0123", id="the token"),
        pytest.param(ONE_CERTIFICATE.splitlines()[0], id="only the first line"),
        pytest.param(ONE_CERTIFICATE[:100] + ONE_CERTIFICATE[200:], id="a part is lost"),
        pytest.param(_with_wrong_character(ONE_CERTIFICATE), id="a wrong character"),
    ],
)
def test_with_a_bad_ca_the_node_boots_without_any_file(tmp_path: Path, ca: str | None) -> None:
    assert "this node will use its registries" in boot(tmp_path, ca)

    assert list(tmp_path.iterdir()) == []


def test_a_reboot_keeps_the_certificates_of_the_nodes_own_mirror(tmp_path: Path) -> None:
    boot(tmp_path, CA)
    (tmp_path / CA_FILE).write_text("those of the node")

    boot(tmp_path, CA)

    assert (tmp_path / CA_FILE).read_text() == "those of the node"


def test_a_reboot_restores_an_emptied_ca_file(tmp_path: Path) -> None:
    boot(tmp_path, CA)
    (tmp_path / CA_FILE).write_text("")

    boot(tmp_path, CA)

    assert (tmp_path / CA_FILE).read_text() == CA


def test_the_ca_file_of_a_machine_image_is_replaced(tmp_path: Path) -> None:
    """The uninstall leaves the file, with certificates that vouch for no other node."""
    (tmp_path / CA_FILE).write_text(trusted_certificates([b"new key"], "the image's node"))

    boot(tmp_path, CA)

    assert (tmp_path / CA_FILE).read_text() == CA
