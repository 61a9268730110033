"""Tests for `rykte agent-config`, which writes the key that encrypts the gossip into a file for a Serf agent.

Each line of the key file yields a gossip key and an HTTP key. Serf reveals its key to all members, so it must get
nothing from which the HTTP key follows.
"""

import json
import stat
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from app.access.access import http_key
from app.access.key_file import read_gossip_keys, read_http_keys
from app.cli import cli
from gossip.wire.keyring import ClusterKey
from tests.gossip.wire.encryption import KEYS


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    path = tmp_path / "keys"
    path.write_text(f"# new, old\n{KEYS[0].text()}\n{KEYS[1].text()}\n")
    return path


def _run_agent_config(*, key_file: Path, output: Path) -> Result:
    return CliRunner().invoke(cli, ["agent-config", "--key-file", str(key_file), str(output)])


def _read_key_of_agent(output: Path) -> ClusterKey:
    return ClusterKey.parse(json.loads(output.read_text())["encrypt_key"])


def test_the_agent_gets_the_first_gossip_key_which_yields_no_http_key(key_file: Path, tmp_path: Path) -> None:
    output = tmp_path / "agent.json"

    result = _run_agent_config(key_file=key_file, output=output)

    assert result.exit_code == 0
    agents_key = _read_key_of_agent(output)
    assert agents_key == read_gossip_keys(key_file)[0]
    assert agents_key.secret not in read_http_keys(key_file)
    assert http_key(agents_key.text().encode()) not in read_http_keys(key_file)


def test_an_existing_file_is_replaced_and_only_its_owner_can_read_it(key_file: Path, tmp_path: Path) -> None:
    output = tmp_path / "agent.json"
    output.write_text("an older and longer text" * 9)

    result = _run_agent_config(key_file=key_file, output=output)

    assert result.exit_code == 0
    assert _read_key_of_agent(output) == read_gossip_keys(key_file)[0]
    assert stat.S_IMODE(output.stat().st_mode) == 0o600


def test_the_error_names_a_key_file_that_cannot_be_read(tmp_path: Path) -> None:
    key_file = tmp_path / "missing" / "keys"

    result = _run_agent_config(key_file=key_file, output=tmp_path / "agent.json")

    assert result.exit_code == 1
    assert str(key_file) in result.output


def test_the_error_names_an_output_that_cannot_be_written(key_file: Path, tmp_path: Path) -> None:
    output = tmp_path / "missing" / "agent.json"

    result = _run_agent_config(key_file=key_file, output=output)

    assert result.exit_code == 1
    assert str(output) in result.output
