"""Tests for the *node login* that `rykte mirror add` tells the mirror: all credentials that containerd adds itself.

Each test describes nodes by their files, and compares their logins for the registry `a.test`.
"""

from collections.abc import Mapping
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import cli
from app.commands.keygen import new_key
from app.hosts.exchange import ROUTES_FILE, load_routes

type Files = Mapping[str, str]

REGISTRY_TABLE = 'plugins."io.containerd.cri.v1.images".registry'
HOSTS = "certs.d/a.test/hosts.toml"


def _login_of(node: Path, files: Files, *, registry: str = "a.test") -> frozenset[str] | None:
    """Write the node's files, and run the command with a key of its own."""
    for name, text in {"keys": new_key(), **files}.items():
        (node / name).parent.mkdir(parents=True, exist_ok=True)
        (node / name).write_text(text)
    paths = [f"--certs-dir={node}/certs.d", f"--exchange-dir={node}", f"--key-file={node}/keys"]
    command = ["mirror", "add", "--registry=_default", "--mirror=http://127.0.0.1:7950", *paths]
    result = CliRunner().invoke(cli, command)
    assert result.exit_code == 0, result.output
    return load_routes(node).node_login(registry)


def _config(table: str, settings: str = 'password = "SECRET"') -> Files:
    return {"config.toml": f"version = 3\n[{REGISTRY_TABLE}.{table}]\n{settings}"}


#: The files of nodes that have a login, with SECRET in its place.
WITH_LOGIN = {
    "configs": _config('configs."a.test".auth'),
    "configs with the default port": _config('configs."a.test:443".auth'),
    "configs in capitals": _config('Configs."a.test".Auth', 'IdentityToken = "SECRET"'),
    "auths": _config('auths."https://a.test"', 'auth = "SECRET"'),
    "version 2": {
        "config.toml": 'version = 2\nplugins."io.containerd.grpc.v1.cri".registry.configs."a.test".auth.auth = "SECRET"'
    },
    "a drop-in": {
        "config.toml": 'version = 3\nimports = ["conf.d/*.toml"]',
        "conf.d/login.toml": _config('configs."a.test".auth')["config.toml"],
    },
    "the login of a cache": {**_config('configs."cache.test".auth'), HOSTS: '[host."https://cache.test"]'},
    "registry.headers": _config("headers", 'X-Token = ["SECRET"]'),
    "a header of the server": {HOSTS: 'header.X-Token = "SECRET"\n[host]'},
    "a header in _default": {"certs.d/_default/hosts.toml": 'header.X-Token = "SECRET"\n[host]'},
    "a header of a cache for digests": {
        HOSTS: '[host."https://cache.test"]\ncapabilities = ["pull"]\nheader.X-Token = "SECRET"'
    },
    "a password in a URL": {HOSTS: '[host."https://user:SECRET@cache.test"]'},
    "a certificate": {HOSTS: 'client = "n.pem"\n[host]', "certs.d/a.test/n.pem": "SECRET"},
    "a certificate and its key": {
        HOSTS: '[host."https://a.test"]\nclient = [["n.cert", "n.key"]]',
        "certs.d/a.test/n.cert": "SECRET",
        "certs.d/a.test/n.key": "key",
    },
    "a certificate without a hosts.toml": {"certs.d/a.test/n.cert": "SECRET", "certs.d/a.test/n.key": "key"},
}


def _with_secret(files: Files, secret: str) -> Files:
    return {name: text.replace("SECRET", secret) for name, text in files.items()}


@pytest.mark.parametrize("files", WITH_LOGIN.values(), ids=WITH_LOGIN)
def test_nodes_have_the_same_login_only_with_the_same_secret(tmp_path: Path, files: Files) -> None:
    first = _login_of(tmp_path / "first", _with_secret(files, "swordfish"))
    # This node has used the registry, and so has a hosts.toml for it in any case.
    same = _login_of(tmp_path / "same", {**_with_secret(files, "swordfish"), "registries": "a.test"})
    other = _login_of(tmp_path / "other", _with_secret(files, "marlin"))

    assert first
    assert other
    assert first == same != other
    assert "swordfish" not in (tmp_path / "first" / ROUTES_FILE).read_text()


@pytest.mark.parametrize(
    "files",
    [
        pytest.param({}, id="no files"),
        pytest.param({"config.toml": 'imports = ["conf.d/*.toml"]'}, id="no directory for the drop-ins"),
        pytest.param({"registries": "a.test"}, id="a learned registry"),
        pytest.param(_config('configs."b.test".auth'), id="the login of another registry"),
        pytest.param(_config('configs."a.test:5000".auth'), id="the login of another port"),
        pytest.param(_config('configs."a.test".auth', 'username = ""'), id="an empty login"),
        pytest.param({HOSTS: 'ca = "ca.crt"\n[host."https://cache.test"]'}, id="a CA and a cache"),
    ],
)
def test_the_mirrors_token_and_other_settings_are_no_login(tmp_path: Path, files: Files) -> None:
    assert _login_of(tmp_path, files) == frozenset()


def test_docker_hub_has_the_login_of_the_host_that_containerd_asks(tmp_path: Path) -> None:
    assert _login_of(tmp_path, _config('configs."registry-1.docker.io".auth'), registry="docker.io")


@pytest.mark.parametrize(
    "files",
    [
        pytest.param({"config.toml": "[not TOML"}, id="an invalid configuration"),
        pytest.param({"config.toml": 'imports = ["more.toml"]', "more.toml": "["}, id="an invalid drop-in"),
        pytest.param({"config.toml": 'imports = ["/not/mounted.toml"]'}, id="an import that the pod can't see"),
        pytest.param({"config.toml": 'imports = ["/not/mounted/*.toml"]'}, id="drop-ins that the pod can't see"),
        pytest.param(_config("configs", '"a.test" = 5'), id="a login that is no table"),
        pytest.param({HOSTS: "[not TOML"}, id="an invalid hosts.toml"),
        pytest.param({HOSTS: 'client = "/not/mounted.pem"\n[host]'}, id="a certificate that the pod can't see"),
    ],
)
def test_a_login_that_can_not_be_read_is_unknown(tmp_path: Path, files: Files) -> None:
    assert _login_of(tmp_path, files) is None
