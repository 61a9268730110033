"""In an air gap, hooks bring the image of an upgrade or a rollback to all nodes, before any mirror stops.

A DaemonSet of *pullers* makes the nodes pull the image, and the *waiter* is a Job that waits for them. If the waiter
needs that image itself, the *probe* runs first: a Job whose name tells what is wrong if it can't start.
"""

from pathlib import Path
from typing import Any

import pytest

from app.commands.next_image import next_image
from tests.chart.manifests import Objects, Render, Spec, all_pods, find_object, find_pod_spec, objects_of_kind
from tests.chart.matrix import NO_INJECTION, REQUIRED, SUPPORTED_NODES
from tests.chart.with_cluster import render_upgrade

pytestmark = pytest.mark.helm

OLD_IMAGE = "registry.example/rykte:1"
NEXT_IMAGE = "registry.example/rykte:2"
AIR_GAP = {"containerd.hosts.upstream": False, "image.tag": "2"}
ROLLED_OUT = {"observedGeneration": 1, "desiredNumberScheduled": 3, "updatedNumberScheduled": 3, "numberReady": 3}


def hooks(objects: Objects) -> Objects:
    return [each for each in objects if each["metadata"]["labels"]["app.kubernetes.io/component"] == "next-image"]


def annotation(hook: Spec, name: str) -> str:
    return hook["metadata"]["annotations"][f"helm.sh/{name}"]


def hooks_of(event: str, objects: Objects) -> Objects:
    """Return the hooks that Helm runs for this event, in their order."""
    chosen = [hook for hook in hooks(objects) if event in annotation(hook, "hook").split(",")]
    return sorted(chosen, key=lambda hook: int(annotation(hook, "hook-weight")))


def jobs_of(event: str, objects: Objects) -> Objects:
    return objects_of_kind(hooks_of(event, objects), "Job")


def container_of(job: Spec) -> Spec:
    (container,) = job["spec"]["template"]["spec"]["containers"]
    return container


def installed_mirrors(render: Render, values: dict[str, Any], status: Spec) -> Spec:
    """Return the DaemonSet of a release with `OLD_IMAGE`, as the API server has it."""
    daemon_set = find_object(render(values | {"image.tag": "1"}), "DaemonSet")
    daemon_set["metadata"]["generation"] = 1
    return daemon_set | {"status": status}


# -- When the hooks run -------------------------------------------------------


@pytest.mark.parametrize(
    "values",
    [
        pytest.param({}, id="a registry"),
        pytest.param(AIR_GAP | {"mirroredRegistries": ["docker.io"]}, id="a registry for Rykte's image"),
    ],
)
def test_there_is_no_trace_of_the_hooks_if_a_node_can_get_the_image_without_its_mirror(render, values):
    assert "next-image" not in str(render(values))


@pytest.mark.parametrize("operation", ["upgrade", "rollback"])
def test_helm_creates_the_account_then_the_pullers_then_the_probe_then_the_waiter(render, operation):
    *account, pullers, probe, waiter = hooks_of(f"pre-{operation}", render(AIR_GAP))

    assert {hook["kind"] for hook in account} == {"ServiceAccount", "Role", "RoleBinding"}
    assert pullers["kind"] == "DaemonSet"
    assert probe["metadata"]["name"].startswith("rykte-is-the-image-imported")
    assert container_of(waiter)["command"] == [
        "rykte",
        "next-image",
        f"--before={operation}",
        f"--image={NEXT_IMAGE}",
        "--mirrors=rykte",
        "--daemonset=rykte-next-image",
        "--timeout=4m",
    ]


def test_the_uninstall_replaces_and_then_deletes_each_object_that_a_failed_hook_can_leave(tmp_path: Path):
    objects = render_upgrade(AIR_GAP, None, tmp_path)

    def identities(chosen: Objects) -> set[tuple[str, str]]:
        return {(hook["kind"], hook["metadata"]["name"]) for hook in chosen}

    assert identities(hooks_of("pre-delete", objects)) == identities(hooks(objects))
    for hook in hooks(objects):
        assert annotation(hook, "hook-delete-policy").startswith("before-hook-creation,hook-succeeded")


@pytest.mark.parametrize("switch", ["containerd.hosts.write", "uninstall.enabled"])
def test_an_uninstall_that_restores_no_files_needs_no_image(tmp_path: Path, switch):
    assert hooks_of("pre-delete", render_upgrade(AIR_GAP | {switch: False}, None, tmp_path)) == []


def test_tools_that_render_without_the_cluster_get_no_hook_before_the_deletion(render):
    assert hooks_of("pre-delete", render(AIR_GAP)) == []


# -- The waiter's image -------------------------------------------------------


def test_before_an_upgrade_the_waiter_has_the_running_image_so_that_it_can_report_a_mistyped_tag(render, tmp_path):
    objects = render_upgrade(AIR_GAP, installed_mirrors(render, AIR_GAP, ROLLED_OUT), tmp_path)

    (waiter,) = jobs_of("pre-upgrade", objects)
    assert container_of(waiter)["image"] == OLD_IMAGE
    assert f"--image={NEXT_IMAGE}" in container_of(waiter)["command"]
    # By the time of these events, the nodes may have lost the image that runs now.
    for event in ("pre-rollback", "pre-delete"):
        assert [container_of(job)["image"] for job in jobs_of(event, objects)] == [NEXT_IMAGE, NEXT_IMAGE]


@pytest.mark.parametrize(
    ("installed_values", "status"),
    [
        pytest.param({}, ROLLED_OUT, id="a release without the hooks"),
        pytest.param(AIR_GAP, ROLLED_OUT | {"updatedNumberScheduled": 1}, id="a stuck rollout"),
        pytest.param(AIR_GAP, ROLLED_OUT | {"numberReady": 0}, id="no ready mirror"),
        pytest.param(AIR_GAP, ROLLED_OUT | {"observedGeneration": 0}, id="an outdated status"),
    ],
)
def test_the_jobs_have_the_next_image_if_the_installed_one_may_not_work(render, tmp_path, installed_values, status):
    objects = render_upgrade(AIR_GAP, installed_mirrors(render, installed_values, status), tmp_path)

    assert [container_of(job)["image"] for job in jobs_of("pre-upgrade", objects)] == [NEXT_IMAGE, NEXT_IMAGE]


def test_the_label_of_the_mirrors_says_which_options_their_command_has(render):
    """The chart of the next release calls this version's command. Other options need another number."""
    labels = find_object(render(AIR_GAP), "DaemonSet")["metadata"]["labels"]

    options = {option.opts[0] for option in next_image.params}
    assert (labels["rykte/next-image"], options) == (
        "1",
        {"--before", "--image", "--mirrors", "--daemonset", "--timeout"},
    )


# -- The pods -----------------------------------------------------------------


def test_the_pullers_go_to_all_nodes_of_the_mirrors_and_have_no_token(render):
    values = AIR_GAP | {"nodeSelector": {"a": "b"}, "imagePullSecrets": [{"name": "s"}]}

    pod = find_pod_spec(render(values), "DaemonSet", "rykte-next-image")

    assert [container["image"] for container in pod["containers"]] == [NEXT_IMAGE]
    assert pod["tolerations"] == [{"operator": "Exists"}]
    assert pod["nodeSelector"] == {"kubernetes.io/os": "linux", "a": "b"}
    assert pod["imagePullSecrets"] == [{"name": "s"}]
    assert pod["automountServiceAccountToken"] is False


def test_a_jobs_pod_avoids_nodes_that_are_down_and_prefers_the_control_plane(render):
    preferences = "preferredDuringSchedulingIgnoredDuringExecution"
    users_preference = {"weight": 1, "preference": {"matchExpressions": [{"key": "a", "operator": "Exists"}]}}

    objects = render(AIR_GAP | {"affinity.nodeAffinity": {preferences: [users_preference]}})

    for pod in all_pods(objects_of_kind(hooks(objects), "Job")):
        # The taints have no value. Without these tolerations, Kubernetes would add some that match.
        assert [each for each in pod["spec"]["tolerations"] if each["effect"] != "NoSchedule"] == [
            {"key": "node.kubernetes.io/not-ready", "value": "never", "effect": "NoExecute"},
            {"key": "node.kubernetes.io/unreachable", "value": "never", "effect": "NoExecute"},
        ]
        users, ours = pod["spec"]["affinity"]["nodeAffinity"][preferences]
        assert users == users_preference
        assert ours["preference"]["matchExpressions"][0]["key"] == "node-role.kubernetes.io/control-plane"


def test_all_pods_keep_the_rules_of_the_charts_other_pods_and_vanish_from_a_dead_node(render):
    pods = all_pods(hooks(render(AIR_GAP)))

    assert len(pods) == 4  # the pullers, the probe, and two waiters
    for pod in pods:
        assert pod["metadata"]["annotations"] == NO_INJECTION
        assert pod["spec"]["affinity"]["nodeAffinity"][REQUIRED] == {"nodeSelectorTerms": [SUPPORTED_NODES]}
        assert pod["spec"]["containers"][0]["resources"].keys() == {"requests", "limits"}
        assert pod["spec"]["containers"][0]["securityContext"]["runAsNonRoot"] is True
        assert pod["spec"]["terminationGracePeriodSeconds"] == 0


def test_the_waiter_may_only_read_the_pullers_daemon_set_and_the_pods(render):
    assert find_object(render(AIR_GAP), "Role", "rykte-next-image")["rules"] == [
        {"apiGroups": ["apps"], "resources": ["daemonsets"], "resourceNames": ["rykte-next-image"], "verbs": ["get"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]},
    ]


@pytest.mark.parametrize(
    ("values", "timeout_s"),
    [
        pytest.param({"upgrade.timeout": "90s"}, 90, id="given"),
        pytest.param({"upgrade": None}, 240, id="--reuse-values of an older release"),
    ],
)
def test_a_failed_job_is_not_repeated_and_shows_and_keeps_its_log(render, values, timeout_s):
    _probe, waiter = jobs_of("pre-upgrade", render(AIR_GAP | values))

    assert annotation(waiter, "hook-output-log-policy") == "hook-failed"
    assert annotation(waiter, "hook-delete-policy") == "before-hook-creation,hook-succeeded"
    assert waiter["spec"]["backoffLimit"] == 0
    assert waiter["spec"]["activeDeadlineSeconds"] == timeout_s + 30  # the command must give up first


def test_the_names_of_the_jobs_fit_into_a_label(tmp_path: Path):
    objects = render_upgrade(AIR_GAP | {"fullnameOverride": "a" * 52}, None, tmp_path)

    assert [len(job["metadata"]["name"]) for job in jobs_of("pre-upgrade", objects)] == [63, 63]
