"""`Election`, which decides whose address is in the Kubernetes Lease where new nodes look for their cluster.

One node, the *holder*, writes "n1@10.0.0.1:7946" into the Lease and renews it every 2 s. A few other nodes, the
*candidates*, read it just as often, and one of them takes over if the holder has crashed.

The nodes' clocks may disagree, so a candidate ignores the times in the Lease. It watches the `resourceVersion`, and
takes the Lease when that has not changed for 10 s by its own clock. After a gap of more than 5 s between two reads it
starts counting afresh, since the API server may have been down for the holder too. That is why the tests read in steps.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from typing import Any

import pytest

from app.bootstrap.election import ELECTION_INTERVAL_S, LEASE_DURATION_S, Election, ForeignLease, parse_identity
from app.net.address import Address
from lab.fakes.kubernetes import FakeKubernetes

Lease = dict[str, Any]

#: The date at second 0.
START_DATE = datetime(2026, 1, 1, tzinfo=UTC)


def _lease(*, holder: str = "n1@10.0.0.1:7946", version: str = "1", **spec: Any) -> Lease:
    return {"metadata": {"resourceVersion": version}, "spec": {"holderIdentity": holder, **spec}}


def _lease_to_write(
    election: Election,
    *,
    after_reading: Lease | None,
    now: float,
    date: datetime = START_DATE,
    is_candidate: bool = True,
) -> Lease | None:
    """Show the election the current Lease at second `now`. Return what it wants to write, or None to leave it alone.

    The date stands still by default, because only the monotonic clock may make a Lease expire.
    """
    election.record_lease(after_reading, now)
    return election.lease_to_write(after_reading, date, is_candidate=is_candidate)


# -- the decisions of one node --
# The node is n2, and n1 holds the Lease unless a test says otherwise.


@pytest.fixture
def election() -> Election:
    """The election as n2 sees it."""
    return Election("n2", get_address=lambda: ("10.0.0.2", 7946))


def test_a_lease_without_a_holder_is_taken_at_once(election: Election) -> None:
    assert _lease_to_write(election, after_reading=_lease(holder=""), now=0.0) is not None


def test_a_lease_expires_ten_seconds_after_its_version_was_first_seen(election: Election) -> None:
    spec = {"renewTime": "1999-01-01T00:00:00.000000Z", "leaseDurationSeconds": 10, "leaseTransitions": 4}
    # The renew time is long past, but does not count. A renewal at second 110 restarts the ten seconds.
    for now in (100.0, 104.0, 109.0):
        assert _lease_to_write(election, after_reading=_lease(version="1", **spec), now=now) is None
    for now in (110.0, 115.0, 119.9):
        assert _lease_to_write(election, after_reading=_lease(version="2", **spec), now=now) is None

    taken = _lease_to_write(election, after_reading=_lease(version="2", **spec), now=120.0)

    assert taken is not None
    assert taken["metadata"] == {"resourceVersion": "2"}  # so the write fails if another node was faster
    assert taken["spec"]["leaseTransitions"] == 5


def test_an_invalid_duration_in_the_lease_is_ignored(election: Election) -> None:
    lease = _lease(leaseDurationSeconds="x")

    for now in (0.0, 5.0, 9.0):
        assert _lease_to_write(election, after_reading=lease, now=now) is None
    assert _lease_to_write(election, after_reading=lease, now=10.0) is not None


@pytest.mark.parametrize("lease", [{}, {"spec": None}, {"spec": {"holderIdentity": None}}], ids=str)
def test_a_lease_with_missing_fields_has_no_holder(election: Election, lease: Lease) -> None:
    assert _lease_to_write(election, after_reading=lease, now=0.0) is not None


@pytest.mark.parametrize(
    ("lease", "holder_address"),
    [
        pytest.param(None, None, id="missing"),
        pytest.param(_lease(holder=""), None, id="free"),
        pytest.param(_lease(), ("10.0.0.1", 7946), id="expired"),
    ],
)
def test_a_node_that_is_no_candidate_never_takes_the_lease(
    election: Election, lease: Lease | None, holder_address: Address | None
) -> None:
    for now in (0.0, 5.0, 10.0, 15.0):
        assert _lease_to_write(election, after_reading=lease, now=now, is_candidate=False) is None

    assert election.holder_address() == holder_address


def test_a_holder_that_is_no_longer_a_candidate_still_renews_the_lease(election: Election) -> None:
    _lease_to_write(election, after_reading=_lease(), now=15.0, is_candidate=False)  # another node held it before
    own_lease = _lease(holder="n2@10.0.0.2:7946", version="7")

    assert _lease_to_write(election, after_reading=own_lease, now=60.0, is_candidate=False) is not None


@pytest.mark.parametrize(
    "holder", ["somebody", "a@b", "a@example.test:7946", "a@10.0.0.1", "a@10.0.0.1:0", "@", "10.0.0.1:7946"]
)
def test_the_lease_of_another_program_is_never_taken(election: Election, holder: str) -> None:
    """The identity of our own holders has the form NAME@IP:PORT."""
    for now in (0.0, 100.0):
        with pytest.raises(ForeignLease, match="give all nodes another --bootstrap-lease-name"):
            _lease_to_write(election, after_reading=_lease(holder=holder), now=now)


@pytest.mark.parametrize(
    "address", [pytest.param(("10.0.0.1", 7946), id="IPv4"), pytest.param(("fd00::1", 1), id="IPv6")]
)
def test_the_address_can_be_read_back_from_the_lease(address: Address) -> None:
    election = Election("a_b.c-d", get_address=lambda: address)

    lease = _lease_to_write(election, after_reading=None, now=0.0)

    assert lease is not None
    assert parse_identity(lease["spec"]["holderIdentity"]) == address


# -- several candidates --
# The API server refuses a write with 409 Conflict if the Lease has changed since the writer read it.

LEASES_PATH = "/leases"
LEASE_PATH = f"{LEASES_PATH}/rykte"


class Candidate:
    """A node that reads the Lease and then writes it in a separate step, so that others can come in between."""

    def __init__(
        self, number: int, server: FakeKubernetes, *, clock_ahead_s: float = 0.0, clock_rate: float = 1.0
    ) -> None:
        self.address: Address = (f"10.0.0.{number}", 7946)
        self.election = Election(f"n{number}", get_address=lambda: self.address)
        self.is_running = True
        self.can_reach_server = True
        self._server = server
        self._clock_ahead_s = clock_ahead_s
        self._clock_rate = clock_rate
        self._pending_write: Lease | None = None

    def read_lease(self, now: float) -> None:
        self._pending_write = None
        if not self.can_reach_server:
            return

        status, body = self._server.answer("GET", LEASE_PATH)
        lease = body if status == HTTPStatus.OK else None
        own_time = self._own_time(now)
        own_date = START_DATE + timedelta(seconds=own_time)
        self._pending_write = _lease_to_write(self.election, after_reading=lease, now=own_time, date=own_date)

    def write_lease(self, now: float = 0.0) -> int | None:
        """Write what the last read has called for. Return the HTTP status, or None if no request was sent."""
        if self._pending_write is None or not self.can_reach_server:
            return None

        lease_exists = "metadata" in self._pending_write
        if lease_exists:
            status, body = self._server.answer("PUT", LEASE_PATH, self._pending_write)
        else:
            status, body = self._server.answer(
                "POST", LEASES_PATH, self._pending_write | {"metadata": {"name": "rykte"}}
            )

        assert status in (HTTPStatus.OK, HTTPStatus.CREATED, HTTPStatus.CONFLICT), body
        if status != HTTPStatus.CONFLICT:
            self.election.record_lease(body, self._own_time(now))
        return status

    def _own_time(self, now: float) -> float:
        return now * self._clock_rate + self._clock_ahead_s


@pytest.fixture
def server() -> FakeKubernetes:
    """An API server without a Lease."""
    return FakeKubernetes()


def test_a_renewal_changes_only_the_renew_time_of_a_new_lease(
    server: FakeKubernetes,
) -> None:
    candidate = Candidate(1, server)

    candidate.read_lease(now=0.0)
    assert candidate.write_lease() == HTTPStatus.CREATED
    first_spec = server.objects[LEASE_PATH]["spec"]
    assert first_spec == {
        "holderIdentity": "n1@10.0.0.1:7946",
        "leaseDurationSeconds": 10,
        "acquireTime": "2026-01-01T00:00:00.000000Z",
        "renewTime": "2026-01-01T00:00:00.000000Z",
        "leaseTransitions": 0,
    }

    candidate.read_lease(now=2.0)
    assert candidate.write_lease() == HTTPStatus.OK
    assert server.objects[LEASE_PATH]["spec"] == first_spec | {"renewTime": "2026-01-01T00:00:02.000000Z"}
    assert candidate.election.holder_address() == ("10.0.0.1", 7946)


def test_only_the_faster_of_two_candidates_gets_the_lease(server: FakeKubernetes) -> None:
    first_holder = Candidate(1, server)
    loser = Candidate(2, server)
    successor = Candidate(3, server)

    # The first race is for a Lease that does not exist yet.
    first_holder.read_lease(now=0.0)
    loser.read_lease(now=0.0)
    assert first_holder.write_lease() == HTTPStatus.CREATED
    assert loser.write_lease() == HTTPStatus.CONFLICT

    # The second race is for an expired Lease: the holder never renews, and the others read at seconds 1, 3, … 11.
    for now in range(1, LEASE_DURATION_S + 2, 2):
        loser.read_lease(now)
        successor.read_lease(now)
    assert successor.write_lease() == HTTPStatus.OK
    assert loser.write_lease() == HTTPStatus.CONFLICT

    assert successor.election.is_holder
    assert not loser.election.is_holder
    assert server.objects[LEASE_PATH]["spec"]["leaseTransitions"] == 1


# -- candidates that poll at random times --
# A candidate polls at least every 3 s here, and writes within 1 s. A takeover consists of one poll to see the last
# renewal, 10 s for the expiry, and the next poll with its write. The first 10 s of each test elect a holder.


@dataclass
class Step:
    due_at: float
    candidate: Candidate
    action: Callable[[Candidate, float], object]


class Simulation:
    """Lets the candidates poll the Lease in virtual time. Each write follows its read within a second."""

    def __init__(self, candidates: list[Candidate], seed: int = 1) -> None:
        self.candidates = candidates
        self._now = 0.0
        self._rng = random.Random(seed)
        self._steps = [Step(0.0, candidate, self._poll) for candidate in candidates]

    def run(self, *, seconds: float) -> None:
        self._now += seconds
        while True:
            step = min(self._steps, key=lambda step: step.due_at)
            if step.due_at >= self._now:
                return

            self._steps.remove(step)
            if step.candidate.is_running:
                step.action(step.candidate, step.due_at)

    def holders(self) -> list[Candidate]:
        """Return the running candidates that consider themselves the holder."""
        return [candidate for candidate in self.candidates if candidate.is_running and candidate.election.is_holder]

    def _poll(self, candidate: Candidate, now: float) -> None:
        candidate.read_lease(now)

        max_write_delay_s = 1.0
        write_at = now + self._rng.uniform(0.0, max_write_delay_s)
        # The pause varies a little, so that the candidates change their order.
        next_poll_at = now + ELECTION_INTERVAL_S * self._rng.uniform(0.8, 1.0) + max_write_delay_s
        self._steps.append(Step(write_at, candidate, Candidate.write_lease))
        self._steps.append(Step(next_poll_at, candidate, self._poll))


@pytest.mark.parametrize("seed", range(8))
def test_a_crashed_holder_has_one_successor_within_15_s_despite_wrong_clocks(server: FakeKubernetes, seed: int) -> None:
    rng = random.Random(seed)
    candidates = [
        Candidate(number, server, clock_ahead_s=rng.uniform(-9999, 9999), clock_rate=rng.uniform(0.95, 1.05))
        for number in range(1, 6)
    ]
    simulation = Simulation(candidates, seed)
    simulation.run(seconds=10.0)

    # One holder after the other crashes, until a single candidate is left.
    for _ in range(len(candidates) - 1):
        (holder,) = simulation.holders()
        holder.is_running = False

        simulation.run(seconds=15.0)
        (successor,) = simulation.holders()
        assert successor is not holder

        simulation.run(seconds=5.0)
        assert simulation.holders() == [successor]


@pytest.mark.parametrize("outage_s", [3.0, 8.0, 12.0, 300.0])
@pytest.mark.parametrize("seed", range(4))
def test_the_holder_keeps_the_lease_through_an_outage_of_the_api_server(
    server: FakeKubernetes, outage_s: float, seed: int
) -> None:
    simulation = Simulation([Candidate(number, server) for number in (1, 2, 3)], seed)
    simulation.run(seconds=10.0)
    holders_before = simulation.holders()

    for candidate in simulation.candidates:
        candidate.can_reach_server = False
    simulation.run(seconds=outage_s)
    for candidate in simulation.candidates:
        candidate.can_reach_server = True
    simulation.run(seconds=4.0)  # long enough for each candidate to poll, and for the holder to renew

    assert simulation.holders() == holders_before
    assert server.objects[LEASE_PATH]["spec"]["leaseTransitions"] == 0


def test_a_holder_that_was_cut_off_accepts_its_successor(server: FakeKubernetes) -> None:
    simulation = Simulation([Candidate(number, server) for number in (1, 2, 3)])
    simulation.run(seconds=10.0)
    (old_holder,) = simulation.holders()

    old_holder.can_reach_server = False
    simulation.run(seconds=15.0)
    (successor,) = [holder for holder in simulation.holders() if holder is not old_holder]

    old_holder.can_reach_server = True
    simulation.run(seconds=20.0)
    assert simulation.holders() == [successor]
    assert old_holder.election.holder_address() == successor.address
