"""Rykte, a registry mirror that lets the nodes of a cluster serve container images to each other.

ARCHITECTURE.md has a map of the packages. Begin with `app/node/node.py`, which puts them together. The modules that lie
directly in this directory are the command line (`cli.py`), the contract of the content sources (`source.py`), and small
helpers that several packages share.
"""

import sys

# After a change, run `make version`.
__version__ = "0.1.0-rc.6"

# structlog imports rich if it can, which costs each process 3 MB and 90 ms. This entry makes the import fail.
# Only `app/plugin/terminal.py` needs rich, and removes the entry.
sys.modules.setdefault("rich", None)  # type: ignore[arg-type]  # None is the documented way to block an import
