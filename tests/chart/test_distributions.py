"""The values files in helm/distributions, and the table in docs/how-to/distributions.md that names them."""

import re
from dataclasses import dataclass
from pathlib import PurePosixPath

import pytest
import yaml

from lab.kubernetes.helm import CHART, helm
from tests.chart.manifests import (
    Render,
    Spec,
    environment,
    mirror_container,
    mirror_pod,
)


@dataclass(frozen=True, kw_only=True)
class NodePaths:
    """Where a distribution keeps containerd's files."""

    socket: str = "/run/containerd/containerd.sock"
    root_dir: str = "/var/lib/containerd"
    #: The directory of the hosts.toml files, or None if the chart can't write them.
    certs_dir: str | None


PATHS_BY_DISTRIBUTION = {
    "bottlerocket": NodePaths(certs_dir=None),
    "gke": NodePaths(certs_dir="/etc/containerd/hosts.d"),
    "k0s": NodePaths(
        socket="/run/k0s/containerd.sock", root_dir="/var/lib/k0s/containerd", certs_dir="/etc/containerd/certs.d"
    ),
    "talos": NodePaths(certs_dir="/etc/cri/conf.d/hosts"),
    "k3s": NodePaths(
        socket="/run/k3s/containerd/containerd.sock",
        root_dir="/var/lib/rancher/k3s/agent/containerd",
        certs_dir="/var/lib/rancher/k3s/agent/etc/containerd/certs.d",
    ),
    "rke2": NodePaths(
        socket="/run/k3s/containerd/containerd.sock",
        root_dir="/var/lib/rancher/rke2/agent/containerd",
        certs_dir="/var/lib/rancher/rke2/agent/etc/containerd/certs.d",
    ),
}


@pytest.fixture(params=PATHS_BY_DISTRIBUTION)
def distribution(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def pod(render: Render, distribution: str) -> Spec:
    """The mirror pod with the distribution's values file."""
    values = yaml.safe_load((CHART / f"distributions/{distribution}.yaml").read_text())
    if distribution == "bottlerocket":
        values["access"]["open"] = True
    return mirror_pod(render(values))


def host_paths_by_volume(pod: Spec) -> dict[str, str]:
    return {volume["name"]: volume["hostPath"]["path"] for volume in pod["volumes"] if "hostPath" in volume}


def test_the_mirror_uses_the_distributions_paths(pod: Spec, distribution: str) -> None:
    variables = environment(mirror_container(pod))

    paths = NodePaths(
        socket=variables["RYKTE_CONTAINERD_SOCKET"],
        root_dir=variables["RYKTE_CONTAINERD_CONTENT_PATH"].removesuffix("/io.containerd.content.v1.content"),
        certs_dir=host_paths_by_volume(pod).get("certs"),
    )

    assert paths == PATHS_BY_DISTRIBUTION[distribution]


def test_the_mirror_sees_containerds_files_at_the_same_paths_as_the_node(pod: Spec) -> None:
    mirror = mirror_container(pod)
    host_paths = host_paths_by_volume(pod)
    same_as_on_the_node = [
        mount["mountPath"] for mount in mirror["volumeMounts"] if mount["mountPath"] == host_paths.get(mount["name"])
    ]

    for variable in ("RYKTE_CONTAINERD_SOCKET", "RYKTE_CONTAINERD_CONTENT_PATH", "RYKTE_CONTAINERD_CONFIG"):
        path = PurePosixPath(environment(mirror)[variable])
        assert any(path.is_relative_to(directory) for directory in same_as_on_the_node), path


def test_the_pod_mounts_the_records_of_the_distributions_kubelet(pod: Spec, distribution: str) -> None:
    unusual_paths = {"k0s": "/var/lib/k0s/kubelet/image_manager", "bottlerocket": None}

    path = host_paths_by_volume(pod).get("kubelet-records")

    assert path == unusual_paths.get(distribution, "/var/lib/kubelet/image_manager")


def test_the_pod_is_in_group_0_but_does_not_run_as_root(pod: Spec) -> None:
    assert 0 in pod["securityContext"]["supplementalGroups"]
    assert pod["securityContext"]["runAsNonRoot"]


@pytest.mark.helm
def test_bottlerockets_file_fails_until_the_operator_opens_the_mirrors() -> None:
    values_file = CHART / "distributions/bottlerocket.yaml"
    command = ("template", str(CHART), f"--values={values_file}", "--set=image.repository=a.test/rykte")

    refused = helm(*command)
    accepted = helm(*command, "--set=access.open=true")

    assert refused.returncode != 0
    assert re.search("every pod can get each private image .* add --set access.open=true", refused.stderr)
    assert accepted.returncode == 0, accepted.stderr


def test_every_values_file_is_tested_and_linked_in_the_table() -> None:
    files = {file.stem for file in (CHART / "distributions").iterdir()}
    page = (CHART.parent / "docs/how-to/distributions.md").read_text()

    linked_files = re.findall(r"\(\.\./\.\./helm/distributions/(\w+)\.yaml\)", page)

    assert files == PATHS_BY_DISTRIBUTION.keys()
    assert files == set(linked_files)
