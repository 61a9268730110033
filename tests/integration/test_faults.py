"""A pull survives the most important faults of the table in `lab/faults`. `make faults` runs the whole table.

In each row, a real containerd pulls an image that other nodes have, and something breaks on the way: for example, such
a node sends a bad response, or loses its link. `run_row` stages the fault, pulls, and returns a `problem` if the pull
went wrong.
"""

import pytest

from lab.faults.rows import ROWS, Row
from lab.faults.table import run_row
from lab.nodes.lab import Lab


@pytest.mark.parametrize("row", [row for row in ROWS if row.important], ids=lambda row: row.name)
def test_pull_survives(shared_lab: Lab, row: Row) -> None:
    """The pull gets the right bytes. Unless the row allows the registry, the other nodes must deliver them all."""
    result = run_row(shared_lab, row, with_registry=row.may_use_registry)

    print(result.format_line())
    assert result.problem is None
