"""Runs `rykte` with cells of at most three nodes, so that seven mirrors are enough for a divided cluster.

  python -P tiny_cells.py SCRIPT [ARGUMENT...]

A large cluster divides itself into groups of nodes, its *cells*. With the real limit, that would take far more nodes
than one machine can run.
"""

import runpy
import sys
from pathlib import Path


def main() -> None:
    """Run SCRIPT as the main program."""
    # Only the product is installed in the mirrors' environment, and -P leaves this checkout out of the path.
    sys.path.append(str(Path(__file__).parents[2]))
    from app.peers import cells
    from lab.constants import set_constant

    set_constant(cells, "MAX_CELL_NODES", 3)
    sys.argv = sys.argv[1:]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
