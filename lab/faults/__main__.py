"""Prints the fault matrix. Needs root and `make setup`.

The mirrors have no deadline, so that each row shows whether they get around the fault by themselves. The lab's registry
is so fast that the deadline would leave many pulls to it. `make bench-slowdown` tests the deadline.
"""

import argparse
import os
import sys
import traceback
from collections import deque
from collections.abc import Iterator, Sequence

from lab.faults.rows import ROWS, Row
from lab.faults.table import Result, run, table
from lab.nodes.containerd import Release, known_releases, releases
from lab.nodes.lab import Lab


def main() -> int:
    """Test the selected faults with each containerd. Return 1 if one has an error, a wrong result or a delay."""
    known = known_releases()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--containerd", choices=known, action="append", help="repeatable; default: those of `make setup`"
    )
    parser.add_argument("--important", action="store_true", help="only the most important rows")
    parser.add_argument("rows", nargs="*", metavar="ROW")
    chosen = parser.parse_args()
    if unknown := set(chosen.rows) - {row.name for row in ROWS}:
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    selected = [row for row in ROWS if row.name in chosen.rows or not chosen.rows]
    rows = [row for row in selected if row.important or not chosen.important]
    os.environ["RYKTE_MAX_SLOWDOWN"] = "off"
    results: list[Result] = []
    for label in chosen.containerd or [release.label for release in releases()]:
        for result in _test(known[label], rows):
            results.append(result)
            print(result.line(), flush=True)
    print(f"\n{table(results)}")
    return int(any(result.problem or result.delay for result in results))


def _test(release: Release, rows: Sequence[Row]) -> Iterator[Result]:
    """Test these rows in one lab. After an error in a row, test the others in a new lab."""
    waiting = deque(rows)
    while waiting:
        with Lab(release, ("n1", "n2", "n3")) as lab:
            try:
                while waiting:
                    row = waiting.popleft()
                    yield run(lab, row)
            except Exception as error:  # noqa: BLE001 - printed with its traceback
                traceback.print_exc()
                yield Result(row, release.label, "error", repr(error))


if __name__ == "__main__":
    sys.exit(main())
