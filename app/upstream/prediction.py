"""Tells an operator who would resolve a name now, by the rules that a pull follows. It makes no check."""

from dataclasses import replace
from typing import NamedTuple

from app.oci.entry import Entry
from app.oci.key import Key
from app.oci.platform import own_platform
from app.upstream.decision import CheckFacts, TagAction, TagRequest, TagSetting, decide_after_check, decide_on_arrival
from app.upstream.result import CheckReport, CheckResult
from app.upstream.rule import TagRule


class Prediction(NamedTuple):
    cluster_resolves: bool
    reason: str


def predict(
    rule: TagRule, tag: Key, has_holder: bool, is_down: bool = False, lacks_platform: bool = False
) -> Prediction:
    """Return whether the cluster would resolve this tag according to the checks so far, and why.

    `is_down` says that other nodes have found the registry down, and `lacks_platform` that the peers' image has no
    manifest for this node's platform.
    """
    now = rule.clock()
    is_down = is_down or rule.registries.is_down(tag)
    request = rule.describe_request(tag, Entry.PLAIN, begins_pull=True, has_holder=has_holder)
    action = _predict_action(rule, tag, request, now, is_down=is_down)

    if rule.air_gaps.has(tag.registry):
        return _predict_in_air_gap(request, lacks_platform=lacks_platform)
    if request.setting is TagSetting.LOCAL:
        return Prediction(False, f"each node may have a different registry at {tag.registry}, so that one is asked")

    if action is TagAction.RESOLVE_IMMUTABLE and lacks_platform:
        return Prediction(False, "the tag matches --immutable-tags, but the peers' image is for other platforms")

    if has_holder and action.is_resolution_by_cluster:
        reasons = {
            TagAction.RESOLVE_IMMUTABLE: "the tag matches --immutable-tags",
            TagAction.RESOLVE_OUTAGE: f"{tag.registry} is down",
            TagAction.RESOLVE_STALE: f"the last attempt got no digest from {tag.registry} (--stale-tags)",
        }
        return Prediction(True, reasons[action])

    if is_down:
        reason = f"{tag.registry} is down, and no node can resolve the tag, so the pull would fail"
    elif has_holder and request.setting is TagSetting.STALE and rule.immutable.search(tag.image_name):
        reason = "the tag matches --immutable-tags, but it recently led to content that no node has"
    else:
        reason = f"{tag.registry} checks the credential, and says which image the tag means now"
    return Prediction(False, reason)


def _predict_action(rule: TagRule, tag: Key, at_plain_entry: TagRequest, now: float, *, is_down: bool) -> TagAction:
    """Follow a request through both entries, as if the registry gave it no digest. Makes no check."""
    at_last_entry = replace(at_plain_entry, entry=Entry.LAST)
    action = decide_on_arrival(at_plain_entry)
    if action is TagAction.DECLINE:
        action = decide_on_arrival(at_last_entry)
    if action is not TagAction.CHECK:
        return action

    assumed_report = CheckReport(CheckResult.FAILS if is_down else CheckResult.UNKNOWN)
    attempt_at = rule.registries.health_of(tag).stale_attempts.oldest_at(tag, secret_id=None, now=now)
    facts = CheckFacts(assumed_report, has_outage=is_down, earlier_attempt_age_s=now - attempt_at)
    return decide_after_check(at_last_entry, facts)


def _predict_in_air_gap(request: TagRequest, *, lacks_platform: bool) -> Prediction:
    """Predict a pull for which the cluster is the only resolver, whether or not it succeeds."""
    if request.setting is not TagSetting.IMMUTABLE:
        return Prediction(True, "the tag does not match --immutable-tags, so the pull would fail in this air gap")
    if not request.has_holder:
        return Prediction(True, "this is an air gap, and no node has the tag")
    if lacks_platform:
        return Prediction(True, f"this is an air gap, and no node has the tag for {own_platform()}")
    return Prediction(True, f"this is an air gap, so the newest build for {own_platform()} wins")
