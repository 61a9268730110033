"""When `kubectl rykte pre-pull` ends. `tests/e2e/test_pre_pull.py` runs it on a cluster."""

from contextlib import nullcontext

import pytest
from click import ClickException
from click.testing import CliRunner

from app.cli import cli
from app.plugin.kubectl import KubectlError
from app.plugin.pre_pull import PrePullState, wait_for_images
from app.plugin.sleepers import Lack

PULLING, FULL, FAILED = Lack("", is_pulling=True), Lack("full"), Lack("not found", is_final=True)


def of_two(*lacks: Lack) -> PrePullState:
    return PrePullState(2, 2 - len(lacks), {f"n{number}": lack for number, lack in enumerate(lacks)})


@pytest.mark.parametrize(
    ("states", "error", "ends_at"),
    [
        ({0: PrePullState(), 100: of_two(PULLING), 500: of_two()}, "", 500),
        ({0: of_two(FULL), 20: of_two()}, "", 20),
        ({0: of_two(FULL), 5: None, 100: of_two()}, "", 100),
        ({0: of_two(FULL, PULLING), 100: of_two(FULL)}, "did not get the images", 131),
        ({0: of_two(FAILED, PULLING), 100: of_two(FAILED)}, "did not get the images", 100),
        ({0: of_two(PULLING)}, "after 600 s", 600),
        ({0: PrePullState(0)}, "no node matches", 1),
    ],
    ids=["slow", "full for a moment", "no API server", "full", "one fails", "timeout", "no node"],
)
def test_the_end(states: dict[int, PrePullState | None], error: str, ends_at: int) -> None:
    """It waits for as long as some node pulls, succeeds only with all nodes, and shows each state once."""
    pauses: list[float] = []
    shown: list[PrePullState] = []

    def poll() -> PrePullState:
        if (state := states[max(at for at in states if at <= sum(pauses))]) is None:
            raise KubectlError("no response")
        return state

    with pytest.raises(ClickException, match=error) if error else nullcontext():
        wait_for_images(poll, shown.append, 600, lambda: sum(pauses), pauses.append)
    assert sum(pauses) == ends_at
    assert shown == [each for each in states.values() if each and each.total is not None]


@pytest.mark.parametrize(
    "words", ["a:1", "ds/agent", "ds/agent a:1 -l b", "job/a a:1", "-l a=b=c a:1", "-l a b --timeout 5"]
)
def test_wrong_arguments(words: str) -> None:
    """They are refused before kubectl runs."""
    assert CliRunner(env={"PATH": ""}).invoke(cli, ["pre-pull", *words.split()]).exit_code == 2
