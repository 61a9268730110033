"""Finds the pulls of a rollout, and says how it went. Pure."""

import re
from collections.abc import Collection, Sequence

from app.admin.causes import cause
from app.admin.documents import PullInfo, RolloutInfo
from app.doctor.diagnosis import join_names

#: A pull belongs to a rollout if it begins at most this many seconds after the pulls before it have ended.
_MAX_ROLLOUT_GAP_S = 20
_REFERENCE = re.compile(r"[:@][^/]*$")


def start_of(pull: PullInfo) -> float:
    return pull.began_at - pull.resolving_s


def end_of(pull: PullInfo) -> float:
    return pull.began_at + pull.seconds + (pull.unpacking_s or 0)


def rollout_of(pull_id: str, pulls: Sequence[PullInfo]) -> list[PullInfo]:
    """Return the pulls of the same image at about the same time as this one, the slowest first. Empty if unknown.

    A node that pulls the image again begins another rollout, unless its pull has failed. The web UI has the same rules.
    """
    images = {each.image for each in pulls if each.id == pull_id}
    # A mirror that has started during a pull knows only the repository.
    images |= {_REFERENCE.sub("", image) for image in images}
    found: list[PullInfo] = []
    ended_at, pulled = 0.0, set[str]()
    for each in sorted((each for each in pulls if each.image in images), key=start_of):
        if start_of(each) > ended_at + _MAX_ROLLOUT_GAP_S or each.node in pulled:
            if any(it.id == pull_id for it in found):
                break
            found, pulled, ended_at = [], set(), 0.0
        found.append(each)
        if each.state != "failed":
            pulled.add(each.node)
        ended_at = max(ended_at, end_of(each))
    return sorted(found, key=lambda each: start_of(each) - end_of(each))


def describe_rollout(pulls: list[PullInfo], others: Sequence[PullInfo], unknown: Collection[str]) -> RolloutInfo:
    """Return the document for a result of `rollout_of`. The `unknown` nodes may have pulls that nobody reports."""
    incomplete = sorted({*unknown, *(each.node for each in pulls if each.took_s is None and not each.problem)})
    copies = sum(each.from_registry for each in pulls) / max(1, *(each.size for each in pulls))
    total = f"The registry sent {copies:.1f} copies." * any(each.state != "failed" for each in pulls)
    if incomplete:
        total = f"The registry sent at least {copies:.1f} copies: the records of {join_names(incomplete)} have a gap."
    return RolloutInfo(f"{_worst(pulls, others)} {total}".strip(), copies, incomplete, pulls)


def _worst(attempts: Sequence[PullInfo], others: Sequence[PullInfo]) -> str:
    """Return the sentences about a failed pull, or else about the slowest one. Its failed attempts count too."""
    attempts = sorted(attempts, key=start_of)
    pulls = {each.node: each for each in attempts}.values()
    first = {each.node: each for each in reversed(attempts)}
    if failed := [each for each in pulls if each.state == "failed"]:
        pull = failed[0]
        why = cause(pull, others)
        text = f"{join_names([each.node for each in failed])} did not get the image."
        return f"{text} {f'On {join_names([pull.node])}: ' * (len(failed) > 1)}{why}" if why else text
    pull = max(pulls, key=lambda each: (each.took_s is not None, end_of(each) - start_of(first[each.node])))
    if pull.took_s is None:
        return ""
    so_far = " so far" * any(not each.is_over for each in pulls)
    again = ", after a failed attempt" * (first[pull.node] is not pull)
    slowest = f"The slowest pull{so_far} is that of {join_names([pull.node])}{again}."
    return f"{slowest * (len(pulls) > 1)} {cause(pull, others) or ''}".strip()
