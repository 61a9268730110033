"""Finds the pulls of a rollout, and says how it went. Pure."""

import re
from collections.abc import Collection, Sequence

from app.admin.analysis.causes import cause
from app.admin.documents import PullInfo, RolloutInfo
from app.doctor.diagnosis import join_names

#: A pull belongs to a rollout if it begins at most this many seconds after the pulls before it have ended.
_MAX_ROLLOUT_GAP_S = 20
_REFERENCE = re.compile(r"[:@][^/]*$")


def start_of(pull: PullInfo) -> float:
    """Return the Unix time at which containerd began to resolve the tag."""
    return pull.began_at - pull.resolving_s


def end_of(pull: PullInfo) -> float:
    """Return the Unix time at which the pull ended, including its unpacking."""
    return pull.began_at + pull.seconds + (pull.unpacking_s or 0)


def rollout_of(pull_id: str, pulls: Sequence[PullInfo]) -> list[PullInfo]:
    """Return the pulls of the same image at about the same time as this one, the slowest first. Empty if unknown.

    A node that pulls the image again begins another rollout, unless its pull has failed. The web UI has this rule too.
    """
    images = {each.image for each in pulls if each.id == pull_id}
    # A mirror that started during a pull has missed the tag, and names the pull only by its repository.
    images |= {_REFERENCE.sub("", image) for image in images}
    found: list[PullInfo] = []
    pulled: set[str] = set()  # the nodes in `found` that have the image, or are getting it
    ended_at = 0.0
    for each in sorted((each for each in pulls if each.image in images), key=start_of):
        if start_of(each) > ended_at + _MAX_ROLLOUT_GAP_S or each.node in pulled:
            if any(it.id == pull_id for it in found):
                break
            found = []
            pulled = set()
            ended_at = 0.0
        found.append(each)
        if each.state != "failed":
            pulled.add(each.node)
        ended_at = max(ended_at, end_of(each))
    return sorted(found, key=lambda each: start_of(each) - end_of(each))


def describe_rollout(pulls: list[PullInfo], others: Sequence[PullInfo], unknown: Collection[str]) -> RolloutInfo:
    """Return the document for a result of `rollout_of`. The `unknown` nodes may have pulls that nobody reports."""
    incomplete = sorted({*unknown, *(each.node for each in pulls if each.took_s is None and not each.problem)})
    copies = sum(each.from_registry for each in pulls) / max(1, *(each.size for each in pulls))
    summary = []
    if incomplete:
        gaps = join_names(incomplete)
        summary.append(f"The registry sent at least {copies:.1f} copies: the records of {gaps} have a gap.")
    elif any(each.state != "failed" for each in pulls):
        summary.append(f"The registry sent {copies:.1f} copies.")
    worst, sentences = _worst(pulls)
    return RolloutInfo(" ".join(summary + sentences), copies, incomplete, pulls, cause(worst, others))


def _worst(attempts: Sequence[PullInfo]) -> tuple[PullInfo, list[str]]:
    """Return a failed pull, or else the slowest one, and the sentences that name it.

    Only the last attempt of each node can be chosen.
    """
    attempts = sorted(attempts, key=start_of)
    last = {each.node: each for each in attempts}.values()
    if failed := [each for each in last if each.state == "failed"]:
        sentences = [f"{join_names([each.node for each in failed])} did not get the image."]
        if len(failed) > 1:
            sentences.append(f"The cause is that of the pull on {join_names([failed[0].node])}.")
        return failed[0], sentences
    pull = max(last, key=lambda each: (each.took_s is not None, end_of(each) - start_of(each)))
    if pull.took_s is None or len(last) == 1:
        return pull, []
    node = join_names([pull.node])
    if all(each.is_over for each in last):
        return pull, [f"The slowest pull is that of {node}."]
    return pull, [f"The slowest pull so far is that of {node}."]
