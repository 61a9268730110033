"""The examples for Flux and Argo CD name this chart, and it renders with their values."""

import json
from dataclasses import dataclass
from typing import Any

import pytest
import yaml

from lab.kubernetes.helm import CHART, NEWEST, helm
from tests.chart.manifests import (
    find_object,
    mirror_container,
    mirror_pod,
)

EXAMPLES = CHART.parent / "examples"
CHART_METADATA = yaml.safe_load((CHART / "Chart.yaml").read_text())


@dataclass(frozen=True)
class Install:
    """The release that an example asks its tool to install."""

    release: str
    namespace: str
    namespace_labels: dict[str, str]
    chart: str
    version_range: str
    values: dict[str, Any]


def read_flux_example() -> Install:
    namespace, repository, release = yaml.safe_load_all((EXAMPLES / "flux.yaml").read_text())
    chart = release["spec"]["chart"]["spec"]
    namespace_name = namespace["metadata"]["name"]

    # The three objects must refer to each other.
    assert chart["sourceRef"] == {"kind": repository["kind"], "name": repository["metadata"]["name"]}
    assert repository["metadata"]["namespace"] == namespace_name
    assert release["metadata"]["namespace"] == namespace_name

    return Install(
        release=release["metadata"]["name"],
        namespace=namespace_name,
        namespace_labels=namespace["metadata"]["labels"],
        chart=chart["chart"],
        version_range=chart["version"],
        values=release["spec"]["values"],
    )


def read_argo_cd_example() -> Install:
    application = yaml.safe_load((EXAMPLES / "argocd.yaml").read_text())
    source = application["spec"]["source"]
    sync_policy = application["spec"]["syncPolicy"]

    # Argo CD only labels a namespace that it may create.
    assert sync_policy["syncOptions"] == ["CreateNamespace=true"]

    return Install(
        release=application["metadata"]["name"],
        namespace=application["spec"]["destination"]["namespace"],
        namespace_labels=sync_policy["managedNamespaceMetadata"]["labels"],
        chart=source["chart"],
        version_range=source["targetRevision"],
        values=source["helm"]["valuesObject"],
    )


@pytest.fixture(params=[read_flux_example, read_argo_cd_example], ids=["Flux", "Argo CD"])
def install(request: pytest.FixtureRequest) -> Install:
    read_example = request.param
    return read_example()


def test_an_example_selects_this_minor_version_of_the_chart(install):
    major, minor, *_ = CHART_METADATA["version"].split(".")

    assert install.chart == CHART_METADATA["name"]
    assert install.version_range == f"~{major}.{minor}.0-0"  # without "-0", a range matches no release candidate


def test_an_examples_namespace_allows_host_paths(install):
    assert install.namespace_labels["pod-security.kubernetes.io/enforce"] == "privileged"


@pytest.mark.helm
def test_the_chart_renders_mirrors_with_an_examples_namespace_and_image(install):
    options = [
        f"--namespace={install.namespace}",
        f"--kube-version={NEWEST}",
        f"--set-json={json.dumps(install.values)}",
    ]

    result = helm("template", install.release, str(CHART), *options)

    assert result.returncode == 0, result.stderr
    objects = [document for document in yaml.load_all(result.stdout, yaml.CSafeLoader) if document]
    assert find_object(objects, "DaemonSet")["metadata"]["namespace"] == install.namespace
    assert mirror_container(mirror_pod(objects))["image"].startswith(install.values["image"]["repository"])
