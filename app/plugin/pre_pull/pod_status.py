"""What a pod says about its images. Pure."""

import re
from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from app.plugin.pre_pull.daemon_set import Spec

#: A node has failed after this many failed pulls of an image. In an outage, it can take the third attempt to get one.
MAX_FAILED_PULLS = 3
_OWN_CONTAINER = re.compile(r"image-[0-9]+|init-sleeper")
_PULL_ERRORS = ("ErrImagePull", "ImageInspectError", "RegistryUnavailable", "SignatureValidationFailed")


class Stage(StrEnum):
    """Where a node stands that lacks an image. The last two are final."""

    WAITING = "waiting"  # nothing is known to be wrong, so it may only be late
    PULLING = "pulling"
    BLOCKED = "blocked"
    SKIPPED = "skipped"
    FAILED = "failed"  # its kubelet can't pull an image


class Lack(NamedTuple):
    """Why a node lacks an image. While it is pulling, `reason` is the error of its previous attempt."""

    stage: Stage
    reason: str = ""


def _obstacle(pod: Spec, events: Sequence[Spec]) -> str:
    """Return what Kubernetes says to keep this pod from its pull, or ""."""
    status = pod["status"]
    conditions = {(each["type"], each["status"]): each for each in status.get("conditions", ())}
    if conditions.get(("DisruptionTarget", "True"), {}).get("reason") == "DeletionByTaintManager":
        return "the node is not ready, or has a new taint"
    if unscheduled := conditions.get(("PodScheduled", "False")):
        return f"the pod is not scheduled: {unscheduled.get('message', '').partition('. ')[0]}".strip(": ")
    if status.get("phase") == "Failed":
        return str(status.get("message", "the pod has failed"))
    for each in () if ("Initialized", "True") in conditions else status.get("initContainerStatuses", ()):
        is_own = _OWN_CONTAINER.fullmatch(each["name"])
        is_stuck = not is_own and each["state"].get("waiting", {}).get("reason", "PodInitializing") != "PodInitializing"
        if is_stuck or (each.get("restartCount") and not each.get("ready")):
            origin = "from --sleeper-image" if is_own else "which a webhook has added"
            return f"the init container {each['name']}, {origin}, fails"
    failures = [each["message"] for each in events if each["reason"] == "FailedCreatePodSandBox"]
    if failures and not status.get("podIP"):
        return f"the pod can't start: {re.split(': (?=failed )', failures[-1])[-1]}"  # the innermost error
    return ""
