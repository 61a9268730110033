"""The rules for tags: an example of each, and what holds for all inputs."""

from collections.abc import Iterator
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

IMMUTABLE, STALE = ({"setting": TagSetting[name]} for name in ("IMMUTABLE", "STALE"))
HANGS = {"real_names_are_failing": True, "registry_hangs": True}
RETRY = {"earlier_attempt_age_s": 8.0}
BOTH = (False, True)


def decide(request: TagRequest, facts: CheckFacts | None) -> TagAction:
    return decide_on_arrival(request) if facts is None else decide_after_check(request, facts)


def checked(result: str, secret: str = "NOT_ASKED", *, has_failing_host: bool = False, **more: Any) -> CheckFacts:
    return CheckFacts(CheckReport(CheckResult[result], "", has_failing_host), SecretState[secret], **more)


@pytest.mark.parametrize(
    ("entry", "known", "facts", "action"),
    [
        ("PLAIN", IMMUTABLE, None, "RESOLVE_IMMUTABLE"),
        ("LAST", IMMUTABLE, None, "DECLINE"),
        ("LAST", {"has_holder": False}, None, "DECLINE"),
        ("LAST", {}, None, "CHECK"),
        ("PLAIN", HANGS, None, "CHECK"),
        ("PLAIN", {"real_names_are_failing": True}, None, "DECLINE"),
        ("SINGLE", {"real_names_are_failing": True}, None, "DECLINE"),
        ("SINGLE", {"real_names_are_failing": True, "is_single_entry_with_one_host": True}, None, "CHECK"),
        ("SINGLE", {"is_single_entry_with_one_host": True}, None, "DECLINE"),
        ("LAST", {}, checked("RESPONDS"), "ASK_FOR_SECRET"),
        ("PLAIN", {}, None, "DECLINE"),
        ("LAST", {"begins_pull": False}, None, "DECLINE"),
        ("LAST", STALE, checked("WORKS", has_outage=True, **RETRY), "DECLINE"),
        ("LAST", {}, checked("FAILS", "PRESENT", has_outage=True), "RESOLVE_OUTAGE"),
        ("PLAIN", {}, checked("SILENT", has_outage=True), "RESOLVE_OUTAGE"),
        ("LAST", STALE, checked("FAILS", **RETRY), "REPEAT_CHECK"),
        ("PLAIN", STALE | HANGS, checked("DENIES", **RETRY), "DECLINE"),
        ("LAST", {}, checked("DENIES"), "ASK_FOR_SECRET"),
        ("LAST", {}, checked("LACKS"), "ASK_FOR_SECRET"),
        ("LAST", STALE, checked("LIMITS", **RETRY), "ASK_FOR_SECRET"),
        ("LAST", {}, checked("LIMITS", "PRESENT", **RETRY), "DECLINE"),
        ("LAST", STALE, checked("DENIES", "PRESENT", **RETRY), "DECLINE"),
        ("LAST", STALE, checked("DENIES", "PRESENT", has_failing_host=True, **RETRY), "RESOLVE_STALE"),
        ("LAST", STALE, checked("DENIES", "ABSENT", **RETRY), "RESOLVE_STALE"),
        ("LAST", STALE, checked("LIMITS", "PRESENT", **RETRY), "RESOLVE_STALE"),
        ("LAST", STALE, checked("LIMITS", "PRESENT", earlier_attempt_age_s=7.9), "DECLINE_UNTIL_RETRY"),
    ],
)
def test_rows(entry: str, known: dict[str, Any], facts: CheckFacts | None, action: str) -> None:
    """The first rule that applies decides."""
    assert decide(TagRequest(Entry[entry], **known), facts) is TagAction[action]


def inputs_for(*actions: TagAction) -> list[tuple[TagRequest, CheckFacts | None]]:
    """Return all inputs that lead to one of these actions."""
    found = [each for each in _inputs() if decide(*each) in actions]
    assert found
    return found


def _inputs() -> Iterator[tuple[TagRequest, CheckFacts | None]]:
    checks = [CheckReport(*each) for each in product(CheckResult, [""], BOTH)]
    facts = [CheckFacts(*each) for each in product(checks, SecretState, BOTH, (0.0, 8.0))]
    for fields in product(Entry, TagSetting, BOTH, BOTH, BOTH, BOTH, BOTH):
        request = TagRequest(*fields)
        yield request, None
        if decide_on_arrival(request) is TagAction.CHECK:
            yield from ((request, each) for each in facts)


def test_a_digest_or_a_refused_secret_never_resolves() -> None:
    """Unless the tag is immutable, the cluster needs a check that has got neither."""
    for _, facts in inputs_for(TagAction.RESOLVE_OUTAGE, TagAction.RESOLVE_STALE):
        assert facts.report.result is not CheckResult.WORKS
        if facts.report.result is CheckResult.DENIES and not facts.report.has_failing_host:
            assert facts.secret_state in (SecretState.ABSENT, SecretState.OFF_LIMITS)


def test_only_an_outage_needs_no_option() -> None:
    """An outage needs both a proof and the request's own failed check, and each other resolution needs its option."""
    assert all(facts.has_outage and facts.report.result.is_failure for _, facts in inputs_for(TagAction.RESOLVE_OUTAGE))
    assert {request.setting for request, _ in inputs_for(TagAction.RESOLVE_IMMUTABLE)} == {TagSetting.IMMUTABLE}
    assert {request.setting for request, _ in inputs_for(TagAction.RESOLVE_STALE)} == {TagSetting.STALE}


def test_who_is_asked_for_a_secret() -> None:
    """Only a pull that has failed is asked, only once, and only after a check without a secret was refused."""
    for request, facts in inputs_for(TagAction.ASK_FOR_SECRET):
        assert all((request.entry is Entry.LAST, request.begins_pull, request.has_holder))
        assert facts.secret_state is SecretState.NOT_ASKED
        assert facts.report.result in (CheckResult.DENIES, CheckResult.LACKS, CheckResult.RESPONDS, CheckResult.LIMITS)


def test_the_cluster_resolves_only_for_a_failed_request() -> None:
    """The only exceptions are an immutable tag, a proved hang, and a single entry after another pull has failed."""
    for request, facts in inputs_for(*RESOLVER_BY_ACTION):
        was_at_registry = request.entry is Entry.LAST and request.begins_pull
        if not was_at_registry and request.setting is not TagSetting.IMMUTABLE:
            assert request.registry_hangs or (
                request.is_single_entry_with_one_host and request.real_names_are_failing
            ), request
            assert facts.has_outage
            assert facts.report.result.is_failure
