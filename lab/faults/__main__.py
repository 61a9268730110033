"""Prints the fault matrix. Needs root and `make setup`."""

import argparse
import sys
import traceback
from collections import deque
from collections.abc import Iterator, Sequence

from lab.faults.rows import ROWS, Row
from lab.faults.table import Result, format_table, run_row
from lab.nodes.containerd import DEFAULT_RELEASE, RELEASES, Release
from lab.nodes.lab import Lab


def main() -> int:
    """Test the selected faults with each containerd. Return 1 if one has an error, a wrong result or a delay."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--containerd", choices=RELEASES, action="append", help="repeatable; default: containerd-2")
    parser.add_argument("--important", action="store_true", help="only the most important rows")
    parser.add_argument("rows", nargs="*", metavar="ROW")
    arguments = parser.parse_args()

    if unknown := set(arguments.rows) - {row.name for row in ROWS}:
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    selected = [row for row in ROWS if row.name in arguments.rows or not arguments.rows]
    rows = [row for row in selected if row.important or not arguments.important]

    results: list[Result] = []
    for label in arguments.containerd or [DEFAULT_RELEASE.label]:
        for result in _run_rows(RELEASES[label], rows):
            results.append(result)
            print(result.format_line(), flush=True)

    print(f"\n{format_table(results)}")
    return int(any(result.problem or result.slowness for result in results))


def _run_rows(release: Release, rows: Sequence[Row]) -> Iterator[Result]:
    """Run these rows in one lab. If a row raises an exception, the lab may be broken, so the rest gets a new lab."""
    remaining = deque(rows)
    while remaining:
        with Lab(release, ("n1", "n2", "n3")) as lab:
            try:
                while remaining:
                    row = remaining.popleft()
                    yield run_row(lab, row)
            except Exception as error:  # noqa: BLE001 - printed with its traceback
                traceback.print_exc()
                yield Result(row=row, release_label=release.label, outcome="error", error_message=repr(error))


if __name__ == "__main__":
    sys.exit(main())
