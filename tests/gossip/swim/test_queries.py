"""Tests for how a node handles Serf's queries, which only stock Serf agents send.

A *query* spreads by gossip, and its *filters* say which nodes it is meant for. Such a node sends an ack if the query
asks for one. It also sends a response if it has an answer, which our nodes have only for `_serf_conflict`.
"""

from dataclasses import replace

import pytest

from gossip.swim.members import host_bytes
from gossip.swim.queries import QUERY_ACK, QUERY_NO_BROADCAST, RESPONSE_ACK
from gossip.wire.fields import pack
from gossip.wire.messages import ConflictResponse, QueryResponse, SerfQuery
from gossip.wire.serf import decode_serf
from tests.gossip.swim.cores import (
    ME,
    NO_PROBES,
    PORT,
    Core,
    address_of,
    addressed_messages_in,
    alive,
    gossip_in,
    messages_in,
)

#: A query of `m1` for all nodes, which asks for an ack.
QUERY = SerfQuery(
    ltime=5,
    id=77,
    addr=alive("m1").addr,
    port=PORT,
    source_node="m1",
    filters=(),
    flags=QUERY_ACK,
    timeout_ns=10**9,
    name="_serf_ping",
    payload=b"",
)
#: A node passes a query on within this time.
GOSSIP_S = 0.5
#: The first byte of a filter is its type.
NAME_FILTER = b"\x00"
TAG_FILTER = b"\x01"


def name_filter(*names: str) -> bytes:
    """Return a filter that only the nodes with these names match."""
    return NAME_FILTER + pack(list(names))


@pytest.fixture
def core() -> Core:
    """A node with two members that sends nothing by itself."""
    return Core(["m1", "m2"], NO_PROBES)


def test_the_flags_have_the_values_of_serf() -> None:
    assert QUERY_ACK == 1
    assert QUERY_NO_BROADCAST == 2
    assert RESPONSE_ACK == 1


@pytest.mark.parametrize("name", ["_serf_ping", "uptime"])
def test_a_query_is_passed_on_and_acked_only_the_first_time(core: Core, name: str) -> None:
    query = replace(QUERY, name=name)

    effects = core.receive(query)

    ack = QueryResponse(query.ltime, query.id, sender=ME, flags=RESPONSE_ACK)
    assert addressed_messages_in(effects, QueryResponse) == [(address_of("m1"), ack)]
    assert query in gossip_in(effects + core.advance(GOSSIP_S))
    assert messages_in(core.receive(query), QueryResponse) == []


@pytest.mark.parametrize(
    "query",
    [
        pytest.param(replace(QUERY, flags=0), id="wants no ack"),
        pytest.param(replace(QUERY, filters=(name_filter("m9"),)), id="for another node"),
        pytest.param(replace(QUERY, addr=host_bytes("192.0.2.1")), id="from the address of no member"),
    ],
)
def test_a_query_that_gets_no_ack_is_still_passed_on(core: Core, query: SerfQuery) -> None:
    effects = core.receive(query)

    assert messages_in(effects, QueryResponse) == []
    assert query in gossip_in(effects + core.advance(GOSSIP_S))


def test_a_query_that_forbids_broadcasts_is_acked_but_not_passed_on(core: Core) -> None:
    query = replace(QUERY, flags=QUERY_ACK | QUERY_NO_BROADCAST)

    effects = core.receive(query)

    assert len(messages_in(effects, QueryResponse)) == 1
    assert query not in gossip_in(effects + core.advance(GOSSIP_S))


def test_a_query_that_is_too_large_is_dropped(core: Core) -> None:
    effects = core.receive(replace(QUERY, name="q", payload=b"x" * 10_000))

    assert gossip_in(effects + core.advance(GOSSIP_S)) == []


@pytest.mark.parametrize(
    ("filters", "ack_count"),
    [
        pytest.param((name_filter("other", ME),), 1, id="our name among others"),
        pytest.param((name_filter("other"),), 0, id="another name"),
        pytest.param((name_filter(),), 0, id="no names"),
        pytest.param((name_filter(ME), name_filter("other")), 0, id="only one of two filters matches"),
        pytest.param((name_filter(ME), TAG_FILTER + pack({"Tag": "zone", "Expr": ""})), 0, id="tag filter"),
        pytest.param((b"nonsense",), 0, id="unknown type"),
        pytest.param((b"",), 0, id="empty filter"),
        pytest.param((NAME_FILTER + pack(5),), 0, id="a number instead of names"),
    ],
)
def test_a_query_is_acked_only_if_each_filter_names_this_node(
    core: Core, filters: tuple[bytes, ...], ack_count: int
) -> None:
    query = replace(QUERY, name="q", filters=filters)

    effects = core.receive(query)

    assert len(messages_in(effects, QueryResponse)) == ack_count
    assert query in gossip_in(effects + core.advance(GOSSIP_S))


@pytest.mark.parametrize(
    ("disputed_name", "answers"),
    [
        pytest.param("m7", [ConflictResponse(host_bytes("10.0.7.2"), PORT)], id="a member"),
        pytest.param("m8", [ConflictResponse()], id="an unknown name"),
        pytest.param(ME, [], id="no vote on the own name"),
    ],
)
def test_a_conflict_query_is_answered_with_the_known_address(
    core: Core, disputed_name: str, answers: list[ConflictResponse]
) -> None:
    """If two agents have the same name, they ask all members which address the name belongs to."""
    core.receive(alive("m7", tags={"zone": "a"}))

    effects = core.receive(replace(QUERY, name="_serf_conflict", payload=disputed_name.encode(), flags=0))

    assert [decode_serf(response.payload) for response in messages_in(effects, QueryResponse)] == answers


def test_queries_with_the_same_time_but_different_ids_are_no_duplicates(core: Core) -> None:
    for query_id in (1, 2):
        effects = core.receive(replace(QUERY, id=query_id, name="_serf_conflict", payload=b"m2", flags=0))

        assert [response.id for response in messages_in(effects, QueryResponse)] == [query_id]


def test_a_query_without_time_left_is_only_acked_as_by_serf_agents(core: Core) -> None:
    effects = core.receive(replace(QUERY, name="_serf_conflict", payload=b"m2", timeout_ns=0))

    (response,) = messages_in(effects, QueryResponse)
    assert response.flags == RESPONSE_ACK


@pytest.mark.parametrize("name", ["_serf_list-keys", "_serf_install-key", "_serf_use-key", "_serf_remove-key"])
def test_the_queries_of_serf_keys_are_neither_answered_nor_passed_on(core: Core, name: str) -> None:
    key_request = b"\x07" + pack({"Key": bytes(32)})

    effects = core.receive(replace(QUERY, name=name, payload=key_request))

    assert gossip_in(effects + core.advance(GOSSIP_S)) == []
