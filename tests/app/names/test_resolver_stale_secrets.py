"""Tests that a wrong pull secret does not get a pod the image of a *stale* tag: one that matches `--stale-tags`.

If a pull of such a tag fails at the registry, and the kubelet's retry fails too, the mirror resolves the tag with the
digest that some node has. But a pod whose secret the registry refuses must not get a private image in that way. The
mirror learns of the refusal from a registry check with the pod's secret.

Each test pulls `TAG`, under which the node has `OLD_IMAGE`. A check gets the result that `upstream.result_by_password`
has for its password, or else `upstream.result`.
"""

from collections.abc import Callable

import pytest

from app.outages.result import CheckResult
from lab.fakes.upstream import MIRROR_ADDRESS
from tests.app.names.resolving_node import (
    ALL_TAGS,
    NEW_IMAGE,
    NO_PASSWORD,
    OLD_IMAGE,
    TAG,
    MakeNode,
    Pod,
    TagOutcome,
)
from tests.app.outages.check_results import (
    GOT_401,
    GOT_404,
    GOT_DIGEST,
)

#: The mirror asks for a pod's secret only if containerd has reached it over loopback, at `MIRROR_ADDRESS`. Without the
#: secret, it can't learn of a refusal, and treats the pod like one that has no secret.
UNKNOWN_ADDRESS = ""


@pytest.mark.parametrize(
    ("password", "address", "second_outcome"),
    [
        pytest.param("wrong", MIRROR_ADDRESS, TagOutcome.LEFT_TO_REGISTRY, id="a refused secret"),
        pytest.param(NO_PASSWORD, MIRROR_ADDRESS, TagOutcome.RESOLVED_AS_STALE, id="no secret"),
        pytest.param("wrong", UNKNOWN_ADDRESS, TagOutcome.RESOLVED_AS_STALE, id="the mirror cannot ask for the secret"),
    ],
)
def test_the_retry_after_a_401_is_resolved_unless_a_secret_was_refused(
    make_node: MakeNode, password: str, address: str, second_outcome: TagOutcome
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_401
    pod = Pod(password=password, mirror_address=address)
    assert node.pull_with_registry_error(pod=pod) is TagOutcome.LEFT_TO_REGISTRY

    node.wait_until_kubelet_retries()

    assert node.pull_with_registry_error(pod=pod) is second_outcome


@pytest.mark.parametrize(
    ("refusal", "show_sign_of_success"),
    [
        pytest.param(GOT_401, lambda node: node.request_manifest(NEW_IMAGE), id="401, then a download"),
        pytest.param(GOT_401, lambda node: node.store_pulled_image(OLD_IMAGE), id="401, then a stored image"),
        pytest.param(GOT_401, lambda _node: None, id="401, then no sign, as in a build"),
        pytest.param(GOT_404, lambda node: node.request_manifest(NEW_IMAGE), id="404, then a download"),
        pytest.param(GOT_404, lambda node: node.store_pulled_image(OLD_IMAGE), id="404, then a stored image"),
    ],
)
def test_a_refused_secret_is_no_failed_attempt_if_the_next_secret_works(
    make_node: MakeNode, refusal: CheckResult, show_sign_of_success: Callable[..., object]
) -> None:
    """The kubelet tries a pod's secrets one after the other. The next pod must not count as a retry of the first try.

    The mirror may see no sign of the success: a build leaves none, and neither does an image that is rejected.
    """
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = refusal

    for _pod in range(3):
        assert node.pull_with_registry_error(pod=Pod(password="wrong")) is TagOutcome.LEFT_TO_REGISTRY
        node.pass_time(0.1)
        node.begin_pull()  # with the second secret, which the registry accepts
        show_sign_of_success(node)
        node.wait_until_kubelet_retries()


def test_a_stale_tag_stays_with_the_registry_while_the_earlier_attempt_runs(make_node: MakeNode) -> None:
    """After an error at the registry and a second visit to the mirror, containerd asks the registry once more.

    That may succeed if a connection was too slow for the first try, which has a short `dial_timeout` in hosts.toml.
    """
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_401
    node.upstream.result_by_password["right"] = GOT_DIGEST
    assert node.pull_with_registry_error(keeps_running=True, pod=Pod(password="right")) is TagOutcome.LEFT_TO_REGISTRY

    node.wait_until_kubelet_retries()

    assert node.pull_with_registry_error(keeps_running=True, pod=Pod(password="right")) is TagOutcome.LEFT_TO_REGISTRY


def test_a_wrong_secret_gets_no_stale_image_while_another_pod_downloads_the_tag(
    make_node: MakeNode,
) -> None:
    node = make_node(stale=ALL_TAGS)
    node.upstream.result = GOT_401
    node.begin_slow_pull(TAG, NEW_IMAGE, run_for_s=10)  # the other pod, which has got its digest from the registry

    for _ in range(3):
        assert node.pull_with_registry_error(pod=Pod(password="wrong")) is TagOutcome.LEFT_TO_REGISTRY
        node.wait_until_kubelet_retries()
