"""The mirror: composes membership, directory and the search for peers around a content store."""

import sys

# After a change, run `make version`.
__version__ = "0.1.0-rc.2"

# structlog imports rich if it can, which costs each process 3 MB and 90 ms. This entry makes the import fail.
# Only `app/plugin/terminal.py` needs rich, and removes the entry.
sys.modules.setdefault("rich", None)  # type: ignore[arg-type]  # None is the documented way to block an import
