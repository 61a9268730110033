"""Tests for the benchmark `python -m bench.gossip.cluster`, which simulates clusters and prints a row for each.

In a `Run`, one node announces a new key, one leaves, and `kills` nodes crash. With `storm`, all nodes first join at the
same moment, instead of knowing each other from the start.
"""

from typing import NamedTuple

import pytest

from bench.gossip.cluster import Run, main


class Row(NamedTuple):
    """The columns of a printed row."""

    size: str
    formed_s: str
    idle_gossip_bytes_s: str
    idle_http_bytes_s: str
    half_know_key_s: str
    most_know_key_s: str
    all_know_key_s: str
    leave_seen_s: str
    median_crash_seen_s: str
    late_crash_seen_s: str
    false_deaths: str
    cpu_s: str
    memory_mb: str
    trace: str


def parse_row(line: str) -> Row:
    return Row(*line.split())


def repeatable_figures(seed: int) -> Row:
    """Return the row of a run, without the figures that depend on the machine."""
    row = parse_row(Run(size=12, loss=0.05, seed=seed, storm=True, kills=1).measure().format_row())
    return row._replace(cpu_s="", memory_mb="")


def test_the_same_options_give_the_same_figures() -> None:
    figures = repeatable_figures(seed=3)

    assert repeatable_figures(seed=3) == figures
    assert repeatable_figures(seed=4) != figures


def test_each_size_gets_a_row_without_false_deaths(
    capsys: pytest.CaptureFixture[str],
) -> None:
    main(["--nodes", "4", "8", "--kills", "1"])

    rows = [parse_row(line) for line in capsys.readouterr().out.splitlines()[-2:]]
    assert [row.size for row in rows] == ["4", "8"]
    assert [row.false_deaths for row in rows] == ["0", "0"]


@pytest.mark.parametrize("storm", [False, True])
def test_a_run_with_few_directories_measures_all_times(storm: bool) -> None:
    """To save memory, simulations of over 1,000 nodes let only a few nodes keep a directory of the others' keys."""
    run = Run(size=12, loss=0.0, seed=1, storm=storm, kills=1, directories=4)

    row = parse_row(run.measure().format_row())

    assert 0 < float(row.all_know_key_s) < 5
    assert 0 < float(row.leave_seen_s) < 5
    assert 0 < float(row.median_crash_seen_s) < 30
    assert row.false_deaths == "0"
