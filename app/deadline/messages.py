"""A node's report to the aggregator, and the reply. The names of the classes and fields are on the wire. Pure."""

from app.deadline import settings
from app.peers.messages import Count, Name, PeerMessage

#: Upper limit for a reported speed. Without it, a false report could make the sums too large for a message.
_MAX_SPEED = 10**11


class RegistryRate(PeerMessage, frozen=True):
    """The aggregator's reply: what it knows of a registry. `estimate.py` explains the two rates."""

    #: The rate for a node that has the registry to itself. 0 if it is unknown.
    alone: Count = 0
    #: The rate for each node while the registry is in use. 0 unless enough nodes have just measured that.
    shared: Count = 0
    #: How many nodes are pulling images of this registry now, whether from it or from peers.
    nodes: Count = 0
    #: How long the reporting node must wait before its next report.
    pause_ms: Count = 0
    #: The late pulls of the reporting node may fall back to the registry.
    is_canary: bool = False
    #: A cell's aggregator wants the node to send the same report to the cluster's.
    must_forward: bool = False

    @property
    def is_measured(self) -> bool:
        return self.alone > 0

    @property
    def expected_rate(self) -> float:
        return self.shared or self.alone or settings.DEFAULT_RATE


class RateReport(PeerMessage, frozen=True):
    """A node's report to the aggregator, which says that `node` is pulling images of `registry`."""

    node: Name
    registry: Name
    #: The number of the node's latest sample, counted from 1. 0 if the report has no sample.
    sample: Count = 0
    #: The most bytes that may have arrived in the sample, and its duration.
    received: Count = 0
    sample_ms: Count = 0
    #: The sample is still running.
    is_downloading: bool = False
    #: The node has stopped pulling, so the aggregator must no longer count it.
    is_over: bool = False
    #: What an earlier aggregator knew. So the rates survive a change of the aggregator.
    known: RegistryRate | None = None
    #: The sample's `unwritten_bytes`: those of `received` that containerd's files don't show, and may not have arrived.
    unseen: Count = 0
    #: The node is late, and wants to fall back if canaries get this speed. 0 if it does not ask to fall back.
    wanted_speed: Count = 0
    #: The report is for the aggregator of the node's cell, and not for that of the whole cluster.
    in_cell: bool = False

    @property
    def speed(self) -> float:
        """The sample's speed if all `received` bytes have arrived. 0 without a sample."""
        return min(self._speed_of(self.received), _MAX_SPEED)

    @property
    def certain_speed(self) -> float:
        """The sample's speed by the bytes that containerd has written."""
        return self._speed_of(self.received - self.unseen)

    @property
    def is_steady(self) -> bool:
        return self.sample_ms >= 1000 * settings.MIN_STEADY_S

    @property
    def is_solid(self) -> bool:
        return self.received >= settings.MIN_SOLID_BYTES or self.is_steady

    def _speed_of(self, size: int) -> float:
        return 1000 * size / self.sample_ms if self.sample_ms else 0.0
