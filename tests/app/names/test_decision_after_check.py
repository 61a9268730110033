"""Tests for `decide_after_check`, which says whether the cluster resolves a tag in the registry's place.

containerd asks the mirror for a tag before the registry, and comes back if the registry gives no digest. The mirror has
not seen the error, so it checks the registry. If checks fail for 10 s, that is an outage, and the mirror resolves the
tag from the nodes' images. Otherwise it *declines* the request, and the pod gets the registry's image or its error.

The first check has no pull secret. `SecretState` says whether the mirror has since asked containerd for the pod's.
`test_decision_stale.py` has the tags for which the operator accepts an old image even without an outage.
"""

import pytest

from app.names.decision import (
    CheckFacts,
    SecretState,
    TagAction,
    TagRequest,
    decide_after_check,
)
from app.oci.entry import Entry
from app.outages.result import CheckReport, CheckResult
from tests.app.outages.check_results import (
    GOT_5XX,
    GOT_401,
    GOT_404,
    GOT_404_FOR_RANDOM_NAME,
    GOT_429,
    TIMED_OUT,
)

REQUEST_BEFORE_REGISTRY = TagRequest(Entry.PLAIN)
REQUEST_BACK_FROM_REGISTRY = TagRequest(Entry.LAST)


def test_an_outage_lets_the_cluster_resolve_a_request_that_comes_back_from_the_registry() -> None:
    facts = CheckFacts(CheckReport(GOT_5XX), SecretState.PRESENT, has_outage=True)

    assert decide_after_check(REQUEST_BACK_FROM_REGISTRY, facts) is TagAction.RESOLVE_OUTAGE


def test_an_outage_lets_the_cluster_resolve_a_request_that_was_checked_before_the_registry() -> None:
    """The mirror checks such a request in advance if the registry hangs."""
    facts = CheckFacts(CheckReport(TIMED_OUT), SecretState.NOT_ASKED, has_outage=True)

    assert decide_after_check(REQUEST_BEFORE_REGISTRY, facts) is TagAction.RESOLVE_OUTAGE


@pytest.mark.parametrize(
    "result",
    [
        pytest.param(GOT_401, id="401, as the registry wants a login"),
        pytest.param(GOT_404, id="404, which may hide a private repository"),
        pytest.param(GOT_404_FOR_RANDOM_NAME, id="404 for the random name that containerd 1 checks instead of the tag"),
    ],
)
def test_a_check_that_is_turned_away_is_repeated_with_the_pods_secret(result: CheckResult) -> None:
    """The registry may be down only behind its login, which a check without the secret can't see."""
    facts = CheckFacts(CheckReport(result), SecretState.NOT_ASKED)

    assert decide_after_check(REQUEST_BACK_FROM_REGISTRY, facts) is TagAction.ASK_FOR_SECRET


def test_a_rate_limit_is_no_outage_even_when_the_kubelet_retries() -> None:
    facts = CheckFacts(CheckReport(GOT_429), SecretState.PRESENT, earlier_attempt_age_s=8.0)  # old enough for a retry

    assert decide_after_check(REQUEST_BACK_FROM_REGISTRY, facts) is TagAction.DECLINE
