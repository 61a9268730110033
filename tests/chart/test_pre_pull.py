"""The value `prePull` keeps images on nodes before any workload needs them.

Each of its *entries* lists images, and becomes a DaemonSet, or a Deployment if the entry has a number of `copies`. The
pods have a sleeping container for each image, so the kubelet pulls the image and never deletes it. An image need not
have a `sleep`, so an init container copies one from Rykte's image. It also waits until the node's mirror is ready.
"""

import re

import pytest

from app import __version__
from app.plugin.pre_pull.daemon_set import build_daemon_set
from lab.kubernetes.helm import refusal
from tests.chart.manifests import (
    Objects,
    Spec,
    find_object,
    find_pod_spec,
)
from tests.chart.matrix import NO_INJECTION, PRE_PULL, REQUIRED, SUPPORTED_NODES

VALID_ENTRY = {"images": ["redis:8"]}


def pre_pull_specs(objects: Objects) -> dict[str, Spec]:
    """Return the spec of each entry's DaemonSet or Deployment, by its name."""
    return {
        each["metadata"]["name"]: each["spec"]
        for each in objects
        if each["metadata"]["labels"]["app.kubernetes.io/component"] == "pre-pull"
    }


def test_without_entries_there_are_no_pods_and_no_service_for_them(render):
    objects = render()

    assert pre_pull_specs(objects) == {}
    assert "rykte-local" not in {each["metadata"]["name"] for each in objects}


def test_an_entry_runs_on_all_nodes_that_match_it_and_have_a_mirror(render):
    preferences = {"preferredDuringSchedulingIgnoredDuringExecution": []}
    mirrors_affinity = {"nodeAffinity": preferences, "podAffinity": {}}

    objects = render({"prePull": PRE_PULL, "affinity": mirrors_affinity})

    daemon_set = find_object(objects, "DaemonSet", "rykte-pull-vllm-openai")["spec"]
    pod = daemon_set["template"]["spec"]
    assert pod["nodeSelector"] == {"kubernetes.io/os": "linux", "pool": "gpu"}
    assert pod["affinity"] == {"nodeAffinity": {**preferences, REQUIRED: {"nodeSelectorTerms": [SUPPORTED_NODES]}}}
    assert pod["tolerations"] == PRE_PULL[0]["tolerations"]
    assert daemon_set["updateStrategy"]["rollingUpdate"]["maxUnavailable"] == "100%"


def test_an_entry_has_its_own_pull_secrets_and_those_of_ryktes_image_once_each(render):
    # The entry has the secret `hub`.
    objects = render({"prePull": PRE_PULL, "imagePullSecrets": [{"name": "own"}, {"name": "hub"}]})

    pod = find_pod_spec(objects, "DaemonSet", "rykte-pull-vllm-openai")
    assert pod["imagePullSecrets"] == [{"name": "hub"}, {"name": "own"}]


def test_copies_are_on_different_nodes_and_in_different_zones_if_possible(render):
    deployment = find_object(render({"prePull": PRE_PULL}), "Deployment", "rykte-pull-vault")["spec"]

    assert deployment["replicas"] == 3
    assert deployment["strategy"]["rollingUpdate"] == {"maxUnavailable": "100%", "maxSurge": 0}

    pod = deployment["template"]["spec"]
    one_per_node = {"topologyKey": "kubernetes.io/hostname", "labelSelector": deployment["selector"]}
    assert pod["affinity"]["podAntiAffinity"][REQUIRED] == [one_per_node]
    (spread,) = pod["topologySpreadConstraints"]
    assert spread["topologyKey"] == "topology.kubernetes.io/zone"
    assert spread["whenUnsatisfiable"] == "ScheduleAnyway"
    assert pod["nodeSelector"] == {"kubernetes.io/os": "linux"}
    assert "tolerations" not in pod


def test_each_image_gets_a_container_that_runs_only_the_sleep_program_of_ryktes_image(render):
    specs = pre_pull_specs(render({"prePull": PRE_PULL}))

    pod_uid_variable = {"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}
    for entry, spec in zip(PRE_PULL, specs.values(), strict=True):
        pod = spec["template"]["spec"]
        (init_container,) = pod["initContainers"]
        assert init_container["image"] == f"registry.example/rykte:{__version__}"
        assert pod_uid_variable in init_container["env"]

        assert [container["image"] for container in pod["containers"]] == entry["images"]
        for container in pod["containers"]:
            assert container["command"] == ["/dev/rykte/sleep-$(POD_UID)", "-P"]
            assert pod_uid_variable in container["env"]


def test_the_pods_have_no_token_and_may_be_evicted(render):
    specs = pre_pull_specs(render({"prePull": PRE_PULL}))

    assert len(specs) == len(PRE_PULL)
    for spec in specs.values():
        assert spec["template"]["spec"]["automountServiceAccountToken"] is False
        assert spec["template"]["metadata"]["annotations"] == {
            "cluster-autoscaler.kubernetes.io/safe-to-evict": "true",
            **NO_INJECTION,
        }


def safety_settings(pod_template: Spec) -> Spec:
    """Return a pod without its names, nodes and resources, and without the arguments for the wait for a mirror."""
    pod = pod_template["spec"]
    (container,) = pod["containers"]
    (init_container,) = pod["initContainers"]
    init_command = [*init_container["command"], *init_container.get("args", ())]
    left_out = {"name", "resources", "nodeSelector", "affinity", "tolerations", "containers", "initContainers"}
    return {
        "annotations": pod_template["metadata"]["annotations"],
        "pod": {key: value for key, value in pod.items() if key not in left_out},
        "container": {key: value for key, value in container.items() if key not in left_out},
        "start of the init command": init_command[:3],
        "init security context": init_container["securityContext"],
        "init mounts": init_container["volumeMounts"],
    }


def test_kubectl_rykte_pre_pull_creates_pods_with_the_same_safety_settings(render):
    (from_chart,) = pre_pull_specs(render({"prePull": [VALID_ENTRY]})).values()

    from_command = build_daemon_set(
        subject="a", workload_spec={}, images=VALID_ENTRY["images"], nodes=(), sleeper_image="rykte", overrides={}
    )["spec"]

    assert safety_settings(from_command["template"]) == safety_settings(from_chart["template"])


WITH_RESTRICTED_METRICS_PORT = {
    "prePull": [VALID_ENTRY],
    "ports.metrics": 9000,
    "networkPolicy.metricsFrom": [{"podSelector": {}}],
}


def test_the_pods_wait_for_a_service_that_leads_only_to_the_ready_mirror_of_their_node(render):
    objects = render(WITH_RESTRICTED_METRICS_PORT)

    (init_container,) = find_pod_spec(objects, "DaemonSet", "rykte-pull-redis")["initContainers"]
    assert init_container["args"][1:] == ["--host=rykte-local", "--port=9000"]
    service = find_object(objects, "Service", "rykte-local")["spec"]
    assert service["internalTrafficPolicy"] == "Local"
    assert service["ports"][0]["port"] == 9000
    assert "publishNotReadyAddresses" not in service


def test_the_network_policy_lets_the_pods_reach_that_service(render):
    objects = render(WITH_RESTRICTED_METRICS_PORT)

    pod_labels = find_object(objects, "DaemonSet", "rykte-pull-redis")["spec"]["template"]["metadata"]["labels"]
    _peers_rule, _clients_rule, metrics_rule = find_object(objects, "NetworkPolicy")["spec"]["ingress"]
    _source_from_the_values, added_source = metrics_rule["from"]
    assert added_source["podSelector"]["matchLabels"].items() <= pod_labels.items()


def test_each_entry_gets_a_valid_name_without_the_tag_and_a_selector_of_its_own(render):
    name_by_image = {
        "a.example:5000/team/app:1": "rykte-pull-app",
        "app:2": "rykte-pull-app--2",  # the name is taken
        "app-2": "rykte-pull-app-2",
        "team/my__app.v2": "rykte-pull-my-app-v2",
        f"{'a' * 39}-{'b' * 60}": f"rykte-pull-{'a' * 39}",  # a truncated name must not end with a dash
    }

    specs = pre_pull_specs(render({"prePull": [{"images": [image]} for image in name_by_image]}))

    assert specs.keys() == set(name_by_image.values())
    assert len({str(spec["selector"]) for spec in specs.values()}) == len(name_by_image)


@pytest.mark.helm
@pytest.mark.parametrize(
    "entry",
    [
        "redis:8",
        {},
        {"image": "redis:8"},
        {"images": "redis:8"},
        {"images": []},
        {"images": ["redis:8", "redis:8"]},
        *({"images": [image]} for image in ("", "Redis", "https://a.example/b", "redis:", "redis@sha256:...", "a b")),
        *({**VALID_ENTRY, "copies": copies} for copies in (0, 1.5, "3")),
        {**VALID_ENTRY, "nodeSelector": {"gpu": True}},
        {**VALID_ENTRY, "nodeSelector": {"pool=gpu": ""}},
        {**VALID_ENTRY, "tolerations": [{"operator": "exists"}]},
        {**VALID_ENTRY, "imagePullSecrets": ["hub"]},
    ],
    ids=str,
)
def test_the_schema_refuses_an_invalid_entry_and_names_its_index(entry):
    error = refusal({"prePull": [VALID_ENTRY, entry]})

    assert re.search(r"prePull[./]1\b", error)
