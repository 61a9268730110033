"""Follows which nodes run a mirror with another protocol version, as during an upgrade. Pure."""

from app.peers.tags import is_other_version, node_name_of, registry_port, started_at_ms
from gossip.membership import Member


class OtherVersions:
    """Each change of a member takes constant time, and so does a look at `nodes`. `own` is this node's member."""

    def __init__(self, own: Member) -> None:
        self._own = own
        #: The nodes whose latest live mirror has another version. Read-only for callers.
        self.nodes: set[str] = set()
        #: By node and member name. After a crash, the earlier start stays live in the gossip for some seconds.
        self._live_mirrors: dict[str, dict[str, Member]] = {}
        #: A Serf agent loses its tag `node` when its mirror stops, so the member itself may not tell this.
        self._node_by_member: dict[str, str] = {}

    def update(self, member: Member) -> None:
        """Record a member's present state and gossip tags."""
        former_node = self._node_by_member.pop(member.name, None)
        if former_node is not None:
            del self._live_mirrors[former_node][member.name]
            self._judge(former_node)

        node = node_name_of(member)
        if member.state.takes_part and registry_port(member) is not None and node != node_name_of(self._own):
            self._node_by_member[member.name] = node
            self._live_mirrors.setdefault(node, {})[member.name] = member
            self._judge(node)

    def _judge(self, node: str) -> None:
        self.nodes.discard(node)
        starts = self._live_mirrors[node].values()
        if not starts:
            del self._live_mirrors[node]
        elif is_other_version(max(starts, key=lambda start: started_at_ms(start) or 0), self._own):
            self.nodes.add(node)
