"""A real `Coordinator` with a fake clock, to which the test sends the messages of other nodes.

A blob's coordinator tells each node of the herd where to get the blob:

    herd = Herd()
    herd.ask("a")                 # UseRegistry
    herd.ask("b")                 # KeepWaiting
    herd.report("a", offset=MIB)  # "a" has its first mebibyte
    herd.ask("b")                 # UseParent("a"), so "b" copies the growing file of "a"

A request may name the image's `root`, nodes to `avoid` as the parent, `dead` ones that it can't connect to, and a
`holder`. In a report, `upstream` means that the bytes come from the registry.
"""

from app.herd.coordinator import (
    Coordinator,
    Decision,
)
from app.herd.messages import Report, UseParent
from app.oci.key import Digest
from lab.fakes.clock import FakeClock
from tests.app.herd.network import DIGEST, MIB, parent_request

#: The size of the herd's blob.
SIZE = 30 * MIB


class Herd:
    """A coordinator, and the messages that it gets about one blob."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        # The node "x/1" is in the availability zone "x". A name without a slash has no zone.
        self.coordinator = Coordinator(self.clock, lambda node: node.rpartition("/")[0])
        #: The latest decision with all its fields, for the tests that need more than `ask` returns.
        self.last_decision: Decision | None = None

    def ask(
        self,
        node: str,
        offset: int = 0,
        *,
        root: str = "",
        avoid: tuple[str, ...] = (),
        dead: tuple[str, ...] = (),
        holder: str = "",
    ) -> Decision:
        """Let a node ask where to get the blob. Of a `UseParent`, return only the parent's name."""
        request = parent_request(
            node, offset=offset, root=root, avoid=avoid, dead=dead, holder=holder, total=SIZE if holder else 0
        )
        decision = self.last_decision = self.coordinator.decide(request)
        return UseParent(decision.node) if isinstance(decision, UseParent) else decision

    def report(
        self, node: str, offset: int, *, size: int = SIZE, upstream: bool = False, complete: bool = False
    ) -> bool:
        """Let a node report that it has `offset` bytes. Return whether the waiting nodes should ask again."""
        report = Report(DIGEST, node, offset, size, upstream=upstream, received=offset, complete=complete, ended=False)
        return self.coordinator.report(report)

    def report_end(self, node: str, *, digest: Digest = DIGEST, upstream: bool = False, received: int = 0) -> None:
        """Let a node give its download up without a byte. `received` is what its pull has got of all blobs."""
        self.coordinator.report(
            Report(digest, node, offset=0, total=0, upstream=upstream, received=received, complete=False, ended=True)
        )
