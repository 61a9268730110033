"""What a node does when it hears that a member, or the node itself, is alive, suspect or dead."""

from collections.abc import Sequence
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from gossip.membership import Member, MemberState
from gossip.swim.effects import Effect, MemberReport, Notice, SendDatagram
from gossip.swim.members import host_bytes
from gossip.swim.settings import MAX_INCARNATION
from gossip.swim.view import is_compatible
from gossip.wire import codec
from gossip.wire.messages import SERF_VERSIONS, Alive, Dead, Message, SerfMessage, Suspect, Versions, WireState
from gossip.wire.serf import encode_tags
from tests.gossip.swim.cores import ME, MY_ADDRESS, QUIET, Core, address_of, alive, entry, sent, told

FIVE = ("m1", "m2", "m3", "m4", "m5")


def told_on(core: Core, *messages: Message) -> list[Message | SerfMessage]:
    """Return the messages that the node passes on after it has received `messages`."""
    return told([*core.hear(*messages), *core.after(1.5)])


def reported(effects: Sequence[Effect], event: str) -> list[Member]:
    """Return the members in the reports of this event, such as `joined`."""
    return [effect.member for effect in effects if isinstance(effect, MemberReport) and effect.event == event]


def test_new_member() -> None:
    """An unknown member is added, reported to the listener and passed on, once."""
    core = Core(QUIET, "m1")
    effects = core.hear(alive("m2", tags={"zone": "a"}))
    joined = reported(effects, "joined")
    assert [(member.name, member.host, dict(member.tags)) for member in joined] == [("m2", "10.0.2.2", {"zone": "a"})]
    assert alive("m2", tags={"zone": "a"}) in told(core.after(3))
    assert core.hear(alive("m2", tags={"zone": "a"})) == []


@pytest.mark.parametrize(
    "claim",
    [
        replace(alive("m9"), incarnation=0),
        replace(alive("m9"), port=0),
        replace(alive("m9"), versions=b""),
        replace(alive("m9"), versions=bytes((1, 5, 2, 0, 0, 0))),
        replace(alive("m9"), versions=bytes((0, 0, 0, 2, 5, 5))),
        replace(alive("m9"), versions=bytes((1, 5, 2, 6, 9, 9))),
    ],
)
def test_unacceptable_newcomer(claim: Alive) -> None:
    """An unknown member with an invalid incarnation, port or versions is ignored. It would make push/pulls fail."""
    core = Core(QUIET, "m1")
    core.hear(claim)
    assert core.state("m9") is None
    assert "m9" not in core.table()


@pytest.mark.parametrize(
    "versions", [b"", bytes((1, 5, 2, 0, 0, 0)), bytes((0, 5, 2, 2, 5, 5)), bytes((1, 5, 2, 6, 9, 9))]
)
def test_change_to_incompatible_versions(versions: Versions) -> None:
    """A known member can't change to incompatible versions, because they would make push/pulls fail."""
    core = Core(QUIET, "m1")
    core.hear(replace(alive("m1", 2), versions=versions))
    assert core.table()["m1"] == entry("m1")


@pytest.mark.parametrize(
    ("versions", "spoken"),
    [
        (SERF_VERSIONS, True),
        (bytes((1, 5, 2, 2, 5, 4)), True),
        (bytes((1, 5, 5, 2, 5, 5)), True),
        (bytes((1, 2, 2, 2, 5, 2)), True),
        (bytes((3, 5, 3, 2, 5, 5)), False),  # does not understand our version
        (bytes((1, 9, 9, 2, 5, 5)), False),  # speaks a version that we don't understand
        (bytes((0, 5, 2, 2, 5, 5)), False),  # memberlist ignores nodes whose lowest version is 0
        ((1, 5, 2), False),
    ],
)
def test_speakable(versions: Versions, spoken: bool) -> None:
    """Nodes are compatible if each one understands the versions that the other uses, of memberlist and of Serf."""
    assert is_compatible(versions) is spoken


def test_member_with_the_other_ip_version() -> None:
    """A member with an address of the other IP version is ignored, because this node cannot send to it."""
    core = Core(QUIET, "m1")
    there = host_bytes("fd00::1")
    effects = core.hear(replace(alive("m2"), addr=there))
    assert any(isinstance(effect, Notice) and "IPv4 and IPv6 in one cluster" in effect.event for effect in effects)
    core.hear(Dead(1, "m1", "m1"), replace(alive("m1", 2), addr=there))
    assert core.state("m2") is None
    assert core.table()["m1"].state is WireState.LEFT


def test_member_limit() -> None:
    """If the table is full, unknown members are ignored."""
    core = Core(replace(QUIET, member_limit=3), "m1", "m2")
    core.hear(alive("m3"), alive("m2", 2))
    assert core.state("m3") is None
    assert core.table()["m2"].incarnation == 2


def test_new_tags_are_an_update() -> None:
    """New tags with a higher incarnation are reported to the listener."""
    core = Core(QUIET, "m1")
    effects = core.hear(alive("m1", 2, {"zone": "b"}))
    assert [dict(member.tags) for member in reported(effects, "updated")] == [{"zone": "b"}]


def test_invalid_tags() -> None:
    """Invalid tags are logged, and count as none."""
    core = Core(QUIET, "m1")
    effects = core.hear(replace(alive("m2"), meta=b"\xff\xc1"))
    assert [dict(member.tags) for member in reported(effects, "joined")] == [{}]
    assert "invalid tags ignored" in [effect.event for effect in effects if isinstance(effect, Notice)]


def test_goodbye_after_a_failure() -> None:
    """A failed member that says goodbye has left. One that left cannot fail."""
    core = Core(QUIET, *FIVE)
    effects = core.hear(Dead(1, "m1", "m2"), Dead(1, "m1", "m1"), Dead(2, "m1", "m2"))
    assert [effect.event for effect in effects if isinstance(effect, MemberReport)] == ["failed", "left"]
    assert core.state("m1") is MemberState.LEFT


def test_the_absent_are_deleted_in_the_end() -> None:
    """Members that left are deleted after a minute, and failed ones after ten minutes. No deletion is reported."""
    core = Core(QUIET, "m1", "m2", "m3")
    core.hear(Dead(1, "m1", "m1"), Dead(1, "m2", "m3"))
    for seconds, states in (
        (55, [MemberState.LEFT, MemberState.FAILED]),
        (10, [None, MemberState.FAILED]),
        (530, [None, MemberState.FAILED]),
        (10, [None, None]),
    ):
        assert not any(isinstance(effect, MemberReport) for effect in core.after(seconds))
        assert [core.state("m1"), core.state("m2")] == states
    assert core.state("m3") is MemberState.ALIVE


def test_a_forgotten_member_may_return_with_another_address() -> None:
    """A failed member is not in push/pulls after half a minute. Then it may return with any address and incarnation."""
    core = Core(QUIET, *FIVE)
    core.hear(Dead(3, "m1", "m2"), moved("m1", 4))
    assert core.state("m1") is MemberState.FAILED
    core.after(36)
    assert "m1" not in core.table()
    assert core.state("m1") is MemberState.FAILED
    effects = core.hear(moved("m1", 1))
    assert [member.host for member in reported(effects, "joined")] == ["10.99.99.99"]
    assert core.table()["m1"].state is WireState.ALIVE


def test_suspicion_ends_in_death() -> None:
    """A suspect that does not refute is dead after the maximum duration, and this node passes that on."""
    core = Core(QUIET, *FIVE)
    core.hear(Suspect(1, "m1", "m2"))
    assert core.state("m1") is MemberState.SUSPECT
    core.after(23.9)  # the suspicion lasts 6 x 4 s, because no other member confirms it
    assert core.state("m1") is MemberState.SUSPECT
    effects = core.after(0.2)
    assert [member.name for member in reported(effects, "failed")] == ["m1"]
    assert Dead(1, "m1", ME) in told([*effects, *core.after(1)])


def test_confirmations_shorten_the_suspicion() -> None:
    """Accusations by two more members shorten the suspicion to the minimum. Both are passed on."""
    core = Core(QUIET, *FIVE)
    for accuser in ("m2", "m3", "m4"):
        assert Suspect(1, "m1", accuser) in told(core.hear(Suspect(1, "m1", accuser)) + core.after(1.0))
    assert core.state("m1") is MemberState.SUSPECT
    core.after(1.1)
    assert core.state("m1") is MemberState.FAILED


def test_further_accusers_are_ignored() -> None:
    """If the same member repeats its accusation, this is not passed on, and does not shorten the suspicion."""
    core = Core(QUIET, *FIVE)
    core.hear(Suspect(1, "m1", "m2"))
    core.after(3)
    assert Suspect(1, "m1", "m2") not in told_on(core, Suspect(1, "m1", "m2"))
    core.after(18)
    assert core.state("m1") is MemberState.SUSPECT


def test_refuted_suspicion() -> None:
    """Only a higher incarnation ends a suspicion."""
    core = Core(QUIET, *FIVE)
    core.hear(Suspect(1, "m1", "m2"))
    core.hear(alive("m1", 1))
    assert core.state("m1") is MemberState.SUSPECT
    core.hear(alive("m1", 2))
    core.after(60)
    assert core.state("m1") is MemberState.ALIVE


@pytest.mark.parametrize("accusers", [["m2"], ["m2", "m3", "m4"]], ids=["unconfirmed", "confirmed"])
@pytest.mark.parametrize("way", ["gossip", "push/pull"])
def test_a_newer_incarnation_gets_a_suspicion_of_its_own(accusers: list[str], way: str) -> None:
    """If this node has missed a refutation, the old suspicion's time and accusers don't count against the member."""
    core = Core(QUIET, *FIVE)
    core.hear(*(Suspect(1, "m1", accuser) for accuser in accusers))
    core.after(3)

    if way == "gossip":
        core.hear(Suspect(2, "m1", "m5"))
    else:
        core.push_pull([entry("m1", WireState.DEAD, incarnation=2)])

    core.after(23.9)  # a suspicion that nobody confirms lasts 6 x 4 s
    assert core.state("m1") is MemberState.SUSPECT
    assert Dead(2, "m1", ME) in told(core.after(1))


def test_the_same_accuser_is_heard_about_a_newer_incarnation() -> None:
    """An accusation of a newer incarnation is passed on, so that the member hears it and can refute it."""
    core = Core(QUIET, *FIVE)
    core.hear(Suspect(1, "m1", "m2"))
    core.after(3)

    assert Suspect(2, "m1", "m2") in told_on(core, Suspect(2, "m1", "m2"))


def test_suspect_is_told_directly() -> None:
    """A suspicion that lasts is sent directly to the suspect, because this node may have missed the refutation."""
    core = Core(QUIET, *FIVE)
    core.hear(Suspect(1, "m1", "m2"))
    in_person = SendDatagram(address_of("m1"), codec.encode(Suspect(1, "m1", ME)))
    assert in_person not in core.after(3.9)
    assert core.after(0.2).count(in_person) == 1


def test_old_accusation_is_answered() -> None:
    """An accusation that was refuted already is answered directly, because the accuser has missed the refutation."""
    core = Core(QUIET, "m1", "m2")
    core.hear(Suspect(1, ME, "m1"))
    core.after(5)
    said = [message.incarnation for message in told_on(core, Suspect(1, ME, "m2")) if isinstance(message, Alive)]
    assert set(said) == {2}


def test_limited_number_of_refutations() -> None:
    """The number of direct refutations is limited, and a node that has left sends none."""
    core = Core(QUIET, *FIVE)
    accusations = [Suspect(0, ME, "m3")] * 100
    assert len([to for to, _ in sent(core.hear(*accusations), Alive) if to == address_of("m3")]) <= 20
    core.after(5)
    core.swim.leave("token", 1.0, core.now)
    core.after(5)
    assert sent(core.hear(*accusations), Alive) == []


def test_refutation_is_sent_directly() -> None:
    """Each accuser gets the refutation directly, because gossip may miss the accuser."""
    core = Core(QUIET, *FIVE)
    own = Alive(2, ME, host_bytes(MY_ADDRESS[0]), MY_ADDRESS[1], encode_tags({}), SERF_VERSIONS)
    for _ in range(2):
        assert set(sent(core.hear(Suspect(1, ME, "m3")), Alive)) == {(address_of("m3"), own)}


def test_dead_member_in_a_push_pull() -> None:
    """A member that is dead in a push/pull becomes a suspect, so that it can refute."""
    core = Core(QUIET, *FIVE)
    core.push_pull([entry("m1", WireState.DEAD)])
    assert core.state("m1") is MemberState.SUSPECT


def test_death_is_reported_once() -> None:
    """A death is reported and passed on once."""
    core = Core(QUIET, *FIVE)
    assert Dead(1, "m1", "m2") in told_on(core, Dead(1, "m1", "m2"))
    assert told_on(core, Dead(1, "m1", "m3")) == []
    assert core.state("m1") is MemberState.FAILED


@pytest.mark.parametrize("claim", [Suspect(7, ME, "m1"), Dead(7, ME, "m1"), Suspect(0, ME, "m1")])
def test_accused_node_refutes(claim: Suspect | Dead) -> None:
    """A new accusation raises the node's incarnation and its health score (0: healthy). An old one raises neither."""
    core = Core(QUIET, "m1", "m2")
    effects = core.hear(claim)
    counts = claim.incarnation > 0
    assert core.swim._view.health == counts
    said = [message for message in told(effects + core.after(2)) if isinstance(message, Alive)]
    assert {message.incarnation for message in said} == ({8} if counts else {1})


def test_incarnation_after_a_restart() -> None:
    """After a restart the node uses a higher incarnation than the cluster remembers."""
    core = Core(QUIET, "m1")
    old = Alive(5, ME, b"\x0a\0\0\1", 7946, b"\xff\x80", SERF_VERSIONS)
    core.push_pull([entry("m1"), entry("m1")])
    core.hear(old)
    assert core.table()[ME].incarnation == 6


def test_own_news_is_no_accusation() -> None:
    """If a node's own `Alive` comes back by gossip, the node does not refute it."""
    core = Core(QUIET, "m1")
    mine = core.table()[ME]
    core.hear(Alive(mine.incarnation, ME, mine.addr, mine.port, mine.meta, mine.versions))
    assert core.table()[ME] == mine
    assert core.swim._view.health == 0


def test_last_incarnation_cannot_be_refuted() -> None:
    """An accusation with the highest incarnation is ignored, because there is no higher one."""
    core = Core(QUIET, "m1")
    core.hear(Suspect(MAX_INCARNATION, ME, "m1"))
    assert core.table()[ME].incarnation == 1
    core.hear(Suspect(MAX_INCARNATION - 1, ME, "m1"))
    assert core.table()[ME].incarnation == MAX_INCARNATION


def moved(name: str, incarnation: int) -> Alive:
    """Return an `Alive` message that gives the member another address."""
    return replace(alive(name, incarnation), addr=b"\x0a\x63\x63\x63")


def test_member_with_another_address() -> None:
    """A member cannot change its address, except after it has left."""
    core = Core(QUIET, *FIVE)
    core.hear(moved("m1", 9))
    assert core.table()["m1"].addr == b"\x0a\0\1\2"
    core.hear(Dead(1, "m1", "m2"), moved("m1", 9))
    assert core.table()["m1"].state is WireState.DEAD
    core.hear(Dead(3, "m2", "m2"), replace(moved("m2", 4), port=0), replace(moved("m2", 4), versions=b""))
    assert core.table()["m2"].state is WireState.LEFT
    core.hear(moved("m2", 1))
    assert (core.table()["m2"].addr, core.table()["m2"].state) == (b"\x0a\x63\x63\x63", WireState.ALIVE)


def test_no_gossip_before_the_first_push_pull() -> None:
    """A node gossips about itself only after its first push/pull."""
    core = Core(QUIET, settled=False)
    core.hear(alive("m1"), alive("m2"))
    core.swim.set_tags({"zone": "a"}, core.now)
    assert [item for item in told(core.after(5)) if isinstance(item, Alive) and item.node == ME] == []
    core.push_pull([entry("m1")])
    own = [item for item in told(core.after(5)) if isinstance(item, Alive) and item.node == ME]
    assert {(item.incarnation, item.meta != b"\xff\x80") for item in own} == {(2, True)}


CLAIMS = st.one_of(
    st.builds(alive, st.sampled_from(FIVE), st.integers(0, 4)),
    st.builds(Suspect, st.integers(0, 4), st.sampled_from(FIVE), st.sampled_from(FIVE)),
    st.builds(
        lambda incarnation, node, sender: Dead(incarnation, node, sender),
        st.integers(0, 4),
        st.sampled_from(FIVE),
        st.sampled_from([*FIVE, ME]),
    ),
)


def lives(core: Core) -> dict[str, tuple[int, WireState]]:
    """Return the table after all suspicions have ended."""
    core.after(25)
    return {row.name: (row.incarnation, row.state) for row in core.table().values()}


@settings(max_examples=60)
@given(st.lists(CLAIMS, max_size=6).flatmap(lambda claims: st.tuples(st.just(claims), st.permutations(claims))))
def test_claims_in_any_order(orders: tuple[list[Message], list[Message]]) -> None:
    """Two nodes that get the same claims in another order agree in the end."""
    forgets_nobody = replace(QUIET, gossip_to_the_dead_s=1e9)
    one, two = Core(forgets_nobody, *FIVE), Core(forgets_nobody, *FIVE)
    for core, claims in zip((one, two), orders, strict=True):
        for claim in claims:
            core.hear(claim)
    assert lives(one) == lives(two)


class TableMachine(RuleBasedStateMachine):
    """Checks what always holds for one node, after any sequence of claims and accusations."""

    def __init__(self) -> None:
        super().__init__()
        self.core = Core(QUIET, *FIVE)
        self.announced: dict[str, MemberState] = dict.fromkeys(FIVE, MemberState.ALIVE)
        self.highest = dict.fromkeys((*FIVE, ME), 0)

    @rule(claim=CLAIMS)
    def hear(self, claim: Message) -> None:
        """Another node claims something about a member."""
        self._note(self.core.hear(claim))

    @rule(accused=st.integers(0, 50), dead=st.booleans())
    def accuse(self, accused: int, dead: bool) -> None:
        """Another node accuses this one."""
        self._note(self.core.hear(Dead(accused, ME, "m1") if dead else Suspect(accused, ME, "m1")))

    @rule(state=st.sampled_from(WireState), name=st.sampled_from(FIVE), incarnation=st.integers(0, 4))
    def push_pull(self, state: WireState, name: str, incarnation: int) -> None:
        """Another node makes a push/pull."""
        before = len(self.core.effects)
        self.core.push_pull([entry(name, state, incarnation)])
        self._note(self.core.effects[before:])

    @rule(seconds=st.sampled_from([1, 5, 30, 300]))
    def wait(self, seconds: int) -> None:
        """Time passes."""
        self._note(self.core.after(seconds))

    @invariant()
    def we_are_alive(self) -> None:
        """The local member is always alive."""
        assert self.core.state(ME) is MemberState.ALIVE

    @invariant()
    def announcements_match_the_members(self) -> None:
        """The reports to the listener give the same states as `members`."""
        for name, announced in self.announced.items():
            assert self.core.state(name) in (announced, None)
            if self.core.state(name) is None:
                assert announced.absent

    @invariant()
    def incarnations_only_grow(self) -> None:
        """The incarnation of a member never falls while it is in the table."""
        for name, row in self.core.table().items():
            assert row.incarnation >= self.highest[name]
        rows = self.core.table()
        self.highest = {name: rows[name].incarnation if name in rows else 0 for name in self.highest}

    def _note(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, MemberReport):
                member = effect.member
                absent = self.announced[member.name].absent
                assert (effect.event == "joined") == (absent and member.state is not MemberState.LEFT)
                self.announced[member.name] = member.state


TestTableMachine = TableMachine.TestCase
TestTableMachine.settings = settings(max_examples=40, stateful_step_count=25)


@pytest.mark.parametrize(
    ("deltas", "health"),
    [([], 0), ([-1], 0), ([1, 1], 2), ([3, -1], 2), ([100], 7), ([100, -1], 6), ([-5, 1], 1)],
)
def test_health_stays_in_range(deltas: list[int], health: int) -> None:
    """The local health score changes by the deltas, and stays between 0 and 7."""
    view = Core(QUIET).swim._view
    for delta in deltas:
        view.change_health(delta)
    assert view.health == health


def test_flood_of_suspicions() -> None:
    """A suspicion that was refuted leaves nothing behind, so a flood of forged messages does not fill the memory."""
    core = Core(QUIET, *FIVE)
    for incarnation in range(2, 3000):
        core.hear(replace(alive("m1"), incarnation=incarnation), Suspect(incarnation, "m1", "m2"))
    assert len(core.swim._timers._heap) < 2500
