"""The health checks of registries, and the requests that wait for them. Without network or real time."""

from collections.abc import Callable, Iterator
from dataclasses import replace

import gevent
import pytest
from gevent.event import Event

from app.oci.key import Digest, Key
from app.upstream.health import HostReport, Result, State
from app.upstream.registries import Registries
from tests.fake_clock import FakeClock
from tests.fake_upstream import FakeCheck

NAME = "docker.io"
TAG, OTHER = Key.parse(NAME, "a/a", "1"), Key.parse(NAME, "a/b", "1")


class Bench:
    """Registries with a health check that the test controls. A request that waits for a check hangs the test."""

    def __init__(self) -> None:
        self.check = FakeCheck()
        self.clock = FakeClock()
        self.registries = Registries(self.check, self.clock, self._peers_confirm, wait_s=60)
        self.peers_asked = 0
        self.peers_say = True

    def is_down(self, key: Key = TAG, failed_s_ago: float | None = None, *, after_s: float = 10) -> bool:
        """Request a tag after this time, and then let the check run."""
        self.clock.now += after_s
        with gevent.Timeout(10):
            is_down = self.registries.is_down(key, failed_s_ago)
        gevent.idle()
        return is_down

    def _peers_confirm(self, _key: Key) -> bool:
        self.peers_asked += 1
        return self.peers_say


@pytest.fixture
def bench() -> Iterator[Bench]:
    bench = Bench()
    yield bench
    bench.registries.stop()


@pytest.fixture
def reached(bench: Bench) -> Bench:
    assert bench.registries.is_reached(TAG)
    return bench


def test_a_working_registry(reached: Bench) -> None:
    """A registry is checked once in three seconds, and peers are not asked about it."""
    assert not any(reached.is_down(after_s=1) for _ in range(6))
    assert (len(reached.check.checked), reached.peers_asked) == (3, 0)
    assert reached.registries.summary() == {NAME: "up"}


def test_a_registry_that_refuses(reached: Bench) -> None:
    """The first request notices a refused connection, and the first one after the outage notices its end."""
    reached.check.result = Result.UNREACHABLE
    assert reached.is_down()
    assert reached.is_down(OTHER, after_s=0)
    assert reached.registries.summary() == {NAME: "down"}
    reached.check.result = Result.VERDICT
    assert not reached.is_down()


def test_a_running_check(reached: Bench) -> None:
    """A request waits only for the connection. While a check runs, the result of the last one counts."""
    hangs = reached.check.hangs = Event()
    assert not reached.is_down()
    assert not reached.is_down()
    reached.check.result = Result.FAILS
    hangs.set()
    gevent.idle()
    hangs.clear()
    reached.registries.wait_s = 0.01
    assert reached.is_down()
    assert reached.is_down(OTHER)


def test_a_broken_repository(reached: Bench) -> None:
    """If only one tag fails, the registry resolves the others, also before their own check."""
    reached.check.results[TAG] = Result.FAILS
    reached.is_down()
    assert reached.is_down(after_s=0)
    assert not reached.is_down(OTHER, after_s=0)


def test_no_wait_without_a_known_way(bench: Bench) -> None:
    """Requests don't wait for the check of a registry that was never reached."""
    bench.check.result, bench.check.hangs = Result.UNREACHABLE, Event()
    assert not bench.is_down()


@pytest.mark.parametrize("peers_say", [True, False])
def test_a_registry_that_was_never_reached(bench: Bench, peers_say: bool) -> None:
    """The first request goes to the registry and alerts the peers. They decide about each repeated request."""
    bench.check.result, bench.peers_say = Result.UNREACHABLE, peers_say
    assert not bench.is_down()
    assert bench.peers_asked == 1
    assert bench.is_down(failed_s_ago=10) is peers_say
    assert not bench.is_down()
    assert bench.registries.summary() == {NAME: "blind"}


def test_a_pull_outweighs_the_peers(bench: Bench) -> None:
    """If containerd has pulled any image since the failed attempt, the registry is up, whatever peers say."""
    bench.check.result = Result.UNREACHABLE
    bench.is_down()
    bench.registries.pulled(OTHER, 0)
    bench.is_down()
    assert not bench.is_down(failed_s_ago=21)
    assert bench.is_down(failed_s_ago=11)


def test_peers_do_not_count_while_the_own_check_works(reached: Bench) -> None:
    """Peers can't declare a registry down that this mirror reaches."""
    assert not reached.is_down(failed_s_ago=10)


def test_what_peers_are_told(bench: Bench) -> None:
    """A peer's question starts a check, but only of a registry that this mirror has reached."""
    assert bench.registries.testify(TAG) is State.BLIND
    assert NAME not in bench.registries
    bench.is_down()
    assert bench.registries.testify(TAG) is State.UP
    bench.check.result, bench.clock.now = Result.UNREACHABLE, bench.clock.now + 10
    assert bench.registries.testify(TAG) is State.DOWN


@pytest.mark.parametrize(("result", "summary"), [(Result.VERDICT, {NAME: "up"}), (Result.UNREACHABLE, {})])
def test_stored_images(bench: Bench, result: Result, summary: dict[str, str]) -> None:
    """One check covers all stored images of a registry. A registry that no pull needs is not reported as blind."""
    bench.check.result = result
    for key in (TAG, OTHER):
        bench.registries.stored(key)
        gevent.idle()
        bench.clock.now += 10
    assert (bench.check.checked, bench.registries.summary()) == ([TAG], summary)


def test_the_number_of_registries_is_limited(bench: Bench) -> None:
    """Above the limit, further registries are not checked, and never count as down."""
    bench.check.result = Result.UNREACHABLE
    for number in range(300):
        bench.is_down(Key.parse(f"r{number}.test", "a", "1"), after_s=0)
    assert len(bench.check.checked) == 256
    assert not bench.is_down(Key.parse("r299.test", "a", "1"), 10)


def test_health_check_raises_an_exception(bench: Bench) -> None:
    """If a health check crashes, requests don't wait, and the registry resolves its tags."""

    def crash(_registry: str, _key: Key | None, _connected: Callable[[], None]) -> Iterator[HostReport]:
        raise RuntimeError("a mistake of ours")

    bench.registries.check = crash
    assert not bench.registries.is_reached(TAG)
    assert not bench.is_down(failed_s_ago=10)


@pytest.mark.parametrize("result", [Result.VERDICT, Result.UNREACHABLE])
def test_can_deliver_after_a_check(bench: Bench, result: Result) -> None:
    """A registry counts as able to deliver only after a recent successful check. The question begins that check."""
    bench.check.result = result
    for _ in range(2):
        assert not bench.registries.can_deliver(TAG)
        gevent.idle()
        assert bench.registries.can_deliver(TAG) is (result is Result.VERDICT)
        bench.clock.now += 10


def test_has_failed(reached: Bench) -> None:
    """An outage that a tag has shown counts for blobs too, until a check succeeds. The question begins no check."""
    blob = replace(TAG, reference=Digest.of(b"layer"))
    for result in (Result.UNREACHABLE, Result.VERDICT):
        reached.check.result = result
        reached.is_down()
        checks = len(reached.check.checked)
        reached.clock.now += 4
        assert reached.registries.has_failed(blob) is (result is Result.UNREACHABLE)
        gevent.idle()
        assert len(reached.check.checked) == checks


def test_can_deliver_never_waits(reached: Bench) -> None:
    """A registry that has stopped responding can't deliver, and the caller does not wait for its check."""
    reached.check.hangs = Event()
    reached.clock.now += 10
    for _ in range(2):
        with gevent.Timeout(10):
            assert not reached.registries.can_deliver(TAG)
        gevent.idle()


def test_only_containerd_reaches_the_registry(bench: Bench) -> None:
    """A registry that no check reaches can deliver if containerd has pulled from it."""
    bench.check.result = Result.UNREACHABLE
    bench.is_down()
    assert not bench.registries.can_deliver(TAG)
    bench.registries.pulled(TAG, 1.0)
    assert bench.registries.can_deliver(TAG)
