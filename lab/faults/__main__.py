"""Prints the fault matrix. Needs root and `make setup`."""

import argparse
import sys
import traceback
from collections import deque
from collections.abc import Iterator, Sequence

from lab.faults.rows import ROWS, Row
from lab.faults.table import Result, run, table
from lab.nodes.containerd import DEFAULT_RELEASE, RELEASES, Release
from lab.nodes.lab import Lab


def main() -> int:
    """Test the selected faults with each containerd. Return 1 if one has an error, a wrong result or a delay."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--containerd", choices=RELEASES, action="append", help="repeatable; default: containerd-2")
    parser.add_argument("--important", action="store_true", help="only the most important rows")
    parser.add_argument("rows", nargs="*", metavar="ROW")
    chosen = parser.parse_args()
    if unknown := set(chosen.rows) - {row.name for row in ROWS}:
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    selected = [row for row in ROWS if row.name in chosen.rows or not chosen.rows]
    rows = [row for row in selected if row.important or not chosen.important]
    results: list[Result] = []
    for label in chosen.containerd or [DEFAULT_RELEASE.label]:
        for result in _test(RELEASES[label], rows):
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
