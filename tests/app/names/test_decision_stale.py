"""Tests for how `decide_after_check` treats a *stale* tag: one that matches `--stale-tags`.

For such a tag, the operator prefers an outdated image to none, even if the registry is not down. For example, a pull
gets a 429, and the kubelet retries 10 s later. If the retry fails too, the mirror resolves the tag from the nodes'
images. Otherwise it *declines* the request, and the pod gets the registry's image or its error.

The mirror learns the registry's error from a registry check. The first check has no pull secret
(`SecretState.NOT_ASKED`). The mirror may then ask for the pod's, which is `PRESENT` or `ABSENT`.
"""

from app.names.decision import (
    CheckFacts,
    SecretState,
    TagAction,
    TagRequest,
    decide_after_check,
)
from app.names.policy import Policy
from app.oci.entry import Entry
from app.outages.result import CheckReport
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_401,
    GOT_429,
    GOT_DIGEST,
)

#: containerd asks the mirror before the registry (`PLAIN`), and again (`LAST`) if it has got no digest there.
REQUEST_BACK_FROM_REGISTRY = TagRequest(Entry.LAST, Policy.STALE)
#: A request is a retry if a failed attempt is at least this old. A request that comes sooner may be another pod's.
RETRY_AGE_S = 8.0


def _decide_for_retry(report: CheckReport, secret_state: SecretState, *, has_outage: bool = False) -> TagAction:
    """Return the action for a retry that has failed at the registry, and whose check has given this report."""
    facts = CheckFacts(report, secret_state, has_outage=has_outage, earlier_attempt_age_s=RETRY_AGE_S)
    return decide_after_check(REQUEST_BACK_FROM_REGISTRY, facts)


# -- only a retry that has failed at the registry gets the old image --


def test_the_cluster_resolves_a_retry_that_hits_a_rate_limit() -> None:
    assert _decide_for_retry(CheckReport(GOT_429), SecretState.PRESENT) is TagAction.RESOLVE_STALE


def test_a_request_that_comes_too_soon_for_a_retry_must_wait_for_its_own_retry() -> None:
    facts = CheckFacts(CheckReport(GOT_429), SecretState.PRESENT, earlier_attempt_age_s=RETRY_AGE_S - 0.1)

    assert decide_after_check(REQUEST_BACK_FROM_REGISTRY, facts) is TagAction.DECLINE_UNTIL_RETRY


def test_a_retry_must_try_the_registry_first_if_that_responds_again() -> None:
    """The registry has hung so far, so the mirror checks it before containerd goes there. The 401 is a response."""
    before_registry = TagRequest(Entry.PLAIN, Policy.STALE, real_names_are_failing=True, registry_hangs=True)
    facts = CheckFacts(CheckReport(GOT_401), SecretState.NOT_ASKED, earlier_attempt_age_s=RETRY_AGE_S)

    assert decide_after_check(before_registry, facts) is TagAction.DECLINE


# -- even a retry first goes through the same checks as any other tag --


def test_a_check_that_gets_a_digest_leaves_a_retry_to_the_registry_despite_an_outage() -> None:
    assert _decide_for_retry(CheckReport(GOT_DIGEST), SecretState.NOT_ASKED, has_outage=True) is TagAction.DECLINE


def test_a_server_error_is_checked_again_while_it_is_no_outage_yet() -> None:
    assert _decide_for_retry(CheckReport(GOT_5XX), SecretState.NOT_ASKED) is TagAction.REPEAT_CHECK


def test_a_rate_limit_is_checked_again_with_the_pods_secret() -> None:
    assert _decide_for_retry(CheckReport(GOT_429), SecretState.NOT_ASKED) is TagAction.ASK_FOR_SECRET


# -- a wrong pull secret must not get a pod the image --


def test_a_retry_is_declined_if_the_registry_refuses_the_pods_secret() -> None:
    assert _decide_for_retry(CheckReport(GOT_401), SecretState.PRESENT) is TagAction.DECLINE


def test_a_refused_secret_does_not_count_while_another_host_is_down() -> None:
    """If hosts.toml lists a cache and the registry, the secret may be meant for the one that is down."""
    report = CheckReport(GOT_401, has_failing_host=True)

    assert _decide_for_retry(report, SecretState.PRESENT) is TagAction.RESOLVE_STALE


def test_a_401_for_a_pod_without_a_secret_is_no_refusal() -> None:
    assert _decide_for_retry(CheckReport(GOT_401), SecretState.ABSENT) is TagAction.RESOLVE_STALE
