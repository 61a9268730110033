"""Tests for the safety rules that hold for every possible input of `decide_on_arrival` and `decide_after_check`.

Normally the registry resolves a tag to a digest. If the cluster does so too readily, a pod gets an old image, or a
private one that it may not have. The mirror lets the cluster resolve a tag in three cases:

    RESOLVE_OUTAGE     the mirror's registry checks have failed for 10 s
    RESOLVE_IMMUTABLE  the tag matches `--immutable-tags`, so it never moves
    RESOLVE_STALE      the tag matches `--stale-tags`, so the retry of a failed pull may get an old image

An immutable tag counts as a stale one for a while if the cluster lacks a part of its image.

The inputs are a `TagRequest`, and after a check also its `CheckFacts`. Each test collects all inputs that lead to some
action, and asserts what they have in common. The requests are for tags, except in the last test.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import product

import pytest

from app.names.decision import (
    CheckFacts,
    SecretState,
    TagAction,
    TagRequest,
    decide_after_check,
    decide_on_arrival,
)
from app.names.policy import Policy
from app.names.recorder import RESOLVER_BY_ACTION
from app.oci.entry import Entry
from app.outages.result import CheckReport, CheckResult
from tests.app.outages.check_results import (
    GOT_401,
    GOT_404,
    GOT_404_FOR_RANDOM_NAME,
    GOT_429,
    GOT_DIGEST,
)

BOOLEANS = (False, True)
#: The age of an earlier failed attempt: there is none, or it is old enough to make this request a retry.
EARLIER_ATTEMPT_AGES_S = (0.0, 8.0)
#: The boolean fields of `TagRequest`.
REQUEST_FLAGS = (
    "begins_pull",
    "has_holder",
    "real_names_are_failing",
    "registry_hangs",
    "is_single_entry_with_one_host",
)


def _all_requests() -> Iterator[TagRequest]:
    policies = [policy for policy in Policy if not policy.is_excluded]
    for entry, policy in product(Entry, policies):
        for values in product(BOOLEANS, repeat=len(REQUEST_FLAGS)):
            flags = dict(zip(REQUEST_FLAGS, values, strict=True))
            yield TagRequest(entry, policy, **flags)


def _all_facts() -> Iterator[CheckFacts]:
    for result, has_failing_host in product(CheckResult, BOOLEANS):
        report = CheckReport(result, has_failing_host=has_failing_host)
        for secret_state, has_outage, age_s in product(SecretState, BOOLEANS, EARLIER_ATTEMPT_AGES_S):
            yield CheckFacts(report, secret_state, has_outage=has_outage, earlier_attempt_age_s=age_s)


def _all_decisions() -> Iterator[tuple[TagRequest, CheckFacts | None, TagAction]]:
    """Yield the request, the facts and the action of every possible decision. Before a check, the facts are None."""
    all_facts = list(_all_facts())
    for request in _all_requests():
        action = decide_on_arrival(request)
        yield request, None, action
        if action is TagAction.CHECK:
            for facts in all_facts:
                yield request, facts, decide_after_check(request, facts)


def _inputs_that_lead_to(*actions: TagAction) -> list[tuple[TagRequest, CheckFacts | None]]:
    inputs = [(request, facts) for request, facts, action in _all_decisions() if action in actions]
    assert inputs, "no input leads to these actions, so the test would check nothing"
    return inputs


def _has_come_back_from_registry(request: TagRequest) -> bool:
    """containerd asks the mirror's last entry in hosts.toml only if the registry has given a pull no digest."""
    return request.entry is Entry.LAST and request.begins_pull


def test_the_cluster_never_overrules_a_digest_or_the_refusal_of_a_secret() -> None:
    pod_has_no_secret = SecretState.ABSENT
    mirror_may_not_ask_for_secret = SecretState.OFF_LIMITS

    for _, facts in _inputs_that_lead_to(TagAction.RESOLVE_OUTAGE, TagAction.RESOLVE_STALE):
        assert facts.report.result is not GOT_DIGEST

        # While another host of hosts.toml is failing, a 401 says nothing: the secret may be meant for that host.
        if facts.report.result is GOT_401 and not facts.report.has_failing_host:
            assert facts.secret_state in (pod_has_no_secret, mirror_may_not_ask_for_secret)


def test_resolving_for_an_outage_also_needs_a_failure_of_the_latest_check() -> None:
    for _, facts in _inputs_that_lead_to(TagAction.RESOLVE_OUTAGE):
        assert facts.has_outage
        assert facts.report.result.is_failure


@pytest.mark.parametrize(
    ("action", "policies"),
    [
        pytest.param(TagAction.RESOLVE_IMMUTABLE, {Policy.IMMUTABLE, Policy.AIR_GAP}, id="--immutable-tags"),
        pytest.param(TagAction.RESOLVE_STALE, {Policy.STALE, Policy.SHARED_AND_STALE}, id="--stale-tags"),
    ],
)
def test_resolving_without_an_outage_needs_its_option(action: TagAction, policies: set[Policy]) -> None:
    assert {request.policy for request, _ in _inputs_that_lead_to(action)} == policies


def test_a_pods_secret_is_requested_only_when_the_check_of_its_failed_pull_was_turned_away() -> None:
    for request, facts in _inputs_that_lead_to(TagAction.ASK_FOR_SECRET):
        assert _has_come_back_from_registry(request), request
        assert request.has_holder  # some node has the tag, so the cluster could help
        assert facts.secret_state is SecretState.NOT_ASKED  # so the mirror never asks twice
        assert facts.report.result in (GOT_401, GOT_404, GOT_404_FOR_RANDOM_NAME, GOT_429)


def test_a_mutable_tag_skips_the_registry_only_in_two_kinds_of_outage() -> None:
    """Either containerd would hang at the registry, or it would fail there and never come back to the mirror."""
    resolutions_by_cluster = list(RESOLVER_BY_ACTION)

    for request, facts in _inputs_that_lead_to(*resolutions_by_cluster):
        if _has_come_back_from_registry(request) or request.policy.skips_registry:
            continue

        # hosts.toml lists only the mirror and then the registry, at which an earlier pull has failed.
        would_fail_and_not_come_back = request.is_single_entry_with_one_host and request.real_names_are_failing
        assert request.registry_hangs or would_fail_and_not_come_back, request
        assert facts.has_outage
        assert facts.report.result.is_failure


def test_with_two_protocol_versions_only_an_immutable_tag_is_checked_or_resolved() -> None:
    for request in _all_requests():
        action = decide_on_arrival(replace(request, has_other_protocol=True))
        if action is TagAction.CHECK or action.is_resolution_by_cluster:
            assert request.policy.skips_registry, request


def test_a_digest_gets_the_same_decisions_as_a_tag() -> None:
    """A shorter way would let a revoked secret through while the registry only restarts, or limits the rate."""
    for request, facts, action in _all_decisions():
        by_digest = replace(request, is_digest=True)
        assert action is (decide_on_arrival(by_digest) if facts is None else decide_after_check(by_digest, facts))
