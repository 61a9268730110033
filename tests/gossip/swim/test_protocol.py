"""Tests for `Swim`, the protocol core as a whole: its start, invalid input, encryption, and repeatable runs."""

from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import UsageError
from gossip.membership import MemberState
from gossip.swim.effects import Address, Effect, Notice, SendDatagram
from gossip.swim.protocol import LocalNode, Swim
from gossip.swim.settings import LAN
from gossip.wire import codec
from gossip.wire.keyring import Keyring
from gossip.wire.messages import Ack, ErrorReply, Message, Ping, PushPull, UserMessage
from gossip.wire.security import PLAIN, Security
from lab.fakes.streams import encode_stream
from tests.gossip.swim.cores import (
    ME,
    MY_ADDRESS,
    MY_HOST,
    PORT,
    QUIET,
    STRANGER,
    Core,
    address_of,
    addressed_messages_in,
    alive,
    datagrams_in,
    log_lines_in,
    member_names,
    messages_in,
    table_row,
)
from tests.gossip.wire.compression import compressed
from tests.gossip.wire.encryption import KEYS, encryption
from tests.gossip.wire.samples import DATAGRAMS

#: The first byte of a message is its type. Neither memberlist nor Serf has this type.
UNKNOWN_TYPE = b"\x63"
PING = Ping(seq_no=7, node=ME)
ACK = Ack(seq_no=7)


def receive_bytes(core: Core, datagram: bytes) -> list[Effect]:
    core.swim.receive_datagram(datagram, STRANGER, core.now)
    return core.swim.take_effects()


# -- the local node and its list of members --


@pytest.mark.parametrize(
    ("local", "error"),
    [
        pytest.param(LocalNode("", MY_HOST, PORT), "name is empty", id="no name"),
        pytest.param(LocalNode(ME, "example.org", PORT), "'example.org' is not an IPv4 or IPv6 address", id="DNS name"),
        pytest.param(LocalNode(ME, MY_HOST, PORT, {"tag": "x" * 600}), "512", id="tags too large"),
    ],
)
def test_an_invalid_local_node_is_refused_with_the_reason(local: LocalNode, error: str) -> None:
    with pytest.raises(UsageError, match=error):
        Swim(LAN, local, Random(1), security=PLAIN)


def test_there_is_no_local_member_before_the_start() -> None:
    swim = Swim(LAN, LocalNode(ME, MY_HOST, PORT), Random(1), security=PLAIN)

    with pytest.raises(UsageError, match="not been started"):
        swim.local()


def test_a_node_may_have_an_ipv6_address() -> None:
    swim = Swim(LAN, LocalNode(ME, "fd00::1", PORT), Random(1), security=PLAIN)

    swim.start(now=0.0)

    assert swim.local().host == "fd00::1"


def test_the_list_of_members_is_built_again_only_after_a_change() -> None:
    """Callers ask for the list all the time, and it can have thousands of members."""
    core = Core(["m1"])
    first_list = core.swim.members()

    core.swim.tick(core.now)
    assert core.swim.members() is first_list

    core.swim.receive_datagram(codec.encode(alive("m2")), STRANGER, core.now)  # nobody takes the effects
    assert [member.name for member in core.swim.members()] == [ME, "m1", "m2"]

    core.swim.set_tags({"a": "b"}, core.now)
    assert core.swim.members()[0].tags == {"a": "b"}


def test_the_effects_depend_only_on_the_input_and_the_seed() -> None:
    def effects_of_a_run(seed: int) -> str:
        core = Core(member_names(19), seed=seed)
        core.silent_members.append("m3")
        core.swim.broadcast("topic", b"payload", core.now)
        core.advance(30)
        return repr(core.all_effects)

    assert effects_of_a_run(seed=1) == effects_of_a_run(seed=1)
    assert effects_of_a_run(seed=1) != effects_of_a_run(seed=2)


# -- invalid input --


def test_invalid_messages_in_a_datagram_are_logged_and_the_others_are_handled() -> None:
    core = Core(["m1"])
    invalid_for_memberlist = UNKNOWN_TYPE + b"junk"
    invalid_for_serf = codec.encode(UserMessage(UNKNOWN_TYPE))
    datagram = codec.pack([codec.encode(alive("m2")), invalid_for_memberlist, invalid_for_serf, codec.encode(PING)])

    effects = receive_bytes(core, datagram)

    assert core.state_of("m2") is MemberState.ALIVE
    assert ACK in messages_in(effects)
    assert log_lines_in(effects) == ["invalid message"]  # the second warning within a second is suppressed


def test_only_the_first_ping_in_a_datagram_is_acked() -> None:
    core = Core(["m1"])
    pings = [Ping(seq_no, node="") for seq_no in range(1, 200)]

    effects = core.receive(*pings)

    assert addressed_messages_in(effects, Ack) == [(STRANGER, Ack(seq_no=1))]
    assert core.swim.refused["malformed"] == len(pings) - 1


def test_a_message_that_belongs_on_a_stream_is_only_logged() -> None:
    (effect,) = Core().receive(ErrorReply("no"))

    assert isinstance(effect, Notice)


def test_compressed_datagrams_above_a_rate_are_refused() -> None:
    compressed_ping = compressed(codec.encode(PING))
    core = Core([], replace(QUIET, decompress_bytes_per_s=2 * len(compressed_ping)))

    def count_replies(datagram: bytes) -> int:
        return len(datagrams_in(receive_bytes(core, datagram)))

    assert count_replies(compressed_ping) == 1
    assert count_replies(compressed_ping) == 1
    assert count_replies(compressed_ping) == 0
    assert core.swim.refused["malformed"] == 1

    core.now += 0.5  # enough time for one more
    assert count_replies(compressed_ping) == 1
    hidden_in_a_compound = codec.pack([b"", compressed_ping])
    assert count_replies(hidden_in_a_compound) == 0

    effects_of_a_plain_ping = core.receive(Ping(seq_no=8, node=ME))
    assert len(effects_of_a_plain_ping) == 1


def damaged(data: bytes) -> st.SearchStrategy[bytes]:
    """Generate copies of `data` that have a changed byte, are cut short, or have additional bytes."""
    position = st.integers(0, len(data) - 1)
    return st.one_of(
        st.builds(lambda at, byte: data[:at] + bytes((byte,)) + data[at + 1 :], position, st.integers(0, 255)),
        st.builds(lambda at: data[:at], position),
        st.builds(lambda junk: data + junk, st.binary(max_size=20)),
    )


JUNK = st.binary(max_size=200)
VALID_DATAGRAMS = [codec.encode(message) for message in DATAGRAMS]
VALID_STREAMS = [
    encode_stream(PushPull(join=True, nodes=(table_row("m1"), table_row("m2")), user_state=b"\x02\x80")),
    encode_stream(Ping(seq_no=1, node=ME)),
]
BAD_DATAGRAM = st.tuples(st.just("datagram"), JUNK | st.sampled_from(VALID_DATAGRAMS).flatmap(damaged))
BAD_STREAM = st.tuples(st.just("stream"), JUNK | st.sampled_from(VALID_STREAMS).flatmap(damaged))


@given(st.lists(BAD_DATAGRAM | BAD_STREAM, max_size=20))
def test_the_node_stays_alive_and_acks_pings_whatever_bytes_arrive(inputs: list[tuple[str, bytes]]) -> None:
    core = Core(["m1"])

    for number, (transport, data) in enumerate(inputs, start=2):
        if transport == "datagram":
            core.swim.receive_datagram(data, STRANGER, core.now)
        else:
            stream = -number
            core.swim.streams.accepted(stream, STRANGER, core.now)
            core.swim.streams.received(stream, data, core.now)
            core.swim.streams.closed(stream, reason="", now=core.now)
        core.advance(0.1)

    assert core.state_of(ME) is MemberState.ALIVE
    assert (STRANGER, Ack(seq_no=77)) in addressed_messages_in(core.receive(Ping(seq_no=77, node=ME)))


@given(JUNK)
def test_a_message_of_an_unknown_type_does_not_change_the_member_table(junk: bytes) -> None:
    core = Core(["m1", "m2"])
    table_before = core.member_table()
    stream = -7

    core.swim.receive_datagram(UNKNOWN_TYPE + junk, STRANGER, core.now)
    core.swim.streams.accepted(stream, STRANGER, core.now)
    core.swim.streams.received(stream, UNKNOWN_TYPE + junk, core.now)
    core.swim.take_effects()

    assert core.member_table() == table_before


# -- encryption --


def start_encrypted_node(keyring: Keyring) -> Swim:
    swim = Swim(QUIET, LocalNode(ME, *MY_ADDRESS), Random(1), Security(keyring))
    swim.start(now=0.0)
    swim.take_effects()
    return swim


def send_encrypted_ping(swim: Swim, senders_keyring: Keyring) -> list[tuple[Address, Message]]:
    """Ping the node from `m1`. Return (receiver, message) for its replies, which `m1` must be able to decrypt."""
    swim.receive_datagram(senders_keyring.encrypt(codec.encode(PING)), address_of("m1"), now=0.0)

    replies = []
    for effect in swim.take_effects():
        if isinstance(effect, SendDatagram):
            parts = codec.unpack(senders_keyring.decrypt(effect.data))
            replies += [(effect.to, codec.decode(part)) for part in parts]
    return replies


def test_a_node_decrypts_with_all_its_keys_and_encrypts_with_the_first() -> None:
    old_key, new_key = KEYS[:2]
    keyring = Keyring([old_key, new_key], Random(2).randbytes)
    swim = start_encrypted_node(keyring)

    assert send_encrypted_ping(swim, encryption(new_key, old_key)) == [(address_of("m1"), ACK)]

    keyring.use([new_key, old_key])
    assert send_encrypted_ping(swim, encryption(new_key)) == [(address_of("m1"), ACK)]


@pytest.mark.parametrize(
    "datagram",
    [
        pytest.param(codec.encode(PING), id="plain ping"),
        pytest.param(codec.encode(alive("m1")), id="plain news"),
        pytest.param(codec.pack([codec.encode(alive("m1"))] * 2), id="plain compound"),
        pytest.param(encryption(KEYS[3]).encrypt(codec.encode(PING)), id="another key"),
        pytest.param(b"", id="empty"),
    ],
)
def test_a_datagram_without_one_of_the_nodes_keys_is_only_logged(datagram: bytes) -> None:
    swim = start_encrypted_node(encryption(*KEYS[:2]))

    swim.receive_datagram(datagram, address_of("m1"), now=0.0)

    (effect,) = swim.take_effects()
    assert isinstance(effect, Notice)
    assert effect.event == "gossip of another cluster refused"
    assert [member.name for member in swim.members()] == [ME]


def test_a_node_without_keys_only_logs_an_encrypted_datagram() -> None:
    (effect,) = receive_bytes(Core(), encryption().encrypt(codec.encode(PING)))

    assert isinstance(effect, Notice)
