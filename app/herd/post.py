"""Sends one of the herd's messages to another mirror."""

from typing import Any

from app.herd.messages import PREFIX
from app.peers.client import Peers
from app.peers.errors import PeerError
from app.peers.messages import MAX_BYTES, BadMessage, PeerMessage, parse_message
from gossip.membership import Member


def post_message(peers: Peers, member: Member, message: PeerMessage, reply_type: Any, timeout_s: float) -> Any:
    """Send a message to a member, and return its reply. Raises `PeerError`, also for a reply of another type."""
    message_name = type(message).__name__
    body = peers.post(member, f"{PREFIX}/{message_name}", message.to_json(), MAX_BYTES, timeout_s)
    try:
        return parse_message(body, reply_type)
    except BadMessage as error:
        raise PeerError("protocol", member.name, f"sent an invalid response to {message_name}: {error}") from error
