"""The setting for a fault: an image on one or two nodes, a node that pulls it, and functions that break something."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from lab.nodes.cri import Call, Outcome
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.interception import Fault
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until

HOLDERS, PULLER = ("n1", "n2"), "n3"
#: Large enough for the relay's method for large bodies, and for a fault in the middle.
LAYER_BYTES = 24 * MEBIBYTE
MIDDLE = 8 * MEBIBYTE
PULL_TIMEOUT_S = 40.0
_ONE_FOR_ALL = "one"
#: Delay of a late response to a probe: later than another holder's response, but within the time limit.
_LATE_S = 0.3


class Scene:
    """The setting for a row of the fault matrix. The pulling node's mirror is new, and does not know earlier rows."""

    def __init__(self, lab: Lab, row: str, holders: int, layers: Sequence[int], *, retry: bool) -> None:
        """`layers` are the sizes of the image's layers. Faults affect the second one. For `retry`, see `pull`."""
        self.lab = lab
        self.image = Image.of(row, *layers)
        self._repository = f"faults/{row}"
        self.reference = f"{self._repository}:v1"
        self.holders = [lab.nodes[name] for name in HOLDERS[:holders]]
        self.puller = lab.nodes[PULLER]
        self._interceptions = {node.name: lab.interception(node) for node in self.holders}
        self._retry = retry
        self._tokens = lab.directory / f"tokens-{row}"

    @property
    def layer(self) -> str:
        """The digest of the layer that faults affect."""
        return self.image.layers[1].digest

    def prepare(self, options: tuple[str, ...], registry_megabit_per_s: int | None) -> None:
        """Start everything. Wait until the holders have the image, and the pulling node's new mirror knows them.

        That mirror gets the `options`. If the registry's link gets a limit, all mirrors are new, and measure that.
        """
        self.lab.heal()
        self._tokens.mkdir()
        self.puller.rykte.process.stop()
        self.puller.rykte.options = options
        if registry_megabit_per_s is not None:
            for name in HOLDERS:  # they would still expect the speed of earlier rows
                self.lab.nodes[name].rykte.process.stop()
            self.lab.upstream.namespace.slow_down(registry_megabit_per_s)
            # The oldest mirror keeps the measured speed, so it must not be a holder whose link the row fills. If all
            # its replies came too late, the deadline would assume a fast registry, and send a layer there.
            if others := HOLDERS[len(self.holders) :]:
                self.lab.start_mirrors(*others)
        self.lab.start_mirrors(*HOLDERS)
        self.lab.upstream.push(self.image, self._repository, "v1")
        for holder in self.holders:
            holder.pull(self.reference)
        for interception in self._interceptions.values():
            interception.start()
        self.lab.start_mirrors(PULLER)
        self.wait_until_known(*self.holders)

    def clear(self) -> None:
        """Stop the faults in responses, and the registry's limit. The next `prepare` repairs everything else."""
        self.lab.upstream.namespace.full_speed()
        for interception in self._interceptions.values():
            interception.stop()

    def wait_until_known(self, *holders: Node) -> None:
        """Wait until the pulling node's mirror knows that these nodes have the whole image."""
        names = {holder.name for holder in holders}
        for digest in self.image.digests:
            knows = partial(self._knows, digest, names)
            wait_until(f"{self.puller.name} knows that {sorted(names)} hold {digest}", knows, timeout_s=15)

    def _knows(self, digest: str, names: set[str]) -> bool:
        return names <= self.puller.rykte.holders(digest)

    # -- faults -----------------------------------------------------------------

    def stop_upstream(self) -> None:
        """Stop the registry, and pull by digest from now on, since a tag would wait 10 s for proof of the outage."""
        self.lab.upstream.process.stop()
        self.reference = f"{self._repository}@{self.image.digest}"

    def spoil(self, kind: str, value: float = 0, *, method: str = "GET", path: str = "") -> None:
        """Break the responses of one holder: the first that gets a request for `path` (default: the large layer)."""
        self._plan({node.name: [self._fault(kind, value, method, path, _ONE_FOR_ALL)] for node in self.holders})

    def spoil_at(self, node: Node, kind: str, value: float = 0, *, method: str = "GET", path: str = "") -> None:
        """Break the responses of this holder."""
        self._plan({node.name: [self._fault(kind, value, method, path, node.name)]})

    def spoil_first_then_all(self, first: Fault, then: str) -> None:
        """Give all holders both faults. Only the first holder that gets the request uses `first`, the others `then`."""
        for node in self.holders:
            self._interceptions[node.name].spoil([first, self._fault(then, 0, first.method, first.path, node.name)])

    def prefer(self, node: Node) -> None:
        """Delay the probe responses of the other holders, so that `node` is chosen for each content."""
        for other in self.holders:
            if other is not node:
                self.spoil_at(other, "wait", _LATE_S, method="HEAD", path="/")

    def break_disk(self, node: Node, good_bytes: int, how: str = "unreadable") -> None:
        """Make the layer on this node `unreadable` or `wrong` after this many bytes."""
        self._interceptions[node.name].break_file(node.containerd.blob(self.layer), good_bytes, how)

    def first_fault(self, kind: str, value: float) -> Fault:
        """Return a fault for the first holder that gets the request. Pass it to `spoil_first_then_all` as `first`."""
        return self._fault(kind, value, "GET", "", _ONE_FOR_ALL)

    def _fault(self, kind: str, value: float, method: str, path: str, token: str) -> Fault:
        return Fault(kind, self._tokens / f"{kind}-{token}", value, method, path or f"/blobs/{self.layer}")

    def _plan(self, faults: dict[str, list[Fault]]) -> None:
        for name, planned in faults.items():
            self._interceptions[name].spoil(planned)

    # -- pulls ------------------------------------------------------------------

    def pull(self) -> Outcome:
        """Pull the image and wait for the result. With `retry`, repeat a failed pull once, and time both together."""
        started = time.monotonic()
        outcome = self.puller.try_pull(self.reference, PULL_TIMEOUT_S)
        if outcome.ok or not self._retry:
            return outcome
        return replace(self.puller.try_pull(self.reference, PULL_TIMEOUT_S), seconds=time.monotonic() - started)

    def start_pull(self) -> Call:
        return self.puller.start_pull(self.reference, PULL_TIMEOUT_S)

    def pull_and_at(self, value: int, act: Callable[[Node], None]) -> Outcome:
        """Pull the image. When a holder has sent `value` bytes of the layer, call `act(holder)`, then continue."""
        self.spoil("pause", value)
        token = self._tokens / f"pause-{_ONE_FOR_ALL}"
        reached = token.with_suffix(".reached")
        call = self.start_pull()
        wait_until(f"{value} bytes of the layer have left a holder", reached.exists, timeout_s=20)
        act(self._owner(token))
        token.with_suffix(".go").touch()
        return call.outcome()

    def _owner(self, token: Path) -> Node:
        plan = Path(token.read_text())
        return next(each.node for each in self._interceptions.values() if each.plan == plan)
