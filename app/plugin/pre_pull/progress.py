"""Follows a pre-pull from poll to poll. Pure."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from math import inf

from app.plugin.pre_pull.daemon_set import (
    _NAME_PREFIX,
    _RELEASED,
    _REQUIRED,
    Spec,
    _node_of,
    _released,
    _terms_for,
)
from app.plugin.pre_pull.pod_status import _OWN_CONTAINER, _PULL_ERRORS, MAX_FAILED_PULLS, Lack, Stage, _obstacle

#: A node is skipped if something has blocked its pod for this long. It may be full only for a moment.
BLOCKED_TIMEOUT_S = 30.0
#: The events that tell what the objects' status does not.
EVENT_REASONS = ("FailedCreate", "FailedCreatePodSandBox", "Pulling")


@dataclass(frozen=True)
class PrePullState:
    """What one poll has shown. `lacks` has the nodes that lack an image, as far as their names are known."""

    total: int | None = None  # None until the DaemonSet's controller has counted its nodes
    done: int = 0
    lacks: dict[str, Lack] = field(default_factory=dict)
    refusal: str = ""  # why the API server refuses further pods
    ending: str = ""  # why the run ends before all nodes have the images
    must_go: bool = False  # the DaemonSet must not be kept

    @property
    def is_complete(self) -> bool:
        return bool(self.total) and self.done == self.total

    @property
    def has_pull_error(self) -> bool:
        """Whether a kubelet can't pull an image. An error that it may still overcome counts until a node succeeds."""
        has_error = any(each.stage is Stage.PULLING and each.reason for each in self.lacks.values())
        return (has_error and not self.done) or any(each.stage is Stage.FAILED for each in self.lacks.values())


@dataclass
class Sleepers:
    """Follows one run from poll to poll. `nodes` are empty if the DaemonSet chooses them by labels."""

    nodes: Collection[str]
    #: The versions of the events that have existed before the run.
    old_events: Collection[str]
    _state: PrePullState = field(default_factory=PrePullState)
    _total: int | None = None
    #: The last word on each node, since its pod goes. None means that it has all images.
    _results: dict[str, Lack | None] = field(default_factory=dict)
    _blocked_since: dict[str, float] = field(default_factory=dict)
    #: Since when further pods have been refused, although none of ours had work to do.
    _refused_since: float = inf
    #: By pod and container: how often a pull has failed, and the latest reason for which the container has waited.
    _failures: Counter[tuple[str, str]] = field(default_factory=Counter)
    _reasons: dict[tuple[str, str], str] = field(default_factory=dict)
    #: The kubelet's latest error. Before Kubernetes 1.32, the message of a back-off does not repeat it.
    _errors: dict[tuple[str, str], str] = field(default_factory=dict)

    def record(self, own: Spec | None, pods: Sequence[Spec], events: Sequence[Spec], now: float) -> PrePullState:
        """Return the state, given the run's DaemonSet and pods, and the namespace's events with `EVENT_REASONS`."""
        if own is None:
            return replace(self._state, ending="the DaemonSet was deleted, or another run replaced it", must_go=True)
        status = own["status"]
        is_current = status.get("observedGeneration") == own["metadata"]["generation"]
        if is_current or (self._total is None and status.get("desiredNumberScheduled")):
            self._total = status["desiredNumberScheduled"] + _released(own)
        by_object: dict[str, list[Spec]] = {}
        for event in events:
            by_object.setdefault(event["involvedObject"].get("uid", ""), []).append(event)
        found = {_node_of(pod["spec"]): self._judge(pod, by_object.get(pod["metadata"]["uid"], [])) for pod in pods}
        for node in found.keys() - self._results.keys():
            self._settle(node, found[node], now)
        if self._total is not None:
            refusals = [each["message"] for each in by_object.get(own["metadata"]["uid"], ())]
            self._state = self._sum_up(self._total, found | self._results, refusals[0] if refusals else "", now)
        if (starved := self._starved(events)) and not self._state.is_complete:
            return replace(self._state, ending=f"stopped, because a quota has refused a pod of {starved}", must_go=True)
        return self._state

    def release(self, own: Spec) -> Spec | None:
        """Return the patch that takes all nodes with a result out of the DaemonSet, which frees their quota.

        While pods are refused, there is always one. Any change makes the controller try again at once, whereas its own
        back-off soon reaches minutes, and the next node would not get the free place.
        """
        if _released(own) == len(self._results) and not self._state.refusal:
            return None
        affinity = own["spec"]["template"]["spec"].get("affinity", {})
        terms = affinity.get("nodeAffinity", {}).get(_REQUIRED, {}).get("nodeSelectorTerms", [{}])
        if self.nodes:  # an empty term matches no node, and no term at all is invalid
            terms = _terms_for(set(self.nodes) - self._results.keys()) or [{}]
        else:  # any one term lets a node in, so each needs all names
            names = {name: {"key": "metadata.name", "operator": "NotIn", "values": [name]} for name in self._results}
            for each in terms:
                kept = [it for it in each.get("matchFields", ()) if it != names.get(it["values"][0])]
                each["matchFields"] = [*kept, *names.values()]
        pod = {"affinity": {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": terms}}}}
        annotations = {_RELEASED: str(len(self._results)), "rykte/patched-from": own["metadata"]["resourceVersion"]}
        metadata = {"uid": own["metadata"]["uid"], "annotations": annotations}
        return {"metadata": metadata, "spec": {"template": {"spec": pod}}}

    def _settle(self, node: str, lack: Lack | None, now: float) -> None:
        if lack is None or lack.stage is Stage.FAILED:
            self._results[node] = lack
        elif lack.stage is Stage.PULLING:
            self._blocked_since.pop(node, None)
        elif lack.stage is Stage.BLOCKED and now - self._blocked_since.setdefault(node, now) > BLOCKED_TIMEOUT_S:
            self._results[node] = Lack(Stage.SKIPPED, lack.reason)

    def _sum_up(self, total: int, found: dict[str, Lack | None], refusal: str, now: float) -> PrePullState:
        lacks_pods = len(found) < total
        is_at_work = len(found) > len(self._results)
        self._refused_since = min(self._refused_since, now) if refusal and not is_at_work else inf
        no_pod = Lack(Stage.SKIPPED, "it gets no pod: it is gone, or its labels or taints no longer suit the workload")
        found = dict.fromkeys(self.nodes, Lack(Stage.WAITING, "it has no pod yet") if lacks_pods else no_pod) | found
        lacks = {node: lack for node, lack in sorted(found.items()) if lack}
        state = PrePullState(max(total, len(found)), len(found) - len(lacks), lacks, refusal if lacks_pods else "")
        is_over = now - self._refused_since > BLOCKED_TIMEOUT_S if lacks_pods else not is_at_work
        # Under a quota, the nodes take turns. A wrong name must not go through all of them.
        is_hopeless = not state.done and any(each.stage is Stage.FAILED for each in lacks.values())
        if not state.total:
            return replace(state, ending="no node matches the labels, the affinity and the tolerations")
        if (is_over or is_hopeless) and not state.is_complete:
            return replace(state, ending="some nodes did not get the images, for the reasons above")
        return state

    def _starved(self, events: Sequence[Spec]) -> str:
        """Return a workload whose pod a quota has refused during this run, or ""."""
        for event in events:
            about = event["involvedObject"]
            is_new = event["metadata"]["resourceVersion"] not in self.old_events
            if is_new and "exceeded quota" in event["message"] and not about["name"].startswith(_NAME_PREFIX):
                return f"{about['kind'].lower()}/{about['name']}"
        return ""

    def _judge(self, pod: Spec, events: Sequence[Spec]) -> Lack | None:
        """Return what a pod's node lacks. Containers that a webhook has added don't count."""
        status = pod["status"]
        containers = *status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())
        own = [each for each in containers if _OWN_CONTAINER.fullmatch(each["name"])]
        lacks = [lack for each in own if (lack := self._judge_container(pod["metadata"]["name"], each))]
        worst = max(lacks, key=lambda each: (each.stage is Stage.FAILED, len(each.reason)), default=None)
        if own and (worst is None or worst.stage is Stage.FAILED):
            return worst
        # The status is the same before and during a pull. A pull also shows that a later sandbox has worked.
        paths = [each["involvedObject"].get("fieldPath", "") for each in events if each["reason"] == "Pulling"]
        if obstacle := _obstacle(pod, () if paths else events):
            return Lack(Stage.BLOCKED, obstacle)
        if worst and (worst.reason or any(map(_OWN_CONTAINER.search, paths))):
            return worst
        return Lack(Stage.WAITING, "its pod has not come to the pull yet")

    def _judge_container(self, pod: str, status: Spec) -> Lack | None:
        key = pod, status["name"]
        waiting = status["state"].get("waiting", {})
        reason = waiting.get("reason", "")
        if status.get("imageID") or reason.startswith("CreateContainer"):  # the kubelet does that after the pull
            return None
        if reason in ("InvalidImageName", "ErrImageNeverPull"):
            return Lack(Stage.FAILED, waiting.get("message", reason))
        # Count the attempts, and not the time: the status keeps an old error while the next attempt downloads.
        if reason in _PULL_ERRORS and self._reasons.get(key) != reason:
            self._failures[key] += 1
            self._errors[key] = waiting.get("message", reason)
        self._reasons[key] = reason
        stage = Stage.FAILED if self._failures[key] >= MAX_FAILED_PULLS else Stage.PULLING
        return Lack(stage, self._errors.get(key, ""))
