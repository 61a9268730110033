"""The core as a whole: invalid settings, invalid input, encryption, and repeatable runs."""

from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import UsageError
from gossip.membership import MemberState
from gossip.swim.effects import Notice, SendDatagram
from gossip.swim.protocol import LocalNode, Swim
from gossip.swim.settings import LAN
from gossip.wire import codec
from gossip.wire.messages import Ack, ErrorReply, Ping, PushPull, UserMessage
from gossip.wire.security import PLAIN
from lab.fakes.streams import encode_stream
from tests.gossip.swim.cores import ME, QUIET, Core, EncryptedNode, address_of, alive, entry, sent
from tests.gossip.wire.compression import compressed
from tests.gossip.wire.encryption import KEYS, encryption
from tests.gossip.wire.samples import DATAGRAMS

SOMEBODY = ("10.0.99.9", 7946)


@pytest.mark.parametrize(
    ("local", "problem"),
    [
        (LocalNode("", "10.0.0.1", 7946), "name is empty"),
        (LocalNode("me", "example.org", 7946), "'example.org' is not an IPv4 or IPv6 address"),
        (LocalNode("me", "10.0.0.1", 7946, {"tag": "x" * 600}), "512"),
    ],
)
def test_impossible_node(local: LocalNode, problem: str) -> None:
    """An invalid node is refused, and the error names the value."""
    with pytest.raises(UsageError, match=problem):
        Swim(LAN, local, Random(1), security=PLAIN)


def test_local_before_start() -> None:
    """Before the start there is no local member."""
    with pytest.raises(UsageError, match="not been started"):
        Swim(LAN, LocalNode("me", "10.0.0.1", 7946), Random(1), security=PLAIN).local()


def test_members_are_listed_anew_after_a_change() -> None:
    """The list of members is made again only if a member has changed, since users ask for it all the time."""
    core = Core(QUIET, "m1")
    before = core.swim.members()
    core.swim.tick(core.now)
    assert core.swim.members() is before
    core.swim.receive_datagram(codec.encode(alive("m2")), SOMEBODY, core.now)
    assert [member.name for member in core.swim.members()] == [ME, "m1", "m2"]
    core.swim.set_tags({"a": "b"}, core.now)
    assert core.swim.members()[0].tags == {"a": "b"}


def test_ipv6_member() -> None:
    """A node may live at an IPv6 address."""
    swim = Swim(LAN, LocalNode("me", "fd00::1", 7946), Random(1), security=PLAIN)
    swim.start(0.0)
    assert swim.local().host == "fd00::1"


def test_invalid_message_in_a_datagram() -> None:
    """An invalid message in a datagram is logged and ignored. The other messages are handled."""
    core = Core(QUIET, "m1")
    parts = [codec.encode(alive("m2")), b"\x63junk", codec.encode(UserMessage(b"\x63")), codec.encode(Ping(7, ME))]
    packet = bytes((7, len(parts))) + b"".join(len(part).to_bytes(2, "big") for part in parts) + b"".join(parts)
    core.swim.receive_datagram(packet, SOMEBODY, core.now)
    effects = core.swim.take_effects()
    assert core.state("m2") is MemberState.ALIVE
    assert Ack(7) in [message for _, message in sent(effects)]
    notices = [effect.event for effect in effects if isinstance(effect, Notice)]
    assert notices == ["invalid message"]


def test_many_pings_in_one_datagram() -> None:
    """Only the first of many pings in one datagram is answered."""
    core = Core(QUIET, "m1")
    assert sent(core.hear(*[Ping(number, "") for number in range(1, 200)]), Ack) == [(SOMEBODY, Ack(1))]
    assert core.swim.refused["malformed"] == 198


def test_unexpected_message_in_a_datagram() -> None:
    """A message that belongs on a stream is logged and ignored."""
    core = Core(QUIET)
    assert [type(effect) for effect in core.hear(ErrorReply("no"))] == [Notice]


def mutilated(data: bytes) -> st.SearchStrategy[bytes]:
    """Generate a message with a changed byte, cut short, or with additional bytes."""
    position = st.integers(0, len(data) - 1)
    return st.one_of(
        st.builds(lambda at, byte: data[:at] + bytes((byte,)) + data[at + 1 :], position, st.integers(0, 255)),
        st.builds(lambda at: data[:at], position),
        st.builds(lambda junk: data + junk, st.binary(max_size=20)),
    )


DATAGRAM = st.one_of(
    st.binary(max_size=200), st.sampled_from([codec.encode(message) for message in DATAGRAMS]).flatmap(mutilated)
)
STREAM = st.one_of(
    st.binary(max_size=200),
    st.sampled_from(
        [encode_stream(PushPull(True, (entry("m1"), entry("m2")), b"\x02\x80")), encode_stream(Ping(1, ME))]
    ).flatmap(mutilated),
)


@given(st.lists(st.one_of(st.tuples(st.just("datagram"), DATAGRAM), st.tuples(st.just("stream"), STREAM)), max_size=20))
def test_random_bytes(inputs: list[tuple[str, bytes]]) -> None:
    """Whatever bytes arrive, the node stays alive and answers pings."""
    core = Core(QUIET, "m1")
    for number, (kind, data) in enumerate(inputs, 2):
        if kind == "datagram":
            core.swim.receive_datagram(data, SOMEBODY, core.now)
        else:
            core.swim.streams.accepted(-number, SOMEBODY, core.now)
            core.swim.streams.received(-number, data, core.now)
            core.swim.streams.closed(-number, "", core.now)
        core.after(0.1)
    assert core.state(ME) is MemberState.ALIVE
    assert (SOMEBODY, Ack(77)) in sent(core.hear(Ping(77, ME), sender=SOMEBODY))


@given(st.binary(max_size=200).map(lambda junk: b"\x63" + junk))
def test_invalid_bytes_do_not_change_the_table(data: bytes) -> None:
    """Invalid bytes do not change the member table."""
    core = Core(QUIET, "m1", "m2")
    before = core.table()
    core.swim.receive_datagram(data, SOMEBODY, core.now)
    core.swim.streams.accepted(-7, SOMEBODY, core.now)
    core.swim.streams.received(-7, data, core.now)
    core.swim.take_effects()
    assert core.table() == before


def test_same_inputs_same_effects() -> None:
    """Two cores with the same seed and input do the same."""

    def life(seed: int) -> str:
        core = Core(QUIET, *(f"m{number}" for number in range(1, 20)), seed=seed)
        core.silent.append("m3")
        core.swim.broadcast("topic", b"payload", core.now)
        core.after(30)
        return repr(core.effects)

    assert life(1) == life(1)
    assert life(1) != life(2)


def test_encrypted_datagrams() -> None:
    """A node decrypts with all its keys, and encrypts with the first."""
    node = EncryptedNode(encryption(KEYS[1], KEYS[0]))
    assert node.hear(Ping(7, ME)) == [(address_of("m1"), Ack(7))]
    node.ring.use([KEYS[1], KEYS[0]])
    node.theirs = encryption(KEYS[1])
    assert node.hear(Ping(8, ME)) == [(address_of("m1"), Ack(8))]


@pytest.mark.parametrize(
    "data",
    [
        codec.encode(Ping(7, ME)),
        codec.encode(alive("m1")),
        codec.pack([codec.encode(alive("m1"))] * 2),
        encryption(KEYS[3]).encrypt(codec.encode(Ping(7, ME))),
        b"",
    ],
)
def test_datagrams_without_the_right_key(data: bytes) -> None:
    """Plain datagrams and those with another key are logged and ignored."""
    swim = EncryptedNode(encryption()).swim
    swim.receive_datagram(data, address_of("m1"), 0.0)
    (notice,) = swim.take_effects()
    assert isinstance(notice, Notice)
    assert notice.event == "gossip of another cluster refused"
    assert [member.name for member in swim.members()] == [ME]


def test_encrypted_datagram_without_keys() -> None:
    """A node without keys ignores an encrypted datagram."""
    core = Core(QUIET)
    core.swim.receive_datagram(encryption().encrypt(codec.encode(Ping(7, ME))), address_of("m1"), core.now)
    assert [type(effect) for effect in core.swim.take_effects()] == [Notice]


def test_compressed_datagrams_are_rationed() -> None:
    """The rate of compressed data is limited. Other datagrams are not affected."""
    data = compressed(codec.encode(Ping(7, ME)))
    core = Core(replace(QUIET, decompress_bytes_per_s=2 * len(data)))

    def answers(datagram: bytes) -> int:
        core.swim.receive_datagram(datagram, ("10.0.99.9", 7946), core.now)
        return sum(isinstance(effect, SendDatagram) for effect in core.swim.take_effects())

    assert [answers(data), answers(data), answers(data)] == [1, 1, 0]
    assert core.swim.refused["malformed"] == 1
    core.now += 0.5
    assert [answers(data), answers(codec.pack([b"", data]))] == [1, 0]
    assert len(core.hear(Ping(8, ME))) == 1
