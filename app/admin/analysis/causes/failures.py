"""Finds the step at which a failed pull has ended. Pure.

containerd tells its error to the kubelet, and not to the mirror. The mirror sees only how far each part of the image
has got. So the evidence says where the pull stopped. The hint lists possible reasons, and points to the pod's events.
"""

from app.admin.analysis.causes.busy_mirror import was_starved
from app.admin.analysis.causes.evidence import printable_name, registry_or_other_hosts
from app.admin.analysis.causes.timeline import MIN_MEASURABLE_S, SHORT_PULL_S
from app.admin.documents import Cause, CauseKind, PartInfo, PullInfo
from app.admin.units import format_size
from app.limits import DOWNLOAD_SLOTS


def explain_failure(pull: PullInfo) -> Cause | None:
    """Return the step at which a failed pull has ended, or None if its record does not show one."""
    if pull.unpacking_s is not None:
        return _failure_cause(
            "All bytes arrived, but containerd did not finish unpacking.",
            hint="The node's disk may lack space or inodes, or a layer may be invalid.",
        )

    # containerd cancels the other downloads when one fails, so their state must not hide the part that is missing.
    if pull.is_air_gap:
        undelivered = _explain_undelivered_blob(pull)
        if undelivered:
            return undelivered

    # The other cases conclude from what the mirror did not see, and a mirror without CPU time may have missed it.
    if was_starved(pull):
        return None

    # containerd 1.7 at once deletes an index that lacks its platform, so the mirror can't read it to be sure.
    if pull.parts and all(part.kind == "manifest" and part.state == "complete" for part in pull.parts):
        hint = "The image may lack this node's platform."
        if pull.is_air_gap:
            hint += " If so, import it for that platform."
        return _failure_cause(
            "containerd received an index or manifest, but the mirror saw no request for a layer.", hint=hint
        )

    if any(part.state == "failed" and _has_all_bytes(part) for part in pull.parts):
        return _failure_cause(
            "containerd received all bytes of a blob, but did not store it.",
            hint="The bytes may be wrong, or the node's disk may be full.",
        )

    return None if pull.is_air_gap else _explain_unsent_blob(pull)


def explain_unknown_failure(pull: PullInfo) -> Cause:
    """Return how far a failed pull has got, for when `explain_failure` finds no step."""
    return _failure_cause(
        f"containerd stopped at {format_size(pull.received)} of {format_size(pull.size)}.",
        hint="Possible reasons are a broken transfer, a timeout, a restart or a full disk.",
    )


def _explain_undelivered_blob(pull: PullInfo) -> Cause | None:
    """Return a cause if the mirror has declined a blob in an air gap, and no cache has sent a byte of it."""
    failed_blobs = [part for part in pull.parts if part.kind != "manifest" and part.state == "failed"]
    declined_blobs = [blob for blob in failed_blobs if blob.fell_back_s is not None and not blob.from_registry]
    if not declined_blobs:
        return None

    # A request that containerd has cancelled is recorded as declined too, so we prefer a blob that nobody has offered.
    blob = max(declined_blobs, key=_has_no_holder)
    evidence = f"No node delivered the {blob.kind} {printable_name(blob.digest)}"
    evidence += f": {blob.fallback_text}." if blob.fallback_text else "."
    if _has_no_holder(blob):
        hint = "Import the image on a node (an air gap has no registry)."
    else:
        hint = "Check the nodes that have the image, or import it on this node (an air gap has no registry)."

    if pull.other_hosts:
        evidence += f" containerd then asks the {registry_or_other_hosts([pull])}, but the mirror saw no byte from it."
        hint += " The cache may have failed too, or lack the blob (see containerd's debug log)."
    return _failure_cause(evidence, hint=hint)


def _has_no_holder(part: PartInfo) -> bool:
    return part.fallback_reason in ("no_holder", "first") and not part.from_peers


def _explain_unsent_blob(pull: PullInfo) -> Cause | None:
    """Return a cause if the registry has sent nothing of a blob that containerd has asked it for."""
    registry_blobs = [part for part in pull.parts if part.kind != "manifest" and part.source == "registry"]
    empty_blobs = [blob for blob in registry_blobs if blob.state == "failed" and not blob.from_registry]
    unsent_blobs = [blob for blob in empty_blobs if _has_registry_had_time(pull, blob)]
    if not unsent_blobs:
        return None

    # If unfinished downloads had all of containerd's slots, it has not asked the registry for these blobs yet.
    unfinished_downloads = [part for part in pull.parts if part.state == "failed" and part.received > 0]
    if len(unfinished_downloads) >= DOWNLOAD_SLOTS:
        return None

    # Registries often keep their blobs in a separate storage. We suspect that only if no blob at all has come from it.
    evidence = f"The mirror saw no byte of a {unsent_blobs[-1].kind} that fell back to the registry."
    if any(blob.from_registry for blob in registry_blobs):
        evidence += " The registry sent other blobs."
        hint = "The registry may lack or refuse the blob, or the network may drop it (firewall, MTU)."
    else:
        hint = "The registry may lack the blob, or its storage may be down or blocked by a firewall."

    # containerd may have written and deleted a short download between two polls of the mirror.
    if pull.seconds < SHORT_PULL_S:
        hint += " Or containerd rejected it (wrong bytes, full disk)."
    return _failure_cause(evidence, hint=hint)


def _has_registry_had_time(pull: PullInfo, part: PartInfo) -> bool:
    """Return whether the registry had a chance to send a part that fell back to it."""
    # If a pull is cancelled while a request waits for peers, that request is recorded as a fallback too, although the
    # registry never gets it. Such a fallback comes after a wait, and at the very end of the pull.
    fell_back_s = part.fell_back_s or 0
    has_waited_for_peers = fell_back_s >= (part.requested_s or 0) + MIN_MEASURABLE_S
    is_at_end_of_pull = fell_back_s >= pull.seconds - MIN_MEASURABLE_S
    return not (has_waited_for_peers and is_at_end_of_pull)


def _has_all_bytes(part: PartInfo) -> bool:
    is_size_known = part.size > 0
    return is_size_known and part.received == part.size


def _failure_cause(evidence: str, *, hint: str) -> Cause:
    return Cause(CauseKind.FAILED, "The pull failed or was cancelled", [evidence], f"{hint} See the pod's events.")
