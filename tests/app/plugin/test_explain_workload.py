"""Tests for what `kubectl rykte explain TYPE/NAME` judges, and for its conclusion.

The cluster has one mirror without images, so each image that is judged gets a finding. `starts/test_survey.py` has
mirrors with images and grants.
"""

import json

import pytest

from app.plugin.outcome import ExitCode
from lab.fakes.admin import FakeFleet, fake_mirror
from tests.app.plugin.fake_kubectl import FakeKubectl, run_plugin
from tests.app.plugin.starts.objects import pod, pod_spec

IMAGE = "reg.test/web:1"


@pytest.fixture
def fleet() -> FakeFleet:
    return FakeFleet([fake_mirror(0)])


def _set_pod_web(kubectl: FakeKubectl, *, node: str = "node-0", policy: str = "IfNotPresent") -> None:
    """Let kubectl find the pod `web`, and an unrelated pod in the same namespace."""
    web = pod("web", pod_spec(IMAGE, policy=policy), node=node)
    kubectl.set_object("pod", web)
    kubectl.set_list("unfinished-pods", web, pod("other", pod_spec("reg.test/other:1")))


@pytest.mark.parametrize(
    ("options", "fault"),
    [
        pytest.param([], "image-excluded", id="its own node has no mirror"),
        pytest.param(["--node=node-0"], "image-on-no-node", id="the chosen node has one"),
    ],
)
def test_only_the_named_pod_is_judged_on_its_own_node_or_the_chosen_one(
    kubectl: FakeKubectl, options: list[str], fault: str
) -> None:
    _set_pod_web(kubectl, node="node-7")

    document = json.loads(run_plugin("explain", "pod/shop/web", "--json", *options).stdout)

    assert document["images"] == [IMAGE]
    assert [finding["name"] for finding in document["findings"]] == [fault]


def test_the_output_says_why_a_pod_would_not_start(kubectl: FakeKubectl) -> None:
    _set_pod_web(kubectl, node="node-7")

    result = run_plugin("explain", "pod/shop/web")

    assert f"pod/shop/web needs {IMAGE}: its node has no mirror" in result.stdout
    assert result.exit_code == ExitCode.FAULT


def test_a_pod_that_never_pulls_is_said_to_need_no_image(kubectl: FakeKubectl) -> None:
    _set_pod_web(kubectl, policy="Never")

    result = run_plugin("explain", "pod/shop/web")

    assert result.stdout.splitlines()[-1].startswith("It needs no image on another node")
    assert result.exit_code == ExitCode.OK


def test_no_start_is_promised_if_the_user_may_not_list_the_pods(kubectl: FakeKubectl) -> None:
    _set_pod_web(kubectl)
    kubectl.permit_listing_only_in("rykte")

    result = run_plugin("explain", "pod/shop/web")

    assert "you need `list` on pods in the namespace shop" in result.stdout
    assert result.stdout.splitlines()[-1] == "Whether it would start without its registry is unknown."
    assert result.exit_code == ExitCode.NO_ANSWER
