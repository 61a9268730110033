"""Tests for the rules that say who resolves a tag: an example of each rule, and what holds for all inputs.

containerd asks the mirror before the registry (`Entry.PLAIN`), and again if the registry has given no digest
(`Entry.LAST`). Some nodes can have only one entry (`Entry.SINGLE`). The mirror decides when a request arrives, and
again after each *check* of the registry. To *decline* is to leave the tag to the registry. The cluster may resolve a
*stale* tag for a retry even without an outage.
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

FAILED_PULL = TagRequest(Entry.LAST)
FAILED_PULL_OF_STALE_TAG = TagRequest(Entry.LAST, TagSetting.STALE)
BEFORE_HANGING_REGISTRY = TagRequest(Entry.PLAIN, real_names_are_failing=True, registry_hangs=True)
#: An earlier attempt must be this old. A younger one may be that of another replica.
RETRY_AGE_S = 8.0


def _facts(
    result: CheckResult, secret: SecretState = SecretState.NOT_ASKED, *, has_failing_host: bool = False, **fields: Any
) -> CheckFacts:
    return CheckFacts(CheckReport(result, has_failing_host=has_failing_host), secret, **fields)


def _facts_of_retry(result: CheckResult, secret: SecretState = SecretState.NOT_ASKED, **fields: Any) -> CheckFacts:
    return _facts(result, secret, earlier_attempt_age_s=RETRY_AGE_S, **fields)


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
def test_the_action_when_a_request_arrives(tag_request: TagRequest, action: TagAction) -> None:
    assert decide_on_arrival(tag_request) is action


@pytest.mark.parametrize(
    ("tag_request", "facts", "action"),
    [
        pytest.param(FAILED_PULL, _facts(CheckResult.RESPONDS), TagAction.ASK_FOR_SECRET, id="404 for a random name"),
        pytest.param(FAILED_PULL, _facts(CheckResult.DENIES), TagAction.ASK_FOR_SECRET, id="401"),
        pytest.param(FAILED_PULL, _facts(CheckResult.LACKS), TagAction.ASK_FOR_SECRET, id="404"),
        pytest.param(
            FAILED_PULL,
            _facts_of_retry(CheckResult.LIMITS, SecretState.PRESENT),
            TagAction.DECLINE,
            id="429 with the secret",
        ),
        pytest.param(
            FAILED_PULL,
            _facts(CheckResult.FAILS, SecretState.PRESENT, has_outage=True),
            TagAction.RESOLVE_OUTAGE,
            id="outage",
        ),
        pytest.param(
            TagRequest(Entry.PLAIN),
            _facts(CheckResult.SILENT, has_outage=True),
            TagAction.RESOLVE_OUTAGE,
            id="outage, before the registry",
        ),
        pytest.param(
            replace(BEFORE_HANGING_REGISTRY, setting=TagSetting.STALE),
            _facts_of_retry(CheckResult.DENIES),
            TagAction.DECLINE,
            id="a stale tag that has not been at the registry",
        ),
    ],
)
def test_the_action_after_a_check(tag_request: TagRequest, facts: CheckFacts, action: TagAction) -> None:
    assert decide_after_check(tag_request, facts) is action


@pytest.mark.parametrize(
    ("facts", "action"),
    [
        pytest.param(
            _facts_of_retry(CheckResult.WORKS, has_outage=True), TagAction.DECLINE, id="a digest in an outage"
        ),
        pytest.param(_facts_of_retry(CheckResult.FAILS), TagAction.REPEAT_CHECK, id="a failure, but no outage yet"),
        pytest.param(_facts_of_retry(CheckResult.LIMITS), TagAction.ASK_FOR_SECRET, id="429 without the secret"),
        pytest.param(
            _facts_of_retry(CheckResult.LIMITS, SecretState.PRESENT), TagAction.RESOLVE_STALE, id="429 with the secret"
        ),
        pytest.param(
            _facts(CheckResult.LIMITS, SecretState.PRESENT, earlier_attempt_age_s=RETRY_AGE_S - 0.1),
            TagAction.DECLINE_UNTIL_RETRY,
            id="429, but too early for a retry",
        ),
        pytest.param(
            _facts_of_retry(CheckResult.DENIES, SecretState.PRESENT), TagAction.DECLINE, id="the secret is refused"
        ),
        pytest.param(
            _facts_of_retry(CheckResult.DENIES, SecretState.PRESENT, has_failing_host=True),
            TagAction.RESOLVE_STALE,
            id="the secret is refused, and another host is down",
        ),
        pytest.param(
            _facts_of_retry(CheckResult.DENIES, SecretState.ABSENT),
            TagAction.RESOLVE_STALE,
            id="401 for a pod without a secret",
        ),
    ],
)
def test_the_action_after_a_check_of_a_stale_tag(facts: CheckFacts, action: TagAction) -> None:
    assert decide_after_check(FAILED_PULL_OF_STALE_TAG, facts) is action


# -- all inputs --


def _all_decisions() -> Iterator[tuple[TagRequest, CheckFacts | None, TagAction]]:
    """Yield each possible request with its action, and if that is a check, with the action after each possible one."""
    booleans = (False, True)
    all_reports = [
        CheckReport(result, has_failing_host=is_failing) for result, is_failing in product(CheckResult, booleans)
    ]
    all_facts = [CheckFacts(*fields) for fields in product(all_reports, SecretState, booleans, (0.0, RETRY_AGE_S))]

    for fields in product(Entry, TagSetting, *[booleans] * 5):
        request = TagRequest(*fields)
        action = decide_on_arrival(request)
        yield request, None, action
        if action is TagAction.CHECK:
            for facts in all_facts:
                yield request, facts, decide_after_check(request, facts)


def _inputs_that_lead_to(*actions: TagAction) -> list[tuple[TagRequest, CheckFacts | None]]:
    inputs = [(request, facts) for request, facts, action in _all_decisions() if action in actions]
    assert inputs
    return inputs


def test_the_cluster_never_resolves_a_tag_whose_check_got_a_digest_or_whose_secret_was_refused() -> None:
    for _, facts in _inputs_that_lead_to(TagAction.RESOLVE_OUTAGE, TagAction.RESOLVE_STALE):
        assert facts.report.result is not CheckResult.WORKS
        if facts.report.result is CheckResult.DENIES and not facts.report.has_failing_host:
            assert facts.secret_state in (SecretState.ABSENT, SecretState.OFF_LIMITS)


def test_resolving_for_an_outage_needs_both_the_outage_and_the_failure_of_the_own_check() -> None:
    for _, facts in _inputs_that_lead_to(TagAction.RESOLVE_OUTAGE):
        assert facts.has_outage
        assert facts.report.result.is_failure


@pytest.mark.parametrize(
    ("action", "setting"),
    [(TagAction.RESOLVE_IMMUTABLE, TagSetting.IMMUTABLE), (TagAction.RESOLVE_STALE, TagSetting.STALE)],
)
def test_resolving_without_an_outage_needs_its_option(action: TagAction, setting: TagSetting) -> None:
    assert {request.setting for request, _ in _inputs_that_lead_to(action)} == {setting}


def test_only_a_failed_pull_is_asked_for_its_secret_once_and_after_a_check_without_it_was_refused() -> None:
    for request, facts in _inputs_that_lead_to(TagAction.ASK_FOR_SECRET):
        assert request.entry is Entry.LAST
        assert request.begins_pull
        assert request.has_holder
        assert facts.secret_state is SecretState.NOT_ASKED
        assert facts.report.result in (CheckResult.DENIES, CheckResult.LACKS, CheckResult.RESPONDS, CheckResult.LIMITS)


def test_a_mutable_tag_is_resolved_before_the_registry_only_in_an_outage_that_hangs_or_at_a_single_entry() -> None:
    for request, facts in _inputs_that_lead_to(*RESOLVER_BY_ACTION):
        was_at_registry = request.entry is Entry.LAST and request.begins_pull
        if was_at_registry or request.setting is TagSetting.IMMUTABLE:
            continue

        is_single_entry_before_failing_host = request.is_single_entry_with_one_host and request.real_names_are_failing
        assert request.registry_hangs or is_single_entry_before_failing_host, request
        assert facts.has_outage
        assert facts.report.result.is_failure
