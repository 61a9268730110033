"""After `helm uninstall`, the chart's hooks restore the hosts.toml files of all nodes.

A DaemonSet does the work in an init container, so a node is done when its pod is ready. Helm does not wait for a
DaemonSet, so a Job does that.
"""

import pytest

from tests.chart.manifests import Objects, find_object, find_pod_spec


def uninstall_hooks(objects: Objects) -> Objects:
    return [each for each in objects if each["metadata"]["name"].startswith("rykte-uninstall")]


def test_helm_creates_the_account_and_its_role_first_then_the_daemon_set_then_the_job(render):
    hooks = uninstall_hooks(render())

    annotations_by_kind = {hook["kind"]: hook["metadata"]["annotations"] for hook in hooks}
    weights = {kind: annotations["helm.sh/hook-weight"] for kind, annotations in annotations_by_kind.items()}
    assert weights == {"ServiceAccount": "-1", "Role": "-1", "RoleBinding": "-1", "DaemonSet": "0", "Job": "1"}
    assert len(hooks) == len(weights)
    assert {annotations["helm.sh/hook"] for annotations in annotations_by_kind.values()} == {"post-delete"}


def test_the_hooks_may_only_read_the_daemon_sets_and_pods_and_delete_the_pod_of_helm_test(render):
    role = find_object(render(), "Role", "rykte-uninstall")

    daemon_sets = ["rykte", "rykte-uninstall"]
    assert role["rules"] == [
        {"apiGroups": ["apps"], "resources": ["daemonsets"], "resourceNames": daemon_sets, "verbs": ["get"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]},
        {"apiGroups": [""], "resources": ["pods"], "resourceNames": ["rykte-test"], "verbs": ["delete"]},
    ]


def test_the_daemon_set_does_not_select_the_mirror_pods(render):
    selector = find_object(render(), "DaemonSet", "rykte-uninstall")["spec"]["selector"]

    assert selector["matchLabels"]["app.kubernetes.io/component"] == "uninstall"


def test_a_pod_restores_the_files_in_its_init_container_and_then_only_sleeps(render):
    pod = find_pod_spec(render(), "DaemonSet", "rykte-uninstall")

    restorer = pod["initContainers"][0]
    assert restorer["command"] == ["rykte", "uninstall", "restore"]
    assert restorer["args"] == ["--mirrors=rykte", "--certs-dir=/etc/containerd/certs.d"]
    assert restorer["imagePullPolicy"] == "IfNotPresent"
    assert pod["automountServiceAccountToken"] is True
    assert pod["containers"][0]["command"] == ["catatonit", "-P"]  # -P: pause


def test_the_pods_run_on_the_same_nodes_and_with_the_same_settings_as_the_mirrors(render):
    values = {
        "imagePullSecrets": [{"name": "s"}],
        "nodeSelector": {"a": "b"},
        "podSecurityContext.seLinuxOptions": {"type": "spc_t"},
    }

    pod = find_pod_spec(render(values), "DaemonSet", "rykte-uninstall")

    assert pod["tolerations"] == [{"operator": "Exists"}]
    assert pod["nodeSelector"] == {"kubernetes.io/os": "linux", "a": "b"}
    assert pod["imagePullSecrets"] == [{"name": "s"}]
    assert pod["securityContext"]["seLinuxOptions"] == {"type": "spc_t"}


def test_the_job_waits_for_the_daemon_set(render):
    pod = find_pod_spec(render({"uninstall.timeout": "90s"}), "Job", "rykte-uninstall")

    assert pod["containers"][0]["args"] == [
        "--mirrors=rykte",
        "--daemonset=rykte-uninstall",
        "--timeout=90s",
        "--test-pod=rykte-test",
    ]
    assert pod["automountServiceAccountToken"] is True


def test_a_failed_job_is_not_repeated_and_keeps_its_log(render):
    job = find_object(render({"uninstall.timeout": "90s"}), "Job", "rykte-uninstall")

    assert job["metadata"]["annotations"]["helm.sh/hook-delete-policy"] == "before-hook-creation,hook-succeeded"
    assert job["spec"]["backoffLimit"] == 0
    # At the deadline, Kubernetes would delete the pod with its log. So the command gets 20 s to give up before that.
    assert job["spec"]["activeDeadlineSeconds"] == 90 + 20


@pytest.mark.parametrize("switch", ["containerd.hosts.write", "uninstall.enabled"])
def test_there_are_no_hooks_if_either_switch_is_off(render, switch):
    assert uninstall_hooks(render({switch: False})) == []
