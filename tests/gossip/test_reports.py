"""Tests for how an engine passes its *reports*, about changed members and received payloads, to its listener.

The engine's thread puts them into a `ReportQueue`, and wakes the thread of the HTTP server, which takes them and calls
the listener. That thread may be busy for a long time, so the queue is limited. But it loses no change of a member.
"""

from dataclasses import replace

import pytest

from gossip.membership import Member, MemberState
from gossip.reports import LIMIT, PayloadsLost, ReportQueue, report
from gossip.swim.effects import Finished, MemberReport, Notice, Received
from tests.contracts.membership import Recorder

MEMBER = Member("m", "10.0.0.1", 7946, MemberState.ALIVE)


@pytest.mark.parametrize("event", ["joined", "updated", "left", "failed"])
def test_a_report_about_a_member_calls_the_listeners_method_of_that_name(event: str) -> None:
    recorder = Recorder()

    report(recorder, MemberReport(event, MEMBER))

    assert recorder.told == [(event, "m")]
    assert recorder.members == {"m": MEMBER}


def test_the_listener_gets_payloads_and_is_told_if_some_were_lost() -> None:
    recorder = Recorder()

    report(recorder, Received("topic", b"payload"))
    report(recorder, PayloadsLost())

    assert recorder.payloads == [("topic", b"payload")]
    assert recorder.told == [("lost", "")]


def test_a_full_queue_drops_only_new_payloads_and_log_lines_and_reports_the_loss() -> None:
    queue = ReportQueue(piggyback_topics=())
    payloads = [Received("topic", b"%d" % number) for number in range(LIMIT + 500)]
    member_joined = MemberReport("joined", MEMBER)
    leave_finished = Finished(token=1, result=True)

    for payload in payloads:
        queue.put(payload)
    queue.put(Notice("info", "too many"))
    queue.put(member_joined)
    queue.put(leave_finished)

    assert queue.take() == [member_joined, *payloads[:LIMIT], leave_finished, PayloadsLost()]
    assert queue.take() == []


@pytest.mark.parametrize(
    ("events", "reported_event"),
    [
        pytest.param(["joined", "updated"], "joined", id="an update keeps the join"),
        pytest.param(["updated", "updated"], "updated", id="two updates"),
        pytest.param(["updated", "failed"], "failed", id="failure after an update"),
        pytest.param(["failed", "joined", "updated"], "joined", id="return and update"),
        pytest.param(["joined", "left"], "left", id="leave after a join"),
    ],
)
def test_the_reports_about_one_member_are_merged_into_one_with_its_latest_data(
    events: list[str], reported_event: str
) -> None:
    queue = ReportQueue(piggyback_topics=())
    versions = [replace(MEMBER, port=number) for number in range(1, len(events) + 1)]  # the port tells them apart

    for event, member in zip(events, versions, strict=True):
        queue.put(MemberReport(event, member))

    assert queue.take() == [MemberReport(reported_event, versions[-1])]


def test_a_payload_on_a_piggyback_topic_wakes_nobody_and_waits_for_the_next_report() -> None:
    queue = ReportQueue(piggyback_topics={"background"})

    background_needs_wakeup = queue.put(Received("background", b"1"))
    news_needs_wakeup = queue.put(Received("news", b"2"))

    assert not background_needs_wakeup
    assert news_needs_wakeup
    assert queue.take() == [Received("background", b"1"), Received("news", b"2")]
