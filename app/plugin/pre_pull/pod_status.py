"""Reads from a pre-pull's pod how far its node has got with the images. It does no I/O.

Kubernetes has no field for that, and the pod's readiness does not help, since our containers usually can't start. So we
infer it from several signs:

- A container has its image when the kubelet has created it, or has tried to.
- A container's status is the same before and during a pull. Only the event `Pulling` shows that the pull has begun.
- The status does not count failed pulls, so we count how often it changes to an error. For example, `ErrImagePull`,
  `ImagePullBackOff`, `ErrImagePull` are two failures, however many polls have seen each of them. We miss a failure
  that no poll sees.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from app.plugin.kubernetes_objects import Container, Pod
from app.plugin.pre_pull.daemon_set import OWN_CONTAINER_NAME, Spec
from app.plugin.workloads import PERMANENT_PULL_ERRORS, RETRIED_PULL_ERRORS

#: A node has failed when we have seen this many failed pulls of an image. In an outage, it can take the third attempt
#: to get one.
_MAX_FAILED_PULLS = 3
#: Where a mirror does not know why a pull has failed, its text lists possible causes (`app/registry/hints.py`).
_POSSIBLE_CAUSES = re.compile(r"\(maybe [^)]*\)")
#: The words of containerd, Go and the mirror for a registry that is down, overloaded, or does not exist.
_NO_VERDICT = re.compile(
    r"\b(5[0-9][0-9]|429) [A-Z]|\btimeout\b|timed out|deadline exceeded|connection (refused|reset)|\bEOF\b|no such host"
    r"|server misbehaving|no route to host|network is unreachable|certificate has expired|an air gap has no registry"
)
_REFUSAL = re.compile(r"\b40[13] [A-Z]|pull access denied|no basic auth credentials")


class Stage(StrEnum):
    """How far a node has got. The user sees these values."""

    #: Nothing is known to be wrong, so the node may only be late.
    WAITING = "waiting"
    PULLING = "pulling"
    #: Something keeps the pod from its pull, such as a full node. That may pass.
    BLOCKED = "blocked"

    # The following stages are final.
    #: We have given up on the node, for a reason other than the images.
    SKIPPED = "skipped"
    #: The kubelet can't pull an image.
    FAILED = "failed"
    DONE = "done"


class PullStatus(NamedTuple):
    """How far a node, or one of its containers, has got, and why not further."""

    stage: Stage
    reason: str = ""

    @property
    def is_retrying(self) -> bool:
        """Whether the kubelet goes on after a failed pull. `reason` is then the error of that pull."""
        return self.stage is Stage.PULLING and bool(self.reason)

    @property
    def lacks_registry(self) -> bool:
        """Whether `reason` says that the registry has failed, and has refused none of the pod's secrets."""
        facts = _POSSIBLE_CAUSES.sub("", self.reason)
        return bool(_NO_VERDICT.search(facts)) and not _REFUSAL.search(facts)


@dataclass(slots=True)
class _PullAttempts:
    """What the polls so far have shown about one container."""

    failures: int = 0
    latest_waiting_reason: str = ""
    #: We keep the kubelet's error, because before Kubernetes 1.32 the message of a back-off does not repeat it.
    latest_error: str = ""


class PodObserver:
    """Must see each pod at each poll, so that it can count the failed pulls."""

    def __init__(self) -> None:
        #: By the names of the pod and the container.
        self._attempts: defaultdict[tuple[str, str], _PullAttempts] = defaultdict(_PullAttempts)

    def observe_pod(self, pod: Pod, pod_events: Sequence[Spec]) -> PullStatus:
        """Record one poll of a pod, and return the status of its node."""
        statuses = [self._observe_container(pod.name, container) for container in _own_containers(pod)]
        unfinished = [status for status in statuses if status.stage is not Stage.DONE]
        if statuses and not unfinished:
            return PullStatus(Stage.DONE)

        failed = [status for status in unfinished if status.stage is Stage.FAILED]
        if failed:
            return _most_detailed(failed)

        obstacle = _find_obstacle(pod) or _find_sandbox_error(pod, pod_events)
        if obstacle:
            return PullStatus(Stage.BLOCKED, obstacle)

        if unfinished and _has_begun_to_pull(unfinished, pod_events):
            return _most_detailed(unfinished)
        return PullStatus(Stage.WAITING, "its pod has not come to the pull yet")

    def _observe_container(self, pod_name: str, container: Container) -> PullStatus:
        """Return `DONE`, `FAILED`, or else `PULLING`. The caller checks whether the pull has begun."""
        reason = container.state.waiting.reason
        message = container.state.waiting.message or reason

        # The kubelet creates a container after the pull. So `CreateContainerError` and its like prove the image too.
        if container.image_id or reason.startswith("CreateContainer"):
            return PullStatus(Stage.DONE)
        if reason in PERMANENT_PULL_ERRORS:
            return PullStatus(Stage.FAILED, message)

        # We count the attempts, and not the time, because the status keeps an old error while the next one downloads.
        # A failure that no poll sees before it turns into `ImagePullBackOff` is not counted.
        attempts = self._attempts[pod_name, container.name]
        if reason in RETRIED_PULL_ERRORS and reason != attempts.latest_waiting_reason:
            attempts.failures += 1
            attempts.latest_error = message
        attempts.latest_waiting_reason = reason

        if attempts.failures >= _MAX_FAILED_PULLS:
            return PullStatus(Stage.FAILED, attempts.latest_error)
        return PullStatus(Stage.PULLING, attempts.latest_error)


def _own_containers(pod: Pod) -> list[Container]:
    """Return the statuses of the pod's containers, without those that a webhook has added."""
    return [container for container in pod.containers if OWN_CONTAINER_NAME.fullmatch(container.name)]


def _has_begun_to_pull(unfinished: Sequence[PullStatus], pod_events: Sequence[Spec]) -> bool:
    """Return whether an error or an event proves that a pull has begun. A container's status does not show it."""
    is_retrying = any(status.is_retrying for status in unfinished)
    return is_retrying or any(map(_is_about_own_container, _pull_events(pod_events)))


def _pull_events(pod_events: Sequence[Spec]) -> list[Spec]:
    return [event for event in pod_events if event["reason"] == "Pulling"]


def _is_about_own_container(event: Spec) -> bool:
    field_path = event["involvedObject"].get("fieldPath", "")  # such as `spec.containers{image-1}`
    return OWN_CONTAINER_NAME.search(field_path) is not None


def _most_detailed(statuses: Sequence[PullStatus]) -> PullStatus:
    return max(statuses, key=lambda status: len(status.reason))


def _find_obstacle(pod: Pod) -> str:
    """Return what keeps the pod from its pull according to its status, or ""."""
    # `adapt_for_run` has made sure that the pod of a lost node is evicted.
    disruption = pod.status.condition("DisruptionTarget")
    if disruption.status == "True" and disruption.reason == "DeletionByTaintManager":
        return "the node is not ready, or has a new taint"

    scheduling = pod.status.condition("PodScheduled")
    if scheduling.status == "False":
        first_sentence = scheduling.message.partition(". ")[0]
        return f"the pod is not scheduled: {first_sentence}".strip(": ")

    if pod.status.phase == "Failed":
        return pod.status.message or "the pod has failed"

    # The kubelet pulls the images only after all init containers have succeeded.
    if not pod.status.is_true("Initialized"):
        return _find_failing_init_container(pod)
    return ""


def _find_failing_init_container(pod: Pod) -> str:
    for container in pod.status.init_container_statuses:
        name = container.name
        keeps_crashing = container.restart_count > 0 and not container.ready
        waiting_reason = container.state.waiting.reason or "PodInitializing"

        # If our own init container waits for its image, `_observe_container` counts that like any other pull.
        if OWN_CONTAINER_NAME.fullmatch(name):
            if keeps_crashing:
                return f"the init container {name}, from --sleeper-image, fails"
        elif keeps_crashing or waiting_reason != "PodInitializing":
            return f"the init container {name}, which a webhook has added, fails"
    return ""


def _find_sandbox_error(pod: Pod, pod_events: Sequence[Spec]) -> str:
    """Return why the pod has no sandbox, for example because its node has no free address, or "" if we don't know."""
    errors = [event["message"] for event in pod_events if event["reason"] == "FailedCreatePodSandBox"]

    # The event of a failed sandbox stays after a later attempt has worked. But an address or a pull proves a sandbox.
    if not errors or pod.status.pod_ip or _pull_events(pod_events):
        return ""

    # The message is a chain such as "failed to set up …: failed to allocate: no IP addresses". Its end has the cause.
    innermost_error = re.split(": (?=failed )", errors[-1])[-1]
    return f"the pod can't start: {innermost_error}"
