"""The most important rows of the fault matrix. `make faults` runs all rows."""

import pytest

from lab.faults.rows import ROWS, Row
from lab.faults.table import run
from lab.nodes.lab import Lab


@pytest.mark.parametrize("row", [row for row in ROWS if row.important], ids=lambda row: row.name)
def test_pull_survives(shared_lab: Lab, row: Row):
    """The pull gets the right bytes. If the peers can get around the fault, it needs no registry."""
    result = run(shared_lab, row, has_upstream=row.from_upstream)
    print(result.line())
    assert result.problem is None
