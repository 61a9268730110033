"""Creates an idle cluster without simulating its start: every node is told about all others at once.

A thousand nodes that all join at the same time would need minutes of CPU time before anything can be measured.
"""

from collections.abc import Sequence

from gossip.swim.members import host_bytes
from gossip.swim.protocol import Swim
from gossip.wire.messages import Alive
from gossip.wire.serf import encode_tags
from lab.simulation.gossip.simulate import SimulatedMembership

_EVERYTHING = 1 << 30


def acquaint(nodes: Sequence[SimulatedMembership]) -> None:
    """Make all these started nodes see each other as alive.

    Values that never change, such as names, addresses and tags, are the same Python objects on all nodes. Otherwise a
    cluster of thousands would need too much memory and time.
    """
    claims = [_claim(node) for node in nodes]
    pattern = nodes[0].swim

    def hear(swim: Swim, now: float) -> None:
        swim._view.is_announcing = True
        for claim in claims:
            swim._view.handle_alive(claim, now)
        # everybody knows the members already, so nobody should gossip about them
        swim._view._dissemination._membership.take(_EVERYTHING, 0, 0, _EVERYTHING)
        _share(swim, pattern)

    for node in nodes:
        node._input(hear)


def _share(swim: Swim, pattern: Swim) -> None:
    """Replace values by the equal objects of the node `pattern`. This halves the memory of a node's member table."""
    for record in swim._table:
        twin = pattern._table.get(record.name)
        if twin is not None and record.reported == twin.reported:
            record.address, record.liveness, record.reported = twin.address, twin.liveness, twin.reported


def _claim(node: SimulatedMembership) -> Alive:
    local = node.local()
    return Alive(1, local.name, host_bytes(local.host), local.port, encode_tags(local.tags))
