"""Asks the mirrors whether pods would get their images in an outage."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import batched
from typing import NamedTuple

from app.admin.documents import (
    MAX_JUDGED_LOGINS,
    MAX_JUDGED_PULLS,
    NodeInfo,
    StartProblem,
    StartVerdict,
    StartVerdicts,
)
from app.oci.key import InvalidName, Key, parse_typed_name
from app.plugin.api import ApiClient, ApiError
from app.plugin.kubectl import KubectlError
from app.plugin.kubernetes_objects import KubernetesNode
from app.plugin.starts.next_pods import NextPod, SecretNames
from app.plugin.starts.placement import NodeGroup, Placement
from app.plugin.starts.pull_secrets import PodLogins, PullSecrets
from app.plugin.starts.verdicts import NO_FITTING_NODE, WorkloadVerdict
from app.plugin.tunnel import Tunnel
from app.plugin.workloads import ObjectName

#: The mirror gets this share of `--timeout` for a request, so that a silent peer does not make us time out.
_MIRROR_TIMEOUT_SHARE = 0.5
_MAX_MIRROR_TIMEOUT_S = 30.0

_NO_MIRROR = StartProblem("excluded", "its node has no mirror")
_NO_REPORT = StartProblem("unknown", "no mirror of this version has reported from a node that fits its pods")


class _Need(NamedTuple):
    """An image that a workload's pod pulls."""

    workload: ObjectName
    image: Key
    secrets: SecretNames
    pulls_always: bool

    def with_problems(self, problems: Sequence[StartProblem], *, is_air_gap: bool = False) -> WorkloadVerdict:
        verdict = StartVerdict(self.image.image_name, list(problems), is_air_gap)
        return WorkloadVerdict(self.workload, verdict, self.pulls_always)


class _PullToJudge(NamedTuple):
    image: Key
    secret_hashes: tuple[str, ...] = ()


class StartSurvey:
    """`tunnel` must have been opened, so that it knows the mirrors' pods. The nodes are as for `Placement`."""

    def __init__(self, tunnel: Tunnel, nodes: Sequence[NodeInfo], kubernetes_nodes: Sequence[KubernetesNode]) -> None:
        self._tunnel = tunnel
        self._placement = Placement(nodes, kubernetes_nodes)
        self._secrets = PullSecrets(tunnel.kubectl)
        self._token: str | KubectlError | None = None

    def judge(self, pods: Iterable[NextPod]) -> Iterator[WorkloadVerdict]:
        """Yield a verdict for each image of a workload, in each group of its nodes. An error makes verdicts unknown."""
        needs_by_group: defaultdict[NodeGroup, set[_Need]] = defaultdict(set)
        for pod in pods:
            needs = set(_needs_of(pod))
            groups = self._placement.groups_for(pod.spec)
            for group in groups:
                needs_by_group[group] |= needs
            if not groups:
                problem = self._why_no_group(pod)
                yield from (need.with_problems([problem]) for need in needs)

        for group, needs in needs_by_group.items():
            if not needs:
                continue
            try:
                yield from self._judge_in_group(group, needs)
            except (ApiError, KubectlError) as error:
                yield from (need.with_problems([StartProblem("unknown", error.message)]) for need in needs)

    def _why_no_group(self, pod: NextPod) -> StartProblem:
        if self._placement.lacks_mirror(pod.spec):
            return _NO_MIRROR
        return _NO_REPORT if self._placement.fits_silent_mirror(pod.spec) else NO_FITTING_NODE

    def _judge_in_group(self, group: NodeGroup, needs: Collection[_Need]) -> list[WorkloadVerdict]:
        with closing(self._tunnel.to_one_of(self._placement.nodes_by_group[group])) as tunnel:
            api = ApiClient(None, tunnel.timeout_s, lambda: tunnel)
            verdicts = _ask(api, {_PullToJudge(need.image) for need in needs}, token=None)

            # Only now do we read Secrets, and only those of pods that would need one.
            closed = [need for need in needs if _lacks_grant(verdicts[_PullToJudge(need.image)])]
            self._secrets.load({need.secrets for need in closed})
            logins = {need: self._secrets.logins_for(need.secrets, need.image) for need in closed}

            with_secret = {_pull_of(need, logins[need]) for need in closed if logins[need].hashes}
            token = self._read_token(tunnel) if with_secret else None
            if isinstance(token, str):
                verdicts |= _ask(api, with_secret, token)

        return [_conclude(need, logins.get(need), verdicts) for need in needs]

    def _read_token(self, tunnel: Tunnel) -> str | KubectlError:
        """Return the mirrors' token, or the error. kubectl is asked only once."""
        if self._token is None:
            try:
                self._token = tunnel.run_in_mirror("token").decode(errors="replace").strip()
            except KubectlError as error:
                self._token = error
        return self._token


def _needs_of(pod: NextPod) -> Iterator[_Need]:
    for image, policy in pod.spec.pulls:
        # No registry matters to a pod that never pulls, and no kubelet pulls an invalid name.
        if policy != "Never":
            with suppress(InvalidName):
                yield _Need(pod.workload, parse_typed_name(image), pod.secrets, pulls_always=policy == "Always")


def _pull_of(need: _Need, logins: PodLogins) -> _PullToJudge:
    return _PullToJudge(need.image, logins.hashes[:MAX_JUDGED_LOGINS])


def _ask(api: ApiClient, pulls: Collection[_PullToJudge], token: str | None) -> dict[_PullToJudge, StartVerdict]:
    # The mirror locates an image once for each request, so the pulls of one image stay together.
    in_order = sorted(pulls, key=lambda pull: pull.image.image_name)
    timeout_s = min(api.timeout_s * _MIRROR_TIMEOUT_SHARE, _MAX_MIRROR_TIMEOUT_S)

    verdicts: dict[_PullToJudge, StartVerdict] = {}
    for batch in batched(in_order, MAX_JUDGED_PULLS, strict=False):
        entries = [{"image": pull.image.image_name, "secret_hashes": pull.secret_hashes} for pull in batch]
        response = api.post("/api/v1/starts", StartVerdicts, {"pulls": entries, "timeout": timeout_s}, token=token)
        if len(response.verdicts) != len(batch):
            raise ApiError("the mirror has not judged all images")
        verdicts.update(zip(batch, response.verdicts, strict=True))
    return verdicts


def _lacks_grant(verdict: StartVerdict) -> bool:
    return any(problem.cause in ("secret", "pool") for problem in verdict.problems)


def _conclude(need: _Need, logins: PodLogins | None, verdicts: dict[_PullToJudge, StartVerdict]) -> WorkloadVerdict:
    """Return the mirror's verdict, with what only we know. `logins` is None if the pod needs none."""
    verdict = verdicts[_PullToJudge(need.image)]
    if logins is None:
        return need.with_problems(verdict.problems, is_air_gap=verdict.is_air_gap)

    gap = logins.gap
    if _pull_of(need, logins) in verdicts:
        verdict = verdicts[_pull_of(need, logins)]
    else:
        gap = "the pull secrets were not tested, since `rykte token` has failed: you need `create` on `pods/exec`"

    problems = [_qualify(problem, logins, gap) for problem in verdict.problems]
    return need.with_problems(problems, is_air_gap=verdict.is_air_gap)


def _qualify(problem: StartProblem, logins: PodLogins, gap: str) -> StartProblem:
    """Name the pod's secrets in a problem with grants. That is unknown if a login which we lack may have one."""
    if problem.cause not in ("secret", "pool"):
        return problem
    if gap:
        return StartProblem("unknown", gap)

    names = ", ".join(logins.secret_names)
    if problem.cause == "secret":
        return StartProblem("secret", f"{problem.text} ({names})")
    if names and not logins.hashes:
        return StartProblem("pool", f"{problem.text}, and its pull secret ({names}) is missing or has no login for it")
    return problem
