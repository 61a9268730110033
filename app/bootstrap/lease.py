"""`--bootstrap lease`: an elected node keeps its address in a Kubernetes Lease, and new nodes join that node.

Some nodes must read the Lease every few seconds, to replace a holder that has crashed. If thousands of nodes did so,
they would overload the API server. So only a few *candidates* and the holder poll it in the background, and the other
nodes read it when they search for members. A node that is alone counts itself as a candidate, which is how the first
node of a cluster gets the Lease. There is only one holder, so if a cluster has split, the part without it finds an
unknown address in the Lease, and joins that.

A new node may also take the Lease of a running cluster, just after its holder has stopped. It then takes itself for the
first node, and is ready although it is alone. So the candidates report the holder after each poll, and join it at once.

`election.py` decides who may write the Lease. This file sends the requests.
"""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import gevent
import structlog
from gevent.lock import BoundedSemaphore

from app.background import BackgroundTask
from app.bootstrap.contract import BootstrapError, Bootstrapper
from app.bootstrap.election import ELECTION_INTERVAL_S, Election, ForeignLease
from app.config.config import Config
from app.kubernetes.api import (
    ACCOUNT,
    Conflict,
    KubernetesApi,
    KubernetesError,
    Resource,
    api_server_url,
    read_account_file,
)
from app.net.address import Address
from app.peers.tags import registry_port
from app.signals import Signal
from gossip.membership import Member, Membership

log = structlog.get_logger()

#: There are enough candidates that some remain if several nodes stop at the same time.
MAX_CANDIDATES = 5
#: How long a stopping node tries to release the Lease. If that fails, the Lease expires by itself.
_RELEASE_TIMEOUT_S = 1.0


@dataclass
class LeaseBootstrapper(Bootstrapper):
    """Returns the address in the Lease, and takes part in the election from `start` to `stop`."""

    api: KubernetesApi
    #: The name and namespace of the Lease.
    resource: Resource
    election: Election
    #: Returns whether this node may take the Lease now. That changes as members come and go.
    is_candidate: Callable[[], bool]
    clock: Callable[[], float]
    poll_interval_s: float = ELECTION_INTERVAL_S

    def __post_init__(self) -> None:
        self._poll_lock = BoundedSemaphore()  # `addresses` and the background task poll from different greenlets
        self._task = BackgroundTask("lease", self._poll_in_background, retry_s=self.poll_interval_s)
        self._holder_seen: Signal[[Address]] = Signal()

    def start(self, report_address: Callable[[Address], None]) -> None:
        self._holder_seen.connect(report_address)
        self._task.start(after_s=self.poll_interval_s)

    def stop(self) -> None:
        """Stop, and release the Lease if this node holds it, so that another node can take it at once."""
        self._task.stop()
        if self.election.is_holder:
            self._release_lease()

    def addresses(self) -> Sequence[Address]:
        """Return the holder's address. That may be our own, since a candidate takes a free or expired Lease here."""
        try:
            self.poll_lease()
            holder_address = self.election.holder_address()
        except (KubernetesError, ForeignLease) as error:
            raise BootstrapError(f"{self.resource}: {error}") from error
        return [] if holder_address is None else [holder_address]

    def poll_lease(self) -> None:
        """Read the Lease, and take or renew it if this node may. Raises `KubernetesError` and `ForeignLease`."""
        with self._poll_lock:
            was_holder = self.election.is_holder
            try:
                self._read_and_update_lease()
            finally:
                # The read may have shown a new holder even if an error followed.
                if self.election.is_holder != was_holder:
                    event = "no longer holding the lease" if was_holder else "holding the lease"
                    log.info(event, lease=str(self.resource))

    def _poll_in_background(self) -> float:
        """Poll if this node has to. Returns the seconds until the next call."""
        with suppress(BootstrapError):  # the next round of the search reports a lasting error
            if self.election.is_holder or self.is_candidate():
                for holder_address in self.addresses():
                    self._holder_seen.send(holder_address)
        return self.poll_interval_s

    def _read_and_update_lease(self) -> None:
        lease = self.api.get(self.resource)
        self.election.record_lease(lease, self.clock())

        wanted = self.election.lease_to_write(lease, datetime.now(UTC), is_candidate=self.is_candidate())
        if wanted is None:
            return

        try:
            stored = self._create_lease(wanted) if lease is None else self.api.replace(self.resource, wanted)
        except Conflict:
            # Another node was faster. Read its Lease now, since its address is the one to join.
            stored = self.api.get(self.resource) or {}
        self.election.record_lease(stored, self.clock())

    def _create_lease(self, lease: dict[str, Any]) -> dict[str, Any]:
        metadata = {"name": self.resource.name, "namespace": self.resource.namespace}
        return self.api.create(self.resource, {**lease, "metadata": metadata})

    def _release_lease(self) -> None:
        try:
            with gevent.Timeout(_RELEASE_TIMEOUT_S):
                # Another node may have taken the Lease since our last poll, so read it first.
                released = self.election.released_lease(self.api.get(self.resource))
                if released is not None:
                    self.api.replace(self.resource, released)
        except (KubernetesError, gevent.Timeout) as error:
            log.info("can't release the lease, it will expire", lease=str(self.resource), reason=str(error))
        else:
            log.info("lease released", lease=str(self.resource))

        # Also after a failure, so that a second `stop` does not try again.
        self.election.forget_holder(self.clock())


def lease_bootstrapper(config: Config, membership: Membership, account: Path = ACCOUNT) -> LeaseBootstrapper:
    """Make the bootstrapper from the pod's service account. Raises `BootstrapError` outside of a pod."""
    try:
        api = KubernetesApi(api_server_url(os.environ), account)
        namespace = read_account_file("namespace", account)
    except KubernetesError as error:
        raise BootstrapError(f"--bootstrap lease can't be used here: {error}") from error

    def get_own_address() -> Address:
        local = membership.local()
        return local.host, local.port

    return LeaseBootstrapper(
        api,
        Resource("leases", config.bootstrap_lease_name or "", namespace),
        Election(config.node_name, get_own_address),
        is_candidate=lambda: is_among_candidates(membership.local(), membership.members()),
        clock=time.monotonic,
    )


def is_among_candidates(local: Member, members: Sequence[Member]) -> bool:
    """Return whether fewer than `MAX_CANDIDATES` mirrors come before this node by name."""
    mirrors = [member for member in members if member.state.takes_part and registry_port(member) is not None]
    earlier_mirrors = [mirror for mirror in mirrors if mirror.name < local.name]
    return len(earlier_mirrors) < MAX_CANDIDATES
