"""The hooks that restore the hosts.toml files of all nodes after the release has been removed."""

from typing import Any

import pytest

from tests.chart.conftest import Objects, Render, only


def hooks(render: Render, values: dict[str, Any] | None = None) -> Objects:
    """Return the objects of the uninstall."""
    return [each for each in render(values) if each["metadata"]["name"].startswith("rykte-uninstall")]


def test_order(render):
    """The account and its role are created first, then the DaemonSet, then the Job that waits for it."""
    objects = hooks(render)
    assert len(objects) == 5
    annotations = {each["kind"]: each["metadata"]["annotations"] for each in objects}
    assert {each["helm.sh/hook"] for each in annotations.values()} == {"post-delete"}
    weights = {kind: each["helm.sh/hook-weight"] for kind, each in annotations.items()}
    assert weights == {"ServiceAccount": "-1", "Role": "-1", "RoleBinding": "-1", "DaemonSet": "0", "Job": "1"}


def test_rights(render):
    """The uninstall may only read the release's DaemonSets and the pods, and delete the pod of `helm test`."""
    names = ["rykte", "rykte-uninstall"]
    assert only(hooks(render), "Role", "-uninstall")["rules"] == [
        {"apiGroups": ["apps"], "resources": ["daemonsets"], "resourceNames": names, "verbs": ["get"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]},
        {"apiGroups": [""], "resources": ["pods"], "resourceNames": ["rykte-test"], "verbs": ["delete"]},
    ]


def test_nodes(render):
    """A pod runs on each node. It becomes ready after its init container has restored the hosts.toml files."""
    values = {
        "imagePullSecrets": [{"name": "s"}],
        "nodeSelector": {"a": "b"},
        "podSecurityContext.seLinuxOptions": {"type": "spc_t"},
    }
    daemon_set = only(hooks(render, values), "DaemonSet", "-uninstall")["spec"]
    # the selector must not match the pods of the mirrors
    assert daemon_set["selector"]["matchLabels"]["app.kubernetes.io/component"] == "uninstall"
    pod = daemon_set["template"]["spec"]
    assert pod["initContainers"][0]["command"] == ["rykte", "uninstall", "restore"]
    assert pod["initContainers"][0]["args"] == ["--mirrors=rykte", "--certs-dir=/etc/containerd/certs.d"]
    assert pod["initContainers"][0]["imagePullPolicy"] == "IfNotPresent"
    assert pod["containers"][0]["command"] == ["catatonit", "-P"]
    assert pod["tolerations"] == [{"operator": "Exists"}]
    assert pod["nodeSelector"] == {"kubernetes.io/os": "linux", "a": "b"}
    assert pod["imagePullSecrets"] == [{"name": "s"}]
    assert pod["securityContext"]["seLinuxOptions"] == {"type": "spc_t"}
    assert pod["automountServiceAccountToken"] is True


def test_job(render):
    """The Job waits for the DaemonSet, ends before its deadline, and is kept if it fails."""
    job = only(hooks(render, {"uninstall.timeout": "90s"}), "Job", "-uninstall")
    assert job["metadata"]["annotations"]["helm.sh/hook-delete-policy"] == "before-hook-creation,hook-succeeded"
    assert (job["spec"]["backoffLimit"], job["spec"]["activeDeadlineSeconds"]) == (0, 110)
    pod = job["spec"]["template"]["spec"]
    assert pod["containers"][0]["args"] == [
        "--mirrors=rykte",
        "--daemonset=rykte-uninstall",
        "--timeout=90s",
        "--test-pod=rykte-test",
    ]
    assert pod["automountServiceAccountToken"] is True


@pytest.mark.parametrize("value", ["containerd.hosts.write", "uninstall.enabled"])
def test_no_uninstall(render, value):
    """There are no hooks if the chart does not write hosts.toml files, or if `uninstall.enabled` is false."""
    assert hooks(render, {value: False}) == []
