"""A week's work and then an outage, with default values: the doctor says beforehand which workloads won't start.

Fifteen ordinary workloads run twice, each time with images of their own: on the node `old`, whose kubelet keeps no
records of its pulls, as before Kubernetes 1.35, and on the node `new`, whose kubelet does. In an outage, each of them
then gets a further pod on the node `empty`. Only those with `imagePullPolicy: Always` start on their own node again.
"""

import json
import re
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, NamedTuple

import pytest

from lab import built_image
from lab.docs.blocks import shell_blocks
from lab.images import TestImage, build_image, tar_layer
from lab.kubernetes.api import APPS, has_ready_condition
from lab.kubernetes.cluster import DEFAULT_NAMESPACE, Cluster
from lab.kubernetes.disk import KUBEADM
from lab.kubernetes.images import pause_image
from lab.kubernetes.node import Node
from lab.kubernetes.release import Release
from lab.nodes import leftovers
from lab.waiting import wait_until, wait_until_equal
from tests.e2e.certs_dirs import wait_for_hosts_toml
from tests.e2e.tenants_registry import REGISTRY, TenantsRegistry, install_credential_provider, running_registry
from tests.e2e.workloads import list_pods, pull, running_digest

pytestmark = pytest.mark.timeout(1500)  # includes the cluster, the image and the install

HOLDERS = ("old", "new")
EMPTY = "empty"
#: Each node pulls this before the install, since a node's first pull from a registry costs an attempt in an outage.
WARM_UP_REPOSITORY = "public/first"


class Kind(NamedTuple):
    """A kind of workload. Its images are below `folder`: `public` needs no login, and `cloud` a node's token."""

    folder: str
    secret: str = ""
    policy: str = "IfNotPresent"


KINDS = {
    "public": Kind("public"),
    "public-digest": Kind("public"),
    "public-before": Kind("public"),
    "public-rotated": Kind("public", "rotating"),
    "secret": Kind("team", "steady"),
    "secret-digest": Kind("team", "steady"),
    "secret-derived": Kind("team", "steady"),
    "secret-email": Kind("team", "email"),
    "secret-always": Kind("team", "steady", "Always"),
    "secret-before": Kind("team", "steady"),
    "second-team": Kind("team", "second"),
    "node-token": Kind("cloud"),
    "rotated-restarted": Kind("team", "rotating"),
    "rotated": Kind("team", "rotating"),
    "rotated-always": Kind("team", "rotating", "Always"),
}
#: The workloads that nobody can vouch for in the outage, each with the doctor's finding.
EXPECTED_FAULTS = {
    "old-secret-before": "secret-without-grant",
    "old-second-team": "secret-without-grant",
    "old-node-token": "pool-without-grant",
    "old-rotated-restarted": "secret-without-grant",
    "old-rotated": "secret-without-grant",
    "old-rotated-always": "secret-without-grant",
    "new-rotated": "secret-without-grant",
    "new-rotated-always": "secret-without-grant",
}

_numbers = count()


class Workload(NamedTuple):
    holder: str
    kind_name: str

    @property
    def name(self) -> str:
        return f"{self.holder}-{self.kind_name}"

    @property
    def kind(self) -> Kind:
        return KINDS[self.kind_name]

    @property
    def repository(self) -> str:
        return f"{self.kind.folder}/{self.name}"


WORKLOADS = {each.name: each for each in (Workload(holder, kind) for holder in HOLDERS for kind in KINDS)}


def build_images() -> dict[str, TestImage]:
    """Return the image of each repository. Only a derived image and its base share a layer."""
    repositories = [WARM_UP_REPOSITORY, *(workload.repository for workload in WORKLOADS.values())]
    images = {repository: pause_image(repository.encode()) for repository in repositories}
    for holder in HOLDERS:
        base = images[f"public/{holder}-base"] = pause_image(f"the base on {holder}".encode())
        layers = [base.layers[0].content, tar_layer({"app": holder.encode()})]
        config = json.loads(base.config.content)["config"]
        images[Workload(holder, "secret-derived").repository] = build_image(layers, config=config)
    return images


@dataclass(eq=False)
class Week:
    """The operator's view of the cluster, and the registry."""

    cluster: Cluster
    rykte: Release
    images: dict[str, TestImage] = field(default_factory=build_images)
    #: The passwords that the registry accepts, by user. Each pull secret has a user of its own name.
    passwords: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.registry = TenantsRegistry(self.images, self._may_read)

    def _may_read(self, login: str, repository: str) -> bool:
        user, _, password = login.partition(":")
        if repository.startswith("cloud/"):
            return user == "cloud"
        return repository.startswith("public/") or self.passwords.get(user) == password

    @contextmanager
    def outage(self) -> Iterator[None]:
        self.registry.is_down = True
        try:
            yield
        finally:
            self.registry.is_down = False

    def rotate(self, secret: str, *, is_valid: bool = True) -> None:
        """Create a pull secret, or give it a new password in place, as External Secrets does."""
        password = f"password-{next(_numbers)}"
        if is_valid:
            self.passwords[secret] = password

        login = {"username": secret, "password": password} | ({"email": "a@example.test"} if secret == "email" else {})
        document = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": secret},
            "type": "kubernetes.io/dockerconfigjson",
            "stringData": {".dockerconfigjson": json.dumps({"auths": {REGISTRY: login}})},
        }
        self.cluster.kubectl("apply", "--filename=-", stdin=json.dumps(document))

    # --- Workloads and pods

    def image_of(self, workload: Workload) -> str:
        if workload.kind_name.endswith("-digest"):
            return f"{REGISTRY}/{workload.repository}@{self.images[workload.repository].digest}"
        return f"{REGISTRY}/{workload.repository}:1"

    def pod_spec(self, workload: Workload, node: str, secret: str = "") -> dict[str, Any]:
        """`secret` replaces the workload's own."""
        secret = secret or workload.kind.secret
        return {
            "containers": [{"name": "main", "image": self.image_of(workload), "imagePullPolicy": workload.kind.policy}],
            "imagePullSecrets": [{"name": secret}] if secret else [],
            "nodeSelector": {"kubernetes.io/hostname": node},
            "terminationGracePeriodSeconds": 0,
            # A network and a volume for each pod would only take time.
            "hostNetwork": True,
            "automountServiceAccountToken": False,
        }

    def deploy(self, workloads: Collection[Workload]) -> None:
        """Create Deployments on their holders, and wait until their pods run."""
        for workload in workloads:
            labels = {"deployed": workload.name}
            template = {"metadata": {"labels": labels}, "spec": self.pod_spec(workload, workload.holder)}
            spec = {"selector": {"matchLabels": labels}, "template": template}
            document = {"metadata": {"name": workload.name}, "spec": spec}
            self.cluster.api.post(f"{APPS}/namespaces/default/deployments", document)
        self._wait_until_running("deployed", workloads)

    def restart(self, workload: Workload) -> None:
        self.cluster.kubectl("delete", "pods", f"--selector=deployed={workload.name}")
        self._wait_until_running("deployed", [workload])

    def run_once_with(self, secret: str, workloads: Collection[Workload]) -> None:
        """Run the workloads' images on their holders, in pods with another secret."""
        for workload in workloads:
            self._create_pod(workload, self.pod_spec(workload, workload.holder, secret))
        self._wait_until_running("further", workloads)
        self._delete_further_pods()

    def start_further_pods(self) -> set[str]:
        """Give each workload a pod that must pull, and delete these again. Return those that have not started."""
        for workload in WORKLOADS.values():
            node = workload.holder if workload.kind.policy == "Always" else EMPTY
            self._create_pod(workload, self.pod_spec(workload, node))

        # Some pods that may have an image get it only at their second attempt. The third leaves no doubt.
        def find_undecided() -> set[str]:
            failures = self._count_failed_pulls()
            return {name for name in WORKLOADS.keys() - self._running("further").keys() if failures.get(name, 0) < 3}

        wait_until_equal("the pods that neither run nor keep failing", find_undecided, set(), timeout_s=300)
        running = self._running("further")
        self._delete_further_pods()

        for name, pod in running.items():
            assert running_digest(pod["status"]) == str(self.images[WORKLOADS[name].repository].digest), name
        return WORKLOADS.keys() - running.keys()

    def _create_pod(self, workload: Workload, spec: dict[str, Any]) -> None:
        metadata = {"name": f"further-{next(_numbers)}", "labels": {"further": workload.name}}
        self.cluster.api.post(f"{DEFAULT_NAMESPACE}/pods", {"metadata": metadata, "spec": spec})

    def _delete_further_pods(self) -> None:
        self.cluster.api.delete(f"{DEFAULT_NAMESPACE}/pods?labelSelector=further")
        wait_until_equal("the further pods", partial(list_pods, self.cluster, "further"), [], timeout_s=60)

    def _running(self, label: str) -> dict[str, Any]:
        """Return the ready pods with this label, by their workload."""
        pods = list_pods(self.cluster, label)
        return {pod["metadata"]["labels"][label]: pod for pod in pods if has_ready_condition(pod)}

    def _wait_until_running(self, label: str, workloads: Collection[Workload]) -> None:
        names = {workload.name for workload in workloads}
        wait_until_equal("the pods that don't run", lambda: names - self._running(label).keys(), set(), timeout_s=240)

    def _count_failed_pulls(self) -> dict[str, int]:
        """Return the number for each further pod, by its workload."""
        pods = list_pods(self.cluster, "further")
        workloads_by_pod = {pod["metadata"]["name"]: pod["metadata"]["labels"]["further"] for pod in pods}

        counts: dict[str, int] = {}
        for event in self.cluster.api.items(f"{DEFAULT_NAMESPACE}/events?fieldSelector=reason=Failed"):
            name = workloads_by_pod.get(event["involvedObject"]["name"])
            if name and event["message"].startswith("Failed to pull"):
                counts[name] = counts.get(name, 0) + event["count"]
        return counts

    def empty_the_node(self) -> None:
        """Remove the workloads' images from the node `EMPTY`, under all their names."""
        node = self.cluster.nodes[EMPTY]
        digests = {str(self.images[workload.repository].digest) for workload in WORKLOADS.values()}
        rows = [line.split() for line in node.ctr("images", "list").splitlines()[1:]]
        if names := [name for name, _media_type, digest, *_ in rows if digest in digests]:
            node.ctr("images", "remove", "--sync", *names)

    # --- The operator's commands

    def run_plugin(self, *arguments: str) -> tuple[int, str]:
        """Return the exit code and the standard output of `kubectl rykte`."""
        with self.cluster.start("kubectl", "rykte", *arguments) as process:
            try:
                output, _ = process.communicate(timeout=300)
            finally:
                process.kill()
        return process.returncode, output

    def ask_doctor(self) -> dict[str, str]:
        """Return the findings about each workload of which the doctor does not say that it would start."""
        report = json.loads(self.run_plugin("doctor", "--json")[1])["workloads"]
        faults = {}
        for name in WORKLOADS:
            full_name = f"deployment/default/{name}"
            if full_name not in report["starting"]:
                its_findings = [
                    each for each in report["diagnosis"]["findings"] if each["what"].split()[0] == full_name
                ]
                faults[name] = " ".join(each["name"] for each in its_findings) or str(report["diagnosis"]["skipped"])
        return faults

    def would_start(self, name: str) -> bool | None:
        return json.loads(self.run_plugin("explain", f"deploy/{name}", "--json")[1])["would_start"]

    def pre_pull(self, name: str) -> int:
        """Return the exit code."""
        return self.run_plugin("pre-pull", f"deployment/{name}", self.image_of(WORKLOADS[name]), "--require-all")[0]


def of_kinds(*kind_names: str) -> list[Workload]:
    return [workload for workload in WORKLOADS.values() if workload.kind_name in kind_names]


def turn_off_records(node: Node) -> None:
    """Make the kubelet behave as before Kubernetes 1.35, from its next start on."""
    config = node.root / "var/lib/kubelet/config.yaml"
    settings = r".*(KubeletEnsureSecretPulledImages|imagePullCredentialsVerificationPolicy).*\n"
    config.write_text(re.sub(settings, "", config.read_text()))


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    # With the settings of EKS, containerd would discard the layers of the images from before the install.
    with Cluster([*HOLDERS, EMPTY], KUBEADM) as cluster:
        cluster.kubectl("label", "nodes", "--all", "cloud.google.com/gke-nodepool=shop")
        turn_off_records(cluster.nodes["old"])
        for node in cluster.nodes.values():
            install_credential_provider(node)
        cluster.nodes["old"].run("rm", "-rf", "/var/lib/kubelet/image_manager")
        yield cluster
    assert leftovers.remains(cluster.name) == {}  # the cluster has left nothing on this machine


@pytest.fixture(scope="module")
def week(cluster: Cluster) -> Iterator[Week]:
    """All workloads run, a secret has been rotated since, and the doctor's list has settled."""
    week = Week(cluster, Release(cluster, built_image.build_image(cluster.directory)))
    with running_registry(cluster, week.registry):
        for secret in ("steady", "second", "email", "rotating"):
            week.rotate(secret)
        for node in cluster.nodes.values():
            pull(node, f"{REGISTRY}/{WARM_UP_REPOSITORY}:1")
        early = of_kinds("public-before", "secret-before")
        week.deploy(early)

        week.rykte.ensure_installed()
        for node in cluster.nodes.values():
            wait_for_hosts_toml(node, REGISTRY, timeout_s=60)

        for holder in HOLDERS:
            pull(cluster.nodes[holder], f"{REGISTRY}/public/{holder}-base:1")
        week.run_once_with("steady", of_kinds("second-team"))
        week.deploy([workload for workload in WORKLOADS.values() if workload not in early])

        week.rotate("rotating")
        for workload in of_kinds("rotated-restarted"):
            week.restart(workload)

        # The grants of public images and of the kubelet's records take some seconds.
        wait_until_equal("the doctor's findings", week.ask_doctor, EXPECTED_FAULTS, timeout_s=120)
        yield week


def test_the_doctor_names_exactly_the_pods_that_then_fail_and_its_fixes_start_all(week: Week) -> None:
    mirrors = {(pod.name, pod.container_id) for pod in week.rykte.mirror_pods()}
    predicted = week.ask_doctor()
    assert week.would_start("new-rotated") is False
    assert week.would_start("new-rotated-restarted") is True

    # Where the kubelet keeps records, a pre-pull renews a grant. Elsewhere, the repository must be shared.
    shared = [f"{REGISTRY}/{WORKLOADS[name].repository}" for name in predicted if WORKLOADS[name].holder == "old"]
    placeholders = {"registry.example/team": ",".join(shared)}
    (share_repositories,) = shell_blocks("docs/how-to/runbooks.md", "RyktePullsRefused", placeholders)

    with week.outage():
        assert week.start_further_pods() == predicted.keys()

        exit_code, report = week.run_plugin("doctor")
        print(report)
        assert exit_code == 1
        assert re.match(rf"outage: {REGISTRY} .* {len(predicted)} pulls were refused", " ".join(report.split()))

        week.cluster.run_shell(share_repositories)
        upgraded_at = time.monotonic()
        for node in week.cluster.nodes:
            for repository in shared:
                week.rykte.wait_until_granted(node, f"{repository}:1")
        print(f"the value was in force on all nodes after {time.monotonic() - upgraded_at:.0f} s")

    for name in predicted:
        if WORKLOADS[name].holder == "new":
            assert week.pre_pull(name) == 0
    week.empty_the_node()
    wait_until_equal("the doctor's findings", week.ask_doctor, {}, timeout_s=120)

    with week.outage():
        assert week.start_further_pods() == set()
    assert {(pod.name, pod.container_id) for pod in week.rykte.mirror_pods()} == mirrors


def test_a_pre_pull_gives_no_grant_to_a_password_that_the_registry_refuses(week: Week) -> None:
    week.rotate("rotating", is_valid=False)

    exit_code = week.pre_pull("new-rotated")

    assert exit_code == 1
    assert week.would_start("new-rotated") is False


def test_in_an_outage_a_pre_pull_renews_the_grant_on_the_holder(week: Week) -> None:
    week.rotate("rotating")

    with week.outage():
        exit_code = week.pre_pull("new-rotated")

    assert exit_code == 0
    wait_until("the workload would start", partial(week.would_start, "new-rotated"), timeout_s=60)
