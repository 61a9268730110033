"""The pod has everything that `rykte doctor` needs: the directories are mounted, and read-only."""

from pathlib import PurePosixPath
from typing import Any

import pytest

from tests.chart.conftest import Render, only
from tests.chart.matrix import MATRIX

_K3S = "/var/lib/rancher/k3s/agent"
K3S = {
    "containerd.socket": "/run/k3s/containerd/containerd.sock",
    "containerd.contentPath": f"{_K3S}/containerd/io.containerd.content.v1.content",
    "containerd.hosts.certsDir": f"{_K3S}/etc/containerd/certs.d",
}
PLACES = (
    "RYKTE_CONTAINERD_SOCKET",
    "RYKTE_CONTAINERD_CONFIG",
    "RYKTE_CONTAINERD_CONTENT_PATH",
    "RYKTE_CERTS_DIR",
)


def mirror(render: Render, values: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the mirrors' pod, and its container in which the mirror and `rykte doctor` run."""
    pod = only(render(values), "DaemonSet")["spec"]["template"]["spec"]
    return pod, pod["containers"][0]


@pytest.mark.parametrize("values", [*(values for _, values in MATRIX.values()), K3S], ids=[*MATRIX, "k3s"])
def test_paths_are_the_same_as_on_the_node(render, values):
    """Each directory has the same path in the pod as on the node, so the doctor's findings name the right files."""
    pod, container = mirror(render, values)
    volumes = {each["name"]: each for each in pod["volumes"]}
    mounts = {PurePosixPath(each["mountPath"]): each for each in container["volumeMounts"]}
    writable = [volumes[each["name"]] for each in container["volumeMounts"] if not each.get("readOnly")]
    assert writable in ([], [{"name": "exchange", "emptyDir": {"medium": "Memory"}}])
    variables = {each["name"]: each.get("value") for each in container["env"]}
    for name in PLACES:
        place = PurePosixPath(variables[name])
        where = next(each for each in (place, *place.parents) if each in mounts)
        assert volumes[mounts[where]["name"]]["hostPath"]["path"] == str(where)
    assert len(mounts) == len(container["volumeMounts"])


def test_no_directory_is_created_without_hosts_write(render):
    """If the chart does not write hosts.toml files, it does not create a missing directory for them either."""
    pod, _ = mirror(render, {"containerd.hosts.write": False})
    assert "certs" not in {each["name"] for each in pod["volumes"]}
