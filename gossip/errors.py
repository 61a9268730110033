"""The errors of `gossip`, divided by cause: bad input, the caller, or the environment."""


class GossipError(Exception):
    """Base class of this package's errors."""


class WireError(GossipError):
    """Another node sent invalid bytes. This node has ignored them."""


class Foreign(WireError):
    """Gossip with another key: from another cluster, or from a node with a wrong configuration."""


class UsageError(GossipError):
    """The caller passed an invalid value, such as a payload that is too large. Nothing has changed."""


class Unreachable(GossipError):
    """The operation failed because of the environment: an address can't be bound, or an agent does not respond."""
