"""A real API server accepts the chart's objects with strict validation."""

import json
import re
from collections.abc import Iterator

import pytest
import yaml

from lab.kubernetes.helm import rendered
from tests.chart.matrix import CLUSTER_WIDE, FOREIGN, MATRIX, PRE_PULL
from tests.e2e.api_server import ApiServer


@pytest.fixture(scope="module")
def server() -> Iterator[ApiServer]:
    """An API server with the release's namespace and its default account."""
    with ApiServer() as server:
        server.admin("POST", "/api/v1/namespaces", {"metadata": {"name": "mirrors"}})
        server.account("mirrors", "default")  # a controller creates it in a cluster, and pods are refused without it
        yield server


def collection(document: str) -> str | None:
    """Return the API path for creating the object in this document, or None for a custom resource."""
    version = re.search(r"^apiVersion: (\S+)$", document, re.MULTILINE)
    kind = re.search(r"^kind: (\S+)$", document, re.MULTILINE)
    assert version is not None, document
    assert kind is not None, document
    if kind[1] in FOREIGN:
        return None
    root = f"/apis/{version[1]}" if "/" in version[1] else f"/api/{version[1]}"
    plural = re.sub("ys$", "ies", f"{kind[1].lower()}s")
    return f"{root}/{plural}" if kind[1].startswith(CLUSTER_WIDE) else f"{root}/namespaces/mirrors/{plural}"


@pytest.mark.parametrize("name", MATRIX)
def test_every_object_is_accepted(server: ApiServer, name: str) -> None:
    """The API server accepts every object with strict validation, as a dry run."""
    # A pod is refused if its account does not exist, and a dry run creates none.
    chart = re.sub(r"(?m)^  serviceAccountName: .*$", "  serviceAccountName: default", rendered(MATRIX[name][1]))
    documents = [each for each in re.split(r"^---$", chart, flags=re.MULTILINE) if "kind:" in each]
    assert len(documents) > 4
    places = [(place, text) for text in documents if (place := collection(text)) is not None]
    assert [problem for place, text in places if (problem := server.check(place, text))] == []


def test_the_check_finds_errors(server: ApiServer) -> None:
    """The API server refuses an unknown field and an invalid port, so its check is effective."""
    text = next(each for each in rendered({}).split("\n---\n") if "kind: DaemonSet" in each)
    place = "/apis/apps/v1/namespaces/mirrors/daemonsets"
    assert "unknown field" in server.check(place, text.replace("hostPort: 7950", "hostPorts: 7950"))
    assert "must be between 1 and 65535" in server.check(
        place, text.replace("containerPort: 7950", "containerPort: 70000")
    )


def test_pre_pull_pods_are_restricted(server: ApiServer) -> None:
    """A namespace with the Pod Security Standard `restricted` accepts the pre-pull pods, but not the mirrors."""
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    server.admin("POST", "/api/v1/namespaces", {"metadata": {"name": "strict", "labels": labels}})
    for account in ("default", "rykte"):
        server.account("strict", account)
    problems = {
        each["metadata"]["name"]: server.check(
            "/api/v1/namespaces/strict/pods",
            json.dumps({"metadata": {"name": "a"}, "spec": each["spec"]["template"]["spec"]}),
        )
        for each in yaml.safe_load_all(rendered({"prePull": PRE_PULL}))
        if each and each["kind"] in ("DaemonSet", "Deployment")
    }
    assert "violates PodSecurity" in problems["rykte"]
    assert problems["rykte-pull-vllm-openai"] == problems["rykte-pull-vault"] == ""
