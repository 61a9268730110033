"""Finds the workloads whose image is in an air gap, and on no node.

The kubelet deletes an image that no pod uses. If that was the last copy, no mirror can miss it, and nobody notices
until the CronJob runs again. Only Kubernetes knows that the image is still needed. So we list the workloads with
kubectl, and ask a mirror about their images.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

import click
from msgspec.structs import replace

from app.admin.documents import MAX_IMAGE_NAMES_CHARACTERS, AbsentImages, DiagnosisInfo, FindingInfo, SkippedTopic
from app.doctor.diagnosis import Finding, Topic
from app.oci.key import InvalidName, parse_typed_name
from app.plugin.api import ApiClient, ApiError
from app.plugin.kubectl import Kubectl, KubectlError


class _WorkloadKind(NamedTuple):
    #: As an owner reference names it.
    name: str
    #: As kubectl takes it. With its group, it can't mean a custom resource of the same name.
    resource: str
    pod_spec_path: str = ".spec.template.spec"
    flags: tuple[str, ...] = ()


_KINDS = (
    _WorkloadKind("Deployment", "deployments.apps"),
    _WorkloadKind("StatefulSet", "statefulsets.apps"),
    _WorkloadKind("DaemonSet", "daemonsets.apps"),
    _WorkloadKind("CronJob", "cronjobs.batch", ".spec.jobTemplate.spec.template.spec"),
    _WorkloadKind("Job", "jobs.batch"),
    _WorkloadKind("ReplicaSet", "replicasets.apps"),
    _WorkloadKind("ReplicationController", "replicationcontrollers"),
    # The node of a running pod has its images, and a large cluster has very many such pods.
    _WorkloadKind("Pod", "pods", ".spec", ("--field-selector=status.phase=Pending",)),
)
_KIND_NAMES = {kind.name for kind in _KINDS}
#: Where a pod's spec names images.
_IMAGE_PATHS = ("initContainers[*].image", "containers[*].image", "volumes[*].image.reference")


class _Workload(NamedTuple):
    """An object that runs pods. Apart from `kind`, the fields are the texts that kubectl prints."""

    kind: str
    # A template's image may contain a line break, and the rest of it then looks like a line with too few fields.
    namespace: str = ""
    name: str = ""
    controller_kind: str = ""
    replicas: str = ""
    #: The types of its conditions that are true.
    conditions: str = ""
    images: str = ""

    @property
    def needs_its_images(self) -> bool:
        """Whether it may start further pods, and no other workload stands for it."""
        if self.controller_kind in _KIND_NAMES:
            return False

        # Other controllers than Deployments keep their old revisions as empty ReplicaSets too.
        if self.kind == "ReplicaSet" and self.controller_kind and self.replicas == "0":
            return False
        return self.kind != "Job" or {"Complete", "Failed"}.isdisjoint(self.conditions.split())

    def __str__(self) -> str:
        return f"{self.kind.lower()}/{self.namespace}/{self.name}"


def add_workload_findings(air_gap: DiagnosisInfo, api: ApiClient, kubectl: Kubectl) -> DiagnosisInfo:
    """Return the diagnosis of the air gap, with a finding for each workload and image that no running mirror has."""
    # A node that has not reported may have any image, and the diagnosis already says so.
    if air_gap.skipped:
        return air_gap

    try:
        uses = sorted({(str(each), image) for each in _list_workloads(kubectl) for image in _needed_images(each)})
        absent = _ask_for_absent_images(api, {image for _, image in uses})
    except (ApiError, KubectlError) as error:
        reason = f"the images of the workloads are unknown: {error.message}"
        return replace(air_gap, skipped=[SkippedTopic(Topic.AIR_GAP, reason)])

    findings = [Finding("image-absent", f"{workload} needs {image}") for workload, image in uses if image in absent]
    return replace(air_gap, findings=[*air_gap.findings, *map(FindingInfo.of, findings)])


def _list_workloads(kubectl: Kubectl) -> list[_Workload]:
    """Return the workloads of all namespaces, and warn of the kinds that the user may not list."""
    workloads = []
    forbidden = []
    for kind in _KINDS:
        if not kubectl.may_list(kind.resource, ["--all-namespaces"]):
            forbidden.append(kind.resource)
            continue
        rows = kubectl.list_objects(kind.resource, _field_paths(kind), ["--all-namespaces", *kind.flags])
        workloads += [_Workload(kind.name, **fields) for fields in rows]

    if forbidden:
        need = f"you need `list` on {', '.join(forbidden)} in all namespaces"
        click.echo(f"warning: the images of some workloads were not checked: {need}", err=True)
    return workloads


def _field_paths(kind: _WorkloadKind) -> dict[str, str]:
    return {
        "namespace": ".metadata.namespace",
        "name": ".metadata.name",
        "controller_kind": ".metadata.ownerReferences[?(@.controller==true)].kind",
        "replicas": ".spec.replicas",
        "conditions": '.status.conditions[?(@.status=="True")].type',
        "images": " ".join(f"{{{kind.pod_spec_path}.{path}}}" for path in _IMAGE_PATHS),
    }


def _needed_images(workload: _Workload) -> Iterator[str]:
    """Yield the full names of the workload's images."""
    if workload.needs_its_images:
        for text in workload.images.split():
            with suppress(InvalidName):  # no import could help such a pod, and its events say why
                yield parse_typed_name(text).image_name


def _ask_for_absent_images(api: ApiClient, names: set[str]) -> set[str]:
    absent = set()
    for batch in _join_in_batches(sorted(names)):
        absent.update(api.get("/api/v1/absent-images", AbsentImages, names=batch).names)
    return absent


def _join_in_batches(names: Iterable[str]) -> Iterator[str]:
    """Yield the names with commas between them, as many at a time as the API takes."""
    batch = ""
    for name in names:
        if len(f"{batch},{name}") > MAX_IMAGE_NAMES_CHARACTERS:
            yield batch
            batch = ""
        batch = f"{batch},{name}" if batch else name
    if batch:
        yield batch
