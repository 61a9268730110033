"""Which registries are in an air gap."""

from pathlib import Path

import pytest

from app.access.access import bearer_header
from app.hosts.air_gaps import AirGaps
from app.hosts.files import HostsFiles
from app.hosts.lookup import read_routes
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.routes import Routes
from lab.fakes.clock import FakeClock

MIRROR = "http://127.0.0.1:7950"
CACHE = "https://cache.test"
TOKEN = bearer_header(b"key")
AIR_GAP = Mirrors((MIRROR,), upstream=False, token=TOKEN)


def air_gaps_of(certs: Path, clock: FakeClock) -> AirGaps:
    return AirGaps(lambda: Routes(str(certs), read_routes(certs)), clock)


@pytest.mark.parametrize(
    ("mirrors", "is_air_gap"),
    [
        pytest.param(AIR_GAP, True, id="only the mirror"),
        pytest.param(Mirrors((MIRROR,), upstream=False), True, id="an open mirror"),
        pytest.param(Mirrors((MIRROR, CACHE), upstream=False, token=TOKEN), True, id="a cache for digests"),
        pytest.param(
            Mirrors(
                (MIRROR, CACHE), upstream=False, token=TOKEN, options={CACHE: {"capabilities": ["pull", "resolve"]}}
            ),
            False,
            id="a cache that resolves",
        ),
        pytest.param(Mirrors((MIRROR,), token=TOKEN), False, id="a registry"),
    ],
)
def test_no_host_but_the_mirror_resolves_tags(tmp_path: Path, mirrors: Mirrors, is_air_gap: bool) -> None:
    """That is the whole definition."""
    HostsFiles(tmp_path).add([Registry.parse("_default")], mirrors)

    assert air_gaps_of(tmp_path, FakeClock()).has("a.test") is is_air_gap


@pytest.mark.parametrize("text", [None, "", "[host"], ids=["no file", "empty", "invalid"])
def test_an_unknown_file_is_no_air_gap(tmp_path: Path, text: str | None) -> None:
    """containerd then asks the registry itself, even if `_default` is an air gap."""
    HostsFiles(tmp_path).add([Registry.parse("_default")], AIR_GAP)
    (tmp_path / "a.test").mkdir()
    if text is not None:
        (tmp_path / "a.test/hosts.toml").write_text(text)

    air_gaps = air_gaps_of(tmp_path, FakeClock())

    assert not air_gaps.has("a.test")
    assert air_gaps.has("b.test")


def test_a_change_of_the_files_is_noticed(tmp_path: Path) -> None:
    """The mirror and `watch-hosts` start together, so the files may come later."""
    clock = FakeClock()
    air_gaps = air_gaps_of(tmp_path, clock)
    assert not air_gaps.has("a.test")

    HostsFiles(tmp_path).add([Registry.parse("_default")], Mirrors((MIRROR, CACHE), upstream=False, token=TOKEN))
    clock.now += 1

    assert air_gaps.has("a.test")
    assert air_gaps.caches_of("a.test") == ("cache.test",)
