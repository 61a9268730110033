"""Reads the gossip tags of a member. Pure. `app/node/engines.py` writes them."""

from collections.abc import Iterable

from gossip.membership import Member

#: Version of the protocol between mirrors: signatures, keys and messages. Members with a different version are not
#: used as peers. tests/golden/README.md says which changes need a new version.
PROTOCOL_VERSION = "2"
#: All gossip tags that this program can set.
TAG_NAMES = frozenset({"node", "v", "http", "start", "since", "herd", "zone"})


def node_name(member: Member) -> str:
    """Return the node's configured name, or the gossip name if there is none, as for a plain Serf agent."""
    return member.tags.get("node", member.name)


def registry_port(member: Member) -> int | None:
    """Return the member's registry port, or None if its tag `http` is missing or invalid."""
    text = member.tags.get("http", "")
    port = int(text) if text.isascii() and text.isdigit() and len(text) <= 5 else 0
    return port if 0 < port < 65536 else None


def sharing_since(member: Member) -> int | None:
    """Return the Unix time at which the node began to share downloads in progress. None if it does not share them."""
    return _number(member.tags.get("herd", ""))


def started_at_ms(member: Member) -> int | None:
    """Return the Unix time in milliseconds at which the mirror has started. None if the member is no mirror."""
    return _number(member.tags.get("since", ""))


def _number(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 15 else None


def zone(member: Member) -> str:
    """Return the node's zone. Empty if the tag is missing."""
    return member.tags.get("zone", "")


def latest_starts(members: Iterable[Member], own: Member) -> list[Member]:
    """Return the members without the earlier starts of each node, which the gossip remembers for some time.

    Only one mirror can have an address. A node that is not running is returned once, in the state of its last start.
    """
    # If a node's clock was set back, its running mirror seems to be older than the one before.
    ordered = sorted(members, key=lambda each: (each.name == own.name, each.state.takes_part, started_at_ms(each) or 0))
    latest = {(each.host, registry_port(each) or each.name): each for each in ordered}
    kept = {each.name for each in latest.values()}
    # a pod comes back with another address
    last_of_node = {node_name(each): each for each in ordered if each.name in kept}
    return [each for each in latest.values() if each.state.takes_part or last_of_node[node_name(each)] is each]
