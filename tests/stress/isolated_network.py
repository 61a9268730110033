"""A network of its own for a test, so that a flood reaches nothing else on this machine."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lab.nodes import leftovers
from lab.nodes.network import Switch
from lab.nodes.runname import RunName


@contextmanager
def isolated_network() -> Iterator[Switch]:
    """Yield a switch without hosts. At the end, remove it, its hosts, and the processes that still run on them."""
    name = RunName.own()
    leftovers.remove(name)
    try:
        yield Switch.create(name)
    finally:
        leftovers.remove(name)


def write_etc_hosts(folder: Path) -> Path:
    """Write the file that a `Process` sees as /etc/hosts, and return its path."""
    path = folder / "hosts"
    path.write_text("127.0.0.1 localhost\n")
    return path
