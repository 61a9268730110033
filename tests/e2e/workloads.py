"""The images, pulls and pods that tests run on a cluster, and outages of their registry.

A cluster has two registries. `cluster.system` has the images of Kubernetes and Rykte. This module uses only the other
one, `cluster.upstream`, *the workloads' registry*, so a test can break it without harming the cluster itself.
"""

import json
import random
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from lab.images import TestBlob
from lab.kubernetes.cluster import DEFAULT_NAMESPACE, Cluster
from lab.kubernetes.images import data_image, pause_image
from lab.kubernetes.node import Node
from lab.nodes.cri import Outcome
from lab.nodes.image import MEBIBYTE
from lab.nodes.puller import Puller
from lab.nodes.upstream import LOGIN, UPSTREAM_PORT
from lab.waiting import wait_until

#: Nothing listens on this port, so a connection that is redirected to it is refused.
CLOSED_PORT = 9
#: For the `container` of a pod: the kubelet pulls the image even if the node has it.
ALWAYS_PULL = {"imagePullPolicy": "Always"}
#: containerd's error if a registry asks for a login, and the pod has no pull secret.
NO_CREDENTIALS = "no basic auth credentials"


class PushedImage(NamedTuple):
    """An image with a single layer, in the workloads' registry."""

    name: str
    layer: TestBlob


def push_runnable_image(cluster: Cluster, repository: str, ballast_bytes: int = 6 * MEBIBYTE) -> PushedImage:
    """Push `test/<repository>:1`, whose container only waits. No other repository has its layer.

    The layer is padded with `ballast_bytes` of random data.
    """
    image = pause_image(random.Random(repository).randbytes(ballast_bytes))
    return PushedImage(cluster.push(image, f"test/{repository}"), image.layers[0])


def push_data_image(cluster: Cluster, repository: str) -> PushedImage:
    """Push `test/<repository>:1`, which can be pulled but can't run. No other repository has its layer."""
    image = data_image(random.Random(repository).randbytes(6 * MEBIBYTE))
    return PushedImage(cluster.push(image, f"test/{repository}"), image.layers[0])


@contextmanager
def registry_refusing(cluster: Cluster, nodes: Iterable[str]) -> Iterator[None]:
    """Let the workloads' registry refuse the connections of these nodes during the block."""
    for node in nodes:
        # This `namespace` is the registry's network namespace. Only connections from the node's address are redirected.
        cluster.upstream.namespace.redirect(UPSTREAM_PORT, CLOSED_PORT, cluster.nodes[node].namespace.address)
    try:
        yield
    finally:
        cluster.upstream.namespace.restore_connectivity()


# --- Pulls without a pod


def pull(node: Node, image: str) -> None:
    """Let the node's containerd pull an image, which must succeed."""
    outcome = node.pull(image).outcome()
    assert outcome.ok, f"{node.name}: {image}: {outcome}"


def nodes_with_layer(cluster: Cluster, layer: TestBlob) -> list[str]:
    return [name for name, node in cluster.nodes.items() if node.has_blob(layer.digest)]


@contextmanager
def pulling_repeatedly(node: Node, *images: str) -> Iterator[Puller]:
    """Let the node pull and remove these images in turn, until the block calls `finish_pulling` or ends."""
    puller = Puller(node.socket, list(images))
    try:
        yield puller
    finally:
        puller.kill()


def finish_pulling(puller: Puller) -> list[Outcome]:
    """Let at least one whole pull happen from now on. Then stop the puller, and return all its outcomes."""
    puller.wait_for_pulls(2)  # the first of them has begun earlier
    return puller.finish()


def failures_among(outcomes: Iterable[Outcome]) -> list[Outcome]:
    return [outcome for outcome in outcomes if not outcome.ok]


# --- Pods in the namespace `default`


def create_pull_secret(cluster: Cluster, name: str, registry: str, login: str = LOGIN) -> list[dict[str, str]]:
    """Create a Secret with a login (USER:PASSWORD). Return the `imagePullSecrets` of a pod that uses it."""
    user, _, password = login.partition(":")
    docker_config = {"auths": {registry: {"username": user, "password": password}}}
    secret = {
        "metadata": {"name": name},
        "type": "kubernetes.io/dockerconfigjson",
        "stringData": {".dockerconfigjson": json.dumps(docker_config)},
    }
    cluster.api.post(f"{DEFAULT_NAMESPACE}/secrets", secret)
    return [{"name": name}]


def list_pods(cluster: Cluster, label_selector: str) -> list[dict[str, Any]]:
    return cluster.api.items(f"{DEFAULT_NAMESPACE}/pods?labelSelector={label_selector}")


def running_digest(pod_status: dict[str, Any]) -> str:
    """Return the digest of the image that a pod's only container runs."""
    (container,) = pod_status["containerStatuses"]
    _repository, _, digest = container["imageID"].partition("@")
    return str(digest)


def is_waiting_for_image(pod_status: dict[str, Any]) -> bool:
    """Return whether a pod waits for an image that its kubelet could not pull."""
    containers = pod_status.get("containerStatuses", [])
    reasons = {container["state"].get("waiting", {}).get("reason") for container in containers}
    return bool(reasons) and reasons <= {"ErrImagePull", "ImagePullBackOff"}


def wait_until_pod_lacks_image(cluster: Cluster, pod: str) -> None:
    wait_until(
        f"the pod {pod} waits for an image that its kubelet can't pull",
        lambda: cluster.pod_status(pod),
        satisfies=is_waiting_for_image,
        timeout_s=60,
    )


def wait_for_pull_error(cluster: Cluster, pod: str, cause_pattern: str) -> None:
    """Wait until the events in `kubectl describe pod` show a failed pull with this cause."""
    wait_until(
        f"the events of the pod {pod} say: {cause_pattern}",
        lambda: cluster.kubectl("describe", "pod", pod).partition("\nEvents:")[2],
        satisfies=lambda events: re.search(f"Failed to pull image .*{cause_pattern}", events),
        timeout_s=30,
    )
