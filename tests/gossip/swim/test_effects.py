"""Tests for the *effects* with which the protocol core asks its driver to send data, report a change or log a line.

`member_report` decides what the listener is told about a changed member. The `Outbox` collects all effects. It limits
warnings, because other nodes can cause them and must not flood the log.
"""

import pytest

from gossip.errors import Foreign, WireError
from gossip.membership import Member, MemberState
from gossip.swim.effects import CloseStream, MemberReport, Notice, Outbox, member_report

ALIVE = MemberState.ALIVE
SUSPECT = MemberState.SUSPECT
LEAVING = MemberState.LEAVING
LEFT = MemberState.LEFT
FAILED = MemberState.FAILED


def member(state: MemberState, **tags: str) -> Member:
    return Member("m1", "10.0.1.2", 7946, state, tags)


@pytest.mark.parametrize(
    ("before", "after", "event"),
    [
        (None, ALIVE, "joined"),
        (None, LEAVING, "joined"),
        (FAILED, ALIVE, "joined"),
        (LEFT, ALIVE, "joined"),
        (ALIVE, ALIVE, None),
        (ALIVE, SUSPECT, "updated"),
        (SUSPECT, ALIVE, "updated"),
        (ALIVE, LEAVING, "updated"),
        (LEAVING, LEFT, "left"),
        (ALIVE, LEFT, "left"),
        (SUSPECT, FAILED, "failed"),
        (FAILED, LEFT, "left"),
        (FAILED, FAILED, None),
    ],
)
def test_the_report_depends_on_the_old_and_the_new_state(
    before: MemberState | None, after: MemberState, event: str | None
) -> None:
    report = member_report(None if before is None else member(before), member(after))

    assert (None if report is None else report.event) == event


def test_changed_tags_are_reported_as_an_update() -> None:
    changed = member(ALIVE, zone="b")

    assert member_report(member(ALIVE), changed) == MemberReport("updated", changed)


def test_changed_tags_of_a_failed_member_are_not_reported() -> None:
    assert member_report(member(FAILED), member(FAILED, zone="b")) is None


def test_the_outbox_returns_each_effect_once_and_in_order() -> None:
    outbox = Outbox()

    outbox.put(CloseStream(1))
    outbox.put(Notice("info", "text", (("number", 2),)))

    assert outbox.drain() == [CloseStream(1), Notice("info", "text", (("number", 2),))]
    assert outbox.drain() == []


def test_equal_warnings_are_logged_once_a_second_with_the_number_of_suppressed_ones() -> None:
    outbox = Outbox()

    for tenth in range(10):
        outbox.warn("junk", now=100 + tenth / 10)
    outbox.warn("other", now=100.5)
    outbox.warn("junk", now=101.0, peer="x")

    assert outbox.drain() == [
        Notice("warning", "junk"),
        Notice("warning", "other"),
        Notice("warning", "junk", (("peer", "x"), ("suppressed", 9))),
    ]


def test_every_refusal_is_counted_and_gossip_of_another_cluster_has_its_own_log_line() -> None:
    outbox = Outbox()

    for _ in range(3):
        outbox.refuse("invalid datagram", WireError("junk"), peer="10.0.0.9", now=1.0)
    # `Foreign` means that the sender has other keys. The log then says that instead of the caller's text.
    outbox.refuse("stream refused", Foreign("not encrypted"), peer="10.0.0.9", now=1.0)

    assert outbox.refused == {"foreign": 1, "malformed": 3}
    assert outbox.drain() == [
        Notice("warning", "invalid datagram", (("peer", "10.0.0.9"), ("error", "junk"))),
        Notice("warning", "gossip of another cluster refused", (("peer", "10.0.0.9"), ("error", "not encrypted"))),
    ]
