"""Asks the API server about the mirrors' DaemonSet, for `rykte doctor --daemonset` in the pod of `helm test`.

The functions import `app.kubernetes.api` late, since it needs lightkube, which is installed only on Linux.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Self

import click

from app.plugin.api import ApiError

if TYPE_CHECKING:
    from app.kubernetes.api import KubernetesApi

#: Time limit for the list of all pods, which takes 25 requests for 5,000 nodes.
_LIST_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class DaemonSetReader:
    """Reads one DaemonSet and its pods. All methods raise `ApiError`."""

    kubernetes: KubernetesApi
    namespace: str
    name: str

    @classmethod
    def in_own_pod(cls, name: str) -> Self:
        """Return the reader for a DaemonSet in the namespace of the pod in which we run."""
        if sys.platform != "linux":
            raise click.UsageError("--daemonset works only in a pod: leave it out")
        from app.kubernetes.api import KubernetesApi, api_server_url, read_account_file

        with _translate_errors("the number of nodes is unknown"):
            return cls(KubernetesApi(api_server_url(os.environ)), read_account_file("namespace"), name)

    def count_nodes(self) -> int:
        """Return the number of nodes that should have a mirror. It is an error if there is none."""
        with _translate_errors("the number of nodes is unknown"):
            count = int(self._get().get("status", {}).get("desiredNumberScheduled", 0))
        if count == 0:
            advice = "check its nodeSelector and tolerations, and whether Rykte is turned off"
            raise ApiError(f"the DaemonSet {self.name!r} has no node: {advice}")
        return count

    def list_pod_addresses(self) -> dict[str, list[str]]:
        """Return the addresses of the pods on each node that has one. A pod that is only starting has no address."""
        addresses_by_node: dict[str, list[str]] = {}
        with _translate_errors("the mirrors' addresses are unknown"):
            labels = self._get()["spec"]["selector"]["matchLabels"]
            patient_kubernetes = replace(self.kubernetes, timeout_s=_LIST_TIMEOUT_S)
            for pod in patient_kubernetes.iterate("pods", self.namespace, labels):
                node = pod["spec"].get("nodeName")
                # A pod that has ended, as by an eviction, still shows its address, which another pod may have by now.
                has_ended = pod["status"].get("phase") in ("Failed", "Succeeded")
                if node and not has_ended:
                    addresses = [each["ip"] for each in pod["status"].get("podIPs", ())]
                    addresses_by_node.setdefault(node, []).extend(addresses)
        return addresses_by_node

    def _get(self) -> dict[str, Any]:
        from app.kubernetes.api import Resource

        daemon_set = self.kubernetes.get(Resource("daemonsets", self.name, self.namespace))
        if daemon_set is None:
            raise ApiError(f"this pod's namespace has no DaemonSet {self.name!r}: is the chart installed?")
        return daemon_set


@contextmanager
def _translate_errors(consequence: str) -> Iterator[None]:
    from app.kubernetes.api import KubernetesError

    try:
        yield
    except KubernetesError as error:
        raise ApiError(f"{consequence}: {error}") from error
