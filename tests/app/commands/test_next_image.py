"""`rykte next-image` waits in virtual time. `test_image_spread.py` shows for which nodes it waits."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import click
import pytest
from click.testing import CliRunner

from app.cli import cli
from app.commands.next_image import Hook, wait_until_spread
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource
from app.kubernetes.image_spread import Operation
from lab.fakes.kubernetes import FakeKubernetes
from tests.app.kubernetes.daemon_set_pods import (
    HAS_IMAGE,
    MIRRORS_NAME,
    NEXT_IMAGE,
    NODE_DOWN,
    PULL_FAILED,
    PULLERS_NAME,
    PULLING,
    Document,
    mirror,
    puller,
    pullers_daemon_set,
)

NAMESPACE = "mirrors"
HOOK = Hook(Operation.UPGRADE, NEXT_IMAGE, NAMESPACE, MIRRORS_NAME, PULLERS_NAME)
OPTIONS = ["--before=upgrade", f"--image={NEXT_IMAGE}", f"--mirrors={MIRRORS_NAME}", f"--daemonset={PULLERS_NAME}"]
OUTAGE = KubernetesError("the API server answers 503")


def pods(*, n1: Document, n2: Document) -> list[Document]:
    """Return the pods of two nodes whose pullers have these statuses."""
    return [mirror("n1"), mirror("n2"), puller("n1", n1), puller("n2", n2)]


@dataclass
class ScriptedApi:
    """Stands in for the client of the API server."""

    #: The pods or the error, by the second from which the API server responds with them.
    script: Mapping[int, list[Document] | KubernetesError]
    waited_s: float = 0.0

    def get(self, _resource: Resource) -> Document:
        return pullers_daemon_set(node_count=2)

    def iterate(self, _plural: str, _namespace: str, _labels: dict[str, Any]) -> list[Document]:
        response = self.script[max(second for second in self.script if second <= self.waited_s)]
        if isinstance(response, KubernetesError):
            raise response
        return response


def wait_for_up_to_240_s(api: ScriptedApi) -> None:
    def sleep(seconds: float) -> None:
        api.waited_s += seconds

    wait_until_spread(api, HOOK, timeout_s=240, clock=lambda: api.waited_s, sleep=sleep)


def test_the_wait_prints_each_change_until_all_nodes_have_the_image(capsys: pytest.CaptureFixture[str]) -> None:
    api = ScriptedApi({0: pods(n1=HAS_IMAGE, n2=PULLING), 3: OUTAGE, 6: pods(n1=HAS_IMAGE, n2=HAS_IMAGE)})

    wait_for_up_to_240_s(api)

    lines = capsys.readouterr().out.splitlines()
    assert lines == [f"1 of 2 nodes have {NEXT_IMAGE}", str(OUTAGE), f"2 of 2 nodes have {NEXT_IMAGE}"]
    assert api.waited_s == 6


def test_a_node_that_is_down_is_named_after_the_timeout() -> None:
    api = ScriptedApi({0: pods(n1=HAS_IMAGE, n2=NODE_DOWN)})

    with pytest.raises(click.ClickException, match="- n2: the node is down"):
        wait_for_up_to_240_s(api)

    assert api.waited_s == 240


def test_a_mistyped_tag_fails_long_before_the_timeout() -> None:
    api = ScriptedApi({0: pods(n1=PULL_FAILED, n2=PULL_FAILED)})

    with pytest.raises(click.ClickException, match=f"no node has the image {NEXT_IMAGE}"):
        wait_for_up_to_240_s(api)

    assert api.waited_s == 30


def test_failed_pulls_may_go_on_once_a_node_has_the_image() -> None:
    script = {
        0: pods(n1=PULL_FAILED, n2=PULL_FAILED),
        20: pods(n1=HAS_IMAGE, n2=PULL_FAILED),
        200: pods(n1=HAS_IMAGE, n2=HAS_IMAGE),
    }
    api = ScriptedApi(script)

    wait_for_up_to_240_s(api)

    assert api.waited_s == 200


def test_the_hook_fails_if_the_api_server_never_responds() -> None:
    with pytest.raises(click.ClickException, match="the nodes are unknown: the API server answers 503"):
        wait_for_up_to_240_s(ScriptedApi({0: OUTAGE}))


def test_the_real_client_finds_the_daemon_set_and_the_pods(api: KubernetesApi, api_server: FakeKubernetes) -> None:
    api_server.objects[f"/apis/apps/v1/namespaces/{NAMESPACE}/daemonsets/{PULLERS_NAME}"] = pullers_daemon_set(2)
    for pod in pods(n1=HAS_IMAGE, n2=NODE_DOWN):
        api_server.objects[f"/api/v1/namespaces/{NAMESPACE}/pods/{pod['metadata']['name']}"] = pod

    with pytest.raises(click.ClickException, match="\n- n2: the node is down\n"):
        wait_until_spread(api, HOOK, timeout_s=0)


@pytest.mark.parametrize(
    ("timeout", "exit_code", "error"),
    [
        pytest.param("4m", 1, "is this a pod?", id="outside of a pod"),
        pytest.param("soon", 2, "--timeout 'soon'", id="invalid timeout"),
    ],
)
def test_the_command_says_why_it_cannot_begin(timeout: str, exit_code: int, error: str) -> None:
    runner = CliRunner(env={"KUBERNETES_SERVICE_HOST": ""})

    result = runner.invoke(cli, ["next-image", *OPTIONS, f"--timeout={timeout}"])

    assert result.exit_code == exit_code
    assert error in result.stderr
