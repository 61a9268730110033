"""Tests for `rykte token`, which prints the password with which clients such as skopeo can use the mirrors."""

import time
from base64 import b64encode
from pathlib import Path

from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from app.access.access import Access
from app.access.client_tls import trusted_certificates
from app.access.key_file import read_http_keys
from app.cli import cli
from app.commands.keygen import new_key


def test_the_password_belongs_to_the_first_key_of_the_file(tmp_path: Path) -> None:
    key_file = tmp_path / "keys"
    key_file.write_text(f"{new_key()}\n{new_key()}\n")
    first_key, second_key = read_http_keys(key_file)

    result = CliRunner().invoke(cli, ["token"], env={"RYKTE_KEY_FILE": str(key_file)})

    password = result.stdout_bytes.strip()
    authorization = "Basic " + b64encode(b"user:" + password).decode()
    assert Access([first_key], clock=time.time).has_token(authorization)
    assert not Access([second_key], clock=time.time).has_token(authorization)


def test_the_certificates_vouch_for_each_node_with_each_key_and_come_without_a_secret(tmp_path: Path) -> None:
    key_file = tmp_path / "keys"
    key_file.write_text(f"{new_key()}\n{new_key()}\n")

    result = CliRunner().invoke(cli, ["token", "--ca", f"--key-file={key_file}"])

    authorities = x509.load_pem_x509_certificates(result.stdout_bytes)
    for authority, key in zip(authorities, read_http_keys(key_file), strict=True):
        of_node = x509.load_pem_x509_certificate(trusted_certificates([key], "n1").encode())
        of_node.verify_directly_issued_by(authority)
    assert result.stdout_bytes == b"".join(each.public_bytes(Encoding.PEM) for each in authorities)


def test_the_key_file_is_a_required_option() -> None:
    result = CliRunner().invoke(cli, ["token"])

    assert result.exit_code == 2
    assert "--key-file" in result.stderr


def test_a_missing_key_file_is_named_and_nothing_is_printed_as_a_password(tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["token", "--key-file", str(tmp_path / "missing")])

    assert result.exit_code == 1
    assert "missing' can't be read" in result.stderr
    assert result.stdout == ""
