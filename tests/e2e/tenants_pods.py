"""Pods that try an image of the registry in `tenants_registry.py`, with or without a pull secret."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

from lab.kubernetes.cluster import DEFAULT_NAMESPACE, Cluster
from lab.waiting import wait_until
from tests.e2e.tenants_registry import REGISTRY
from tests.e2e.workloads import is_waiting_for_image

_pod_numbers = count()


def image_name(repository: str) -> str:
    return f"{REGISTRY}/{repository}:1"


@contextmanager
def pod_with(cluster: Cluster, node: str, repository: str, secret: str | None) -> Iterator[str]:
    """Yield the name of a new pod. Its deletion ends its attempts, which would otherwise overlap with later pulls."""
    name = f"pod-{next(_pod_numbers)}"
    secrets = [{"name": secret}] if secret else []
    # A network and a volume for each pod would only take time.
    spec = {"imagePullSecrets": secrets, "hostNetwork": True, "automountServiceAccountToken": False}
    cluster.run_pod(name, node, image_name(repository), **spec)
    try:
        yield name
    finally:
        cluster.api.delete(f"{DEFAULT_NAMESPACE}/pods/{name}")


def assert_pod_starts(cluster: Cluster, node: str, repository: str, secret: str | None) -> None:
    with pod_with(cluster, node, repository, secret) as pod:
        cluster.wait_for_pod(pod, timeout_s=100)


def count_failed_pulls(cluster: Cluster, pod: str) -> int:
    events = cluster.api.items(f"{DEFAULT_NAMESPACE}/events?fieldSelector=involvedObject.name={pod},reason=Failed")
    return sum(event["count"] for event in events if event["message"].startswith("Failed to pull"))


def assert_pod_is_refused(cluster: Cluster, node: str, repository: str, secret: str | None) -> None:
    """Wait for two failed attempts, since some pods that may have an image get it only at the second."""
    with pod_with(cluster, node, repository, secret) as pod:
        wait_until(
            f"the pod {pod} runs, or has failed twice",
            lambda: cluster.is_pod_running(pod) or count_failed_pulls(cluster, pod) >= 2,
            timeout_s=100,
        )
        assert is_waiting_for_image(cluster.pod_status(pod))
