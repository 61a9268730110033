"""The outbox returns each effect once, and limits warnings."""

import pytest

from gossip.errors import Foreign, WireError
from gossip.membership import Member, MemberState
from gossip.swim.effects import CloseStream, MemberReport, Notice, Outbox, member_report

ALIVE, SUSPECT, LEAVING, LEFT, FAILED = MemberState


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
def test_reports(before: MemberState | None, after: MemberState, event: str | None) -> None:
    """A change of state gives the right report, or none."""
    report = member_report(None if before is None else member(before), member(after))
    assert (None if report is None else report.event) == event


def test_changed_tags_are_an_update() -> None:
    """Changed tags are reported as an update, but not if the member has failed or left."""
    assert member_report(member(ALIVE), member(ALIVE, zone="b")) == MemberReport("updated", member(ALIVE, zone="b"))
    assert member_report(member(FAILED), member(FAILED, zone="b")) is None


def test_effects_are_returned_once() -> None:
    """Each effect is returned exactly once, in order."""
    outbox = Outbox()
    outbox.put(CloseStream(1))
    outbox.put(Notice("info", "text", (("number", 2),)))
    assert outbox.drain() == [CloseStream(1), Notice("info", "text", (("number", 2),))]
    assert outbox.drain() == []


def test_warnings_are_limited_by_kind() -> None:
    """Each kind is logged at most once a second. The next warning says how many were suppressed."""
    outbox = Outbox()
    for tenth in range(10):
        outbox.warn("junk", 100 + tenth / 10)
    outbox.warn("other", 100.5)
    outbox.warn("junk", 101.0, peer="x")
    assert outbox.drain() == [
        Notice("warning", "junk"),
        Notice("warning", "other"),
        Notice("warning", "junk", (("peer", "x"), ("suppressed", 9))),
    ]


def test_refusals_are_counted_by_their_reason() -> None:
    """All refusals are counted, also those that are not logged. Gossip of another cluster has its own log line."""
    outbox = Outbox()
    for _ in range(3):
        outbox.refuse("invalid datagram", WireError("junk"), "10.0.0.9", 1.0)
    outbox.refuse("stream refused", Foreign("not encrypted"), "10.0.0.9", 1.0)
    assert outbox.refused == {"foreign": 1, "malformed": 3}
    assert outbox.drain() == [
        Notice("warning", "invalid datagram", (("peer", "10.0.0.9"), ("error", "junk"))),
        Notice("warning", "gossip of another cluster refused", (("peer", "10.0.0.9"), ("error", "not encrypted"))),
    ]
