"""The table for tags: an example of each row, and what holds for all inputs."""

from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest

from app.oci.entry import Entry
from app.upstream.decision import Facts, SecretState, TagAction, TagRequest, TagSetting, decide
from app.upstream.result import CheckReport, CheckResult
from app.upstream.rule import RESOLVERS

IMMUTABLE, STALE = ({"setting": TagSetting[name]} for name in ("IMMUTABLE", "STALE"))
HANGS = {"registry_is_suspect": True, "registry_hangs": True}
RETRY = {"earlier_failure_age_s": 8.0}
BOTH = (False, True)


def checked(result: str, secret: str = "NOT_ASKED", *, has_failing_host: bool = False, **more: Any) -> Facts:
    return Facts(CheckReport(CheckResult[result], "", has_failing_host), SecretState[secret], **more)


@pytest.mark.parametrize(
    ("entry", "known", "facts", "action"),
    [
        ("PLAIN", IMMUTABLE, Facts(), "RESOLVE_IMMUTABLE"),
        ("LAST", IMMUTABLE, Facts(), "DECLINE"),
        ("LAST", {"has_holder": False}, Facts(), "DECLINE"),
        ("LAST", {}, Facts(), "CHECK"),
        ("PLAIN", HANGS, Facts(), "CHECK"),
        ("PLAIN", {"registry_is_suspect": True}, Facts(), "DECLINE"),
        ("SINGLE", {"registry_is_suspect": True}, Facts(), "DECLINE"),
        ("SINGLE", {"registry_is_suspect": True, "is_single": True}, Facts(), "CHECK"),
        ("SINGLE", {"is_single": True}, Facts(), "DECLINE"),
        ("LAST", {}, checked("RESPONDS"), "ASK_FOR_SECRET"),
        ("PLAIN", {}, Facts(), "DECLINE"),
        ("LAST", {"begins_pull": False}, Facts(), "DECLINE"),
        ("LAST", STALE, checked("WORKS", is_outage=True, **RETRY), "DECLINE"),
        ("LAST", {}, checked("FAILS", "PRESENT", is_outage=True), "RESOLVE_OUTAGE"),
        ("PLAIN", {}, checked("SILENT", is_outage=True), "RESOLVE_OUTAGE"),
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
        ("LAST", STALE, checked("LIMITS", "PRESENT", earlier_failure_age_s=7.9), "RECORD_FAILURE"),
    ],
)
def test_rows(entry: str, known: dict[str, Any], facts: Facts, action: str) -> None:
    """The first row that applies decides."""
    assert decide(Entry[entry], TagRequest(**known), facts) is TagAction[action]


def inputs_for(*actions: TagAction) -> list[tuple[Entry, TagRequest, Facts]]:
    """Return all inputs that lead to one of these actions."""
    found = [each for each in _inputs() if decide(*each) in actions]
    assert found
    return found


def _inputs() -> Iterator[tuple[Entry, TagRequest, Facts]]:
    checks = [CheckReport(*each) for each in product(CheckResult, [""], BOTH)]
    facts = [Facts(*each) for each in product(checks, SecretState, BOTH, (0.0, 8.0))]
    for entry, *fields in product(Entry, TagSetting, BOTH, BOTH, BOTH, BOTH, BOTH):
        request = TagRequest(*fields)
        yield entry, request, Facts()
        if decide(entry, request, Facts()) is TagAction.CHECK:
            yield from ((entry, request, each) for each in facts)


def test_a_digest_or_a_refused_secret_never_resolves() -> None:
    """Unless the tag is immutable, the cluster needs a check that has got neither."""
    for _, _, facts in inputs_for(TagAction.RESOLVE_OUTAGE, TagAction.RESOLVE_STALE):
        assert facts.check.result is not CheckResult.WORKS
        if facts.check.result is CheckResult.DENIES and not facts.check.has_failing_host:
            assert facts.secret in (SecretState.ABSENT, SecretState.OFF_LIMITS)


def test_only_an_outage_needs_no_option() -> None:
    """An outage needs both a proof and the request's own failed check, and each other resolution needs its option."""
    assert all(facts.is_outage and facts.check.result.is_failure for *_, facts in inputs_for(TagAction.RESOLVE_OUTAGE))
    assert {request.setting for _, request, _ in inputs_for(TagAction.RESOLVE_IMMUTABLE)} == {TagSetting.IMMUTABLE}
    assert {request.setting for _, request, _ in inputs_for(TagAction.RESOLVE_STALE)} == {TagSetting.STALE}


def test_who_is_asked_for_a_secret() -> None:
    """Only a pull that has failed is asked, only once, and only after a check without a secret was refused."""
    for entry, request, facts in inputs_for(TagAction.ASK_FOR_SECRET):
        assert all((entry is Entry.LAST, request.begins_pull, request.has_holder))
        assert facts.secret is SecretState.NOT_ASKED
        assert facts.check.result in (CheckResult.DENIES, CheckResult.LACKS, CheckResult.RESPONDS, CheckResult.LIMITS)


def test_the_cluster_resolves_only_for_a_failed_request() -> None:
    """The only exceptions are an immutable tag, a proved hang, and a single entry after another pull has failed."""
    for entry, request, facts in inputs_for(*RESOLVERS):
        has_failed = entry is Entry.LAST and request.begins_pull
        if not has_failed and request.setting is not TagSetting.IMMUTABLE:
            assert request.registry_hangs or (request.is_single and request.registry_is_suspect), (entry, request)
            assert facts.is_outage
            assert facts.check.result.is_failure
