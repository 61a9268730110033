"""Tests for `AgentMembers`, which follows a Serf agent's list of members, and manages this node's tags on the agent.

With the engine `serf`, a stock agent gossips for us, so the agent is the local member. `reconcile` takes the agent's
latest list, and returns a report for each change. The agent has *our* tags, and may also have tags that its *operator*
has set. Those must stay.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import Unreachable, UsageError
from gossip.membership import Member, MemberState
from gossip.serf_agent.agent_members import AgentMembers, OtherAgent
from gossip.swim.effects import MemberReport

FAILED = MemberState.FAILED
LEFT = MemberState.LEFT
SUSPECT = MemberState.SUSPECT


def member(name: str, state: MemberState = MemberState.ALIVE, **tags: str) -> Member:
    return Member(name, "10.0.0.1", 7946, state, tags)


def connected_to_agent(
    agents_tags: dict[str, str] | None = None, *, own_tags: frozenset[str] = frozenset()
) -> AgentMembers:
    """Return the view of a node with the tag `http=5000`. `own_tags` are the names of all tags that it may ever set."""
    view = AgentMembers({"http": "5000"}, own_tags)
    view.set_agent("agent", [member("agent", **(agents_tags or {})), member("other")])
    return view


# -- the agent --


def test_before_the_first_connection_there_are_no_members() -> None:
    view = AgentMembers({}, frozenset())

    assert view.members() == ()
    with pytest.raises(UsageError):
        view.local()


def test_an_agent_that_does_not_list_itself_is_refused() -> None:
    view = connected_to_agent()

    with pytest.raises(Unreachable, match="does not list itself"):
        view.set_agent("agent", [member("other")])


def test_an_agent_with_another_name_than_before_is_refused() -> None:
    view = connected_to_agent()

    with pytest.raises(OtherAgent, match="name changed from agent to new"):
        view.set_agent("new", [member("new")])


# -- tags --


def test_the_local_member_is_alive_and_has_our_tags_whatever_the_agent_lists() -> None:
    view = connected_to_agent({"zone": "old"})

    view.reconcile([member("agent", FAILED, zone="old"), member("other")])

    assert view.local() == member("agent", http="5000")


def test_the_requests_set_our_tags_and_delete_our_other_ones_but_not_the_operators() -> None:
    """The tag `bye` tells other nodes that we have left, since the agent itself stays in the cluster."""
    view = connected_to_agent({"role": "operator's", "zone": "old"}, own_tags=frozenset({"zone", "http"}))
    assert view.tags_request() == {"Tags": {"http": "5000"}, "DeleteTags": ["bye", "zone"]}

    view.set_tags({"v": "1"})

    assert view.tags_request() == {"Tags": {"v": "1"}, "DeleteTags": ["bye", "http", "zone"]}
    assert view.goodbye_request() == {"Tags": {"bye": "1"}, "DeleteTags": ["http", "v", "zone"]}


def test_an_agent_is_refused_if_its_tags_leave_no_room_for_ours_within_512_bytes() -> None:
    with pytest.raises(UsageError):
        connected_to_agent({"role": "r" * 510})


def test_new_tags_are_refused_if_they_exceed_512_bytes_together_with_the_operators() -> None:
    view = connected_to_agent({"role": "r" * 400})

    with pytest.raises(UsageError):
        view.set_tags({"zone": "z" * 200})

    assert view.tags_request()["Tags"] == {"http": "5000"}


# -- reports --


def test_a_new_member_is_reported_once() -> None:
    view = connected_to_agent()

    assert view.reconcile([member("other")]) == [MemberReport("joined", member("other"))]
    assert view.reconcile([member("other")]) == []
    assert view.others_taking_part() == [member("other")]


def test_a_living_member_that_is_no_longer_listed_is_reported_as_failed_and_deleted() -> None:
    view = connected_to_agent()
    view.reconcile([member("other")])

    reports = view.reconcile([member("agent")])

    assert reports == [MemberReport("failed", member("other", FAILED))]
    assert view.members() == (view.local(),)


def test_a_member_that_left_and_is_no_longer_listed_is_deleted_without_a_report() -> None:
    view = connected_to_agent()
    view.reconcile([member("gone")])
    view.reconcile([member("gone", LEFT)])

    assert view.reconcile([]) == []
    assert view.members() == (view.local(),)


def test_unchanged_members_stay_the_same_objects_so_that_long_lists_compare_quickly() -> None:
    view = connected_to_agent()
    view.reconcile([member("other")])
    members_before = view.members()

    view.reconcile([member("other")])

    for before, after in zip(members_before, view.members(), strict=True):
        assert after is before


def test_each_difference_between_two_lists_is_reported_once() -> None:
    view = connected_to_agent()
    unchanged_so_far = [member("leaves"), member("is suspected"), member("returns", FAILED), member("vanishes")]
    view.reconcile([*unchanged_so_far, member("fails and leaves"), member("left long ago", LEFT)])
    view.reconcile([*unchanged_so_far, member("fails and leaves", FAILED)])
    latest_list = [
        member("leaves", LEFT),
        member("is suspected", SUSPECT),
        member("returns"),
        member("fails and leaves", LEFT),
        member("never seen alive", FAILED),
    ]

    assert view.reconcile(latest_list) == [
        MemberReport("left", member("leaves", LEFT)),
        MemberReport("updated", member("is suspected", SUSPECT)),
        MemberReport("joined", member("returns")),
        MemberReport("left", member("fails and leaves", LEFT)),
        MemberReport("failed", member("vanishes", FAILED)),
    ]
    assert view.reconcile(latest_list) == []


def apply_report(present_names: set[str], report: MemberReport) -> None:
    """Follow a report like a listener. Check that no member joins twice, or changes before it has joined."""
    name = report.member.name
    match report.event:
        case "joined":
            assert name not in present_names
            present_names.add(name)
        case "updated":
            assert name in present_names
        case "left" | "failed":
            present_names.discard(name)


STATES_BY_NAME = st.dictionaries(st.sampled_from("abcdef"), st.sampled_from(MemberState))


@given(before=STATES_BY_NAME, after=STATES_BY_NAME)
def test_the_reports_turn_the_old_list_into_the_new_one(
    before: dict[str, MemberState], after: dict[str, MemberState]
) -> None:
    view = connected_to_agent()
    view.reconcile([member(name, state) for name, state in before.items()])
    present_names = {name for name, state in before.items() if not state.absent}

    for report in view.reconcile([member(name, state) for name, state in after.items()]):
        apply_report(present_names, report)

    assert present_names == {name for name, state in after.items() if not state.absent}
