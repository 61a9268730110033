"""Tests for choosing a pod's logins as the kubelet does."""

import json

import msgspec
import pytest

from app.oci.key import parse_typed_name
from app.oci.secret_hash import hash_secret
from app.plugin.kubernetes_objects import Secret
from app.plugin.starts.keyring import choose_hashes, read_logins
from tests.app.plugin.fake_kubectl import Json
from tests.app.plugin.starts.objects import in_base64, pull_secret

LOGIN = {"username": "team", "password": "p:w"}
HASH = hash_secret("team", "p:w")


def _hashes(secret: Json, image: str = "reg.test/web:1") -> list[str]:
    return choose_hashes(read_logins(msgspec.convert(secret, Secret)), parse_typed_name(image))


@pytest.mark.parametrize(
    ("pattern", "image", "matches"),
    [
        ("eu.reg.test", "eu.reg.test/shop/web:2", True),
        ("https://eu.reg.test/v2/", "eu.reg.test/shop/web:2", True),
        ("http://eu.reg.test/v1/shop", "eu.reg.test/shop/web:2", True),
        ("https://eu.reg.test/v2", "eu.reg.test/shop/web:2", False),
        ("*.reg.test", "eu.reg.test/shop/web:2", True),
        ("*.test", "eu.reg.test/shop/web:2", False),
        ("reg.test", "eu.reg.test/shop/web:2", False),
        ("eu.reg.test/shop", "eu.reg.test/shopping/web:2", True),
        ("eu.reg.test/shop/", "eu.reg.test/shopping/web:2", False),
        ("eu.reg.test/shop/web:2", "eu.reg.test/shop/web:2", False),
        ("reg.test:5000", "reg.test:5000/web", True),
        ("reg.test", "reg.test:5000/web", False),
        ("reg.test:443", "reg.test/web", False),
        ("[fd00::1]:5000", "[fd00::1]:5000/web", True),
        ("docker.io", "redis", True),
        ("https://index.docker.io/v1/", "redis", True),
        ("https://index.docker.io/v1/", "reg.test/web", False),
        pytest.param("https://index.docker.io/v1/team", "redis", False, id="a login with a path is no default"),
        ("registry-1.docker.io", "redis", False),
    ],
)
def test_a_login_counts_for_the_images_that_its_pattern_matches(pattern: str, image: str, matches: bool) -> None:
    assert _hashes(pull_secret("a", {pattern: LOGIN}), image) == ([HASH] if matches else [])


def test_the_default_login_of_docker_hub_counts_only_if_no_other_matches() -> None:
    auths = {"https://index.docker.io/v1/": {"username": "default", "password": "x"}, "docker.io/library": LOGIN}

    assert _hashes(pull_secret("a", auths), "redis") == [HASH]


@pytest.mark.parametrize(
    ("entry", "hashes"),
    [
        pytest.param(LOGIN | {"email": "a@b.test"}, [HASH], id="containerd gets no email address"),
        pytest.param({"auth": in_base64("team:p:w")}, [HASH], id="only auth"),
        pytest.param({"auth": in_base64("team:p:w").rstrip("=")}, [HASH], id="without padding"),
        pytest.param({"username": "a", "password": "b", "auth": in_base64("team:p:w")}, [HASH], id="auth wins"),
        pytest.param({"Username": "team", "Password": "p:w", "auth": None}, [HASH], id="as Go reads it"),
        pytest.param(LOGIN | {"Password": None}, [HASH], id="a null overwrites nothing"),
        pytest.param({"identitytoken": "token"}, [], id="the kubelet passes on no token"),
        pytest.param({"password": "p:w"}, [], id="no user name"),
        pytest.param({"username": "team"}, [], id="no password"),
        pytest.param({"auth": in_base64("no colon")}, [], id="invalid auth"),
        pytest.param("text", [], id="no object"),
    ],
)
def test_the_hash_is_of_what_containerd_gets(entry: object, hashes: list[str]) -> None:
    assert _hashes(pull_secret("a", {"reg.test": entry})) == hashes


@pytest.mark.parametrize(
    ("secret_type", "key", "content", "hashes"),
    [
        pytest.param("kubernetes.io/dockercfg", ".dockercfg", json.dumps({"reg.test": LOGIN}), [HASH], id="old format"),
        pytest.param("Opaque", ".dockerconfigjson", json.dumps({"auths": {"reg.test": LOGIN}}), [], id="wrong type"),
        pytest.param("kubernetes.io/dockerconfigjson", ".dockerconfigjson", "{", [], id="no JSON"),
    ],
)
def test_only_the_two_types_of_pull_secrets_count(secret_type: str, key: str, content: str, hashes: list[str]) -> None:
    assert _hashes({"type": secret_type, "data": {key: in_base64(content)}}) == hashes
