"""Tests for reading the registry logins in containerd's configuration.

A login that is overlooked would open its images to nodes that have none. So in doubt, the logins are unknown (None).
"""

from collections.abc import Mapping
from pathlib import Path

import pytest

from app.doctor.configured_logins import with_configured_logins
from app.doctor.containerd_files import DEFAULT_IMPORTS_DIR
from app.hosts.routes import Routes, login_host

REGISTRY_TABLE = 'plugins."io.containerd.cri.v1.images".registry'
AUTH_TABLE = f'[{REGISTRY_TABLE}.configs."a.test".auth]\n'
LOGIN = 'username = "shop"\npassword = "swordfish"\n'


@pytest.fixture
def config_file(tmp_path: Path) -> Path:
    """The path of the main file. Only its directory is sure to be mounted in a pod."""
    (tmp_path / "containerd").mkdir()
    return tmp_path / "containerd" / "config.toml"


def _logins_of(config_file: Path, text: str) -> Mapping[str, frozenset[str]] | None:
    config_file.write_text(text)
    return with_configured_logins(Routes(), config_file).configured_logins


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(f'[{REGISTRY_TABLE}.auths."https://a.test"]\n{LOGIN}', id="the other table"),
        pytest.param(AUTH_TABLE + LOGIN.replace("username", "Username"), id="a capital letter"),
        pytest.param(f'{AUTH_TABLE}{LOGIN}identitytoken = ""', id="an empty value"),
    ],
)
def test_all_spellings_of_a_login_are_equal(config_file: Path, text: str) -> None:
    usual = _logins_of(config_file, AUTH_TABLE + LOGIN)

    assert list(usual or ()) == [login_host("a.test")]
    assert _logins_of(config_file, text) == usual


def test_a_table_without_values_is_no_login(config_file: Path) -> None:
    assert _logins_of(config_file, f'{AUTH_TABLE}username = ""') == {}


def test_containerd_has_no_logins_without_a_file(config_file: Path) -> None:
    assert with_configured_logins(Routes(), config_file).configured_logins == {}


def test_the_logins_of_an_invalid_file_are_unknown(config_file: Path) -> None:
    assert _logins_of(config_file, "[") is None


@pytest.mark.parametrize(
    ("pattern", "is_known"),
    [
        pytest.param("{root}/visible/empty.toml", True, id="a file that we see"),
        pytest.param("missing.toml", False, id="a file that only containerd sees"),
        pytest.param("{root}/visible/*.toml", True, id="another directory that we see"),
        pytest.param("{root}/unmounted/*.toml", False, id="another directory that only containerd may see"),
        pytest.param("conf.d/*.toml", True, id="a missing directory beside the main file"),
        pytest.param(f"{DEFAULT_IMPORTS_DIR}/*.no-match", True, id="containerd's default directory"),
    ],
)
def test_the_logins_are_known_only_if_all_imports_are_visible(
    config_file: Path, tmp_path: Path, pattern: str, is_known: bool
) -> None:
    (tmp_path / "visible").mkdir()
    (tmp_path / "visible" / "empty.toml").touch()

    logins = _logins_of(config_file, f'imports = ["{pattern.format(root=tmp_path)}"]')

    assert logins == ({} if is_known else None)
