"""Tells a dead machine from a slow peer, when a body has stopped arriving.

A machine that vanishes, such as a spot node, closes no connections, so its body just stops. A slow peer looks the same,
and giving that one up would cost a download from the registry. The gossip does not help: it needs about 6 s for its
verdict, and can't tell a frozen mirror from a dead machine.

But a living machine's kernel answers new connections, even if its mirror is frozen or short of CPU. So while a body is
silent, we try a new connection every `CONNECT_INTERVAL_S`. Each interval that passes without any answer is a *miss*.
For example, we connect after 0, 0.5 and 1 s. If none of the three has an answer after 1.5 s, the machine is dead.
"""

from collections.abc import Callable
from dataclasses import dataclass

import gevent
from gevent.pool import Group

from app.peers.errors import NoConnection, PeerError
from gossip.membership import Member

#: We make several attempts at this interval, so that a lost packet costs only one of them.
CONNECT_INTERVAL_S = 0.5
#: After this many misses, the caller may regard the machine as dead.
MAX_MISSES = 3
#: The first attempt stays open until that verdict. So a link whose queue delays each packet by a second does not look
#: dead. Case: `test_a_holder_behind_a_long_queue_is_not_given_up`.
_CONNECT_TIMEOUT_S = MAX_MISSES * CONNECT_INTERVAL_S
#: A check ends if no caller has asked for its result for this long.
_UNUSED_CHECK_TTL_S = _CONNECT_TIMEOUT_S


@dataclass(slots=True)
class _MachineCheck:
    last_polled_at: float
    misses: int = 0
    has_answered: bool = False


class LivenessChecker:
    """Checks the machines of silent peers. All bodies from one peer share a check. Use it from one hub only.

    `connect` gets a member and a timeout. It opens a connection and closes it again, or raises `PeerError`.
    """

    def __init__(self, connect: Callable[[Member, float], None], clock: Callable[[], float]) -> None:
        self._connect = connect
        self._clock = clock
        #: By the member's name. Only silent bodies start a check, so their number limits the size.
        self._checks: dict[str, _MachineCheck] = {}
        self._greenlets = Group()

    def poll_failed_connections(self, member: Member) -> int:
        """Start a check of the member's machine unless one is running, and return its misses so far.

        Call this again and again while a body is silent; it does not block. The result is 0 once the machine answers.
        """
        check = self._checks.get(member.name)
        if check is None:
            check = self._checks[member.name] = _MachineCheck(last_polled_at=self._clock())
            self._greenlets.spawn(self._run_check, member, check)

        check.last_polled_at = self._clock()
        return 0 if check.has_answered else check.misses

    def stop(self) -> None:
        """End all checks. Idempotent."""
        self._greenlets.kill()

    def _run_check(self, member: Member, check: _MachineCheck) -> None:
        # We count intervals, and not seconds. If this process is paused for a while, the peer then gets only one miss.
        try:
            while not check.has_answered and self._clock() - check.last_polled_at <= _UNUSED_CHECK_TTL_S:
                self._greenlets.spawn(self._try_to_connect, member, check)
                gevent.sleep(CONNECT_INTERVAL_S)
                check.misses += 1
        finally:
            del self._checks[member.name]

    def _try_to_connect(self, member: Member, check: _MachineCheck) -> None:
        if self._does_machine_answer(member):
            check.has_answered = True

    def _does_machine_answer(self, member: Member) -> bool:
        try:
            self._connect(member, _CONNECT_TIMEOUT_S)
        except NoConnection as error:
            # A refusal is an answer too, since it comes from the machine. A mirror that is shutting down has closed its
            # port, but still finishes its bodies.
            return isinstance(error.__cause__, ConnectionRefusedError)
        except PeerError:
            return True  # we could not even try, because the member has no valid port, so we don't declare it dead
        return True
