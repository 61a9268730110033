"""Responds to Serf's queries: `serf query`, `serf reachability` and the vote on duplicate names.

Source: Serf `serf.go` (`handleQuery`), `query.go`, `internal_query.go`. Differences from a Serf agent:

* This node forwards queries with a tag filter, but never responds to them. The filter is a regular expression from
  another node, and could make Python's `re` hang.
* It responds to members only. A Serf agent responds to any address, so an attacker can make it send packets elsewhere.
* It sends each response once, directly. An agent can be told to send copies through other members.
* It drops the queries of `serf keys`. With them, a member that has only the old key could read the new one, or add its
  own. It does not forward them either: it would encrypt them with the new key, and so agents would accept them.
"""

from gossip.errors import WireError
from gossip.swim.context import Component, Context
from gossip.swim.dissemination import Dissemination
from gossip.swim.events import EventWindow
from gossip.wire import messages
from gossip.wire.messages import SerfQuery
from gossip.wire.serf import encode_serf, filter_names

#: Flags of a query: the sender wants an ack; the receivers must not forward the query.
QUERY_ACK = 1
QUERY_NO_BROADCAST = 2
#: Flag of a response: this is an ack.
RESPONSE_ACK = 1

_KEY_QUERIES = frozenset({"_serf_list-keys", "_serf_install-key", "_serf_use-key", "_serf_remove-key"})


class Queries(Component):
    """Forwards queries and responds to them. `clock` is Serf's Lamport clock for queries."""

    def __init__(self, context: Context, dissemination: Dissemination) -> None:
        super().__init__(context)
        self._dissemination = dissemination
        self._window = EventWindow(self._settings.event_window)
        self.clock = self._window.clock

    def receive(self, query: SerfQuery, encoded: bytes, now: float) -> None:
        """Forward a new query, and respond to it if its filters match this node."""
        if query.name in _KEY_QUERIES or not self._window.add(encoded, query.ltime):
            return
        if not query.flags & QUERY_NO_BROADCAST:
            self._dissemination.queue_intent(encoded, now)
        if not self._matches(query):
            return
        if query.flags & QUERY_ACK:
            self._respond(query, RESPONSE_ACK, b"")
        if query.name == "_serf_conflict" and query.timeout_ns:
            owner = self._owner_of(query.payload.decode("utf-8", "surrogateescape"))
            if owner is not None:
                self._respond(query, 0, encode_serf(owner))

    def _matches(self, query: SerfQuery) -> bool:
        """Return whether all filters of the query match this node. Tag filters and malformed filters never match."""
        try:
            return all(self._own.name in filter_names(condition) for condition in query.filters)
        except WireError:
            return False

    def _owner_of(self, name: str) -> messages.ConflictResponse | None:
        """Return the address that this node knows for a name. None means no response: no node votes on its own name.

        If two agents have the same name, both ask all members for its address. An agent stops unless most responses
        have its own address. So both would stop if nobody responded.
        """
        if name == self._own.name:
            return None
        known = self._table.get(name)
        return messages.ConflictResponse() if known is None else messages.ConflictResponse(known.addr, known.port)

    def _respond(self, query: SerfQuery, flags: int, payload: bytes) -> None:
        """Send a response to the member that sent the query."""
        response = encode_serf(messages.QueryResponse(query.ltime, query.id, self._own.name, flags, payload))
        for record in self._table:
            if (record.addr, record.port) == (query.addr, query.port):
                self._dissemination.send(record.address, messages.UserMessage(response))
                return
