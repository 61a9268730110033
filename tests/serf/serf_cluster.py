"""Our gossip engine in one cluster with HashiCorp's programs, and the waits for gossip to arrive.

Our engine speaks the protocols of Serf and of memberlist, the library below it. In these tests, a *node* is our engine
in the test's process, and an *agent* is a real `serf agent`. Both are *members* of the cluster.

A *complaint* is a warning or an error in a member's log, or a sign that a member was suspected or has gone.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from random import Random

import gevent

from gossip.engine import SwimEngine
from gossip.membership import MemberState
from gossip.swim.effects import Notice
from gossip.swim.protocol import LocalNode
from gossip.swim.settings import LAN
from gossip.wire.keyring import ClusterKey, Keyring
from lab.loopback.engines import PORT, Notices, fresh_host
from lab.loopback.serf_agent import MemberlistLog, SerfAgent
from lab.waiting import strict_wait_until_equal
from tests.contracts.membership import Recorder, states

#: Some changes spread only with a *push/pull*, in which two members exchange their whole state twice a minute.
GOSSIP_TIMEOUT_S = 30.0
#: Enough for twenty probes of each member, and two push/pulls of each node.
_CALM_S = 60.0
#: What our nodes log if a node had no CPU time for a moment.
_LOGGED_AFTER_A_PAUSE = {"member suspected", "refuted an accusation", "member answers on TCP but not on UDP"}


class RykteNode:
    """Our engine with the product's settings, in the zone `a`. It is not started yet."""

    def __init__(self, name: str, *, key: ClusterKey | None = None, host: str = "") -> None:
        self.name = name
        self.keyring = Keyring([key]) if key else None
        self.host = host or fresh_host()
        #: What the engine has reported to its listener: changes of members, and broadcasts.
        self.recorder = Recorder()
        #: What the engine has logged.
        self.notices = Notices()
        self.membership = SwimEngine(
            LAN,
            LocalNode(name, self.host, PORT, {"node": name, "zone": "a"}),
            rng=Random(name),
            notify=self.notices,
            keyring=lambda: self.keyring,
        )

    def start(self) -> None:
        self.membership.start(self.recorder)

    def stop(self) -> None:
        """Stop without telling the other members, as in a crash."""
        self.membership.stop()

    def leave_and_stop(self) -> None:
        assert self.membership.leave(timeout_s=5.0)
        self.stop()

    def state_of(self, name: str) -> MemberState | None:
        return states(self.membership).get(name)

    def tags_of(self, name: str) -> dict[str, str]:
        """Return the tags of another member, as they were last reported to the listener."""
        return dict(self.recorder.members[name].tags)

    def known_names(self) -> set[str]:
        """Return its own name, and those of all members that were ever reported to the listener."""
        return {self.name, *self.recorder.members}

    def complaints(self) -> list[object]:
        """Return all warnings, and all reports other than that a member has joined."""
        return [*self._warnings(), *self._reports_except("joined")]

    def serious_complaints(self) -> list[object]:
        """Return the complaints that a busy machine does not cause, such as a message that can't be decoded."""
        warnings = [notice for notice in self._warnings() if notice.event not in _LOGGED_AFTER_A_PAUSE]
        # A suspicion is reported as an update.
        return [*warnings, *self._reports_except("joined", "updated")]

    def is_healthy(self) -> bool:
        """Return whether all recent probes succeeded. The health score rises with each probe that fails."""
        return self.membership._swim._view.health == 0

    def _warnings(self) -> list[Notice]:
        return [notice for notice in self.notices.kept if notice.level != "info"]

    def _reports_except(self, *events: str) -> list[tuple[str, str]]:
        return [(event, name) for event, name in self.recorder.told if event not in events]


def wait_for_gossip(what: str, observe: Callable[[], object], expected: object) -> None:
    strict_wait_until_equal(what, observe, expected, timeout_s=GOSSIP_TIMEOUT_S)


def wait_at_each(
    nodes: Sequence[RykteNode], what: str, observe: Callable[[RykteNode], object], expected: object
) -> None:
    """Wait until `observe` returns `expected` for all nodes at the same time."""
    wait_for_gossip(
        f"{what}, at each node",
        lambda: {node.name: observe(node) for node in nodes},
        {node.name: expected for node in nodes},
    )


def wait_until_nodes_see(nodes: Sequence[RykteNode], name: str, state: MemberState) -> None:
    wait_at_each(nodes, f"the state of {name}", lambda node: node.state_of(name), state)


def wait_until_agent_sees(agent: SerfAgent, name: str, status: str) -> None:
    wait_for_gossip(f"the status of {name} at the agent", lambda: agent.statuses()[name], status)


def send_event(agent: SerfAgent, topic: str, payload: str) -> None:
    """Let the agent broadcast a *user event*. By default, Serf would merge events that have the same topic."""
    agent.ask("event", "-coalesce=false", topic, payload)


def assert_no_serious_complaints(members: Iterable[RykteNode | MemberlistLog]) -> None:
    """Check that no member has refused a message, or has seen another member fail."""
    assert [complaint for member in members for complaint in member.serious_complaints()] == []


def wait_for_a_calm_minute(members: Sequence[RykteNode | MemberlistLog], are_healthy: Callable[[], bool]) -> None:
    """Wait for a minute in which the members have no new complaint, and are healthy. Fails after eight minutes.

    A machine that stands still for a second causes suspicions too, but not every minute.
    """
    give_up_at = time.monotonic() + 8 * _CALM_S
    calm_since = time.monotonic()
    known_count = 0
    while time.monotonic() < calm_since + _CALM_S:
        gevent.sleep(1)
        complaints = [complaint for member in members for complaint in member.complaints()]
        if len(complaints) > known_count or not are_healthy():
            assert time.monotonic() < give_up_at, f"waited in vain for a calm minute; all complaints: {complaints}"
            known_count = len(complaints)
            calm_since = time.monotonic()


class AgentCluster:
    """An agent with the name `agent`, and the nodes `rykte1`, `rykte2` and `rykte3`."""

    def __init__(self, agent: SerfAgent, key: ClusterKey | None) -> None:
        self.agent = agent
        self.nodes = [RykteNode(f"rykte{number}", key=key) for number in (1, 2, 3)]
        self.names = {agent.name, *(node.name for node in self.nodes)}

    def form(self) -> None:
        """Let the nodes join through the agent, and wait until all members know each other."""
        for node in self.nodes:
            node.start()
            assert node.membership.join([self.agent.address]) == 1
        wait_at_each(self.nodes, "the known members", RykteNode.known_names, self.names)
        self.wait_until_agent_sees_all_alive()

    def wait_until_agent_sees_all_alive(self) -> None:
        wait_for_gossip("the agent's members", self.agent.statuses, dict.fromkeys(self.names, "alive"))

    def logs(self) -> dict[str, str]:
        """Return the logs and members of each node by name, for the report of a failed test."""
        logs = {"agent": self.agent.log()}
        for node in self.nodes:
            entries = [*node.notices.kept, *node.recorder.told, *node.membership.members()]
            logs[node.name] = "\n".join(map(repr, entries))
        return logs


@contextmanager
def running_agent_cluster(
    *, agent_tags: Mapping[str, str] | None = None, key: ClusterKey | None = None
) -> Iterator[AgentCluster]:
    """Yield a cluster whose members know each other. With a `key`, they all encrypt their gossip."""
    with SerfAgent("agent", fresh_host(), PORT, agent_tags, key=key.text() if key else "") as agent:
        cluster = AgentCluster(agent, key)
        try:
            cluster.form()
            yield cluster
        finally:
            for node in cluster.nodes:
                node.stop()
