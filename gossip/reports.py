"""Passes an engine's reports to its listener, even from a different thread."""

from collections.abc import Collection
from dataclasses import dataclass

from gossip.membership import MembershipListener
from gossip.swim.effects import Finished, MemberReport, Notice, Received, Report

#: Limit for payloads and log lines that wait for the web hub; more are dropped. 4,096 payloads of 460 bytes take 2 MB.
#: A cluster of 1,000 nodes sends fewer than 100 payloads per second.
LIMIT = 4096


@dataclass(frozen=True, slots=True)
class PayloadsLost:
    """Broadcasts of other nodes may have been missed, for example because too many were waiting."""


QueueItem = Report | PayloadsLost | Notice | Finished


def report(listener: MembershipListener, item: Report | PayloadsLost) -> None:
    """Call the method of `listener` for this report."""
    match item:
        case MemberReport(event, member):
            getattr(listener, event)(member)
        case Received(topic, payload):
            listener.received(topic, payload)
        case PayloadsLost():
            listener.lost()


class ReportQueue:
    """Holds reports until the web hub takes them. Its size is bounded, since the web hub may be blocked for long.

    Not thread-safe.
    """

    def __init__(self, piggyback_topics: Collection[str]) -> None:
        """`piggyback_topics` are the topics whose payloads are not urgent."""
        self._piggyback_topics = piggyback_topics
        # The latest report for each member, so there are never more reports than members.
        self._members: dict[str, MemberReport] = {}
        self._others: list[QueueItem] = []
        self._payloads_lost = False

    def put(self, item: QueueItem) -> bool:
        """Add a report. Return whether it should wake the web hub. Payloads on `piggyback_topics` should not."""
        match item:
            case Received() | Notice() if len(self._others) >= LIMIT:
                self._payloads_lost |= isinstance(item, Received)
            case Received(topic):
                self._others.append(item)
                return topic not in self._piggyback_topics
            case MemberReport(event, member):
                # If the listener has not yet heard that the member joined, an update must not replace that report.
                known = self._members.get(member.name)
                if event == "updated" and known is not None and known.event == "joined":
                    item = MemberReport("joined", member)
                self._members[member.name] = item
            case _:
                self._others.append(item)
        return True

    def take(self) -> list[QueueItem]:
        """Remove and return all reports, with those about members first."""
        taken: list[QueueItem] = [*self._members.values(), *self._others]
        if self._payloads_lost:
            taken.append(PayloadsLost())

        self._members.clear()
        self._others.clear()
        self._payloads_lost = False
        return taken
