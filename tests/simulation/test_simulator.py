"""The simulator works as a program: `python -m bench.gossip.cluster`."""

import pytest

from bench.gossip.cluster import Run, main


def figures(seed: int) -> list[str]:
    """Return the printed figures of a run, without its CPU time and memory."""
    row = Run(12, 0.05, seed, storm=True, kills=1).row().split()
    return row[:-3] + row[-1:]


def test_the_same_seed_gives_the_same_trace() -> None:
    """The figures and the trace of a run depend only on its options."""
    assert figures(3) == figures(3)
    assert figures(3) != figures(4)


def test_several_sizes_in_one_call(capsys: pytest.CaptureFixture[str]) -> None:
    """Several sizes in one command give one line each. Without packet loss, no living member is marked as failed."""
    main(["--nodes", "4", "8", "--kills", "1"])
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[-2:]]
    assert [row[0] for row in rows] == ["4", "8"]
    assert [row[-4] for row in rows] == ["0", "0"]


@pytest.mark.parametrize("storm", [False, True])
def test_a_sample_with_directories(storm: bool) -> None:
    """All times are measured even if only some nodes have a directory, as in simulations of over 1,000 nodes."""
    row = Run(12, 0.0, 1, storm=storm, kills=1, directories=4).row().split()
    all_know_s, left_s, dead_s = float(row[6]), float(row[7]), float(row[8])
    assert 0 < all_know_s < 5
    assert 0 < left_s < 5
    assert 0 < dead_s < 30
    assert row[-4] == "0"
