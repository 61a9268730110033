"""The contract of a *bootstrapper*, which tells a node at what addresses it may find the cluster's gossip.

CONTRIBUTING.md describes how to add one. If it names only members that have started, `app/node/node.py` should also set
`Bootstrap.lists_running_members` for it.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from app.net.address import Address


class BootstrapError(Exception):
    """The source of addresses can't be used now. The text names it and the reason."""


class Bootstrapper(Protocol):
    """Finds addresses of members. Subclass it: most bootstrappers need no `start` and `stop`."""

    def start(self, report_address: Callable[[Address], None]) -> None:  # noqa: ARG002
        """Begin background work, if there is any. The membership is already running.

        If that work finds an address, it calls `report_address`, which never blocks. Unless the address belongs to a
        known member, `addresses` is then called at once instead of after the usual pause.
        """
        return

    def stop(self) -> None:
        """End the background work. May be called twice."""
        return

    def addresses(self) -> Sequence[Address]:
        """Return gossip addresses of some members, in any order. There may be none.

        Hosts are IP addresses. Some may be out of date, and this node's own may be among them. This is called again and
        again. It may block for some seconds, but only the calling greenlet. Raises `BootstrapError`.
        """
