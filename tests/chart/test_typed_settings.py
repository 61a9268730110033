"""The chart judges the safety settings as the mirror does, so that no rollout begins with a value that fails later.

All values of one kind share their check, so the examples run for one of them, and one example for each of the others.
"""

import pytest

from lab.kubernetes.helm import refusal
from tests.typed_settings import MISTAKEN_PATTERNS, MISTAKEN_REGISTRIES, VALID_PATTERNS, VALID_PREFIXES

pytestmark = pytest.mark.helm


def test_the_patterns_that_work_are_accepted():
    assert refusal({"registryFilters": list(VALID_PATTERNS.values())}) == ""


def test_a_verbose_pattern_may_have_blanks_and_comments():
    assert refusal({"immutableTags": "(?x) :v1$  # releases, not builds\n"}) == ""


@pytest.mark.parametrize("name", MISTAKEN_PATTERNS)
def test_a_pattern_that_cannot_be_meant_is_refused_with_advice(name):
    text, advice = MISTAKEN_PATTERNS[name]

    error = refusal({"immutableTags": text})

    assert "immutableTags has the invalid entry" in error
    assert advice in error


def test_the_registries_and_repositories_that_work_are_accepted():
    texts = [text for text, _ in VALID_PREFIXES.values()]

    assert refusal({"strictRegistries": texts, "sharedRegistries": texts}) == ""


@pytest.mark.parametrize("name", MISTAKEN_REGISTRIES)
def test_a_value_that_names_no_registry_is_refused(name):
    assert "sharedRegistries has the invalid entry" in refusal({"sharedRegistries": [MISTAKEN_REGISTRIES[name]]})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        pytest.param("staleTags", "v*", id="stale tags"),
        pytest.param("registryFilters", ["nginx", "v*"], id="a later filter"),
        pytest.param("registryFilters", [""], id="an empty filter"),
        pytest.param("registryFilters", ["[^ ]+:dev$"], id="a filter that the mirror would split in two"),
        pytest.param("strictRegistries", ["hub.docker.io"], id="a strict registry"),
        pytest.param("mirroredRegistries", ["registry.example:65536"], id="a mirrored registry"),
    ],
)
def test_the_other_values_are_checked_too(name, value):
    assert f"{name} has the invalid entry" in refusal({name: value})


def test_a_list_item_without_a_value_is_refused():
    assert "registryFilters" in refusal({"registryFilters": ["nginx", None]})
