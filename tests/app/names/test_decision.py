"""Tests for `decide_on_arrival`, which says what the mirror does first with containerd's request for a tag.

Normally the registry resolves a tag to a digest. So the mirror *declines* the request, and containerd asks its next
host. After a sign of trouble, the mirror instead keeps the request waiting and checks the registry. If that shows an
outage, the mirror resolves the tag from the nodes' images.

containerd's hosts.toml lists the mirror twice, and a request's `Entry` says where it has arrived:

    the mirror (PLAIN)  ->  the registry  ->  the mirror again (LAST), if the registry gave no digest

By default, a `TagRequest` begins a pull of a tag that some node has, and nothing is known against the registry.
`test_decision_after_check.py` and `test_decision_stale.py` have the decisions that follow a check.
"""

import pytest

from app.names.decision import (
    TagAction,
    TagRequest,
    decide_on_arrival,
)
from app.names.policy import Policy
from app.oci.entry import Entry

# -- before the registry --


def test_a_usual_request_is_left_to_the_registry() -> None:
    assert decide_on_arrival(TagRequest(Entry.PLAIN)) is TagAction.DECLINE


@pytest.mark.parametrize(
    ("registry_hangs", "action"),
    [
        pytest.param(True, TagAction.CHECK, id="it hangs, and would keep the pull waiting"),
        pytest.param(False, TagAction.DECLINE, id="it fails fast, so the pull soon comes back"),
    ],
)
def test_a_failing_registry_is_checked_in_advance_only_if_it_hangs(registry_hangs: bool, action: TagAction) -> None:
    """`real_names_are_failing` says that an earlier pull has failed at this registry, and so have its checks."""
    request = TagRequest(Entry.PLAIN, real_names_are_failing=True, registry_hangs=registry_hangs)

    assert decide_on_arrival(request) is action


# -- after the registry --


def test_a_request_that_comes_back_from_the_registry_is_checked() -> None:
    assert decide_on_arrival(TagRequest(Entry.LAST)) is TagAction.CHECK


def test_a_tag_that_no_node_has_is_not_checked() -> None:
    """The mirror could not resolve it, whatever the check would find."""
    assert decide_on_arrival(TagRequest(Entry.LAST, has_holder=False)) is TagAction.DECLINE


def test_a_request_that_begins_no_pull_is_not_checked() -> None:
    """It comes from another client than containerd, and so does not show that a pull has failed at the registry."""
    assert decide_on_arrival(TagRequest(Entry.LAST, begins_pull=False)) is TagAction.DECLINE


# -- tags that match `--immutable-tags`, and so never move --


@pytest.mark.parametrize(
    ("entry", "action"),
    [
        pytest.param(Entry.PLAIN, TagAction.RESOLVE_IMMUTABLE, id="before the registry"),
        pytest.param(Entry.LAST, TagAction.DECLINE, id="after it, when the mirror has already searched in vain"),
    ],
)
def test_an_immutable_tag_is_resolved_without_a_check_but_only_before_the_registry(
    entry: Entry, action: TagAction
) -> None:
    assert decide_on_arrival(TagRequest(entry, Policy.IMMUTABLE)) is action


# -- nodes that can list the mirror only once, before the registry (`Entry.SINGLE`) --


@pytest.mark.parametrize(
    ("has_earlier_pull_failed", "is_registry_only_host", "action"),
    [
        pytest.param(True, True, TagAction.CHECK, id="the only host is failing"),
        pytest.param(True, False, TagAction.DECLINE, id="there is another host, such as a cache"),
        pytest.param(False, True, TagAction.DECLINE, id="the only host works"),
    ],
)
def test_a_request_at_a_single_entry_is_checked_only_before_a_lone_failing_registry(
    has_earlier_pull_failed: bool, is_registry_only_host: bool, action: TagAction
) -> None:
    """The request would never come back to the mirror, so the failure of an earlier pull has to stand in for it."""
    request = TagRequest(
        Entry.SINGLE,
        real_names_are_failing=has_earlier_pull_failed,
        is_single_entry_with_one_host=is_registry_only_host,
    )

    assert decide_on_arrival(request) is action
