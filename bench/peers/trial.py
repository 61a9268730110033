"""Lets nodes pull an image through one of the compared mirrors, and measures the pulls.

A *candidate* is such a mirror, running on four nodes. One candidate is no mirror at all, and so has no processes. The
figures of a pull are:

  seconds   the time of the slowest node
  copies    the bytes that the registry has sent, divided by the size of the image
  cpu_s     the CPU time of all processes of the candidate
"""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.dataplane.measure import cpu_seconds
from bench.peers.candidates import Candidate
from lab.nodes.cri import Call
from lab.nodes.image import Image
from lab.nodes.node import Node

#: The figures of one measurement by name, and a `remark` if something went wrong.
Result = dict[str, float | str]
TAG = "v1"
#: The speed of the registry's link, and the round trip to it, in the cases that use `Trial.slow_registry`.
REGISTRY_LINK_MBIT = 80
_ROUND_TRIP_MS = 20
#: Mirrors get this time after a pull, to tell each other what they have.
GOSSIP_DELAY_S = 1.0
#: The registry has stopped sending if it sends no more than this in `_QUIET_INTERVAL_S`.
_MAX_QUIET_BYTES = 100_000
_QUIET_INTERVAL_S = 0.2


@dataclass(frozen=True, slots=True)
class CaseImage:
    """The image that the nodes pull in one case."""

    repository: str
    #: Layers of random bytes, or the directory of an OCI layout with a real image.
    source: Image | Path
    #: The bytes of all layers.
    size: int
    #: How many such images a node pulls at once, in the cases that have many.
    count: int = 1


class Trial:
    """One case with one running candidate. Creating it pushes the case's image to the registry."""

    def __init__(self, candidate: Candidate, image: CaseImage) -> None:
        self.upstream = candidate.lab.upstream
        self.candidate = candidate
        self.nodes = candidate.nodes
        self.image = image
        self.reference = f"{image.repository}:{TAG}"
        if isinstance(image.source, Image):
            self.upstream.push(image.source, image.repository, TAG)
        else:
            self.upstream.push_layout(image.source, image.repository, TAG)

    @contextmanager
    def slow_registry(self) -> Iterator[None]:
        """Limit the registry's speed, and delay its packets."""
        self.upstream.namespace.slow_down(REGISTRY_LINK_MBIT)
        with self.upstream.adding_latency(_ROUND_TRIP_MS):
            yield
        self.upstream.namespace.full_speed()

    def give_first_node_the_image(self) -> None:
        """Let the first node pull the image, if there is a mirror that can profit from it."""
        if self.candidate.processes:
            self.nodes[0].pull(self.reference, timeout_s=300)
            time.sleep(GOSSIP_DELAY_S)

    def pull(self, nodes: Sequence[Node], timeout_s: float = 600, fault: Callable[[], Node] | None = None) -> Result:
        """Let these nodes pull at the same time. Return the figures, or only a `remark` if a pull has failed.

        `fault` is called when the registry has sent half a copy. It returns a host whose pull does not count.
        """
        sent_before = self.upstream.namespace.sent_bytes()
        cpu_before_s = self.candidate_cpu_s()
        pulls = {node: node.start_pull(self.reference, timeout_s) for node in nodes}

        lost_host = None
        if fault and self._wait_for_half_a_copy(list(pulls.values()), sent_before):
            lost_host = fault()

        outcomes = [pull.outcome() for node, pull in pulls.items() if node is not lost_host]
        if not lost_host:  # a fault kills processes on purpose
            self.candidate.exit_if_crashed()

        for outcome in outcomes:
            if not outcome.ok:
                print(f"{self.candidate.name}: {outcome.status}: {outcome.message}", file=sys.stderr)
                has_timed_out = outcome.seconds >= timeout_s - 0.5
                return {"remark": f"not done after {timeout_s:g} s" if has_timed_out else "the pull fails"}

        result: Result = {"seconds": max(outcome.seconds for outcome in outcomes)}
        if self.candidate.processes and not fault:
            result["cpu_s"] = self.candidate_cpu_s() - cpu_before_s
        result["copies"] = (self._wait_for_final_registry_bytes() - sent_before) / self.image.size
        return result

    def _wait_for_half_a_copy(self, pulls: Sequence[Call], sent_before: int) -> bool:
        """Wait until the registry has sent half of the image. Return False if all pulls end before that."""
        while not all(pull.is_done() for pull in pulls):
            time.sleep(0.1)
            if self.upstream.namespace.sent_bytes() - sent_before > self.image.size / 2:
                return True
        return False

    def candidate_cpu_s(self) -> float:
        processes = [process for host in self.candidate.processes for process in self.candidate.processes_on(host)]
        return sum(cpu_seconds(process.pid) for process in processes if process.is_running())

    def _wait_for_final_registry_bytes(self) -> int:
        """Return the bytes that the registry has sent, when it has stopped. A cache may still download after a pull."""
        sent = self.upstream.namespace.sent_bytes()
        while True:
            time.sleep(_QUIET_INTERVAL_S)
            sent_before = sent
            sent = self.upstream.namespace.sent_bytes()
            if sent - sent_before <= _MAX_QUIET_BYTES:
                return sent
