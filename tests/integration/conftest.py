"""Fixtures for tests with real programs: the lab, and its logs in reports. Other folders of tests use them too."""

import signal
from collections.abc import Generator, Iterator
from types import FrameType

import pytest

from lab.nodes.containerd import DEFAULT_RELEASE, RELEASES, Release
from lab.nodes.lab import Lab


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--containerd`, which selects releases to test with, and `--per-release`."""
    parser.addoption("--containerd", action="append", choices=RELEASES, help="test with this one; repeatable")
    parser.addoption("--per-release", action="store_true", help="run only the tests that `--containerd` changes")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run a test with each containerd release that its mark names. Without a mark, use those of `--containerd`, or else
    the default release.
    """
    if "release" not in metafunc.fixturenames:
        return
    mark = metafunc.definition.get_closest_marker("containerd")
    chosen = metafunc.config.getoption("--containerd", None) or [DEFAULT_RELEASE.label]
    labels = mark.args if mark is not None else chosen
    metafunc.parametrize("release", [RELEASES[label] for label in labels], ids=labels, indirect=True, scope="module")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    """With `--per-release`, deselect the tests that a run with the default release has already covered."""
    if config.getoption("--per-release", False):
        covered = [it for it in items if "release" not in it.fixturenames or it.get_closest_marker("containerd")]
        config.hook.pytest_deselected(items=covered)
        items[:] = [it for it in items if it not in covered]


def pytest_configure(config: pytest.Config) -> None:
    """Handle SIGTERM like Ctrl-C, so that the fixtures are torn down and the lab is removed."""
    signal.signal(signal.SIGTERM, _interrupt)


def _interrupt(signum: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


@pytest.fixture(scope="module")
def release(request: pytest.FixtureRequest) -> Release:
    """The containerd release to test with. If it is not installed, the tests fail and name the fix."""
    found: Release = request.param
    print(f"{found.label} is {found.check()}")
    return found


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Three nodes and the registry, created once for all tests of a module, and not started."""
    with Lab(release, ("n1", "n2", "n3")) as lab:
        yield lab


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the last lines of all logs of the lab or cluster to the report of a failed test."""
    report = yield
    for name in ("shared_lab", "cluster"):
        logs = getattr(getattr(item, "funcargs", {}).get(name), "logs", None)
        if report.failed and logs is not None:
            report.sections += [(f"log of {title}", text) for title, text in logs().items()]
    return report
