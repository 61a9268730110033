"""Decides which node's address is in the Lease, without a clock, network or greenlets.

The rules are those of client-go's leader election. A Lease lasts 10 s, and its holder renews it every 2 s.

The nodes' clocks are never compared: a Lease has expired when this node has seen the same `resourceVersion` for as long
as the Lease lasts. This time starts again after an outage of the API server, when the holder could not renew either.
The API server accepts a write only for the version that was read, so one of several candidates wins.

Nodes use the Lease only to find a member to join. So it does no harm if a holder that can't reach the API server still
believes that it holds the Lease, although another node has taken it.
"""

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

from app.config.values import is_ip, peer
from app.net.address import Address, host_port

LEASE_DURATION_S = 10
ELECTION_INTERVAL_S = 2.0
#: The API server was down if this node could not read the Lease for this time.
_API_SERVER_TIMEOUT_S = 5.0


class ForeignLease(Exception):
    """Another program holds the Lease, so it is not changed."""


class Election:
    """One candidate. Call `read` with the Lease, write the result, and pass the API server's response to `note`.

    `now` is a monotonic time. `wall` is the UTC time that people see in the Lease. Each node needs a unique name.
    `address` returns the node's gossip address, which a Serf agent tells only when the engine has started.
    """

    def __init__(self, node: str, address: Callable[[], Address]) -> None:
        self._node = node
        self._address = address
        self._version: str | None = None
        self._version_seen = 0.0
        self._read_at = 0.0
        self._holder = ""

    @property
    def _identity(self) -> str:
        return f"{self._node}@{host_port(*self._address())}"

    @property
    def holds(self) -> bool:
        """Whether this node had the Lease when it was last read or written."""
        return bool(self._holder) and self._holder == self._identity

    def read(
        self, lease: Mapping[str, Any] | None, now: float, wall: datetime, *, stands: bool = True
    ) -> dict[str, Any] | None:
        """Return the Lease to write, or None if this node must not change it. `lease` is None if there is none yet.

        With `stands=False`, this node only renews a Lease that it already holds. Raises `ForeignLease`.
        """
        if lease is None:
            self._holder, self._version = "", None
            created = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": self._spec({}, wall)}
            return created if stands else None
        self.note(lease, now)
        spec = lease.get("spec") or {}
        if self._holder and not self.holds:
            holder_address(self._holder)
            if now - self._version_seen < LEASE_DURATION_S:
                return None
        return {**lease, "spec": {**spec, **self._spec(spec, wall)}} if stands or self.holds else None

    def release(self, lease: Mapping[str, Any] | None) -> dict[str, Any] | None:
        """Return the Lease without a holder, so that another node need not wait; None if it is not ours."""
        spec = dict((lease or {}).get("spec") or {})
        is_ours = spec.pop("holderIdentity", None) == self._identity
        return {**lease, "spec": spec} if lease and is_ours else None

    def holder(self) -> Address | None:
        """Return the address in the Lease as it was last read, or None if nobody holds it. Raises `ForeignLease`."""
        return holder_address(self._holder) if self._holder else None

    def note(self, lease: Mapping[str, Any], now: float) -> None:
        version = lease.get("metadata", {}).get("resourceVersion")
        if version != self._version or now - self._read_at > _API_SERVER_TIMEOUT_S:
            self._version, self._version_seen = version, now
        self._read_at = now
        self._holder = (lease.get("spec") or {}).get("holderIdentity") or ""

    def _spec(self, before: Mapping[str, Any], wall: datetime) -> dict[str, Any]:
        renewed = wall.strftime("%Y-%m-%dT%H:%M:%S.%fZ")  # the API server requires six digits after the point
        spec = {"holderIdentity": self._identity, "leaseDurationSeconds": LEASE_DURATION_S, "renewTime": renewed}
        if before.get("holderIdentity") == self._identity:
            return spec
        return {**spec, "acquireTime": renewed, "leaseTransitions": before.get("leaseTransitions", -1) + 1}


def holder_address(holder: str) -> Address:
    """Return the gossip address in a holder's identity, `NODE@HOST:PORT`. Raises `ForeignLease`."""
    try:
        host, port = peer(holder.rpartition("@")[2])
    except ValueError:
        host, port = "", None
    if "@" not in holder or port is None or not is_ip(host):
        raise ForeignLease(
            f"it is held by {holder[:200]!r}, which is not a node of Rykte: "
            "give all nodes another --bootstrap-lease-name"
        )
    return host, port
