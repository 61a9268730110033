"""Follows all nodes of a pre-pull from poll to poll, and decides when the run ends. It does no I/O.

A pre-pull is a DaemonSet whose pods make the kubelets pull images. Waiting until each pod has its images is not enough.
Some nodes never get there, because they are full or unreachable, so we *skip* a node that stays blocked. And a quota
may not have room for all pods at once. So when a node's status is *final* (done, failed or skipped), we *release* the
node: we take it out of the DaemonSet, which deletes its pod. Kubernetes then no longer tells us about that node, so we
remember its status here.

With three nodes, and a quota that has room for one pod, the polls may see this:

| Pods | The DaemonSet wants | Released | Final statuses | Then |
| --- | --- | --- | --- | --- |
| a is pulling | 3 pods | 0 | | we wait |
| a is done | 3 pods | 0 | a | we release a |
| b is done | 2 pods | 1 | a, b | we release b |
| c is done | 1 pod | 2 | a, b, c | the run is complete |

| A run ends when | Decided in |
| --- | --- |
| All nodes have the images | `PrePullState.is_complete` |
| No node matches | `_end_reason` |
| A node has failed, and none has the images | `_end_reason` |
| Each node has a final status, or the missing pods stay refused | `_sum_up` |
| The DaemonSet is gone, or a quota refuses another workload's pod | `record_poll` |
| The API server refuses the DaemonSet, or `--timeout` is over | `run.py` |
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace

from app.plugin.kubernetes_objects import Pod
from app.plugin.pre_pull.daemon_set import Spec, count_released_nodes, release_patch
from app.plugin.pre_pull.pod_status import PodObserver, PullStatus, Stage
from app.plugin.pre_pull.quota import QuotaObserver

#: The events that tell what the objects' status does not: that a pod was refused, has no sandbox, or has begun to pull.
EVENT_REASONS = ("FailedCreate", "FailedCreatePodSandBox", "Pulling")
#: We skip a blocked node only after this time, since a node may be full for a moment.
_BLOCKED_TIMEOUT_S = 30.0

_NO_POD_YET = PullStatus(Stage.WAITING, "it has no pod yet")
_GETS_NO_POD = PullStatus(
    Stage.SKIPPED, "it gets no pod: it is gone, or its labels or taints no longer suit the workload"
)


@dataclass(frozen=True)
class PrePullState:
    """What we know about a run after a poll."""

    #: How many nodes should get the images. None until the DaemonSet's controller has counted them.
    node_count: int | None = None
    done_count: int = 0
    #: The nodes that lack an image. If labels choose the nodes, we know only the names of those that have had a pod.
    lacking_nodes: dict[str, PullStatus] = field(default_factory=dict)
    #: Why the API server refuses further pods.
    pod_refusal: str = ""
    #: Why the run ends before all nodes have the images.
    end_reason: str = ""
    #: Whether the DaemonSet must be deleted in spite of `--keep`.
    must_delete: bool = False

    @property
    def is_complete(self) -> bool:
        return bool(self.node_count) and self.done_count == self.node_count

    @property
    def is_over(self) -> bool:
        return self.is_complete or bool(self.end_reason)

    @property
    def has_failed_node(self) -> bool:
        return any(status.stage is Stage.FAILED for status in self.lacking_nodes.values())

    @property
    def has_pull_error(self) -> bool:
        """Whether we must assume that a kubelet can't pull an image. This decides the exit code, but ends no run."""
        if self.has_failed_node:
            return True

        # A kubelet that is still trying may overcome its error. We trust in that if another node has got the images.
        is_retrying = any(status.is_retrying for status in self.lacking_nodes.values())
        return is_retrying and not self.done_count

    @property
    def has_failed_by_outage(self) -> bool:
        """Whether nodes have failed, and all of them only because the registry has."""
        failures = [status for status in self.lacking_nodes.values() if status.stage is Stage.FAILED]
        return bool(failures) and all(status.lacks_registry for status in failures)


class PrePullProgress:
    """Turns the polls of one run into its `PrePullState`.

    `named_nodes` are the nodes that the DaemonSet was built for, and empty if it chooses them by labels.
    `old_event_versions` has the `resourceVersion` of each `FailedCreate` event from before the run.
    """

    def __init__(self, named_nodes: Collection[str], old_event_versions: Collection[str]) -> None:
        self._named_nodes = named_nodes
        self._quota_observer = QuotaObserver(old_event_versions)
        self._pod_observer = PodObserver()
        self._state = PrePullState()
        #: The nodes that the DaemonSet wants a pod on, plus the released ones.
        self._expected_count: int | None = None
        self._final_statuses: dict[str, PullStatus] = {}
        self._blocked_since: dict[str, float] = {}

    def record_poll(
        self, daemon_set: Spec | None, pods: Sequence[Pod], events: Sequence[Spec], now: float
    ) -> PrePullState:
        """Return the new state, given the run's DaemonSet and pods, and the namespace's events with `EVENT_REASONS`."""
        if daemon_set is None:
            return self._aborted_state("the DaemonSet was deleted, or another run replaced it")

        self._update_expected_count(daemon_set)
        events_by_uid = _group_by_object(events)

        pod_statuses = self._observe_pods(pods, events_by_uid)
        for node, status in pod_statuses.items():
            if node not in self._final_statuses:
                self._record_node_status(node, status, now)
        unfinished = {node: status for node, status in pod_statuses.items() if node not in self._final_statuses}

        if self._expected_count is not None:
            # Of `EVENT_REASONS`, a DaemonSet has only `FailedCreate`.
            refusals = events_by_uid.get(daemon_set["metadata"]["uid"], [])
            pod_refusal = refusals[0]["message"] if refusals else ""
            self._quota_observer.record_poll(
                now, are_pods_refused=bool(pod_refusal), has_unfinished_pod=bool(unfinished)
            )
            self._state = self._sum_up(unfinished, self._expected_count, pod_refusal, now)

        # A pre-pull only saves time, so it must not keep another workload from its pods.
        starved_workload = self._quota_observer.find_starved_workload(events)
        if starved_workload and not self._state.is_complete:
            return self._aborted_state(f"stopped, because a quota has refused a pod of {starved_workload}")
        return self._state

    def next_patch(self, daemon_set: Spec) -> Spec | None:
        """Return the patch that releases all nodes with a final status, or None if the DaemonSet needs none."""
        has_nodes_to_release = count_released_nodes(daemon_set) != len(self._final_statuses)

        # While pods are refused, we patch at each poll, because any change makes the controller try again at once. Its
        # own back-off soon reaches minutes, and the next node would not get the room that has become free.
        if has_nodes_to_release or self._state.pod_refusal:
            return release_patch(daemon_set, named_nodes=self._named_nodes, released_nodes=self._final_statuses)
        return None

    def _update_expected_count(self, daemon_set: Spec) -> None:
        # Right after a patch, the controller's count still includes the nodes that the patch has released, so we would
        # count them twice. We accept such an outdated count only if we have none yet.
        status = daemon_set["status"]
        has_seen_latest_patch = status.get("observedGeneration") == daemon_set["metadata"]["generation"]
        is_first_count = self._expected_count is None and status.get("desiredNumberScheduled")
        if not has_seen_latest_patch and not is_first_count:
            return

        # We ask the DaemonSet how many nodes are released. `_final_statuses` may have more: the patch can have failed,
        # and with `--keep` there is none.
        self._expected_count = status["desiredNumberScheduled"] + count_released_nodes(daemon_set)

    def _observe_pods(self, pods: Sequence[Pod], events_by_uid: dict[str, list[Spec]]) -> dict[str, PullStatus]:
        """Return the status of each node that has a pod."""
        statuses = {}
        for pod in pods:
            pod_events = events_by_uid.get(pod.metadata.uid, [])
            statuses[pod.node] = self._pod_observer.observe_pod(pod, pod_events)
        return statuses

    def _record_node_status(self, node: str, status: PullStatus, now: float) -> None:
        """Make the node's status final if it is done, has failed, or has been blocked for too long."""
        if status.stage in (Stage.DONE, Stage.FAILED):
            self._final_statuses[node] = status
        elif status.stage is Stage.PULLING:
            # Only a pull resets the time. `WAITING` does not show that the obstacle is gone.
            self._blocked_since.pop(node, None)
        elif status.stage is Stage.BLOCKED:
            blocked_since = self._blocked_since.setdefault(node, now)
            if now - blocked_since > _BLOCKED_TIMEOUT_S:
                self._final_statuses[node] = PullStatus(Stage.SKIPPED, status.reason)

    def _sum_up(
        self, unfinished: dict[str, PullStatus], expected_count: int, pod_refusal: str, now: float
    ) -> PrePullState:
        """Return the state after a poll. `unfinished` has the nodes with a pod, but without a final status."""
        statuses = unfinished | self._final_statuses
        are_pods_missing = len(statuses) < expected_count

        # If the controller has made all the pods that it wants, a named node without one will not get any.
        for node in self._named_nodes:
            statuses.setdefault(node, _NO_POD_YET if are_pods_missing else _GETS_NO_POD)

        lacking_nodes = {node: status for node, status in sorted(statuses.items()) if status.stage is not Stage.DONE}
        state = PrePullState(
            node_count=max(expected_count, len(statuses)),
            done_count=len(statuses) - len(lacking_nodes),
            lacking_nodes=lacking_nodes,
            pod_refusal=pod_refusal if are_pods_missing else "",
        )

        may_get_further_pods = are_pods_missing and not self._quota_observer.has_stalled_too_long(now)
        is_worth_waiting = bool(unfinished) or may_get_further_pods
        return replace(state, end_reason=_end_reason(state, is_worth_waiting=is_worth_waiting))

    def _aborted_state(self, reason: str) -> PrePullState:
        return replace(self._state, end_reason=reason, must_delete=True)


def _end_reason(state: PrePullState, *, is_worth_waiting: bool) -> str:
    """Return why the run must end although nodes lack the images, or "" if it goes on or is complete."""
    if not state.node_count:
        return "no node matches the labels, the affinity and the tolerations"
    if state.is_complete:
        return ""

    # Under a quota, the nodes take turns, and a wrong image name would fail on each in turn. So one failed node ends
    # the run, unless another node has shown that the names are right.
    may_have_wrong_name = state.has_failed_node and not state.done_count
    if may_have_wrong_name or not is_worth_waiting:
        return "some nodes did not get the images, for the reasons above"
    return ""


def _group_by_object(events: Sequence[Spec]) -> dict[str, list[Spec]]:
    """Return the events by the UID of the object that they are about."""
    events_by_uid: dict[str, list[Spec]] = {}
    for event in events:
        events_by_uid.setdefault(event["involvedObject"].get("uid", ""), []).append(event)
    return events_by_uid
