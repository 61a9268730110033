"""Tests for how `TagRule` treats *stale* tags: those that match `--stale-tags`.

For such a tag, the operator prefers an outdated image to none, even if the registry is not down. For example, a pull of
`nginx:main` gets a 429, and the kubelet retries 10 s later. If the retry fails too, the mirror (Rykte on this node)
resolves the tag with the digest that some node has. It never does so for a first attempt, since the pod's next pull
secret may still get the current image.

`node.attempt_pull()` plays one attempt that gets no digest from the registry. It returns "stale" if the cluster steps
in, or else "registry". The mirror learns the registry's error from a *check*, a request of its own, which gets
`node.upstream.result`. The node has `OLD_IMAGE` under `TAG`.

`node.begin_attempt()` plays only an attempt's first request, after which the registry may give a digest. An attempt
ends as soon as the test lets time pass, unless it `is_lasting`. A `Pod` has a pull secret with the given password.
"""

from collections.abc import Callable

import pytest

from app.oci.entry import Entry
from app.upstream.result import CheckResult
from lab.fakes.upstream import MIRROR_ADDRESS, NO_TAG
from tests.app.upstream.check_results import (
    GOT_401,
    GOT_404,
    GOT_429,
    GOT_DIGEST,
    NO_RESULT,
)
from tests.app.upstream.resolving_node import (
    ALL_TAGS,
    HOLDER_AGE_S,
    NEW_IMAGE,
    NO_PASSWORD,
    OLD_IMAGE,
    TAG,
    MakeNode,
    Pod,
)

# -- each failed attempt lets the cluster resolve one retry --


@pytest.mark.parametrize("result", [GOT_401, GOT_429, GOT_404, NO_RESULT])
@pytest.mark.parametrize(
    ("stale", "resolvers"),
    [
        pytest.param(NO_TAG, ["registry", "registry", "registry"], id="usual tag"),
        pytest.param("nginx", ["registry", "stale", "registry"], id="stale tag"),
    ],
)
def test_the_cluster_resolves_every_second_failing_attempt_of_a_stale_tag(
    make_node: MakeNode, result: CheckResult, stale: str, resolvers: list[str]
) -> None:
    node = make_node(stale=stale)
    node.upstream.result = result

    for resolver in resolvers:
        assert node.rule.predict(TAG, has_holder=True).cluster_resolves is (resolver == "stale")
        assert node.attempt_pull() == resolver
        node.wait_until_kubelet_retries()


def test_three_failed_attempts_let_the_cluster_resolve_exactly_three_retries(make_node: MakeNode) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_429
    for _ in range(3):
        assert node.attempt_pull() == "registry"
    node.wait_until_kubelet_retries()

    for _ in range(3):
        assert node.attempt_pull() == "stale"

        # The image does not count as fresh from the registry, but is as old as on the node that gave the digest.
        node.finish_pull(OLD_IMAGE)
        assert node.confirmation_age_s() == HOLDER_AGE_S

    assert node.attempt_pull() == "registry"


@pytest.mark.parametrize("stale", [NO_TAG, ALL_TAGS], ids=["usual tag", "stale tag"])
def test_a_check_that_gets_a_digest_leaves_even_a_retry_to_the_registry(make_node: MakeNode, stale: str) -> None:
    node = make_node(stale=stale)

    # Three attempts. After the 429 of the first, the cluster would otherwise resolve a stale tag for the second.
    for result in GOT_429, GOT_DIGEST, GOT_DIGEST:
        node.upstream.result = result
        assert node.attempt_pull() == "registry"
        node.wait_until_kubelet_retries()


# -- what counts as a failed attempt, and what as its retry --


@pytest.mark.parametrize(
    ("password", "pause_s", "resolver"),
    [
        pytest.param("same", 8, "stale", id="a retry"),
        pytest.param("same", 7, "registry", id="so soon that it may be a replica"),
        pytest.param("same", 6 * 60, "registry", id="too late for a retry"),
        pytest.param("other", 8, "registry", id="another secret"),
    ],
)
def test_a_retry_needs_the_same_secret_and_a_plausible_pause(
    make_node: MakeNode, password: str, pause_s: float, resolver: str
) -> None:
    """The kubelet retries after 10 s to 5 minutes, so the mirror accepts pauses from 8 s to under 6 minutes."""
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_429
    node.attempt_pull(pod=Pod("same"))

    node.pass_time(pause_s)

    assert node.attempt_pull(pod=Pod(password)) == resolver


@pytest.mark.parametrize(("entry", "second_resolver"), [(Entry.PLAIN, "registry"), (Entry.LAST, "stale")])
def test_only_a_request_at_the_last_entry_counts_as_a_failed_attempt(
    make_node: MakeNode, entry: Entry, second_resolver: str
) -> None:
    """containerd asks the mirror before the registry (`PLAIN`), and again (`LAST`) only if it got no digest there."""
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_429
    node.create_lease()  # containerd does so for each attempt
    assert node.request_tag(entry=entry) == "registry"
    node.wait_until_kubelet_retries()

    node.create_lease()
    assert node.request_tag(entry=entry) == second_resolver


# -- a wrong pull secret must not get a pod the image --

#: The mirror asks containerd for a pod's secret only over loopback, at `MIRROR_ADDRESS`.
UNKNOWN_ADDRESS = ""


@pytest.mark.parametrize(
    ("password", "address", "second_resolver"),
    [
        pytest.param("wrong", MIRROR_ADDRESS, "registry", id="a refused secret"),
        pytest.param(NO_PASSWORD, MIRROR_ADDRESS, "stale", id="no secret"),
        pytest.param("wrong", UNKNOWN_ADDRESS, "stale", id="the mirror cannot ask for the secret"),
    ],
)
def test_the_retry_after_a_401_is_resolved_unless_a_secret_was_refused(
    make_node: MakeNode, password: str, address: str, second_resolver: str
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_401
    assert node.attempt_pull(pod=Pod(password, address)) == "registry"

    node.wait_until_kubelet_retries()

    assert node.attempt_pull(pod=Pod(password, address)) == second_resolver


@pytest.mark.parametrize(
    ("refusal", "show_success"),
    [
        pytest.param(GOT_401, lambda node: node.request_manifest(NEW_IMAGE), id="401, then a download"),
        pytest.param(GOT_401, lambda node: node.finish_pull(OLD_IMAGE), id="401, then a stored image"),
        pytest.param(GOT_401, lambda _node: None, id="401, then no sign, as in a build"),
        pytest.param(GOT_404, lambda node: node.request_manifest(NEW_IMAGE), id="404, then a download"),
        pytest.param(GOT_404, lambda node: node.finish_pull(OLD_IMAGE), id="404, then a stored image"),
    ],
)
def test_a_refused_secret_is_no_failed_attempt_if_the_next_secret_works(
    make_node: MakeNode, refusal: CheckResult, show_success: Callable[..., object]
) -> None:
    """The kubelet tries a pod's secrets one after the other. The next pod must not count as a retry of the first try.

    The mirror may see no sign of the success: a build leaves none, and neither does an image that is rejected.
    """
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = refusal

    for _pod in range(3):
        assert node.attempt_pull(pod=Pod("wrong")) == "registry"
        node.pass_time(0.1)
        node.begin_attempt()  # with the second secret
        show_success(node)
        node.wait_until_kubelet_retries()


def test_a_stale_tag_stays_with_the_registry_while_the_earlier_attempt_runs(make_node: MakeNode) -> None:
    """After the mirror's last entry, containerd asks the registry once more, and may succeed.

    That happens if a connection is too slow for the first try, which has a short `dial_timeout` in hosts.toml.
    """
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_401
    node.upstream.logins["right"] = GOT_DIGEST
    assert node.attempt_pull(is_lasting=True, pod=Pod("right")) == "registry"

    node.wait_until_kubelet_retries()

    assert node.attempt_pull(is_lasting=True, pod=Pod("right")) == "registry"


def test_a_wrong_secret_gets_no_stale_image_while_another_pod_downloads_the_tag(
    make_node: MakeNode,
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_401
    node.begin_slow_pull(TAG, NEW_IMAGE, run_for_s=10)

    for _ in range(3):
        assert node.attempt_pull(pod=Pod("wrong")) == "registry"
        node.wait_until_kubelet_retries()
