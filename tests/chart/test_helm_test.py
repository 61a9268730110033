"""The pod of `helm test` runs `rykte doctor` on all nodes, and then pulls Rykte's own image from the mirrors.

Every node has that image. But the values can forbid the mirrors to serve it, and then the pod must skip the pull.
"""

import subprocess
import sys

import pytest

from tests.chart.manifests import (
    Objects,
    find_object,
    objects_of_kind,
)


def commands_of_the_pod(objects: Objects) -> list[str]:
    # `helm test --logs` needs all commands in one container of one pod.
    (pod,) = objects_of_kind(objects, "Pod")
    (container,) = pod["spec"]["containers"]
    return container["args"]


def subcommands_of_the_pod(objects: Objects) -> list[str]:
    """Return the word after `rykte` of each command. The pull is `explain`."""
    return [command.split()[1] for command in commands_of_the_pod(objects)]


def test_the_pod_runs_the_doctor_and_pulls_the_mirrors_image(render):
    objects = render({"image.repository": "team/rykte", "image.tag": "v1"})

    key_option = "--key-file=/etc/rykte/cluster-key/keys"
    assert commands_of_the_pod(objects) == [
        f"rykte doctor --nodes=rykte-peers:7950 --daemonset=rykte --timeout=60 {key_option}",
        f"rykte explain team/rykte:v1 --measure --no-layers --mirror=http://rykte-peers:7950 {key_option}",
    ]


def test_the_pod_has_the_labels_that_the_network_policy_allows_and_can_read_the_key(render):
    pod = find_object(render(), "Pod", "rykte-test")

    labels = pod["metadata"]["labels"]
    assert labels["app.kubernetes.io/name"] == "rykte"
    assert labels["app.kubernetes.io/instance"] == "rykte"
    assert labels["app.kubernetes.io/component"] == "test"
    assert pod["spec"]["securityContext"]["supplementalGroups"] == [0]
    assert [volume["secret"]["secretName"] for volume in pod["spec"]["volumes"]] == ["rykte-gossip"]


def test_the_pod_may_only_read_the_daemon_set_and_list_pods(render):
    objects = render()

    pod = find_object(objects, "Pod", "rykte-test")["spec"]
    assert pod["automountServiceAccountToken"] is True
    assert pod["serviceAccountName"] == find_object(objects, "RoleBinding", "rykte-test")["subjects"][0]["name"]
    assert find_object(objects, "Role", "rykte-test")["rules"] == [
        {"apiGroups": ["apps"], "resources": ["daemonsets"], "resourceNames": ["rykte"], "verbs": ["get"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]},
    ]


@pytest.mark.parametrize(
    ("commands", "exit_code", "output"),
    [
        pytest.param(["true", "echo b"], 0, "b", id="all pass"),
        pytest.param(["false", "echo b"], 1, "", id="the first fails"),
    ],
)
def test_the_pod_runs_its_commands_until_one_fails_and_loads_no_injected_agent(
    render, tmp_path, commands, exit_code, output
):
    # Webhooks such as OpenTelemetry's inject their agent through PYTHONPATH.
    (tmp_path / "sitecustomize.py").write_text("print('the agent was loaded')")
    injected_variables = {"PYTHONPATH": str(tmp_path)}
    _python, *script = find_object(render(), "Pod", "rykte-test")["spec"]["containers"][0]["command"]

    result = subprocess.run(
        [sys.executable, *script, *commands], env=injected_variables, capture_output=True, text=True, check=False
    )

    assert result.returncode == exit_code
    assert result.stdout.strip() == output


WITH_PULL = ["doctor", "explain"]
WITHOUT_PULL = ["doctor"]


@pytest.mark.parametrize(
    ("repository", "strict_registries", "expected"),
    [
        pytest.param("reg.test:5000/team/rykte", ["other.test", "reg.test/team"], WITHOUT_PULL, id="strict prefix"),
        pytest.param("reg.test/team/rykte", ["https://reg.test/v2/team"], WITHOUT_PULL, id="URL of the API"),
        pytest.param("team/rykte", ["docker.io/tea"], WITH_PULL, id="half a segment is no prefix"),
        pytest.param("team/rykte", ["docker.io/team/rykte"], WITHOUT_PULL, id="short name on Docker Hub"),
        pytest.param(
            "registry-1.docker.io/team/rykte",
            ["https://index.docker.io/v1/"],
            WITHOUT_PULL,
            id="other names of Docker Hub",
        ),
    ],
)
def test_an_image_of_a_strict_registry_is_not_pulled(render, repository, strict_registries, expected):
    objects = render({"image.repository": repository, "strictRegistries": strict_registries})

    assert subcommands_of_the_pod(objects) == expected


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        pytest.param({"mirroredRegistries": ["docker.io"]}, WITHOUT_PULL, id="registry not mirrored"),
        pytest.param({"mirroredRegistries": ["docker.io", "https://reg.test:5000"]}, WITH_PULL, id="registry mirrored"),
        pytest.param({"mirroredRegistries": ["docker.io", "_default"]}, WITH_PULL, id="all registries mirrored"),
        pytest.param({"registryFilters": ["^reg.test:5000/team/rykte$"]}, WITHOUT_PULL, id="a filter matches"),
        pytest.param({"registryFilters": ["^docker.io/", ":latest$"]}, WITH_PULL, id="no filter matches"),
        pytest.param({"resolveTags": False}, WITHOUT_PULL, id="tags not resolved"),
        pytest.param({"resolveTags": False, "image.digest": f"sha256:{'0' * 64}"}, WITH_PULL, id="tag not needed"),
        pytest.param({"image.repository": "localhost:5001/rykte"}, WITHOUT_PULL, id="registry on localhost"),
    ],
)
def test_an_image_that_the_values_exclude_from_the_mirrors_is_not_pulled(render, values, expected):
    objects = render({"image.repository": "reg.test:5000/team/rykte", "image.tag": "v1", **values})

    assert subcommands_of_the_pod(objects) == expected
