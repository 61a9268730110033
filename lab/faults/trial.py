"""Sets up one run of a fault test, a *trial*, and has the tools with which the test causes its fault.

A trial has three nodes, each with a containerd and a *mirror* (Rykte). Up to two of them, the *holders*, already have
an image. The third, the *puller*, pulls that image, and its mirror should get the content from the holders:

    trial.break_first_asked_holder("reset", MID_LAYER_OFFSET)  # resets the connection after this many bytes
    outcome = trial.pull()

In front of each holder's mirror stands an *interceptor*, a proxy that can break responses. A fault has a `kind`, such
as "reset", and a `value`, such as an offset. `lab/nodes/interceptor.py` lists both.

The puller chooses between two holders by their responses to its *probes*, which are HEAD requests. So a test can't know
which holder will serve a layer. It either breaks whichever holder is asked first, or decides the race with
`make_puller_choose`.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from lab.nodes.cri import Call, Outcome
from lab.nodes.holders import wait_until_granted, wait_until_known
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.interception import Fault
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until

HOLDERS = ("n1", "n2")
PULLER = "n3"
#: The size of the layer that the faults hit. A mirror passes large bodies on in another way than small ones, and this
#: layer counts as large. It also takes long enough for a fault to happen while it is being sent.
LAYER_BYTES = 24 * MEBIBYTE
#: An offset in the large layer that is far from both of its ends.
MID_LAYER_OFFSET = 8 * MEBIBYTE
PULL_TIMEOUT_S = 40.0
#: In place of a holder's name: a fault belongs to the holder that first gets a matching request.
_FIRST_ASKED = "first"
#: Delay of a late response to a probe: later than another holder's response, but within the time limit.
_LATE_PROBE_S = 0.3


class Trial:
    """One run of a row of `rows.py`.

    The rows share a lab, but the puller's mirror is new for each, and so knows nothing of earlier faults.
    """

    def __init__(
        self, lab: Lab, row_name: str, *, holder_count: int, layer_sizes: Sequence[int], may_retry: bool
    ) -> None:
        self.lab = lab
        self.image = Image.of(row_name, *layer_sizes)
        self.repository = f"faults/{row_name}"
        self.reference = f"{self.repository}:v1"
        self.holders = [lab.nodes[name] for name in HOLDERS[:holder_count]]
        self.puller = lab.nodes[PULLER]
        self._interceptions = {holder: lab.interception(holder) for holder in self.holders}
        self._may_retry = may_retry
        self._claim_directory = lab.directory / f"tokens-{row_name}"

    @property
    def layer(self) -> str:
        """The digest of the image's second layer, which faults affect by default."""
        return self.image.layers[1].digest

    def prepare(self, puller_options: tuple[str, ...], registry_megabit_per_s: int | None) -> None:
        """Start everything. Wait until the holders have the image, and the puller's new mirror knows that."""
        self.lab.repair_and_start()
        self._claim_directory.mkdir()
        self.puller.rykte.process.stop()
        self.puller.rykte.options = puller_options
        if registry_megabit_per_s is not None:
            self._slow_down_registry(registry_megabit_per_s)
        self.lab.start_mirrors(*HOLDERS)

        self.lab.upstream.push(self.image, self.repository, "v1")
        for holder in self.holders:
            holder.pull(self.reference)
            wait_until_granted(self.image.digest, holder=holder)  # for the rows without a registry
        for interception in self._interceptions.values():
            interception.start()

        self.lab.start_mirrors(PULLER)
        for holder in self.holders:
            self.wait_until_puller_knows(holder)

    def _slow_down_registry(self, megabit_per_s: int) -> None:
        for name in HOLDERS:  # their mirrors would still expect the speed of earlier rows
            self.lab.nodes[name].rykte.process.stop()
        self.lab.upstream.namespace.slow_down(megabit_per_s)

        # The puller gives up on slow holders if it expects the registry to be faster. It learns the registry's speed
        # from the mirror that has run longest. If that were a holder with a full link, its replies could all come too
        # late, and the puller would assume a fast registry. So a node without the image starts first.
        nodes_without_image = HOLDERS[len(self.holders) :]
        if nodes_without_image:
            self.lab.start_mirrors(*nodes_without_image)

    def clean_up(self) -> None:
        """Stop the interceptors, and lift the registry's limit. The next trial's `prepare` repairs everything else."""
        self.lab.upstream.namespace.full_speed()
        for interception in self._interceptions.values():
            interception.stop()

    def restart_mirror(self, holder: Node, *launcher: str) -> None:
        """Restart a holder's mirror, and wait until the puller knows it again. The holder then has no fault."""
        # An interceptor ends for good if a peer connects while its mirror is away.
        interception = self._interceptions[holder]
        interception.stop()
        holder.rykte.process.stop()
        holder.rykte.process.start(*launcher)
        self.lab.start_mirrors()  # all of them run, so this only waits until they know each other
        interception.start()
        self.wait_until_puller_knows(holder)

    def wait_until_puller_knows(self, holder: Node) -> None:
        """Wait until the puller's mirror knows that this node has the whole image."""
        wait_until_known(*self.image.digests, holder=holder, at=self.puller, timeout_s=15)

    # -- faults -----------------------------------------------------------------

    def stop_registry(self) -> None:
        """Stop the registry, and pull by digest from now on, so that no fault hits the comparison of the holders' tags.

        The pull first waits until the puller's mirror is sure that the registry is down, which takes 10 s.
        """
        self.lab.stop_upstream()
        self.reference = f"{self.repository}@{self.image.digest}"

    def break_first_asked_holder(self, kind: str, value: float = 0, *, method: str = "GET", path: str = "") -> None:
        """Break the responses of the holder that first gets a request for `path` (default: the layer)."""
        fault = self._new_fault(kind, value, owner=_FIRST_ASKED, method=method, path=path)
        for interception in self._interceptions.values():
            interception.set_faults([fault])

    def break_holder(self, holder: Node, kind: str, value: float = 0, *, method: str = "GET", path: str = "") -> None:
        """Break this holder's responses to requests for `path` (default: the layer). Replaces its earlier fault."""
        self._interceptions[holder].set_faults(
            [self._new_fault(kind, value, owner=holder.name, method=method, path=path)]
        )

    def repair_holder(self, holder: Node) -> None:
        """Let this holder respond correctly again, by replacing its fault with one that matches no request."""
        self.break_holder(holder, "range", path="/nothing")

    def break_all_holders(self, kind: str, value: float, *, kind_of_others: str) -> None:
        """Give one fault to the holder that is first asked for the layer, and another fault to the other holders."""
        first_fault = self._new_fault(kind, value, owner=_FIRST_ASKED)
        for holder, interception in self._interceptions.items():
            interception.set_faults([first_fault, self._new_fault(kind_of_others, value=0, owner=holder.name)])

    def make_puller_choose(self, holder: Node) -> None:
        """Delay the other holders' responses to probes, so that the puller chooses this holder for all content."""
        for other in self.holders:
            if other is not holder:
                self.break_holder(other, "wait", _LATE_PROBE_S, method="HEAD", path="/")

    def break_disk(self, holder: Node, *, good_bytes: int, how: str) -> None:
        """Make the holder's file of the layer `unreadable` or `wrong` after this many bytes."""
        self._interceptions[holder].break_file(holder.containerd.blob(self.layer), good_bytes, how)

    def _new_fault(self, kind: str, value: float, *, owner: str, method: str = "GET", path: str = "") -> Fault:
        return Fault(
            kind=kind,
            token=self._claim_file(kind, owner),
            value=value,
            method=method,
            path=path or f"/blobs/{self.layer}",
        )

    def _claim_file(self, kind: str, owner: str) -> Path:
        """Return the file that decides which holder gets a fault: the one whose interceptor creates the file first."""
        return self._claim_directory / f"{kind}-{owner}"

    # -- pulls ------------------------------------------------------------------

    def pull(self) -> Outcome:
        """Pull the image. If that fails and the row allows a retry, pull once more, and time both pulls together."""
        started_at = time.monotonic()
        outcome = self.puller.try_pull(self.reference, PULL_TIMEOUT_S)
        if outcome.ok or not self._may_retry:
            return outcome

        second_outcome = self.puller.try_pull(self.reference, PULL_TIMEOUT_S)
        return replace(second_outcome, seconds=time.monotonic() - started_at)

    def start_pull(self) -> Call:
        return self.puller.start_pull(self.reference, PULL_TIMEOUT_S)

    def pull_with_interruption(self, interrupt: Callable[[Node], None], *, after_bytes: int) -> Outcome:
        """Pull the image. Pause the holder that sends this offset of the layer, call `interrupt(holder)`, and go on."""
        # On a busy machine, the puller divides the layer into stripes, so that offset may come from any holder.
        for holder in self._interceptions:
            self.break_holder(holder, "pause", after_bytes)
        claim_files = {holder: self._claim_file("pause", holder.name) for holder in self._interceptions}

        def paused_holders() -> list[Node]:
            return [holder for holder, file in claim_files.items() if file.with_suffix(".reached").exists()]

        pull = self.start_pull()
        wait_until(f"a holder has reached the offset {after_bytes}", paused_holders, timeout_s=30)
        interrupt(paused_holders()[0])
        for file in claim_files.values():
            file.with_suffix(".go").touch()
        return pull.outcome()
