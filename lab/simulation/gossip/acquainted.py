"""Creates an idle cluster without simulating its start: every node is told about all others at once.

A thousand nodes that all join at the same time would need minutes of CPU time before anything can be measured.
"""

from collections.abc import Sequence

from gossip.swim.members import host_bytes
from gossip.swim.protocol import Swim
from gossip.wire.messages import Alive
from gossip.wire.serf import encode_tags
from lab.simulation.gossip.simulate import SimulatedMembership

_UNLIMITED = 1 << 30


def acquaint(nodes: Sequence[SimulatedMembership]) -> None:
    """Make all these started nodes see each other as alive.

    The protocol has no such shortcut, so this function changes the private state of each node's core, `Swim`.
    """
    claims = [_alive_claim_of(node) for node in nodes]
    first_core = nodes[0].swim

    def learn_all_members(core: Swim, now: float) -> None:
        # A node normally starts to gossip about itself after its first join.
        core._view.is_announcing = True
        for claim in claims:
            core._view.handle_alive(claim, now)

        _discard_queued_news(core)
        _share_equal_values(core, first_core)

    for node in nodes:
        node.call_core(learn_all_members)


def _alive_claim_of(node: SimulatedMembership) -> Alive:
    local = node.local()
    return Alive(
        incarnation=1, node=local.name, addr=host_bytes(local.host), port=local.port, meta=encode_tags(local.tags)
    )


def _discard_queued_news(core: Swim) -> None:
    """Keep the node from gossiping about its new members, since everybody knows them already."""
    queue = core._view._dissemination._membership
    queue.take(budget_bytes=_UNLIMITED, overhead_bytes=0, transmit_limit=0, maximum=_UNLIMITED)


def _share_equal_values(core: Swim, original: Swim) -> None:
    """Replace immutable values in a member table by the equal objects of `original`.

    This halves the memory of the table. Without it, a cluster of thousands would need too much.
    """
    for record in core._table:
        same_member = original._table.get(record.name)
        if same_member is not None and record.reported == same_member.reported:
            record.address = same_member.address
            record.liveness = same_member.liveness
            record.reported = same_member.reported
