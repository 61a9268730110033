"""A cluster of our engine and a Serf agent."""

import time
from collections.abc import Callable
from random import Random

import gevent

from gossip.engine import SwimEngine
from gossip.membership import MemberState
from gossip.swim.protocol import LocalNode
from gossip.swim.settings import LAN, Settings
from gossip.wire.keyring import Keyring
from lab.loopback.engines import PORT, Notices, fresh_host, wait
from lab.loopback.serf_agent import SerfAgent
from tests.contracts.membership import Recorder, states

#: Enough for twenty probes of each member, and two push/pulls of each node.
_CALM_S = 60.0
#: What our nodes log if a node had no CPU time for a moment.
_AFTER_A_PAUSE = {"member suspected", "refuted an accusation", "member answers on TCP but not on UDP"}


class RykteNode:
    """An engine with the product's settings and a record of its reports."""

    def __init__(self, name: str, keyring: Keyring | None = None, *, host: str = "", settings: Settings = LAN) -> None:
        self.name = name
        self.keyring = keyring
        self.host = host or fresh_host()
        self.recorder = Recorder()
        self.notices = Notices()
        self.membership = SwimEngine(
            settings,
            LocalNode(name, self.host, PORT, {"node": name, "zone": "a"}),
            rng=Random(name),
            notify=self.notices,
            keyring=lambda: self.keyring,
        )

    def state_of(self, name: str) -> MemberState | None:
        return states(self.membership).get(name)

    def complaints(self) -> list[object]:
        """Return all warnings, and all reports other than that a member has joined."""
        notices = [notice for notice in self.notices.kept if notice.level != "info"]
        return [*notices, *(told for told in self.recorder.told if told[0] != "joined")]

    def refusals(self) -> list[object]:
        """Return the complaints that a busy machine does not cause, such as a message that can't be decoded."""
        notices = [notice for notice in self.notices.kept if notice.level != "info"]
        serious = [notice for notice in notices if notice.event not in _AFTER_A_PAUSE]
        # a suspicion is reported as an update
        return [*serious, *(told for told in self.recorder.told if told[0] not in ("joined", "updated"))]

    def is_healthy(self) -> bool:
        """Return whether all recent probes succeeded."""
        return self.membership._swim._view.health == 0


def wait_for_a_calm_minute(complaints: Callable[[], list[object]], is_healthy: Callable[[], bool]) -> None:
    """Wait until there were no new complaints for a minute, and all nodes were healthy. Fails after eight minutes.

    A machine that stands still for a second causes suspicions too, but not every minute.
    """
    give_up_at = time.monotonic() + 8 * _CALM_S
    known, calm_since = 0, time.monotonic()
    while time.monotonic() < calm_since + _CALM_S:
        gevent.sleep(1)
        found = complaints()
        if len(found) > known or not is_healthy():
            assert time.monotonic() < give_up_at, found
            known, calm_since = len(found), time.monotonic()


class Cluster:
    """The agent, and three nodes that have joined through it."""

    def __init__(self, agent: SerfAgent, nodes: list[RykteNode]) -> None:
        self.agent = agent
        self.nodes = nodes

    def form(self) -> None:
        for node in self.nodes:
            node.membership.start(node.recorder)
            assert node.membership.join([self.agent.address]) == 1
        everybody = {"agent", *(node.name for node in self.nodes)}
        wait(lambda: all({node.name, *node.recorder.members} == everybody for node in self.nodes))
        wait(lambda: self.agent.statuses() == dict.fromkeys(everybody, "alive"))

    def logs(self) -> dict[str, str]:
        """Return the logs and members of each node by name, for the report of a failed test."""
        told = {
            node.name: "\n".join(map(repr, [*node.notices.kept, *node.recorder.told, *node.membership.members()]))
            for node in self.nodes
        }
        return {"agent": self.agent.log(), **told}

    def stop(self) -> None:
        for node in self.nodes:
            node.membership.stop()
