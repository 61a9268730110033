"""Tests for the rules that say whether the registry or the cluster resolves a tag to a digest.

containerd asks the mirror (Rykte on this node) before the registry, at `Entry.PLAIN`. If the registry gives no digest,
it asks the mirror again, at `Entry.LAST`. Some nodes can't list the mirror twice, and have only `Entry.SINGLE`, before
the registry.

`decide_on_arrival` gives the first action. The mirror may *decline*, so that containerd asks its next host, or resolve
the tag from a *holder*, a node that has it. Or it may first *check* the registry, by letting containerd ask again, and
`decide_after_check` then gives the next action. For example, a request at `LAST` is checked, the checks get 503 for 10
s, and the cluster resolves the tag because of this *outage*.

Two options need no outage: the cluster resolves an *immutable* tag at once, and a *stale* tag when the kubelet retries.
By default, a `TagRequest` begins a pull of an ordinary tag that has a holder, and nothing is known against the
registry.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from app.oci.entry import Entry
from app.upstream.decision import (
    CheckFacts,
    SecretState,
    TagAction,
    TagRequest,
    TagSetting,
    decide_after_check,
    decide_on_arrival,
)
from app.upstream.result import CheckReport, CheckResult
from app.upstream.rule import RESOLVER_BY_ACTION
from tests.app.upstream.check_results import (
    GOT_5XX,
    GOT_401,
    GOT_404,
    GOT_404_FOR_RANDOM_NAME,
    GOT_429,
    GOT_DIGEST,
    TIMED_OUT,
)

FAILED_PULL = TagRequest(Entry.LAST)
FAILED_PULL_OF_STALE_TAG = TagRequest(Entry.LAST, TagSetting.STALE)
#: `real_names_are_failing` means that checks for the names of earlier pulls have failed.
BEFORE_HANGING_REGISTRY = TagRequest(Entry.PLAIN, real_names_are_failing=True, registry_hangs=True)
#: A request is a retry if a failed attempt is at least this old. A request that comes sooner may be another pod's.
RETRY_AGE_S = 8.0


def _facts(
    result: CheckResult, secret: SecretState = SecretState.NOT_ASKED, *, has_failing_host: bool = False, **fields: Any
) -> CheckFacts:
    """Return what the mirror knows after a check with this result: by default no outage, and no earlier attempt."""
    return CheckFacts(CheckReport(result, has_failing_host=has_failing_host), secret, **fields)


def _facts_of_retry(result: CheckResult, secret: SecretState = SecretState.NOT_ASKED, **fields: Any) -> CheckFacts:
    return _facts(result, secret, earlier_attempt_age_s=RETRY_AGE_S, **fields)


# -- on arrival --


@pytest.mark.parametrize(
    ("tag_request", "action"),
    [
        pytest.param(TagRequest(Entry.PLAIN), TagAction.DECLINE, id="a usual request"),
        pytest.param(FAILED_PULL, TagAction.CHECK, id="after the registry"),
        pytest.param(replace(FAILED_PULL, has_holder=False), TagAction.DECLINE, id="no node has the tag"),
        pytest.param(replace(FAILED_PULL, begins_pull=False), TagAction.DECLINE, id="not the beginning of a pull"),
        pytest.param(TagRequest(Entry.PLAIN, TagSetting.IMMUTABLE), TagAction.RESOLVE_IMMUTABLE, id="immutable"),
        pytest.param(TagRequest(Entry.LAST, TagSetting.IMMUTABLE), TagAction.DECLINE, id="immutable, declined before"),
        pytest.param(BEFORE_HANGING_REGISTRY, TagAction.CHECK, id="before a registry that hangs"),
        pytest.param(
            TagRequest(Entry.PLAIN, real_names_are_failing=True),
            TagAction.DECLINE,
            id="before a registry that fails fast",
        ),
        pytest.param(
            TagRequest(Entry.SINGLE, real_names_are_failing=True),
            TagAction.DECLINE,
            id="single entry before several hosts",
        ),
        pytest.param(
            TagRequest(Entry.SINGLE, real_names_are_failing=True, is_single_entry_with_one_host=True),
            TagAction.CHECK,
            id="single entry before one failing host",
        ),
        pytest.param(
            TagRequest(Entry.SINGLE, is_single_entry_with_one_host=True),
            TagAction.DECLINE,
            id="single entry before one working host",
        ),
    ],
)
def test_a_request_is_checked_only_after_a_sign_of_trouble(tag_request: TagRequest, action: TagAction) -> None:
    """Before the registry, a check is made only if containerd would hang there, or would never come back."""
    assert decide_on_arrival(tag_request) is action


# -- after a check. The first check has no pull secret, and the mirror may then ask for the pod's --


@pytest.mark.parametrize(
    ("tag_request", "facts", "action"),
    [
        pytest.param(
            FAILED_PULL, _facts(GOT_404_FOR_RANDOM_NAME), TagAction.ASK_FOR_SECRET, id="404 for a random name"
        ),
        pytest.param(FAILED_PULL, _facts(GOT_401), TagAction.ASK_FOR_SECRET, id="401"),
        pytest.param(FAILED_PULL, _facts(GOT_404), TagAction.ASK_FOR_SECRET, id="404"),
        pytest.param(
            FAILED_PULL,
            _facts_of_retry(GOT_429, SecretState.PRESENT),
            TagAction.DECLINE,
            id="429 with the secret",
        ),
        pytest.param(
            FAILED_PULL,
            _facts(GOT_5XX, SecretState.PRESENT, has_outage=True),
            TagAction.RESOLVE_OUTAGE,
            id="outage",
        ),
        pytest.param(
            TagRequest(Entry.PLAIN),
            _facts(TIMED_OUT, has_outage=True),
            TagAction.RESOLVE_OUTAGE,
            id="outage, before the registry",
        ),
        pytest.param(
            replace(BEFORE_HANGING_REGISTRY, setting=TagSetting.STALE),
            _facts_of_retry(GOT_401),
            TagAction.DECLINE,
            id="a stale tag that has not been at the registry",
        ),
    ],
)
def test_a_check_leads_to_the_cluster_only_in_an_outage(
    tag_request: TagRequest, facts: CheckFacts, action: TagAction
) -> None:
    """A registry may fail only behind its login, so a check that is turned away is repeated with the pod's secret."""
    assert decide_after_check(tag_request, facts) is action


@pytest.mark.parametrize(
    ("facts", "action"),
    [
        pytest.param(_facts_of_retry(GOT_DIGEST, has_outage=True), TagAction.DECLINE, id="a digest in an outage"),
        pytest.param(_facts_of_retry(GOT_5XX), TagAction.REPEAT_CHECK, id="a failure, but no outage yet"),
        pytest.param(_facts_of_retry(GOT_429), TagAction.ASK_FOR_SECRET, id="429 without the secret"),
        pytest.param(_facts_of_retry(GOT_429, SecretState.PRESENT), TagAction.RESOLVE_STALE, id="429 with the secret"),
        pytest.param(
            _facts(GOT_429, SecretState.PRESENT, earlier_attempt_age_s=RETRY_AGE_S - 0.1),
            TagAction.DECLINE_UNTIL_RETRY,
            id="429, but too early for a retry",
        ),
        pytest.param(_facts_of_retry(GOT_401, SecretState.PRESENT), TagAction.DECLINE, id="the secret is refused"),
        pytest.param(
            _facts_of_retry(GOT_401, SecretState.PRESENT, has_failing_host=True),
            TagAction.RESOLVE_STALE,
            id="the secret is refused, and another host is down",
        ),
        pytest.param(
            _facts_of_retry(GOT_401, SecretState.ABSENT),
            TagAction.RESOLVE_STALE,
            id="401 for a pod without a secret",
        ),
    ],
)
def test_the_retry_of_a_stale_tag_is_resolved_even_without_an_outage(facts: CheckFacts, action: TagAction) -> None:
    """A pod whose own secret was refused must not get the image from the cluster.

    But if another host of the hosts.toml is down, the secret may be meant for that host, and the refusal says nothing.
    """
    assert decide_after_check(FAILED_PULL_OF_STALE_TAG, facts) is action


# -- safety rules that hold for every possible input --


def _all_decisions() -> Iterator[tuple[TagRequest, CheckFacts | None, TagAction]]:
    """Yield the request, the facts and the action of every possible decision. On arrival, the facts are None."""
    booleans = (False, True)
    all_reports = [
        CheckReport(result, has_failing_host=is_failing) for result, is_failing in product(CheckResult, booleans)
    ]
    all_facts = [
        CheckFacts(report, secret, has_outage=has_outage, earlier_attempt_age_s=age_s)
        for report, secret, has_outage, age_s in product(all_reports, SecretState, booleans, (0.0, RETRY_AGE_S))
    ]
    flag_names = (
        "begins_pull",
        "has_holder",
        "real_names_are_failing",
        "registry_hangs",
        "is_single_entry_with_one_host",
    )

    for entry, setting, flags in product(Entry, TagSetting, product(booleans, repeat=len(flag_names))):
        request = TagRequest(entry, setting, **dict(zip(flag_names, flags, strict=True)))
        action = decide_on_arrival(request)
        yield request, None, action
        if action is TagAction.CHECK:
            for facts in all_facts:
                yield request, facts, decide_after_check(request, facts)


def _inputs_that_lead_to(*actions: TagAction) -> list[tuple[TagRequest, CheckFacts | None]]:
    inputs = [(request, facts) for request, facts, action in _all_decisions() if action in actions]
    assert inputs, "no input leads to these actions, so the test would check nothing"
    return inputs


def test_the_cluster_never_overrules_a_digest_or_the_refusal_of_a_secret() -> None:
    for _, facts in _inputs_that_lead_to(TagAction.RESOLVE_OUTAGE, TagAction.RESOLVE_STALE):
        assert facts.report.result is not GOT_DIGEST
        if facts.report.result is GOT_401 and not facts.report.has_failing_host:
            # The 401 was not for the pod's secret: the pod has none, or the mirror may not ask for it.
            assert facts.secret_state in (SecretState.ABSENT, SecretState.OFF_LIMITS)


def test_resolving_for_an_outage_also_needs_a_failure_of_the_latest_check() -> None:
    for _, facts in _inputs_that_lead_to(TagAction.RESOLVE_OUTAGE):
        assert facts.has_outage
        assert facts.report.result.is_failure


@pytest.mark.parametrize(
    ("action", "setting"),
    [(TagAction.RESOLVE_IMMUTABLE, TagSetting.IMMUTABLE), (TagAction.RESOLVE_STALE, TagSetting.STALE)],
)
def test_resolving_without_an_outage_needs_its_option(action: TagAction, setting: TagSetting) -> None:
    assert {request.setting for request, _ in _inputs_that_lead_to(action)} == {setting}


def test_a_secret_is_requested_only_when_the_check_of_a_failed_pull_needs_one() -> None:
    for request, facts in _inputs_that_lead_to(TagAction.ASK_FOR_SECRET):
        assert request.entry is Entry.LAST
        assert request.begins_pull
        assert request.has_holder
        assert facts.secret_state is SecretState.NOT_ASKED  # so the mirror never asks twice
        assert facts.report.result in (GOT_401, GOT_404, GOT_404_FOR_RANDOM_NAME, GOT_429)


def test_a_mutable_tag_skips_the_registry_only_in_two_kinds_of_outage() -> None:
    """Either containerd would hang at the registry, or it would fail there and never come back to the mirror."""
    for request, facts in _inputs_that_lead_to(*RESOLVER_BY_ACTION):
        was_at_registry = request.entry is Entry.LAST and request.begins_pull
        if was_at_registry or request.setting is TagSetting.IMMUTABLE:
            continue

        is_single_entry_before_failing_host = request.is_single_entry_with_one_host and request.real_names_are_failing
        assert request.registry_hangs or is_single_entry_before_failing_host, request
        assert facts.has_outage
        assert facts.report.result.is_failure
