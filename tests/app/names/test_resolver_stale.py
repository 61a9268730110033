"""Tests for how `NameResolver` treats *stale* tags: those that match `--stale-tags`.

For such a tag, the operator prefers an outdated image to none, even if the registry is not down. For example, a pull of
`nginx:main` gets a 429, and the kubelet retries 10 s later. If the retry fails too, the mirror resolves the tag with
the digest that some node has. It never does so for a first attempt, since the pod's next pull secret may still get the
current image.

The node has `OLD_IMAGE` under `TAG` (`nginx:main`), which each test pulls. The mirror learns the registry's error from
a registry check, which gets `node.upstream.result`. `test_resolver_stale_secrets.py` has the wrong secrets.
"""

import pytest

from app.oci.entry import Entry
from app.outages.result import CheckResult
from lab.fakes.upstream import NO_TAG
from tests.app.names.resolving_node import (
    ALL_TAGS,
    HOLDERS_CONFIRMATION_AGE_S,
    OLD_IMAGE,
    MakeNode,
    Pod,
    TagOutcome,
)
from tests.app.outages.check_results import (
    GOT_401,
    GOT_404,
    GOT_429,
    GOT_DIGEST,
    NO_RESULT,
)

# -- each failed attempt lets the cluster resolve one retry --


@pytest.mark.parametrize("result", [GOT_401, GOT_429, GOT_404, NO_RESULT])
@pytest.mark.parametrize(
    ("stale", "outcomes"),
    [
        pytest.param(NO_TAG, [TagOutcome.LEFT_TO_REGISTRY] * 3, id="usual tag"),
        pytest.param(
            "nginx",
            [TagOutcome.LEFT_TO_REGISTRY, TagOutcome.RESOLVED_AS_STALE, TagOutcome.LEFT_TO_REGISTRY],
            id="stale tag",
        ),
    ],
)
def test_the_cluster_resolves_every_second_failing_attempt_of_a_stale_tag(
    make_node: MakeNode, result: CheckResult, stale: str, outcomes: list[TagOutcome]
) -> None:
    node = make_node(stale=stale)
    node.upstream.result = result

    for outcome in outcomes:
        assert node.is_predicted_to_resolve() is (outcome is TagOutcome.RESOLVED_AS_STALE)
        assert node.pull_with_registry_error() is outcome
        node.wait_until_kubelet_retries()


def test_three_failed_attempts_let_the_cluster_resolve_exactly_three_retries(make_node: MakeNode) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_429
    for _ in range(3):
        assert node.pull_with_registry_error() is TagOutcome.LEFT_TO_REGISTRY
    node.wait_until_kubelet_retries()

    for _ in range(3):
        assert node.pull_with_registry_error() is TagOutcome.RESOLVED_AS_STALE

        # The image does not count as fresh from the registry, but is as old as on the node that gave the digest.
        node.store_pulled_image(OLD_IMAGE)
        assert node.confirmation_age_s() == HOLDERS_CONFIRMATION_AGE_S

    assert node.pull_with_registry_error() is TagOutcome.LEFT_TO_REGISTRY


@pytest.mark.parametrize("stale", [NO_TAG, ALL_TAGS], ids=["usual tag", "stale tag"])
def test_a_check_that_gets_a_digest_leaves_even_a_retry_to_the_registry(make_node: MakeNode, stale: str) -> None:
    node = make_node(stale=stale)

    # Three attempts. After the 429 of the first, the cluster would otherwise resolve a stale tag for the second.
    for result in GOT_429, GOT_DIGEST, GOT_DIGEST:
        node.upstream.result = result
        assert node.pull_with_registry_error() is TagOutcome.LEFT_TO_REGISTRY
        node.wait_until_kubelet_retries()


# -- what counts as a failed attempt, and what as its retry --


@pytest.mark.parametrize(
    ("password", "pause_s", "outcome"),
    [
        pytest.param("same", 8, TagOutcome.RESOLVED_AS_STALE, id="a retry"),
        pytest.param("same", 7, TagOutcome.LEFT_TO_REGISTRY, id="so soon that it may be a replica"),
        pytest.param("same", 6 * 60, TagOutcome.LEFT_TO_REGISTRY, id="too late for a retry"),
        pytest.param("other", 8, TagOutcome.LEFT_TO_REGISTRY, id="another secret"),
    ],
)
def test_a_retry_needs_the_same_secret_and_a_plausible_pause(
    make_node: MakeNode, password: str, pause_s: float, outcome: TagOutcome
) -> None:
    """The kubelet retries after 10 s to 5 minutes, so the mirror accepts pauses from 8 s to under 6 minutes."""
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_429
    node.pull_with_registry_error(pod=Pod(password="same"))

    node.pass_time(pause_s)

    assert node.pull_with_registry_error(pod=Pod(password=password)) is outcome


@pytest.mark.parametrize(
    ("entry", "second_outcome"),
    [
        pytest.param(Entry.PLAIN, TagOutcome.LEFT_TO_REGISTRY, id="before the registry"),
        pytest.param(Entry.LAST, TagOutcome.RESOLVED_AS_STALE, id="after the registry"),
    ],
)
def test_only_a_request_at_the_last_entry_counts_as_a_failed_attempt(
    make_node: MakeNode, entry: Entry, second_outcome: TagOutcome
) -> None:
    """containerd asks the mirror before the registry (`PLAIN`), and again (`LAST`) only if it got no digest there."""
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_429
    node.create_lease()  # containerd's sign that an attempt is running
    assert node.request_tag(entry=entry) is TagOutcome.LEFT_TO_REGISTRY
    node.wait_until_kubelet_retries()

    node.create_lease()
    assert node.request_tag(entry=entry) is second_outcome
