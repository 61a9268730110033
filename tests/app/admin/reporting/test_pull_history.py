"""The limits of the pull histories. `tests/simulation/test_seeing.py` shows that they outlive their mirrors."""

import msgspec
import pytest
from msgspec.structs import replace

from app.admin.documents import Traffic, to_json
from app.admin.reporting.pull_history import HOUR_S, MAX_HISTORY_BYTES, Details, Hour, PullHistories, PullHistory
from app.peers.errors import PeerError
from app.peers.messages import BadMessage
from gossip.membership import Member
from lab.fakes.admin import FakeFleet, fake_mirror, fake_pull
from lab.fakes.clock import FakeClock
from tests.memory import growth

_NOON = 1000 * HOUR_S


class Bench:
    """The pull histories of the first of eight nodes. The members in `down` don't respond."""

    def __init__(self) -> None:
        self.clock, self.sent, self.down = FakeClock(), [], set()
        self.clock.now = _NOON
        self.books = PullHistories(FakeFleet([fake_mirror(number) for number in range(8)]), self, self.clock)

    def post(self, member: Member, _path: str, body: bytes, _limit: int, _timeout_s: float) -> bytes:
        if member.name in self.down:
            raise PeerError("refused", member.name, "Connection refused")
        self.sent.append((member.name, body))
        return b""

    def receive(
        self,
        member: str,
        *hours: tuple[int, int],
        saved_at: float = _NOON,
        details: bytes = b"{}",
        node: str = "node-0",
    ) -> None:
        counts = [Hour(at, Traffic.of(count, 0, 0, 0)) for at, count in hours]
        book = PullHistory(member, node, 0, saved_at, False, counts, msgspec.Raw(details))
        self.books.answer("keep", to_json(book), "")

    def totals(self) -> dict[str, int]:
        return {each.member: each.traffic.from_peers for each in self.books.ended_totals()}


def test_only_changes_are_sent() -> None:
    """Two neighbours get each version once. If one of them does not respond, the next node takes its place."""
    bench = Bench()
    for _ in range(2):
        bench.books.update_own(0, [], Details([], []), is_pulling=False)
        bench.books.send()
    first, second = (name for name, _ in bench.sent)
    bench.down.add(first)
    bench.books.update_own(0, [], Details([], []), is_pulling=True)
    bench.books.send()
    assert [name in (first, second) for name, _ in bench.sent[2:]] == [True, False]


def test_an_idle_mirror_renews_its_pull_history() -> None:
    """Otherwise its neighbours would drop it at once when the mirror ends after an idle day."""
    bench, counts = Bench(), []
    for seconds in (0, HOUR_S - 1, 2):
        bench.clock.now += seconds
        bench.books.update_own(0, [], Details([], []), is_pulling=False)
        bench.books.send()
        counts.append(len(bench.sent))
    assert counts == [2, 2, 4]


def test_large_pulls_lose_their_parts() -> None:
    """A pull history fits into a message, and keeps the sums of all pulls."""
    bench, pulls = Bench(), [fake_pull("node-0", f"app-{number}", 1, layers=127) for number in range(20)]
    bench.books.update_own(
        0, [Hour(at, Traffic.of(*[2**53] * 5)) for at in range(30)], Details([], pulls), is_pulling=False
    )
    bench.books.send()
    body = bench.sent[0][1]
    assert (len(body) <= MAX_HISTORY_BYTES, b'"app-0"' in body, b'"app-19"' in body) == (True, True, True)


def test_the_latest_version_of_an_ended_run_counts_for_a_day() -> None:
    """A running mirror reports its bytes itself. Older hours and pull histories drop out."""
    bench = Bench()
    bench.receive("member-1", (_NOON, 7))
    bench.receive("ended", (_NOON - HOUR_S, 1), (_NOON, 20), saved_at=_NOON + 1)
    bench.receive("ended", (_NOON - HOUR_S, 1))
    for hours, totals in ((22, {"ended": 21}), (23, {"ended": 20}), (24, {})):
        bench.clock.now = _NOON + hours * HOUR_S
        assert bench.totals() == totals


def test_the_smallest_pull_histories_make_room() -> None:
    """A mirror that restarts again and again does not push out the pull histories that matter."""
    bench = Bench()
    bench.receive("large", (_NOON, 7))
    for number in range(200):
        bench.receive(f"empty-{number}")
    assert (bench.totals()["large"], len(bench.totals())) == (7, 64)


def test_pull_histories_from_the_future() -> None:
    """They would never get old, and so outlive the lock-out of their author and all restarts."""
    bench = Bench()
    with pytest.raises(BadMessage, match="future"):
        bench.receive("forged", (_NOON, 7), saved_at=_NOON + 2 * HOUR_S)
    bench.receive("fast clock", (_NOON, 7), saved_at=_NOON + 600)
    assert bench.totals() == {"fast clock": 7}


def test_only_the_details_in_use_stay_decoded() -> None:
    """Decoded details take ten times their bytes. A member can make each of its histories the latest one in turn."""
    bench, pull = Bench(), fake_pull("node-0", "app", 1, layers=1)
    details = to_json(Details([], [replace(pull, parts=[replace(pull.parts[0], peers=["ab"] * 24_000)])]))

    def flood() -> None:
        for number in range(30):
            bench.receive(f"forged-{number}", saved_at=_NOON + number, details=details)
            assert bench.books.own_earlier_details()[0].finished

    assert growth(flood) < 20_000_000


@pytest.mark.parametrize("order", [range(20), range(19, -1, -1)], ids=["oldest first", "latest first"])
def test_older_runs_keep_only_their_sums(order: range) -> None:
    """A node that restarts often does not fill its neighbours with pulls that nobody reads. Other nodes keep theirs."""
    bench, details = Bench(), Details([], [fake_pull("node-0", "app", 1)])
    bench.receive("other", saved_at=_NOON - 1, details=to_json(details), node="node-1")
    for number in order:
        bench.receive(f"run-{number}", (_NOON, 7), saved_at=_NOON + number, details=to_json(details))
    bench.books.send()
    sent = [msgspec.json.decode(body, type=PullHistory) for _, body in bench.sent]
    with_pulls = {each.member for each in sent if bytes(each.details) == to_json(details)}
    assert with_pulls == {"other", "run-16", "run-17", "run-18", "run-19"}
    assert (sum(bench.totals().values()), bench.books.own_earlier_details()) == (20 * 7, [details] * 3)


def test_invalid_pull_histories() -> None:
    """An invalid pull history is refused, and invalid details count as none."""
    bench = Bench()
    for body in (b"", b"{}", b"[" * 50_000):
        with pytest.raises(BadMessage):
            bench.books.answer("keep", body, "")
    bench.receive("ended", details=b'{"finished": 5}')
    assert bench.books.own_earlier_details() == [Details([], [])]


def test_a_huge_pull_pushes_no_other_out() -> None:
    """The latest pull alone would fill the pull history. It loses its parts, and the pull before it stays whole."""
    bench, huge, usual = Bench(), fake_pull("node-0", "huge", 1, layers=999), fake_pull("node-0", "app", 1)
    bench.books.update_own(0, [], Details([], [huge, usual]), is_pulling=False)
    bench.books.send()
    book = msgspec.json.decode(bench.sent[0][1], type=PullHistory)
    assert bytes(book.details) == to_json(Details([], [replace(huge, parts=[]), usual]))


def test_receivers_are_forgotten_with_their_members() -> None:
    """A mirror does not remember each member that has ever received a history. So a forgotten one gets it again."""
    bench = Bench()
    bench.receive("ended", (_NOON, 7))
    for neighbour in (1, 1, 2, 1):
        bench.books.cluster = FakeFleet([fake_mirror(0), fake_mirror(neighbour)])
        bench.books.send()
    assert [name for name, _ in bench.sent] == ["member-1", "member-2", "member-1"]
