"""The doctor in a running node: diagnoses it soon after the start and regularly, and reports changes."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from random import Random

import structlog
from gevent.lock import BoundedSemaphore, RLock

from app.background import BackgroundTask
from app.doctor.diagnosis import Diagnosis, Finding, Severity, Skipped, Topic
from app.doctor.inspection import CANNOT_CHECK
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: Seconds until the first diagnosis. By then the registry port is open, and the first members are known.
_FIRST_DIAGNOSIS_DELAY_S = 3.0
_DIAGNOSIS_INTERVAL_S = 600.0
#: After the first diagnosis, which is still incomplete, and while there are errors, outages or peers' problems.
_SHORT_INTERVAL_S = 60.0
_URGENT_INTERVAL_S = 10.0  # while such a problem is new, since most of them last only for seconds
#: A new fault counts only if it is found again after this pause. On a busy node, any request of the doctor can time out
#: once, and a peer gossips some seconds before it opens its registry port. `helm test` would then fail by chance.
_CONFIRMATION_DELAY_S = 3.0
#: A confirmation can find yet another fault. After this time, the last result counts, so that its client gets an
#: answer.
_CONFIRMATION_TIMEOUT_S = 7.0
#: Maximum number of requests that wait for a diagnosis. More could leave no connection for the kubelet's probes.
_MAX_WAITING_REQUESTS = 4
#: Faults of these topics can keep a node out of its cluster.
_TOPICS_OF_READINESS = (Topic.NODE, Topic.PEERS)
_NOT_YET = Diagnosis(skipped=(Skipped(Topic.NODE, "the node has not inspected itself yet"),))


@dataclass(eq=False)
class NodeDoctor:
    """Diagnoses the node regularly and on request, and reports the result in the log and the metrics."""

    #: Gets the number of recent packets of other clusters, whether it may try a registry check, and a random seed.
    diagnose: Callable[[int, bool, int], Diagnosis]
    refused: Callable[[], Mapping[str, int]]  # counts refused gossip by reason
    metrics: Metrics
    clock: Callable[[], float]
    sleep: Callable[[float], None]
    rng: Random

    def __post_init__(self) -> None:
        self._foreign = (0, 0)  # the count of foreign packets at each of the last two diagnoses
        self._requested_at = -inf  # when the last requested diagnosis began, even if it failed
        self._due_at = -inf
        self._urgent_since: float | None = None  # since when there are findings that shorten the period
        self._turn = RLock()
        self._waiting = BoundedSemaphore(_MAX_WAITING_REQUESTS)
        self._task = BackgroundTask("doctor", self._run_if_due, retry_s=_DIAGNOSIS_INTERVAL_S)
        self.diagnosis = _NOT_YET

    def start(self) -> None:
        self._task.start(_FIRST_DIAGNOSIS_DELAY_S)

    def stop(self) -> None:
        self._task.stop()

    def latest(self) -> Diagnosis | None:
        """Return the last diagnosis; None before the first diagnosis."""
        return None if self.diagnosis is _NOT_YET else self.diagnosis

    def explained(self, not_ready: str | None) -> str | None:
        """Return the reason why the node is not ready, with the faults that can cause it on further lines."""
        if not_ready is None:
            return None
        causes = [
            f"{each.name}: {each.what}. {each.fault.fix}"
            for each in self.diagnosis.findings
            if each.fault.topic in _TOPICS_OF_READINESS and each.fault.severity is Severity.ERROR
        ]
        return "\n".join([not_ready, *causes])

    def refresh(self, max_age_s: float = 0.0) -> Diagnosis:
        """Return a diagnosis that is younger than `max_age_s`, or the last one if too many calls wait already."""
        due = self.clock() - max_age_s
        if not self._waiting.locked():
            with self._waiting, self._turn:
                if self._requested_at < due:
                    self._requested_at = self.clock()
                    self.run(is_requested=True)
                    self._task.wake()  # the next diagnosis may be due sooner now
        return self.diagnosis

    def _run_if_due(self) -> float:
        return self._due_at - self.clock() if self.clock() < self._due_at else self.run()

    def run(self, *, is_requested: bool = False) -> float:
        """Diagnose the node once. Returns the seconds until the next time.

        Each registry check leaves an error in containerd's log. So one is tried only on request, or to see a fault end.
        """
        with self._turn:
            began_at = self.clock()
            before, foreign = self.diagnosis, self.refused().get("foreign", 0)
            may_try = is_requested or any(each.name == CANNOT_CHECK for each in before.findings)
            self.diagnosis = self._diagnose_and_confirm(foreign - self._foreign[0], may_try)
            self._foreign = (self._foreign[1], foreign)
            self._report(before, self.diagnosis)
        period_s = self._plan_interval_s(began_at, is_first=before is _NOT_YET)
        self._due_at = self.clock() + period_s
        return period_s

    def _diagnose_and_confirm(self, foreign: int, may_try: bool) -> Diagnosis:
        """Repeat `diagnose` until it finds no fault that its last result lacked, and return that result."""
        # The same seed chooses the same peers. In a large cluster, a new choice would miss the one that has the fault.
        seed = self.rng.getrandbits(64)
        last = self.diagnosis
        found = self.diagnose(foreign, may_try, seed)
        deadline = self.clock() + _CONFIRMATION_TIMEOUT_S  # only now: a slow first result needs confirming most
        while (new := _faults(found) - _faults(last)) and self.clock() < deadline:
            log.debug("doctor: confirming", faults=sorted(new))
            self.sleep(_CONFIRMATION_DELAY_S)
            last = found
            found = self.diagnose(foreign, may_try, seed)
        return found

    def _plan_interval_s(self, began_at: float, *, is_first: bool) -> float:
        if not any(map(_is_urgent, self.diagnosis.findings)):
            self._urgent_since = None
            return _SHORT_INTERVAL_S if is_first else _DIAGNOSIS_INTERVAL_S
        if self._urgent_since is None:
            self._urgent_since = began_at
        return min(max((began_at - self._urgent_since) / 2, _URGENT_INTERVAL_S), _SHORT_INTERVAL_S)

    def _report(self, before: Diagnosis, now: Diagnosis) -> None:
        """Log each fault once, not each time that it is found again with other values."""
        known = {each.name for each in before.findings}
        self.metrics.doctor_findings.clear()
        for each in now.findings:
            self.metrics.doctor_findings.labels(each.name).set(1)
            if each.name not in known:
                write = log.error if each.fault.severity is Severity.ERROR else log.warning
                write("doctor: found", name=each.name, what=each.what, fix=each.fault.fix)
        for name in known - {each.name for each in now.findings}:
            log.info("doctor: resolved", name=name)
        for skipped in set(now.skipped) - set(before.skipped):
            log.info("doctor: not inspected", topic=skipped.topic, reason=skipped.reason)


def _faults(diagnosis: Diagnosis) -> set[tuple[str, str]]:
    """Return the name of each fault with the peer that has it, or with an empty text for this node."""
    faults = (each for each in diagnosis.findings if each.fault.severity is not Severity.NOTICE)
    return {(each.name, peer) for each in faults for peer in each.about or [""]}


def _is_urgent(finding: Finding) -> bool:
    """Return whether a node should notice soon that this finding is over."""
    if finding.name == "registry-down":  # otherwise `status` would name it for ten minutes after the outage
        return True
    is_of_peers = finding.fault.topic is Topic.PEERS or bool(finding.about)
    return finding.fault.severity is Severity.ERROR or (finding.fault.severity is Severity.WARNING and is_of_peers)
