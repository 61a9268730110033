"""The most important rows of the fault matrix in `lab/faults`. `make faults` runs all rows.

Each row breaks something while a node pulls an image from its peers, such as a peer's response or its link.
"""

import pytest

from lab.faults.rows import ROWS, Row
from lab.faults.table import run_row
from lab.nodes.lab import Lab


@pytest.mark.parametrize("row", [row for row in ROWS if row.important], ids=lambda row: row.name)
def test_pull_survives(shared_lab: Lab, row: Row) -> None:
    """The pull gets the right bytes. If the peers can get around the fault, it needs no registry."""
    result = run_row(shared_lab, row, with_registry=row.may_use_registry)

    print(result.format_line())
    assert result.problem is None
