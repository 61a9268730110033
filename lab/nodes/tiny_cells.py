"""Runs `rykte` with cells of at most three nodes, so that seven mirrors are enough for a divided cluster.

python -P tiny_cells.py SCRIPT [ARGUMENT...]
"""

import runpy
import sys


def main() -> None:
    """Run SCRIPT as the main program."""
    from app.peers import cells

    cells.MAX_CELL_NODES = 3
    sys.argv = sys.argv[1:]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
