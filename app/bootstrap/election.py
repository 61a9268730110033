"""Decides which node writes its gossip address into a Kubernetes Lease, where new nodes can read it.

The Lease must name a node that runs, so its *holder* renews it regularly. When the renewals stop, the Lease expires,
and another *candidate* takes it. Several may try at once, but the API server accepts a write only if the Lease has not
changed since it was read, so one of them wins. These are the rules of client-go's leader election.

The Lease has a `renewTime`, but that comes from the holder's clock, which may be wrong by any amount. So a candidate
watches the `resourceVersion` instead, which changes with each write, and measures on its own clock how long that stays
the same. For example, it first sees version 7 at 100 s. If it still sees that version at 110 s, a Lease of 10 s has
expired.

A holder that can't reach the API server may believe that it holds the Lease although another node has taken it. That
does no harm, because the holder has no duties: nodes use the Lease only to find a member to join.

This file does no I/O. `lease.py` reads and writes the Lease.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

from app.config.values import is_ip, peer
from app.net.address import Address, host_port

#: The Lease expires if it is not renewed for this long.
LEASE_DURATION_S = 10
#: How often the candidates read the Lease, and the holder renews it.
ELECTION_INTERVAL_S = 2.0
#: If this node has not read the Lease for longer, it assumes that the API server was down. So the interval and one
#: request together must take less, or the Lease never expires.
_OUTAGE_GAP_S = 5.0

#: A Lease as the API server sends it in JSON. Any field may be missing, and `spec` and `holderIdentity` may be null.
LeaseObject = Mapping[str, Any]


class ForeignLease(Exception):
    """Another program holds the Lease, so it is not changed."""


class Election:
    """One node's view of the election.

    Read the Lease, and pass it to `record_lease` and then to `lease_to_write`. If that returns a Lease, write it, and
    pass the API server's response to `record_lease` too.

    `node_name` must be unique. `get_address` returns this node's gossip address. It is a function, because an external
    gossip process (a Serf agent) tells the address only after the gossip has started.
    """

    def __init__(self, node_name: str, get_address: Callable[[], Address]) -> None:
        self._node_name = node_name
        self._get_address = get_address

        # These describe the Lease as it was last recorded.
        self._holder_identity = ""  # empty if nobody holds it
        self._resource_version: str | None = None
        self._unchanged_since = 0.0
        self._recorded_at = 0.0

    @property
    def is_holder(self) -> bool:
        """Whether this node held the Lease when it was last recorded."""
        if not self._holder_identity:  # our own address may not be known yet
            return False
        return self._holder_identity == self._own_identity()

    def holder_address(self) -> Address | None:
        """Return the address in the last recorded Lease, or None if nobody holds it. Raises `ForeignLease`."""
        if not self._holder_identity:
            return None
        return parse_identity(self._holder_identity)

    def record_lease(self, lease: LeaseObject | None, now: float) -> None:
        """Record the Lease that the API server has at the monotonic time `now`, or None if it has none."""
        if lease is None:
            self._holder_identity = ""
            self._resource_version = None
            return

        # While the API server was down, the holder could not renew either. So it gets the full duration again, or each
        # longer outage would make the Lease look expired.
        resource_version = lease.get("metadata", {}).get("resourceVersion")
        follows_outage = now - self._recorded_at > _OUTAGE_GAP_S
        if resource_version != self._resource_version or follows_outage:
            self._unchanged_since = now

        self._holder_identity = _spec_of(lease).get("holderIdentity") or ""
        self._resource_version = resource_version
        self._recorded_at = now

    def forget_holder(self, now: float) -> None:
        """Assume that nobody holds the Lease, until the next one is recorded."""
        self.record_lease({}, now)

    def lease_to_write(
        self, lease: LeaseObject | None, utc_now: datetime, *, is_candidate: bool
    ) -> dict[str, Any] | None:
        """Return the Lease with this node as its holder, or None if this node must not write it now.

        `lease` is the one that was just recorded. Raises `ForeignLease`.
        """
        if not self._may_write(is_candidate):
            return None
        if lease is None:
            spec = self._spec_as_holder({}, utc_now)
            return {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": spec}

        # The copy keeps the `resourceVersion`, so the API server refuses it if another node has written meanwhile.
        return {**lease, "spec": self._spec_as_holder(_spec_of(lease), utc_now)}

    def released_lease(self, lease: LeaseObject | None) -> dict[str, Any] | None:
        """Return the Lease without a holder, so that another node can take it at once. None if it is not ours."""
        if lease is None:
            return None
        spec = _spec_of(lease)
        holder_identity = spec.pop("holderIdentity", None)
        if holder_identity != self._own_identity():
            return None
        return {**lease, "spec": spec}

    def _may_write(self, is_candidate: bool) -> bool:
        """Return whether this node may take or renew the recorded Lease. Raises `ForeignLease`."""
        # The holder goes on renewing even if it is no longer a candidate.
        if self.is_holder:
            return True

        # This raises for the Lease of another program, which we must not take even after it has expired.
        is_free = self.holder_address() is None
        is_expired = self._recorded_at - self._unchanged_since >= LEASE_DURATION_S
        return is_candidate and (is_free or is_expired)

    def _spec_as_holder(self, old_spec: Mapping[str, Any], utc_now: datetime) -> dict[str, Any]:
        """Return the spec after this node has renewed or taken the Lease. Its times are only for people to read."""
        identity = self._own_identity()
        timestamp = utc_now.strftime("%Y-%m-%dT%H:%M:%S.%fZ")  # the API server requires six digits after the point
        spec = {
            **old_spec,
            "holderIdentity": identity,
            "leaseDurationSeconds": LEASE_DURATION_S,
            "renewTime": timestamp,
        }

        is_new_holder = old_spec.get("holderIdentity") != identity
        if is_new_holder:
            spec["acquireTime"] = timestamp
            spec["leaseTransitions"] = old_spec.get("leaseTransitions", -1) + 1  # 0 for the first holder
        return spec

    def _own_identity(self) -> str:
        host, port = self._get_address()
        return f"{self._node_name}@{host_port(host, port)}"


def parse_identity(identity: str) -> Address:
    """Return the gossip address in a holder's identity, such as `node-1@10.0.0.1:7946`. Raises `ForeignLease`."""
    _node_name, at_sign, address = identity.rpartition("@")
    with suppress(ValueError):
        host, port = peer(address)
        if at_sign and port is not None and is_ip(host):
            return host, port
    raise ForeignLease(
        f"it is held by {identity[:200]!r}, which is not a node of Rykte: give all nodes another --bootstrap-lease-name"
    )


def _spec_of(lease: LeaseObject) -> dict[str, Any]:
    """Return a copy, which the caller may change."""
    return dict(lease.get("spec") or {})
