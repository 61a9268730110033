"""The objects that all parts of one protocol node share."""

from random import Random
from typing import NamedTuple

from gossip.swim.effects import Outbox
from gossip.swim.members import MemberRecord, MemberTable
from gossip.swim.settings import Settings
from gossip.swim.timers import Timers
from gossip.wire.security import Security


class Context(NamedTuple):
    """`own` is the local node's record in `table`."""

    settings: Settings
    own: MemberRecord
    table: MemberTable
    timers: Timers
    outbox: Outbox
    rng: Random
    security: Security


class Component:
    """Base class for the parts of the protocol. Gives them the objects of the context."""

    def __init__(self, context: Context) -> None:
        self._settings, self._own, self._table, self._timers, self._outbox, self._rng, self._security = context
