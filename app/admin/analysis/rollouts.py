"""Groups pulls into rollouts, and says how a rollout went. Pure."""

import re
from collections.abc import Collection, Iterable, Sequence

from app.admin.analysis.causes import cause_of, registry_or_other_hosts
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


class _Rollout:
    """A rollout to which pulls are added in the order of their start."""

    def __init__(self, repository: str) -> None:
        self.pulls: list[PullInfo] = []
        self._repository = repository
        self._image = repository  # until a pull names the tag or the digest
        self._nodes: set[str] = set()  # those that have the image, or are getting it
        self._ended_at = 0.0

    def accepts(self, pull: PullInfo) -> bool:
        """Return whether this pull of the same repository continues the rollout."""
        # A mirror that started during a pull has missed the tag, and names the pull only by its repository.
        # Such a name matches any tag, or that node would be missing from its rollout.
        is_same_image = pull.image == self._image or self._repository in (pull.image, self._image)
        is_in_time = start_of(pull) <= self._ended_at + _MAX_ROLLOUT_GAP_S
        return is_same_image and is_in_time and pull.node not in self._nodes

    def add(self, pull: PullInfo) -> None:
        self.pulls.append(pull)
        if pull.image != self._repository:
            self._image = pull.image
        if pull.state != "failed":
            self._nodes.add(pull.node)
        self._ended_at = max(self._ended_at, end_of(pull))


def group_rollouts(pulls: Iterable[PullInfo]) -> list[list[PullInfo]]:
    """Divide the pulls into rollouts: those of one image at about the same time, in the order of their start.

    A node that pulls the image again begins another rollout, unless its pull has failed.
    """
    rollouts: list[_Rollout] = []
    latest: dict[str, _Rollout] = {}  # by the name of an image, and by that of its repository
    for pull in sorted(pulls, key=start_of):
        repository = _REFERENCE.sub("", pull.image)
        for name in (pull.image, repository):
            rollout = latest.get(name)
            if rollout and rollout.accepts(pull):
                break
        else:
            rollout = _Rollout(repository)
            rollouts.append(rollout)
        rollout.add(pull)
        latest[pull.image] = rollout
        latest[repository] = rollout
    return [each.pulls for each in rollouts]


def rollout_of(pull_id: str, pulls: Sequence[PullInfo]) -> list[PullInfo]:
    """Return the pulls of the rollout that this pull belongs to, the slowest first. Empty if the pull is unknown."""
    for rollout in group_rollouts(pulls):
        if any(each.id == pull_id for each in rollout):
            return sorted(rollout, key=lambda each: start_of(each) - end_of(each))
    return []


def describe_rollout(pulls: list[PullInfo], others: Sequence[PullInfo], unknown: Collection[str]) -> RolloutInfo:
    """Return the document for a result of `rollout_of`. The `unknown` nodes may have pulls that nobody reports."""
    incomplete = sorted({*unknown, *(each.node for each in pulls if each.took_s is None and not each.problem)})
    copies = sum(each.from_registry for each in pulls) / max(1, *(each.size for each in pulls))
    sender = registry_or_other_hosts(pulls)
    summary = []
    if incomplete:
        gaps = join_names(incomplete)
        summary.append(f"The {sender} sent at least {copies:.1f} copies: the records of {gaps} have a gap.")
    elif any(each.state != "failed" for each in pulls):
        summary.append(f"The {sender} sent {copies:.1f} copies.")
    worst, sentences = _worst(pulls)
    return RolloutInfo(" ".join(summary + sentences), copies, incomplete, pulls, cause_of(worst, others))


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
