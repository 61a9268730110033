"""While a peer is silent, `LivenessChecker` opens new connections to find out whether its machine is still there.

`tests/simulation/test_clouds.py` shows the effect on whole pulls.
"""

import gevent
import pytest

from app.peers.errors import NoConnection
from app.peers.liveness import CONNECT_INTERVAL_S, LivenessChecker
from gossip.membership import Member, MemberState
from lab.fakes.clock import FakeClock

_PEER = Member("n2", "10.0.0.2", 7946, MemberState.ALIVE, {})


@pytest.mark.parametrize(
    ("error", "counts_as_failure"),
    [
        pytest.param(None, False, id="accepted"),
        pytest.param(ConnectionRefusedError(), False, id="refused"),
        pytest.param(TimeoutError(), True, id="timeout"),
        pytest.param(OSError(), True, id="no route"),
    ],
)
def test_a_connection_that_is_accepted_or_refused_shows_that_the_machine_is_there(
    error: OSError | None, counts_as_failure: bool
) -> None:
    contacted = []

    def connect(member: Member, _timeout_s: float) -> None:
        contacted.append(member)
        if error is not None:
            raise NoConnection("refused", member.name, "no connection") from error

    liveness = LivenessChecker(connect, FakeClock())
    try:
        # Requests that ask at the same time share one connection.
        assert [liveness.poll_failed_connections(_PEER) for _ in range(3)] == [0, 0, 0]
        gevent.idle()
        assert contacted == [_PEER]

        gevent.sleep(CONNECT_INTERVAL_S)
        gevent.idle()
        assert bool(liveness.poll_failed_connections(_PEER)) == counts_as_failure
    finally:
        liveness.stop()
