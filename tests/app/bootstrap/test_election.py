"""The election of the node whose address is in the Lease. Each candidate has its own wrong clock."""

import random
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from app.bootstrap.election import ELECTION_INTERVAL_S, LEASE_DURATION_S, Election, ForeignLease, parse_identity
from app.net.address import Address
from lab.fakes.kubernetes import FakeKubernetes

_COLLECTION = "/leases"
_LEASE = f"{_COLLECTION}/rykte"
_EPOCH = datetime(2026, 1, 1, tzinfo=UTC)


def _read(
    election: Election, lease: dict[str, Any] | None, now: float, wall: datetime, *, is_candidate: bool = True
) -> dict[str, Any] | None:
    """Give the election a Lease that was read, and return the one that it wants to write."""
    election.record_lease(lease, now)
    return election.lease_to_write(lease, wall, is_candidate=is_candidate)


class _Contender:
    """A candidate. Its clock is `ahead_s` ahead, and runs `rate` times as fast as the real one."""

    def __init__(self, number: int, server: FakeKubernetes, *, ahead_s: float = 0.0, rate: float = 1.0) -> None:
        self.address: Address = (f"10.0.0.{number}", 7946)
        self.election = Election(f"n{number}", lambda: self.address)
        self.server = server
        self.alive = True
        self.reached = True
        self.due = 0.0
        self._ahead_s = ahead_s
        self._rate = rate
        self._wanted: dict[str, Any] | None = None

    def clock(self, now: float) -> float:
        return now * self._rate + self._ahead_s

    def read(self, now: float) -> None:
        """Read the Lease, which is the first half of a turn."""
        self._wanted = None
        if not self.reached:
            return
        status, lease = self.server.answer("GET", _LEASE)
        wall = _EPOCH + timedelta(seconds=self.clock(now))
        self._wanted = _read(self.election, lease if status == 200 else None, self.clock(now), wall)

    def write(self, now: float = 0.0) -> int:
        """Write the Lease if necessary. Return the status of the response, or 0 if there was nothing to write."""
        if self._wanted is None or not self.reached:
            return 0
        if "metadata" in self._wanted:
            status, lease = self.server.answer("PUT", _LEASE, self._wanted)
        else:
            status, lease = self.server.answer("POST", _COLLECTION, {**self._wanted, "metadata": {"name": "rykte"}})
        assert status in (200, 201, 409), lease
        if status != 409:
            self.election.record_lease(lease, self.clock(now))
        return status


class _World:
    """Runs the election. Each candidate writes the Lease up to a second after it has read it."""

    def __init__(self, contenders: list[_Contender], seed: int = 1) -> None:
        self.contenders = contenders
        self.now = 0.0
        self._rng = random.Random(seed)
        self._writes: list[tuple[float, _Contender]] = []

    def run(self, seconds: float) -> None:
        """Let time pass."""
        end = self.now + seconds
        while (event := min(self._events(), key=lambda each: each[0]))[0] < end:
            self.now, contender, writes = event
            if writes:
                self._writes.remove((self.now, contender))
                contender.write(self.now)
            else:
                contender.read(self.now)
                self._writes.append((self.now + self._rng.uniform(0.0, 1.0), contender))
                contender.due = self.now + ELECTION_INTERVAL_S * self._rng.uniform(0.8, 1.0) + 1.0
        self.now = end

    def leaders(self) -> list[_Contender]:
        """Return the running candidates that consider themselves the holder."""
        return [each for each in self.contenders if each.alive and each.election.is_holder]

    def _events(self) -> Iterator[tuple[float, _Contender, bool]]:
        yield from ((due, each, True) for due, each in self._writes if each.alive)
        yield from ((each.due, each, False) for each in self.contenders if each.alive)


@pytest.fixture
def server() -> FakeKubernetes:
    """An API server without a Lease."""
    return FakeKubernetes()


def _lease(holder: str = "n1@10.0.0.1:7946", version: str = "1", **spec: Any) -> dict[str, Any]:
    return {"metadata": {"resourceVersion": version}, "spec": {"holderIdentity": holder, **spec}}


def test_create_and_renew(server: FakeKubernetes) -> None:
    """The first candidate creates the Lease and renews it. Only the time of the renewal changes."""
    one = _Contender(1, server)
    one.read(0.0)
    assert one.write() == 201
    first = server.objects[_LEASE]["spec"]
    one.read(2.0)
    assert one.write() == 200
    assert first == {
        "holderIdentity": "n1@10.0.0.1:7946",
        "leaseDurationSeconds": 10,
        "acquireTime": "2026-01-01T00:00:00.000000Z",
        "renewTime": "2026-01-01T00:00:00.000000Z",
        "leaseTransitions": 0,
    }
    assert server.objects[_LEASE]["spec"] == {**first, "renewTime": "2026-01-01T00:00:02.000000Z"}
    assert one.election.holder_address() == ("10.0.0.1", 7946)


def test_two_writes_at_the_same_time(server: FakeKubernetes) -> None:
    """If two candidates write at the same time, one is refused. This applies to new and to expired Leases."""
    one, two, three = (_Contender(number, server) for number in (1, 2, 3))
    for each in (one, two):
        each.read(0.0)
    assert (one.write(), two.write()) == (201, 409)
    for now in range(1, LEASE_DURATION_S + 2, 2):
        for each in (two, three):
            each.read(float(now))
    assert (three.write(), two.write()) == (200, 409)
    assert three.election.is_holder
    assert not two.election.is_holder
    assert server.objects[_LEASE]["spec"]["leaseTransitions"] == 1


def test_when_a_lease_expires() -> None:
    """A Lease expires when its version has not changed for 10 s. The times in it are ignored."""
    election = Election("n2", lambda: ("10.0.0.2", 7946))
    ancient = {"renewTime": "1999-01-01T00:00:00.000000Z", "leaseDurationSeconds": 10}
    for version, now in (("1", 100.0), ("1", 104.0), ("1", 109.0), ("2", 110.0), ("2", 115.0), ("2", 119.9)):
        assert _read(election, _lease(version=version, **ancient), now, _EPOCH) is None
    wanted = _read(election, _lease(version="2", leaseTransitions=4, **ancient), 120.0, _EPOCH)
    assert wanted is not None
    assert wanted["metadata"] == {"resourceVersion": "2"}
    assert wanted["spec"]["leaseTransitions"] == 5


def test_a_node_that_is_no_candidate() -> None:
    """A node that does not stand for election takes no Lease, but renews one that it already holds."""
    election = Election("n2", lambda: ("10.0.0.2", 7946))
    for lease in (None, _lease(""), _lease()):
        for now in (0.0, 5.0, 10.0, 15.0):
            assert _read(election, lease, now, _EPOCH, is_candidate=False) is None
    assert election.holder_address() == ("10.0.0.1", 7946)
    assert _read(election, _lease("n2@10.0.0.2:7946", "7"), 60.0, _EPOCH, is_candidate=False) is not None


def test_lease_without_a_holder() -> None:
    """A Lease without a holder is taken at once."""
    assert _read(Election("n2", lambda: ("10.0.0.2", 7946)), _lease(""), 0.0, _EPOCH) is not None


@pytest.mark.parametrize(
    "holder", ["somebody", "a@b", "a@example.test:7946", "a@10.0.0.1", "a@10.0.0.1:0", "@", "10.0.0.1:7946"]
)
def test_lease_of_another_program(holder: str) -> None:
    """A Lease that another program holds is never taken, even after it has expired."""
    election = Election("n2", lambda: ("10.0.0.2", 7946))
    for now in (0.0, 100.0):
        with pytest.raises(ForeignLease, match="give all nodes another --bootstrap-lease-name"):
            _read(election, _lease(holder), now, _EPOCH)


def test_ipv4_and_ipv6_addresses() -> None:
    """IPv4 and IPv6 addresses can be read back from the Lease."""
    for address in (("10.0.0.1", 7946), ("fd00::1", 1)):
        identity = _read(Election("a_b.c-d", lambda at=address: at), None, 0.0, _EPOCH)
        assert identity is not None
        assert parse_identity(identity["spec"]["holderIdentity"]) == address


def test_a_lease_without_fields() -> None:
    """A Lease may lack any field."""
    election = Election("n2", lambda: ("10.0.0.2", 7946))
    for odd in ({}, {"spec": None}, {"spec": {"holderIdentity": None}}):
        assert _read(election, odd, 0.0, _EPOCH) is not None
    for now in (0.0, 5.0, 9.0):
        assert _read(election, _lease(leaseDurationSeconds="x"), now, _EPOCH) is None
    assert _read(election, _lease(leaseDurationSeconds="x"), 10.0, _EPOCH) is not None


@pytest.mark.parametrize("seed", range(8))
def test_one_leader_with_different_clocks(server: FakeKubernetes, seed: int) -> None:
    """Even with wrong clocks, only one node holds the Lease. After a crash, another node takes it within 15 s."""
    rng = random.Random(seed)
    contenders = [
        _Contender(number, server, ahead_s=rng.uniform(-9999, 9999), rate=rng.uniform(0.95, 1.05))
        for number in range(1, 6)
    ]
    world = _World(contenders, seed)
    world.run(10.0)
    for _ in range(4):
        (leader,) = world.leaders()
        leader.alive = False
        world.run(15.0)
        (follower,) = world.leaders()
        assert follower is not leader
        world.run(5.0)
        assert world.leaders() == [follower]


@pytest.mark.parametrize("away_s", [3.0, 8.0, 12.0, 300.0])
@pytest.mark.parametrize("seed", range(4))
def test_outage_of_the_api_server(server: FakeKubernetes, away_s: float, seed: int) -> None:
    """After an outage of the API server, the same node still holds the Lease."""
    world = _World([_Contender(number, server) for number in (1, 2, 3)], seed)
    world.run(10.0)
    before = world.leaders()
    for each in world.contenders:
        each.reached = False
    world.run(away_s)
    for each in world.contenders:
        each.reached = True
    world.run(4.0)
    assert world.leaders() == before
    assert server.objects[_LEASE]["spec"]["leaseTransitions"] == 0


def test_leader_without_connection(server: FakeKubernetes) -> None:
    """A leader that can't reach the API server loses the Lease to another node, and later accepts the new leader."""
    world = _World([_Contender(number, server) for number in (1, 2, 3)])
    world.run(10.0)
    (cut_off,) = world.leaders()
    cut_off.reached = False
    world.run(15.0)
    (follower,) = (each for each in world.leaders() if each is not cut_off)
    cut_off.reached = True
    world.run(20.0)
    assert world.leaders() == [follower]
    assert cut_off.election.holder_address() == follower.address
