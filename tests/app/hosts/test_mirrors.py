"""Tests for `parse_mirror`. The value of `--mirror` is a URL, optionally followed by a TOML table of host options."""

import tomllib
from typing import Any

import pytest

from app.hosts.mirrors import Mirrors, parse_mirror
from app.hosts.plan import OriginalSettings, hosts_toml
from app.hosts.registries import Registry
from app.hosts.schema import WRITTEN_BY_RYKTE


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("127.0.0.1:5000", id="no scheme"),
        pytest.param("http://", id="no host"),
        pytest.param("unix:///a", id="another scheme"),
        pytest.param("http://a?b=c", id="a query"),
        pytest.param("http://a/../b", id="dots in the path"),
        pytest.param("http://a true", id="the options are no table"),
        pytest.param("http://a {skip_verify = }", id="the options are not TOML"),
        pytest.param('http://a {skip_verify = "yes"}', id="a wrong type"),
        pytest.param("http://a {skip = true}", id="an unknown option"),
        pytest.param('http://a {capabilities = ["delete"]}', id="an unknown capability"),
        pytest.param('http://a {dial_timeout = "2"}', id="a duration without a unit"),
        pytest.param("http://a {client = [[1, 2]]}", id="numbers for paths"),
    ],
)
def test_a_mirror_that_containerd_could_not_use_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"write|has to be"):
        parse_mirror(text)


@pytest.mark.parametrize(
    ("text", "url", "options"),
    [
        # containerd appends /v2 to a path, unless `override_path` is set.
        pytest.param(
            "https://harbor.test/v2/hub", "https://harbor.test/v2/hub", {"override_path": True}, id="a path below /v2"
        ),
        pytest.param(
            "https://gitlab.test/v2/g/dependency_proxy/containers/",
            "https://gitlab.test/v2/g/dependency_proxy/containers",
            {"override_path": True},
            id="a trailing slash",
        ),
        pytest.param(
            "https://artifactory.test/artifactory/api/docker/hub",
            "https://artifactory.test/artifactory/api/docker/hub",
            {},
            id="a path without /v2",
        ),
        pytest.param("https://cache.test/v2", "https://cache.test/v2", {}, id="a path that ends in /v2"),
        pytest.param(
            "https://a.test/v2/hub {override_path = false}",
            "https://a.test/v2/hub",
            {"override_path": False},
            id="an explicit override_path",
        ),
        pytest.param(
            'https://a.test {ca = "/a.crt", client = [["/b.crt", "/b.key"]]}',
            "https://a.test",
            {"ca": "/a.crt", "client": [["/b.crt", "/b.key"]]},
            id="certificates",
        ),
        pytest.param(
            'https://a.test {header = {Authorization = "Basic eA=="}, skip_verify = true}',
            "https://a.test",
            {"header": {"Authorization": "Basic eA=="}, "skip_verify": True},
            id="a header",
        ),
        pytest.param(
            'https://a.test {capabilities = ["pull"], dial_timeout = "1m30s"}',
            "https://a.test",
            {"capabilities": ["pull"], "dial_timeout": "1m30s"},
            id="options that replace our defaults",
        ),
    ],
)
def test_a_mirrors_path_and_options_reach_the_hosts_toml(text: str, url: str, options: dict[str, Any]) -> None:
    assert parse_mirror(text) == (url, options)

    file = hosts_toml(Registry.parse("_default"), Mirrors((url,), options={url: options}), OriginalSettings())

    defaults = {"capabilities": ["pull", "resolve"], "dial_timeout": "200ms", WRITTEN_BY_RYKTE: True}
    assert tomllib.loads(file.decode())["host"][url] == defaults | options


@pytest.mark.parametrize(
    ("text", "url"),
    [
        pytest.param("http://[10.0.0.7]:5000", "http://10.0.0.7:5000", id="IPv4"),
        pytest.param("http://[fd00::7]:5000", "http://[fd00::7]:5000", id="IPv6"),
    ],
)
def test_any_address_may_have_brackets(text: str, url: str) -> None:
    """The chart's template can't tell which kind of address a node has."""
    parsed_url, _options = parse_mirror(text)

    assert parsed_url == url


def test_a_name_in_brackets_is_refused() -> None:
    with pytest.raises(ValueError, match="no host"):
        parse_mirror("http://[node-1]:5000")


def test_a_key_merges_the_first_mirror_with_its_own_https_address() -> None:
    mirrors = Mirrors(urls=("http://a:7950", "https://b", "https://a:7950"))

    assert mirrors.with_key(token="token", certificates="").urls == ("https://a:7950", "https://b")
