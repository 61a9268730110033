"""The rules for who resolves a name: its registry, or the cluster. Pure.

**The cluster resolves a tag only for a request that the registry has left unresolved**, and that has therefore come to
`Entry.LAST`. Failing checks alone are not enough: a check can differ from a pull in many ways, and each would give an
old image to a pod whose pull would work. The exceptions are immutable tags, a registry that hangs, and `Entry.SINGLE`.

`decide_on_arrival` says whether a request needs a check, and `decide_after_check` what follows from each check. The
first check has no secret. If the registry turns it away, the mirror asks containerd for the pod's pull secret, and
checks again. If some node has the tag, the last check decides:

| The check gets                                    | By default                | For a stale tag                     |
| ------------------------------------------------- | ------------------------- | ----------------------------------- |
| a digest                                          | the registry resolves it  | the same                            |
| failures, for long enough to be an outage         | the cluster resolves it   | the same                            |
| 401 or 403 for the pod's secret; no host fails    | the pod gets the error    | the same                            |
| anything else, such as 404, 429, or no result     | the pod gets the error    | the cluster resolves the next retry |

A digest takes the same path. It can't be old, but its pod may have lost the right to it, which only the registry knows.

These rules don't ask who the pod is. Where they let the cluster resolve a name that no option opens, the pod still
needs a grant for the image (`app/grants`).

An excluded name (`policy.py`) never gets here.
"""

from dataclasses import dataclass
from enum import Enum, auto

from app.names.policy import Policy
from app.oci.entry import Entry
from app.outages.result import CheckReport, CheckResult

#: A request waits at most this long for all its checks. After that, it is treated as if its check had no result.
MAX_WAIT_S = 120.0
#: A stale tag's attempt must be this old before a request counts as its retry. The kubelet waits 10 s before it
#: retries. A request that comes sooner may be a replica's, or the same pod's with its next pull secret.
MIN_RETRY_DELAY_S = 8.0


class SecretState(Enum):
    """What the mirror knows about the pod's pull secret."""

    #: The mirror may not ask, so the pod counts as one without a secret. It may ask only with `--check-with-secret`
    #: (the default), and only if containerd reaches it on loopback (not as another node's mirror, for example).
    OFF_LIMITS = auto()
    NOT_ASKED = auto()  # the mirror has not needed it yet
    ABSENT = auto()  # the pod has none, so checks use the credentials in containerd's configuration, as its pull did
    PRESENT = auto()


class TagAction(Enum):
    """What the mirror does next with a request for a tag."""

    # The request keeps waiting, and `decide_after_check` gives the next action.
    CHECK = auto()  # check without a secret
    ASK_FOR_SECRET = auto()  # get the pod's secret from containerd unless it is `OFF_LIMITS`, and check with it
    REPEAT_CHECK = auto()  # until the failures end or prove an outage

    # containerd asks its next host. In the end, the pod gets the registry's image or its error.
    DECLINE = auto()
    DECLINE_FOR_OTHER_PROTOCOL = auto()
    DECLINE_UNTIL_RETRY = auto()  # also remember this attempt, so that the cluster may resolve its retry

    # The cluster resolves the tag to the digest with the latest confirmation. The mirror declines after all if no
    # node has the name, or if the pod lacks a grant that it needs.
    RESOLVE_IMMUTABLE = auto()
    RESOLVE_OUTAGE = auto()
    RESOLVE_STALE = auto()

    @property
    def is_resolution_by_cluster(self) -> bool:
        return self in (TagAction.RESOLVE_IMMUTABLE, TagAction.RESOLVE_OUTAGE, TagAction.RESOLVE_STALE)


@dataclass(frozen=True, slots=True)
class TagRequest:
    """What is known about a request for a tag when it arrives."""

    entry: Entry
    #: Never one that `is_excluded`.
    policy: Policy = Policy.DEFAULT
    #: Whether it is the HEAD with which containerd begins a pull. A GET for a tag comes from another client.
    begins_pull: bool = True
    #: Whether this node or a peer may have the tag.
    has_holder: bool = True
    #: Whether the registry is suspect (`app/outages/health.py`), and the failed check has asked for a pull's own name,
    #: not a random one. A cache whose own upstream is down fails all random names, but still resolves the tags that it
    #: has. If they counted, one pull of a missing tag would give old images to all other pods.
    real_names_are_failing: bool = False
    #: Whether the registry is suspect, and has an outage in which checks are slow; see `Registries.hangs`.
    registry_hangs: bool = False
    #: Whether the request has come to `Entry.SINGLE`, and the registry is the only other host of its hosts.toml.
    is_single_entry_with_one_host: bool = False
    #: Whether a live member has another protocol version, so that we can't ask it for its digest of a tag.
    has_other_protocol: bool = False
    is_digest: bool = False

    @property
    def was_at_registry(self) -> bool:
        """Whether containerd has already sent this very request to the registry, and got no digest."""
        return self.begins_pull and self.entry is Entry.LAST


@dataclass(frozen=True, slots=True)
class CheckFacts:
    """What the checks have shown while a request waits."""

    #: The request's latest check, for all hosts of the registry's hosts.toml together.
    report: CheckReport
    secret_state: SecretState = SecretState.OFF_LIMITS
    #: Whether checks like the latest one (with the same secret, or with none) show an outage. Those that this node has
    #: made for other pulls from the registry count too.
    has_outage: bool = False
    #: How long before this request the oldest attempt in `StaleAttempts` was declined, for the same tag and secret.
    #: At most 0 if there is none.
    earlier_attempt_age_s: float = 0.0


def decide_on_arrival(request: TagRequest) -> TagAction:
    """Return the first action for a request: `RESOLVE_IMMUTABLE`, `CHECK`, or one that declines."""
    # A request at LAST has been at PLAIN, which has looked for an immutable tag already.
    if request.policy.skips_registry:
        return TagAction.DECLINE if request.entry is Entry.LAST else TagAction.RESOLVE_IMMUTABLE

    # The cluster could not resolve the tag, whatever a check would find.
    if not request.has_holder:
        return TagAction.DECLINE

    # The tag may have moved, and only the mirrors of the other version may have the new image.
    if request.has_other_protocol and not request.is_digest:
        return TagAction.DECLINE_FOR_OTHER_PROTOCOL

    if request.was_at_registry:
        return TagAction.CHECK

    # If we declined, containerd would wait at the registry for 30 s, and before version 2.3 for minutes or for ever.
    if request.registry_hangs:
        return TagAction.CHECK

    # No request comes back to a single entry, so an earlier unresolved pull has to stand in for this one.
    if request.is_single_entry_with_one_host and request.real_names_are_failing:
        return TagAction.CHECK

    return TagAction.DECLINE


def decide_after_check(request: TagRequest, facts: CheckFacts) -> TagAction:
    """Return the next action for a request whose check has ended."""
    result = facts.report.result

    # containerd can get the current digest: even after LAST, it asks the registry once more.
    if result is CheckResult.WORKS:
        return TagAction.DECLINE

    if result.is_failure:
        return TagAction.RESOLVE_OUTAGE if facts.has_outage else TagAction.REPEAT_CHECK

    # Nothing shows that the registry is down, so it must see the request first.
    if not request.was_at_registry:
        return TagAction.DECLINE

    # There may be an outage behind the login, which only a check with the pod's secret can see.
    if result.may_need_secret and facts.secret_state is SecretState.NOT_ASKED:
        return TagAction.ASK_FOR_SECRET

    if not request.policy.is_stale:
        return TagAction.DECLINE
    return _decide_for_stale_tag(facts)


def _decide_for_stale_tag(facts: CheckFacts) -> TagAction:
    """Return the action for a stale tag whose last check has got neither a digest nor a failure."""
    if facts.secret_state is SecretState.PRESENT and _is_final_for_stale_tag(facts.report):
        return TagAction.DECLINE

    # Only a retry gets the cluster's image. In the first attempt, containerd's second request to the registry, or the
    # pod's next secret, may still get the new one.
    is_retry = facts.earlier_attempt_age_s >= MIN_RETRY_DELAY_S
    return TagAction.RESOLVE_STALE if is_retry else TagAction.DECLINE_UNTIL_RETRY


def _is_final_for_stale_tag(report: CheckReport) -> bool:
    """Return whether this result of a check with the pod's secret keeps the pod even from a stale tag."""
    # If another host of the hosts.toml is failing, the secret may be meant for that one, and the denial says nothing.
    return report.result is CheckResult.DENIES and not report.has_failing_host


def ends_grant(policy: Policy, report: CheckReport) -> bool:
    """Return whether this result of a check with a secret withdraws that secret's grant (`withdrawals.py`)."""
    # The operator wants a stale tag to outlast its deletion, and for that its pods need their grants.
    if policy.is_stale and not _is_final_for_stale_tag(report):
        return False

    # A node with `--shared-registry` withdraws too. The grant would count on nodes without it, or once it is removed.
    return report.is_refusal and not policy.is_excluded and not policy.skips_registry
