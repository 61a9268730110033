"""`rykte doctor` runs in the mirror's container and reads containerd's files, which must be mounted read-only."""

from pathlib import PurePosixPath

import pytest

from tests.chart.manifests import (
    Spec,
    environment,
    mirror_container,
    mirror_pod,
    names_of,
)
from tests.chart.matrix import MATRIX, matrix_values

K3S_VALUES = {
    "containerd.socket": "/run/k3s/containerd/containerd.sock",
    "containerd.contentPath": "/var/lib/rancher/k3s/agent/containerd/io.containerd.content.v1.content",
    "containerd.hosts.certsDir": "/var/lib/rancher/k3s/agent/etc/containerd/certs.d",
}
VALUE_SETS = {name: matrix_values(name) for name in MATRIX} | {"k3s": K3S_VALUES}
PATH_VARIABLES = (
    "RYKTE_CONTAINERD_SOCKET",
    "RYKTE_CONTAINERD_CONFIG",
    "RYKTE_CONTAINERD_CONTENT_PATH",
    "RYKTE_CERTS_DIR",
)


def volumes_by_mount_path(pod: Spec) -> dict[PurePosixPath, Spec]:
    """Return the volumes that the mirror's container mounts."""
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    mounts = mirror_container(pod)["volumeMounts"]
    by_path = {PurePosixPath(mount["mountPath"]): volumes[mount["name"]] for mount in mounts}
    assert len(by_path) == len(mounts), "two mounts have the same path"
    return by_path


@pytest.mark.parametrize("name", VALUE_SETS)
def test_each_path_is_the_same_as_on_the_node_so_that_findings_name_the_right_files(render, name):
    pod = mirror_pod(render(VALUE_SETS[name]))

    volumes = volumes_by_mount_path(pod)
    for variable in PATH_VARIABLES:
        path = PurePosixPath(environment(mirror_container(pod))[variable])
        innermost_mount = next(directory for directory in (path, *path.parents) if directory in volumes)
        assert volumes[innermost_mount]["hostPath"]["path"] == str(innermost_mount)


@pytest.mark.parametrize("name", VALUE_SETS)
def test_no_volume_is_writable_but_one_in_memory(render, name):
    pod = mirror_pod(render(VALUE_SETS[name]))

    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    writable = [volumes[mount["name"]] for mount in mirror_container(pod)["volumeMounts"] if not mount.get("readOnly")]
    assert writable in ([], [{"name": "exchange", "emptyDir": {"medium": "Memory"}}])


def test_without_hosts_write_the_directory_for_hosts_toml_is_not_created(render):
    pod = mirror_pod(render({"containerd.hosts.write": False}))

    assert "certs" not in names_of(pod["volumes"])
