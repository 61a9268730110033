"""Reports to the listener, and the queue for them. Its size is limited, but no change of a member is lost."""

from dataclasses import replace

import pytest

from gossip.membership import Member, MemberState
from gossip.reports import LIMIT, PayloadsLost, ReportQueue, report
from gossip.swim.effects import Finished, MemberReport, Notice, Received
from tests.contracts.membership import Recorder

MEMBER = Member("m", "10.0.0.1", 7946, MemberState.ALIVE)


@pytest.mark.parametrize("event", ["joined", "updated", "left", "failed"])
def test_each_report_has_its_method(event: str) -> None:
    """Each report calls the method with its name."""
    recorder = Recorder()
    report(recorder, MemberReport(event, MEMBER))
    assert recorder.told == [(event, "m")]
    assert recorder.members == {"m": MEMBER}


def test_payloads() -> None:
    """The listener gets payloads, and is told if some were lost."""
    recorder = Recorder()
    report(recorder, Received("topic", b"payload"))
    report(recorder, PayloadsLost())
    assert recorder.payloads == [("topic", b"payload")]
    assert recorder.told == [("lost", "")]


def test_payloads_beyond_the_limit_are_dropped() -> None:
    """If the queue is full, only new payloads and log lines are dropped. The loss of payloads is reported."""
    queue = ReportQueue(())
    payloads = [Received("topic", b"%d" % number) for number in range(LIMIT + 500)]
    for payload in payloads:
        queue.put(payload)
    queue.put(Notice("info", "too many"))
    queue.put(MemberReport("joined", MEMBER))
    queue.put(Finished(1, True))
    assert queue.take() == [MemberReport("joined", MEMBER), *payloads[:LIMIT], Finished(1, True), PayloadsLost()]
    assert queue.take() == []


@pytest.mark.parametrize(
    ("events", "left"),
    [
        (["joined", "updated"], "joined"),
        (["updated", "updated"], "updated"),
        (["updated", "failed"], "failed"),
        (["failed", "joined", "updated"], "joined"),
        (["joined", "left"], "left"),
    ],
)
def test_one_report_for_each_member(events: list[str], left: str) -> None:
    """Only the latest report about a member is kept. After `joined`, an update is reported as `joined`."""
    queue = ReportQueue(())
    for port, event in enumerate(events, 1):
        queue.put(MemberReport(event, replace(MEMBER, port=port)))
    assert queue.take() == [MemberReport(left, replace(MEMBER, port=len(events)))]


def test_piggyback_topics() -> None:
    """Payloads on piggyback topics don't wake the web hub. They wait for another report."""
    queue = ReportQueue({"calm"})
    assert not queue.put(Received("calm", b"1"))
    assert queue.put(Received("news", b"2"))
    assert queue.take() == [Received("calm", b"1"), Received("news", b"2")]
