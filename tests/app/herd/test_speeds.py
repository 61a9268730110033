"""A root that downloads much more slowly than usual is replaced."""

import pytest

from app.herd.messages import Progress
from app.herd.speeds import Speeds
from app.key import Digest
from tests.fake_clock import FakeClock

MB = 1_000_000
USUAL = 24 * MB


class Bench:
    """A coordinator that has seen one download at the speed `usual`."""

    def __init__(self, usual: int = USUAL) -> None:
        self.clock = FakeClock()
        self.speeds = Speeds(self.clock)
        self.run("earlier", [usual] * 5)
        self.clock.now += 100

    def send(self, node: str, received: int, *, run: int = 0, awaited: int = 300 * MB, registry: str = "r") -> bool:
        progress = Progress(Digest.of(b"r"), node, run, received, 1000, 3, awaited, registry=registry)
        return self.speeds.is_too_slow(progress)

    def run(self, node: str, seconds: list[int], **options: int | str) -> int | None:
        """Send these bytes, one value each second. Return after how many seconds the node is replaced, if it is."""
        for second, received in enumerate(seconds, 1):
            self.clock.now += 1
            if self.send(node, received, **options):
                return second
        return None


@pytest.mark.parametrize("fast_s", [0, 4, 100])
def test_a_slow_root(fast_s: int) -> None:
    """A root is replaced after three slow seconds, however long it was fast before."""
    assert Bench().run("a", [USUAL] * fast_s + [USUAL // 10] * 9) == fast_s + 3


def test_a_large_image() -> None:
    """The root of a large image may be slow for a fifth of the time that the rest usually takes."""
    assert Bench().run("a", [0] * 99, awaited=100 * USUAL) == 20


def test_some_downloads_are_much_faster() -> None:
    """A proxy sends the images in its cache much faster than others. This does not make the others slow."""
    bench = Bench()
    for node in "abc":
        bench.run(node, [20 * USUAL] * 2)
    bench.run("d", [USUAL] * 2)
    bench.clock.now += 100
    assert bench.run("e", [USUAL] * 30) is None


def test_a_replaced_root_does_not_count() -> None:
    """The speed of a replaced root does not become the usual one."""
    bench = Bench()
    for run in range(3):
        assert bench.run("a", [USUAL // 10] * 9, run=run) == 3
        bench.clock.now += 100


def test_own_earlier_speed() -> None:
    """A node's own earlier runs count as usual speeds too."""
    assert Bench().run("earlier", [USUAL // 10] * 9, run=1) == 3


@pytest.mark.parametrize(
    ("seconds", "options"),
    [
        ([USUAL // 3] * 30, {}),
        ([0, 0, USUAL] * 10, {}),
        ([USUAL // 10] * 30, {"awaited": USUAL // 2}),
        ([USUAL // 10] * 30, {"registry": "another"}),
    ],
    ids=["a little slower", "short pauses", "nearly done", "no earlier speed"],
)
def test_a_root_stays(seconds: list[int], options: dict[str, int | str]) -> None:
    """A root stays unless it is much slower than usual for some time, and others would wait long for it."""
    assert Bench().run("a", seconds, **options) is None


def test_a_root_has_recovered() -> None:
    """A root that was slow while nobody needed it is not replaced when it is fast again."""
    bench = Bench()
    bench.run("a", [0] * 30, awaited=0)
    assert bench.run("a", [USUAL] * 5) is None


def test_a_slow_uplink() -> None:
    """On a slow uplink, three files grow only every ten seconds. This does not count as a pause."""
    assert Bench(usual=300_000).run("a", ([0] * 9 + [3 * MB]) * 5) is None


def test_roots_share_an_uplink() -> None:
    """If ten roots each have a tenth of the usual speed, none is replaced."""
    bench = Bench()
    for _ in range(30):
        bench.clock.now += 1
        assert not any([bench.send(f"n{number}", USUAL // 10) for number in range(10)])  # noqa: C419 - all must send


def test_the_registry_has_become_slow() -> None:
    """Only one root is replaced in a minute. After that, this speed is the usual one."""
    bench = Bench()
    assert bench.run("a", [USUAL // 10] * 9) == 3
    for node in "bc":
        assert bench.run(node, [USUAL // 10] * 20) is None
    bench.clock.now += 100
    assert bench.run("d", [USUAL // 10] * 20) is None


def test_any_values() -> None:
    """The tables are limited, and no value that a message can have causes an error."""
    bench = Bench()
    for number in range(1000):
        value = (0, 1, 2**63 - 1)[number % 3]
        progress = Progress(Digest.of(b"r"), "a", number, value, value, value, value, registry=str(number % 2 * number))
        bench.speeds.is_too_slow(progress)
    assert len(bench.speeds._registries) == 256
    assert len(bench.speeds._registries["0"].runs) == 16
