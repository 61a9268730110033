"""The errors of requests to peers. Each has a `Reason`, which the log and the metrics show."""

from typing import Literal

#: Also the values of the label `reason`. `refused`: the peer's port can't be reached, or the peer refuses the request;
#: `denied`: the peer does not accept this node's key, or can't prove that it has a key of the cluster; `closed`: the
#: connection ended too early; `stalled`: bytes came too slowly; `timeout`: no response in time; `protocol`: an invalid
#: response; `changed`: another response than the peer announced; `corrupt`: the bytes don't match the digest.
Reason = Literal["refused", "denied", "closed", "stalled", "timeout", "protocol", "changed", "corrupt"]


class PeerError(Exception):
    """A peer could not be reached, refused the request, or sent an invalid response. Its connection is closed."""

    def __init__(self, reason: Reason, peer: str, detail: str) -> None:
        super().__init__(f"peer {peer}: {detail}")
        self.reason: Reason = reason


class Declined(PeerError):
    """The peer has refused the request with this HTTP status. 503 means that a later request may succeed."""

    def __init__(self, peer: str, status: int, detail: str) -> None:
        super().__init__("refused", peer, f"{detail} (HTTP {status})")
        self.status = status


class NoConnection(PeerError):
    """The peer can't be connected to."""
