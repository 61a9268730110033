"""Tests for when `NameResolver` asks for a pod's pull secret, to find an outage that begins only after the login.

If the registry gives no digest, containerd comes back to the mirror at `Entry.LAST`. Some nodes list the mirror only
once, as `Entry.SINGLE`.

When a pull comes back, the mirror checks the registry, at first without a secret. But a registry whose storage is down
may still respond 401 to such a request. So the mirror asks containerd for the pod's secret, and checks again. In an
outage, it resolves the tag from the nodes' images.

The node has `TAG`, an image from docker.io, which a test pulls by default. `node.upstream` plays the registry: a check
gets the result that `result_by_password` has for its password, or else `result`.
"""

from dataclasses import replace
from typing import Any

import pytest

from app.content.values import PullSecret
from app.names.decision import MAX_WAIT_S
from app.oci.entry import Entry
from app.oci.key import DOCTOR_REGISTRY, Key
from app.outages.result import CheckResult
from app.source import Kind, Query
from lab.fakes.permissive import make_admission
from lab.fakes.upstream import MIRROR_ADDRESS
from tests.app.names.resolving_node import (
    NO_PASSWORD,
    TAG,
    TAG_ON_NO_NODE,
    MakeNode,
    Pod,
    ResolvingNode,
    TagOutcome,
)
from tests.app.outages.check_results import GOT_5XX, GOT_401, GOT_404, GOT_429, TIMED_OUT

OTHER_NODES_MIRROR = "10.0.0.2:7950"


class _SlowPod(Pod):
    """A pod whose secret arrives only when its request has used up all the time that it may wait for checks."""

    def __init__(self, node: ResolvingNode, password: str) -> None:
        super().__init__(password=password)
        self._clock = node.clock

    def ask_for_secret(self) -> PullSecret:
        self._clock.now += MAX_WAIT_S
        return super().ask_for_secret()


def _request_during_401s(node: ResolvingNode, pod: Pod, *, tag: Key = TAG, entry: Entry = Entry.LAST) -> TagOutcome:
    """Request the tag for this pod, while the registry responds 401 to all checks."""
    node.upstream.result = GOT_401
    return node.request_tag(tag, entry, pod)


# -- the secret helps to find an outage --


@pytest.mark.parametrize("result_without_secret", [GOT_401, GOT_404, GOT_429])
def test_an_outage_behind_the_login_helps_only_pods_with_a_valid_secret(
    make_node: MakeNode, result_without_secret: CheckResult
) -> None:
    node = make_node()
    node.upstream.result = result_without_secret
    node.upstream.result_by_password["right"] = TIMED_OUT  # the outage: the registry hangs after a successful login

    assert node.pull_with_registry_error(pod=Pod(password="right")) is TagOutcome.RESOLVED_IN_OUTAGE
    assert node.pull_with_registry_error(pod=Pod(password="wrong")) is TagOutcome.LEFT_TO_REGISTRY
    assert node.pull_with_registry_error(pod=Pod(password=NO_PASSWORD)) is TagOutcome.LEFT_TO_REGISTRY
    assert node.upstream.registries.summary() == {"docker.io": "down"}


def test_no_secret_is_requested_if_the_operator_has_turned_that_off(make_node: MakeNode) -> None:
    node = make_node(checks_with_secret=False)
    pod = Pod(password="right")

    assert _request_during_401s(node, pod) is TagOutcome.LEFT_TO_REGISTRY
    assert not pod.was_asked


@pytest.mark.parametrize("address", [OTHER_NODES_MIRROR, ""], ids=["another node", "unknown address"])
def test_no_secret_is_requested_unless_containerd_has_come_over_loopback(make_node: MakeNode, address: str) -> None:
    """If containerd reaches the mirror at another address, the secret could leave the node."""
    node = make_node()
    pod = Pod(password="right", mirror_address=address)

    assert _request_during_401s(node, pod) is TagOutcome.LEFT_TO_REGISTRY
    assert not pod.was_asked


@pytest.mark.parametrize("entry", [Entry.PLAIN, Entry.SINGLE])
def test_no_secret_is_requested_before_the_pull_has_been_at_the_registry(make_node: MakeNode, entry: Entry) -> None:
    node = make_node()
    pod = Pod(password="right")

    assert _request_during_401s(node, pod, entry=entry) is TagOutcome.LEFT_TO_REGISTRY
    assert not pod.was_asked


def test_no_outage_is_sought_with_the_secret_if_no_node_has_the_tag(make_node: MakeNode) -> None:
    """Even in an outage, the cluster could not help this pod."""
    node = make_node()
    pod = Pod(password="right")

    assert _request_during_401s(node, pod, tag=TAG_ON_NO_NODE) is TagOutcome.LEFT_TO_REGISTRY
    assert not pod.was_asked


def test_a_request_that_runs_out_of_time_is_left_to_the_registry(make_node: MakeNode) -> None:
    """A 5xx proves an outage only if repeated checks fail for 10 s. Here the secret comes too late for that."""
    node = make_node()
    node.upstream.result = GOT_401
    node.upstream.result_by_password["right"] = GOT_5XX

    assert node.pull_with_registry_error(pod=_SlowPod(node, password="right")) is TagOutcome.LEFT_TO_REGISTRY
    assert node.upstream.checked_passwords == ["right"]  # the check was not repeated


# -- the secret also helps to name the cause of a failed pull --
# Only containerd 2 needs that, since it may hide the registry's error. The requests above don't state a version.


@pytest.mark.parametrize(
    ("address", "expected_cause"),
    [
        pytest.param(MIRROR_ADDRESS, "401 Unauthorized", id="over loopback, so with the secret"),
        pytest.param(OTHER_NODES_MIRROR, "", id="from another node, so without the secret"),
    ],
)
@pytest.mark.parametrize("tag", [TAG, TAG_ON_NO_NODE], ids=["the node has the tag", "no node has it"])
def test_a_401_is_named_as_the_cause_only_if_the_check_had_the_secret(
    make_node: MakeNode, tag: Key, address: str, expected_cause: str
) -> None:
    """The cause appears in the pod's events. A check without the pod's secret may get a 401 that the pod never got."""
    node = make_node()
    node.upstream.result = GOT_401
    node.upstream.error = "401 Unauthorized"
    query = Query(Kind.MANIFEST, tag, begins_pull=True, entry=Entry.LAST, containerd_major=2)
    request = node.names.resolver.request_of(query, Pod(password="wrong", mirror_address=address))

    node.names.resolver.resolve(request)

    assert request.find_cause() == expected_cause


def _find_cause(node: ResolvingNode, pod: Pod, **query_fields: Any) -> str:
    """Ask for the cause as if the request was declined without a check. By default, containerd 2 comes back with it."""
    node.upstream.error = "the error"
    query = Query(Kind.MANIFEST, TAG, begins_pull=True, entry=Entry.LAST, containerd_major=2)
    return node.names.resolver.request_of(replace(query, **query_fields), pod).find_cause()


@pytest.mark.parametrize(
    ("is_open", "query_fields", "is_checked"),
    [
        pytest.param(False, {}, True, id="containerd 2 comes back"),
        pytest.param(False, {"containerd_major": 1}, False, id="containerd 1 shows the error itself"),
        pytest.param(False, {"entry": Entry.PLAIN}, False, id="the registry is still to be asked"),
        pytest.param(False, {"begins_pull": False}, False, id="the request begins no pull"),
        pytest.param(False, {"key": replace(TAG, registry=DOCTOR_REGISTRY)}, False, id="the doctor's test pull"),
        pytest.param(True, {}, True, id="an open mirror, and a tag that some node has"),
        pytest.param(True, {"key": TAG_ON_NO_NODE}, False, id="an open mirror, and a tag that anybody can invent"),
    ],
)
def test_a_check_for_the_cause_is_made_only_if_containerd_may_hide_a_real_pulls_error(
    make_node: MakeNode, is_open: bool, query_fields: dict[str, Any], is_checked: bool
) -> None:
    node = make_node(is_open=is_open)
    node.upstream.result = GOT_5XX

    cause = _find_cause(node, Pod(password="right"), **query_fields)

    assert bool(node.upstream.checked) is is_checked
    assert cause == ("the error" if is_checked else "")


@pytest.mark.parametrize(
    ("strict", "result", "is_asked"),
    [
        pytest.param((), GOT_401, True, id="401"),
        pytest.param((), GOT_5XX, False, id="an error that no secret would change"),
        pytest.param(("docker.io/",), GOT_401, False, id="401 for an excluded name"),
    ],
)
def test_the_secret_is_requested_for_the_cause_only_after_a_denial_and_never_for_an_excluded_name(
    make_node: MakeNode, strict: tuple[str, ...], result: CheckResult, is_asked: bool
) -> None:
    node = make_node(admission=make_admission(strict=strict))
    node.upstream.result = result
    pod = Pod(password="right")

    _find_cause(node, pod)

    assert pod.was_asked is is_asked
