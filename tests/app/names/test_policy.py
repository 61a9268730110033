"""Tests for `Policies`, which says what the operator's options mean for a name."""

import re

import pytest

from app.config.config import Config
from app.names.policy import Policies, Policy, covers
from app.oci.key import parse_image_name
from lab.fakes.permissive import make_air_gaps

TAG = "a.test/shop/web:1"
DIGEST = f"a.test/shop/web@sha256:{'1' * 64}"
IMMUTABLE = {"immutable_tags": "."}
STALE = {"stale_tags": "."}
SHARED = {"shared_registry": "*"}
AIR_GAP = {"air_gap": "_default"}


def _policy_of(name: str, *, air_gap: str = "elsewhere.test", **options: str) -> Policy:
    config = Config.from_options({"open": "true", "node_name": "node", "advertise_addr": "10.0.0.7", **options})
    policies = Policies(
        config.admission(),
        make_air_gaps(air_gap),
        config.immutable_tags,
        config.stale_tags,
        config.shared_registries,
        is_open=False,
        checks_with_secret=True,
    )
    return policies.of(parse_image_name(name))


@pytest.mark.parametrize(
    ("name", "options", "policy"),
    [
        pytest.param(TAG, {}, Policy.DEFAULT, id="no option"),
        pytest.param(TAG, SHARED, Policy.SHARED, id="shared"),
        pytest.param(TAG, STALE, Policy.STALE, id="stale"),
        pytest.param(TAG, STALE | SHARED, Policy.SHARED_AND_STALE, id="stale and shared add up"),
        pytest.param(TAG, IMMUTABLE | STALE | SHARED, Policy.IMMUTABLE, id="immutable wins over both"),
        pytest.param(TAG, AIR_GAP | IMMUTABLE, Policy.AIR_GAP, id="an air gap wins over immutable"),
        pytest.param(TAG, AIR_GAP | STALE, Policy.EXCLUDED, id="a tag in an air gap must be immutable"),
        pytest.param(DIGEST, AIR_GAP, Policy.AIR_GAP, id="a digest in an air gap need not"),
        pytest.param(TAG, {"registry_filter": "shop"} | AIR_GAP | IMMUTABLE, Policy.EXCLUDED, id="a filter wins"),
        pytest.param(TAG, {"strict_registry": "a.test"} | IMMUTABLE, Policy.STRICT, id="strict wins"),
        pytest.param(TAG, {"resolve_tags": "false"} | SHARED, Policy.EXCLUDED, id="a tag without resolving tags"),
        pytest.param(DIGEST, {"resolve_tags": "false"}, Policy.DEFAULT, id="a digest without resolving tags"),
        pytest.param("localhost/web:1", IMMUTABLE, Policy.EXCLUDED, id="each node has its own localhost"),
        pytest.param("localhost/web:1", AIR_GAP | IMMUTABLE, Policy.AIR_GAP, id="except in an air gap"),
        pytest.param("rykte.invalid/doctor/test:1", IMMUTABLE, Policy.EXCLUDED, id="the doctor's test image"),
    ],
)
def test_the_options_have_an_order(name: str, options: dict[str, str], policy: Policy) -> None:
    assert _policy_of(name, **options) is policy


@pytest.mark.parametrize(
    ("pattern", "covers_digest"),
    [
        pytest.param(".", True, id="everything"),
        pytest.param("@", True, id="all digests"),
        pytest.param(r"^a\.test/shop/", True, id="a repository"),
        pytest.param(r"^a\.test/other/", False, id="another repository"),
        pytest.param("[0-9a-f]{40}$", False, id="commit hashes"),
        pytest.param(":[0-9]", False, id="tags that begin with a digit"),
        pytest.param("@$", False, id="only the bare repository"),
    ],
)
def test_a_pattern_covers_a_digest_only_if_it_also_matches_the_bare_repository(
    pattern: str, covers_digest: bool
) -> None:
    name = parse_image_name(f"a.test/shop/web@sha256:{'1' * 64}")

    assert covers(re.compile(pattern), name) is covers_digest


# -- `--shared-registry` --


@pytest.mark.parametrize(
    ("option", "name", "is_shared"),
    [
        pytest.param("*", "a.test:5000/web:1", True, id="all registries"),
        pytest.param("a.test", "a.test/shop/web:1", True, id="a registry"),
        pytest.param("a.test", "a.test:443/shop/web:1", True, id="its default port"),
        pytest.param("a.test", "a.test:5000/shop/web:1", False, id="another port"),
        pytest.param("a.test:5000", "a.test:5000/shop/web:1", True, id="a registry with a port"),
        pytest.param("a.test:5000", "a.test/shop/web:1", False, id="the name lacks the port"),
        pytest.param("a.test:5000", "a.test:50001/shop/web:1", False, id="a longer port"),
        pytest.param("a.test", "a.test.example/shop/web:1", False, id="a longer host"),
        pytest.param("a.test/shop", "a.test/shop:1", True, id="a repository"),
        pytest.param("a.test/shop", "a.test/shop/web:1", True, id="a repository below it"),
        pytest.param("a.test/shop", "a.test/shopping/web:1", False, id="a longer repository"),
        pytest.param("docker.io", "index.docker.io/library/redis:7", True, id="another name of Docker Hub"),
    ],
)
def test_a_shared_registry_covers_only_its_own_port_and_path(option: str, name: str, is_shared: bool) -> None:
    assert _policy_of(name, shared_registry=option) is (Policy.SHARED if is_shared else Policy.DEFAULT)
