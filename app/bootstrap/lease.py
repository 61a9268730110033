"""`--bootstrap lease`: an elected node keeps its address in a Lease of the API server, and new nodes join it.

`election.py` has the rules. Only a few nodes (`CANDIDATES`) watch the Lease, since requests of thousands of nodes every
two seconds would overload the API server. The other nodes read it when they look for members.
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
from app.kubernetes.api import ACCOUNT, Conflict, KubernetesApi, KubernetesError, Resource, account_file, server_of
from app.net.address import Address
from app.peers.tags import registry_port
from gossip.membership import Member, Membership

log = structlog.get_logger()

#: Number of nodes that stand for election. With five, some remain if several nodes stop at the same time.
CANDIDATES = 5
# Maximum time to release the Lease at the end of the process. If that fails, the Lease expires.
_RELEASE_TIMEOUT_S = 1.0


@dataclass
class LeaseBootstrapper(Bootstrapper):
    """Takes part in the election from `start` to `stop`. `stands` returns whether this node is a candidate now."""

    api: KubernetesApi
    place: Resource
    election: Election
    stands: Callable[[], bool]
    clock: Callable[[], float]
    retry_s: float = ELECTION_INTERVAL_S

    def __post_init__(self) -> None:
        self._one_turn = BoundedSemaphore()
        self._task = BackgroundTask("lease", self._stand, retry_s=self.retry_s)

    def start(self) -> None:
        self._task.start(self.retry_s)

    def stop(self) -> None:
        """Stop, and release the Lease if this node holds it, so that another node can take it at once."""
        self._task.stop()
        if self.election.holds:
            self._release()

    def addresses(self) -> Sequence[Address]:
        try:
            self.turn()
            holder = self.election.holder()
        except (KubernetesError, ForeignLease) as error:
            raise BootstrapError(f"{self.place}: {error}") from error
        return [] if holder is None else [holder]

    def turn(self) -> None:
        """Read the Lease, and take or renew it if that is due. Raises `KubernetesError` and `ForeignLease`."""
        with self._one_turn:
            held = self.election.holds
            try:
                found = self.api.get(self.place)
                wanted = self.election.read(found, self.clock(), datetime.now(UTC), stands=self.stands())
                if wanted is not None:
                    self.election.note(self._write(wanted, is_new=found is None), self.clock())
            finally:
                if held != self.election.holds:
                    event = "no longer holding the lease" if held else "holding the lease"
                    log.info(event, lease=str(self.place))

    def _write(self, wanted: dict[str, Any], *, is_new: bool) -> dict[str, Any]:
        """Write the Lease, and return the one that the API server has now. Another node may have been faster."""
        try:
            if is_new:
                metadata = {"name": self.place.name, "namespace": self.place.namespace}
                return self.api.create(self.place, {**wanted, "metadata": metadata})
            return self.api.replace(self.place, wanted)
        except Conflict:
            return self.api.get(self.place) or {}

    def _release(self) -> None:
        try:
            with gevent.Timeout(_RELEASE_TIMEOUT_S):
                freed = self.election.release(self.api.get(self.place))
                if freed is not None:
                    self.api.replace(self.place, freed)
        except (KubernetesError, gevent.Timeout) as error:
            log.info("can't release the lease, it will expire", lease=str(self.place), reason=str(error))
        else:
            log.info("lease released", lease=str(self.place))
        self.election.note({}, self.clock())

    def _stand(self) -> float:
        with suppress(KubernetesError, ForeignLease):  # `addresses` will soon report the same error
            if self.election.holds or self.stands():
                self.turn()
        return self.retry_s


def lease_bootstrapper(config: Config, membership: Membership, account: Path = ACCOUNT) -> LeaseBootstrapper:
    """Make the bootstrapper of a pod. Raises `BootstrapError` outside of one."""
    try:
        api = KubernetesApi(server_of(os.environ), account)
        namespace = account_file("namespace", account)
    except KubernetesError as error:
        raise BootstrapError(f"--bootstrap lease can't be used here: {error}") from error
    return LeaseBootstrapper(
        api,
        Resource("leases", config.bootstrap_lease_name or "", namespace),
        Election(config.node_name, lambda: (membership.local().host, membership.local().port)),
        stands=lambda: is_candidate(membership.local(), membership.members()),
        clock=time.monotonic,
    )


def is_candidate(local: Member, members: Sequence[Member]) -> bool:
    """Return whether this node is among the first `CANDIDATES` mirrors by name. All nodes get the same candidates."""
    mirrors = [each.name for each in members if each.state.takes_part and registry_port(each) is not None]
    return sum(name < local.name for name in mirrors) < CANDIDATES
