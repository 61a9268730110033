"""The doctor names a safety setting that is valid, but unlikely to be meant.

The fixture `node` has the images `docker.io/library/nginx:1.27` and `reg.test:5000/team/app:v1`.
"""

import pytest

from tests.app.doctor.assertions import assert_fault, assert_healthy
from tests.app.doctor.fake_node import FakeNode, safety_settings
from tests.typed_settings import VALID_PATTERNS

UNLIKELY = {
    "a wildcard after a path": ("registry_filter", "reg.test/team/*", "as a wildcard"),
    "a wildcard after a word": ("stale_tags", ":release-*", "as a wildcard"),
    "an empty alternative": ("stale_tags", r"^docker\.io/(library/|)", "empty alternative"),
    "an exception without an anchor": ("immutable_tags", "(?!.*:latest$)", "not tied to a place"),
    "the path of the API": ("registry_filter", "reg.test/v2/team", "has /v2 after the host"),
    "the text of a digest": ("immutable_tags", "@sha256:", "names a digest's text"),
    "a word for all": ("immutable_tags", "true", ". means all"),
    "a short name of Docker Hub": ("registry_filter", "^redis", "does not begin with a registry's whole host"),
    "a namespace of Docker Hub": ("registry_filter", "^bitnami/", "does not begin with a registry's whole host"),
    "an official image without library": ("registry_filter", r"^docker\.io/nginx", "only by a short name"),
    "a filter without the port": ("registry_filter", r"^reg\.test/team/", "only by a short name"),
    "a tag by itself": ("immutable_tags", "^v[0-9]", "only by itself"),
    "versions without a colon": ("immutable_tags", "v.*", "also matches names such as"),
    "versions that match a port": ("immutable_tags", ":[0-9]+", "also matches the port"),
    "a strict image without library": ("strict_registry", "docker.io/nginx", "only by a short name"),
    "a short name with a tag, which looks like a port": ("strict_registry", "nginx:1", "only by a short name"),
    "the URL of a manifest": ("strict_registry", "https://other.test/v2/app/manifests/1", "a part of a URL"),
    "a shared registry without its port": ("shared_registry", "reg.test", "only by a short name"),
    "a mirrored registry without its port": ("mirrored_registry", "reg.test", "only by a short name"),
}


@pytest.mark.parametrize("name", UNLIKELY)
def test_an_unlikely_value_is_named_with_its_option(node: FakeNode, name: str) -> None:
    option, text, doubt = UNLIKELY[name]
    node.facts["safety_settings"] = safety_settings(**{option: text})

    assert_fault(node, "setting-unlikely", text=f"--{option.replace('_', '-')} ")
    assert_fault(node, "setting-unlikely", text=doubt)


@pytest.mark.parametrize("name", VALID_PATTERNS)
def test_a_pattern_that_works_is_not_doubted(node: FakeNode, name: str) -> None:
    node.facts["safety_settings"] = safety_settings(stale_tags=VALID_PATTERNS[name])

    assert_healthy(node)


@pytest.mark.parametrize(
    ("option", "text"),
    [
        pytest.param("immutable_tags", ".", id="all tags"),
        pytest.param("immutable_tags", ":v[^/]*$", id="versions"),
        pytest.param("immutable_tags", r"^(?!docker\.io/)", id="all but one registry"),
        pytest.param("registry_filter", "^reg", id="the beginning of a host that the node uses"),
        pytest.param("strict_registry", "reg.test/other", id="a repository that the node has not pulled"),
        pytest.param("shared_registry", "reg.test:5000", id="a registry with its port"),
        pytest.param("shared_registry", "*", id="all registries"),
    ],
)
def test_a_likely_value_is_not_doubted(node: FakeNode, option: str, text: str) -> None:
    node.facts["safety_settings"] = safety_settings(**{option: text})

    assert_healthy(node)


def test_the_finding_does_not_tell_peers_the_name_of_an_image(node: FakeNode) -> None:
    node.facts["safety_settings"] = safety_settings(registry_filter=r"^reg\.test/")

    (finding,) = node.diagnose().findings

    assert "team/app" not in finding.what
