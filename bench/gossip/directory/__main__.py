"""The command that measures the directory, a node's table of which members hold which content.

It prints three tables, each from a module of its own. The package's docstring explains their columns.
"""

import argparse

from bench.gossip import directory
from bench.gossip.directory.blocking import print_blocking_table
from bench.gossip.directory.lookups import print_lookup_table
from bench.gossip.directory.spreading import print_spreading_table


def main() -> None:
    """Run the measurements and print the tables."""
    parser = argparse.ArgumentParser(
        "python -m bench.gossip.directory",
        description=directory.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("sizes", metavar="SIZE", type=int, nargs="*", default=[10, 50, 100])
    parser.add_argument("--loss", type=float, default=0.0, help="share of the datagrams that are lost")
    parser.add_argument("--other", action="store_true", help="also pull different images: many more messages")
    options = parser.parse_args()

    print_lookup_table()
    print_blocking_table()
    print_spreading_table(options.sizes, options.loss, with_other_keys=options.other)


if __name__ == "__main__":
    main()
