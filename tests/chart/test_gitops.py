"""The examples for Flux and Argo CD name this chart, and it renders with their values."""

import json
from dataclasses import dataclass
from typing import Any

import pytest
import yaml

from tests.chart.conftest import CHART, NEWEST, helm, only

EXAMPLES = CHART.parent / "examples"
METADATA = yaml.safe_load((CHART / "Chart.yaml").read_text())


@dataclass(frozen=True)
class Install:
    """What a tool gives to Helm, and the labels of the namespace."""

    release: str
    namespace: str
    labels: dict[str, str]
    chart: str
    versions: str
    values: dict[str, Any]


def flux() -> Install:
    namespace, repository, release = yaml.safe_load_all((EXAMPLES / "flux.yaml").read_text())
    chart, name = release["spec"]["chart"]["spec"], namespace["metadata"]["name"]
    assert chart["sourceRef"] == {"kind": repository["kind"], "name": repository["metadata"]["name"]}
    assert repository["metadata"]["namespace"] == release["metadata"]["namespace"] == name
    labels, values = namespace["metadata"]["labels"], release["spec"]["values"]
    return Install(release["metadata"]["name"], name, labels, chart["chart"], chart["version"], values)


def argo_cd() -> Install:
    application = yaml.safe_load((EXAMPLES / "argocd.yaml").read_text())
    source, policy = application["spec"]["source"], application["spec"]["syncPolicy"]
    assert policy["syncOptions"] == ["CreateNamespace=true"]
    names = application["metadata"]["name"], application["spec"]["destination"]["namespace"]
    labels, values = policy["managedNamespaceMetadata"]["labels"], source["helm"]["valuesObject"]
    return Install(*names, labels, source["chart"], source["targetRevision"], values)


@pytest.mark.helm
@pytest.mark.parametrize("example", [flux, argo_cd])
def test_an_example(example):
    """The example selects this version of the chart, and gives mirrors in a namespace that allows host paths."""
    install = example()
    major, minor, *_ = METADATA["version"].split(".")
    # Without "-0", a range matches no release candidate.
    assert (install.chart, install.versions) == (METADATA["name"], f"~{major}.{minor}.0-0")
    assert install.labels["pod-security.kubernetes.io/enforce"] == "privileged"
    options = f"--namespace={install.namespace}", f"--kube-version={NEWEST}", f"--set-json={json.dumps(install.values)}"
    done = helm("template", install.release, str(CHART), *options)
    assert done.returncode == 0, done.stderr
    mirrors = only([each for each in yaml.load_all(done.stdout, yaml.CSafeLoader) if each], "DaemonSet")
    assert mirrors["metadata"]["namespace"] == install.namespace
    image = mirrors["spec"]["template"]["spec"]["containers"][0]["image"]
    assert image.startswith(install.values["image"]["repository"])
