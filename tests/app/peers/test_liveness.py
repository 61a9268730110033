"""Which results of a new connection show that a machine is there. `tests/simulation/test_clouds.py` has whole pulls."""

import gevent
import pytest

from app.peers.errors import NoConnection
from app.peers.liveness import CONNECT_INTERVAL_S, LivenessChecker
from gossip.membership import Member, MemberState
from lab.fakes.clock import FakeClock

_PEER = Member("n2", "10.0.0.2", 7946, {}, MemberState.ALIVE)


@pytest.mark.parametrize(
    ("error", "is_missed"),
    [(None, False), (ConnectionRefusedError(), False), (TimeoutError(), True), (OSError(), True)],
)
def test_only_a_machine_can_accept_or_refuse(error: OSError | None, is_missed: bool) -> None:
    """A timeout or a missing route is a miss. Requests that ask at the same time share one connection."""
    tried = []

    def connect(member: Member, _timeout_s: float) -> None:
        tried.append(member)
        if error is not None:
            raise NoConnection("refused", member.name, "no connection") from error

    liveness = LivenessChecker(connect, FakeClock())
    try:
        assert [liveness.poll_failed_connections(_PEER) for _ in range(3)] == [0, 0, 0]
        gevent.idle()
        assert tried == [_PEER]
        gevent.sleep(CONNECT_INTERVAL_S)
        gevent.idle()
        assert bool(liveness.poll_failed_connections(_PEER)) == is_missed
    finally:
        liveness.stop()
