"""The *soak test*: a long run with pulls, removals, kills and restarts on five nodes, in an order chosen by the seed.

  python -m lab.soak [--minutes 10] [--seed 1] [--containerd LABEL] [--web-ui]

Each node runs a containerd, a *mirror* (Rykte), and `watch-hosts`, which keeps the mirror in containerd's hosts.toml
files. The run finds what short tests miss: rare races, and leaks. It checks three things:

- No pull fails. While a node pulls, its containerd is not restarted and its link is not cut, because such a pull would
  also fail without a mirror.
- Nothing leaks. The mirrors of two *steady* nodes are never restarted. Their memory must not grow in the second half,
  and when they are idle at the end, they must have about as many descriptors as before the first pull.
- No hosts.toml is damaged. Each node runs the real `watch-hosts` while a `HostsOperator` edits the files. `watch-hosts`
  is killed too, which leaves the mirror in the files, and stopped, which takes it out. At the end, each file must name
  the mirror again, and `mirror remove` must leave exactly what the operator has written.
"""

import argparse
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial

from lab.browser import Browser
from lab.nodes.containerd import RELEASES, Release
from lab.nodes.cri import Call, Outcome
from lab.nodes.hosts_operator import HostsOperator
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.port_forward import forwarded
from lab.nodes.rykte import METRICS_PORT
from lab.nodes.usage import Usage, usage_of
from lab.waiting import wait_until

STEADY = ("n1", "n2")
NODES = (*STEADY, "n3", "n4", "n5")
_MAX_CONCURRENT_PULLS = 3
#: Pulls choose among this many of the newest images.
_CURRENT_IMAGE_COUNT = 8
_OUTAGE_RANGE_S = (0.2, 3.0)
#: The memory may still grow by this much in the second half, because of the allocator and new metric labels.
_MAX_GROWTH_KIB = 6 * 1024
#: How many more descriptors than at the start a mirror may have at the end.
_MAX_EXTRA_DESCRIPTORS = 8
#: How long to wait for the descriptors to close. A mirror closes connections that are idle for 60 s.
_IDLE_TIMEOUT_S = 90.0
#: How often the memory and the descriptors are measured during a run.
_SAMPLE_COUNT = 20
#: The memory at some point of the run is the lowest of this many samples in a row.
_SAMPLES_PER_READING = 5
#: The share of the pulls before which a new image is pushed.
_NEW_IMAGE_PROBABILITY = 0.25
#: The share of the pulls that name the image by its digest, and not by its tag.
_BY_DIGEST_PROBABILITY = 0.3
_LAYERS_PER_IMAGE = 4
_LAYER_SIZES = (1000, 100_000, MEBIBYTE, 5 * MEBIBYTE, 20 * MEBIBYTE)
_PAUSE_BETWEEN_STEPS_RANGE_S = (0.05, 0.4)


@dataclass(frozen=True, slots=True)
class RunningPull:
    """A pull in progress."""

    node: Node
    image: Image
    reference: str
    call: Call


@dataclass(frozen=True, slots=True)
class Outage:
    """Something that is broken until `repair_at` (monotonic seconds), when `repair` is called."""

    node: Node
    repair_at: float
    repair: Callable[[], None]
    cuts_node_off: bool = False


class Soak:
    """One run in a lab. Create it before `watch-hosts` starts, since it writes the operator's first files."""

    def __init__(self, lab: Lab, seed: int) -> None:
        self._lab = lab
        self._rng = random.Random(seed)
        self._current_images: list[tuple[str, Image]] = []  # each with its repository
        self._old_images: list[tuple[str, Image]] = []  # images that get no new pulls, and are not deleted yet
        self._running_pulls: list[RunningPull] = []
        self._outages: list[Outage] = []
        self._push_count = 0
        self._operators = {name: HostsOperator(node, self._rng) for name, node in lab.nodes.items()}

        #: How often each kind of step was taken.
        self.step_counts: Counter[str] = Counter()
        self.failed_pulls: list[str] = []
        #: The samples of the steady mirrors, each by node.
        self.usage: list[dict[str, Usage]] = []
        #: How many more descriptors each steady mirror has at the end than at the start.
        self.extra_descriptors: dict[str, int] = {}

    def run(self, seconds: float) -> None:
        """Run until the time is over, then wait for the running pulls."""
        started_at = time.monotonic()
        next_sample_s = 0.0
        while (elapsed_s := time.monotonic() - started_at) < seconds:
            if elapsed_s >= next_sample_s:
                self._sample_usage()
                print(
                    f"minute {elapsed_s / 60:.0f}: {self.step_counts['pull']} pulls, {len(self.failed_pulls)} failed",
                    flush=True,
                )
                next_sample_s += seconds / _SAMPLE_COUNT
            self._repair_outages(time.monotonic())
            self._collect_pulls(wait=False)
            self._delete_old_images()
            self._take_random_step()

        self._repair_outages(now=float("inf"))  # all of them
        self._collect_pulls(wait=True)
        self._sample_usage()

    def _sample_usage(self) -> None:
        self.usage.append({name: usage_of(self._lab.nodes[name]) for name in STEADY})

    def wait_for_descriptors_to_close(self) -> None:
        """Wait until the steady mirrors have closed idle connections, or the time for this is over."""
        deadline = time.monotonic() + _IDLE_TIMEOUT_S
        while True:
            for name in STEADY:
                at_start = self.usage[0][name].descriptors
                self.extra_descriptors[name] = usage_of(self._lab.nodes[name]).descriptors - at_start
            if max(self.extra_descriptors.values()) <= _MAX_EXTRA_DESCRIPTORS or time.monotonic() >= deadline:
                return
            time.sleep(1)

    def uninstall(self) -> list[str]:
        """Remove the mirrors from the hosts.toml files, and return how these differ from what the operators wrote."""
        return [fault for operator in self._operators.values() for fault in operator.uninstall()]

    def _take_random_step(self) -> None:
        # Of 22 steps, 12 are pulls, and 5 break something.
        steps = [self._start_pull] * 12 + [self._remove_image] * 3 + [self._change_hosts_files] * 2
        steps += [
            self._kill_mirror,
            self._stop_mirror,
            self._kill_or_stop_watch_hosts,
            self._restart_containerd,
            self._cut_link,
        ]
        self._rng.choice(steps)()
        time.sleep(self._rng.uniform(*_PAUSE_BETWEEN_STEPS_RANGE_S))

    # -- pulls ------------------------------------------------------------------

    def _start_pull(self) -> None:
        if len(self._running_pulls) >= _MAX_CONCURRENT_PULLS:
            return
        node = self._rng.choice([node for node in self._lab.nodes.values() if not self._is_cut_off(node)])
        if not self._current_images or self._rng.random() < _NEW_IMAGE_PROBABILITY:
            self._push_image()
        repository, image = self._rng.choice(self._current_images)
        is_by_digest = self._rng.random() < _BY_DIGEST_PROBABILITY
        reference = f"{repository}@{image.digest}" if is_by_digest else f"{repository}:v1"
        self._running_pulls.append(RunningPull(node, image, reference, node.start_pull(reference, timeout_s=60)))
        self.step_counts["pull"] += 1

    def _push_image(self) -> None:
        self._push_count += 1
        sizes = [self._rng.choice(_LAYER_SIZES) for _ in range(_LAYERS_PER_IMAGE)]
        image = Image.of(f"soak-{self._push_count}", *sizes)
        repository = f"soak/{self._push_count}"
        self._lab.upstream.push(image, repository, "v1")
        self._current_images.append((repository, image))
        self._old_images += self._current_images[:-_CURRENT_IMAGE_COUNT]
        del self._current_images[:-_CURRENT_IMAGE_COUNT]
        self.step_counts["push"] += 1

    def _delete_old_images(self) -> None:
        """Delete the old images everywhere. Otherwise, an hour would take more than 100 GB of disk space."""
        for repository, image in self._old_images[:]:
            if all(running.image is not image for running in self._running_pulls):
                for node in self._lab.nodes.values():
                    node.remove(f"{repository}@{image.digest}")
                self._lab.upstream.free_disk_space_of(image)
                self._old_images.remove((repository, image))

    def _collect_pulls(self, *, wait: bool) -> None:
        for running in list(self._running_pulls):
            if wait or running.call.is_done():
                self._running_pulls.remove(running)
                self._record_if_failed(running, running.call.outcome())

    def _record_if_failed(self, running: RunningPull, outcome: Outcome) -> None:
        if not outcome.ok:
            self.failed_pulls.append(f"{running.node.name} {running.reference}: {outcome.status} {outcome.message}")

    def _remove_image(self) -> None:
        idle = [node for node in self._lab.nodes.values() if self._is_idle(node)]
        if idle and self._current_images:
            node = self._rng.choice(idle)
            repository, image = self._rng.choice(self._current_images)
            node.remove(f"{repository}@{image.digest}")  # a pull by tag stores this name too
            self.step_counts["remove"] += 1

    # -- what breaks --------------------------------------------------------------

    def _kill_mirror(self) -> None:
        node = self._choose_unsteady_node()
        node.rykte.process.kill()
        self._repair_later(node, node.rykte.process.start)
        self.step_counts["mirror killed"] += 1

    def _stop_mirror(self) -> None:
        node = self._choose_unsteady_node()
        node.rykte.process.stop(timeout_s=40)
        self._repair_later(node, node.rykte.process.start)
        self.step_counts["mirror stopped"] += 1

    def _kill_or_stop_watch_hosts(self) -> None:
        node = self._rng.choice(list(self._lab.nodes.values()))
        watch = node.rykte.watch_hosts
        if self._rng.random() < 0.5:
            watch.kill()
            self.step_counts["watch killed"] += 1
        else:
            watch.stop(timeout_s=40)
            self.step_counts["watch stopped"] += 1
        self._repair_later(node, watch.start)

    def _change_hosts_files(self) -> None:
        node = self._rng.choice(list(self._lab.nodes.values()))
        if self._is_idle(node):  # a new directory is empty for a moment, which would fail a pull without Rykte too
            self.step_counts[self._operators[node.name].change()] += 1

    def _restart_containerd(self) -> None:
        node = self._choose_unsteady_node()
        if self._is_idle(node):
            node.containerd.process.kill()
            self._lab.start_containerds(node.name)
            self.step_counts["containerd restarted"] += 1

    def _cut_link(self) -> None:
        node = self._choose_unsteady_node()
        if self._is_idle(node):
            node.namespace.cut()
            self._repair_later(node, node.namespace.restore_connectivity, cuts_node_off=True)
            self.step_counts["link cut"] += 1

    def _choose_unsteady_node(self) -> Node:
        return self._lab.nodes[self._rng.choice(NODES[len(STEADY) :])]

    def _repair_later(self, node: Node, repair: Callable[[], None], *, cuts_node_off: bool = False) -> None:
        repair_at = time.monotonic() + self._rng.uniform(*_OUTAGE_RANGE_S)
        self._outages.append(Outage(node, repair_at, repair, cuts_node_off))

    def _repair_outages(self, now: float) -> None:
        for outage in [outage for outage in self._outages if outage.repair_at <= now]:
            self._outages.remove(outage)
            outage.repair()

    def _is_cut_off(self, node: Node) -> bool:
        return any(outage.cuts_node_off and outage.node is node for outage in self._outages)

    def _is_idle(self, node: Node) -> bool:
        """Return whether the node is connected and pulls nothing. A fault then breaks no pull of this node."""
        return not self._is_cut_off(node) and not any(running.node is node for running in self._running_pulls)


def growth_kib(usage: list[dict[str, Usage]], name: str) -> int:
    """Return how much the resident memory has grown since the middle of the run.

    It compares the lowest of five samples at each end. A single sample can include 7 MB of buffers that are in use, or
    that the mirror has freed but not yet returned to the kernel. A leak raises the lowest sample too.
    """
    samples_kib = [sample[name].resident_kib for sample in usage]
    first_half_end = len(samples_kib) // 2 + 1
    in_the_middle_kib = min(samples_kib[first_half_end - _SAMPLES_PER_READING : first_half_end])
    at_the_end_kib = min(samples_kib[-_SAMPLES_PER_READING:])
    return at_the_end_kib - in_the_middle_kib


@contextmanager
def open_web_ui(node: Node) -> Iterator[None]:
    """Keep the node's web UI open in Chromium: the overview in one window, and the images in another."""
    with forwarded(node.namespace, METRICS_PORT) as url, Browser() as overview, Browser() as images:
        overview.driver.get(url)
        images.driver.get(f"{url}#/images")
        yield
        for browser in (overview, images):
            wait_until("the web UI is still connected", partial(browser.shows, "Live", "header"), timeout_s=30)


def run_soak(release: Release, minutes: float, seed: int, *, with_web_ui: bool = False) -> bool:
    """Run the test, print the result, and return whether everything was right."""
    with Lab(release, NODES) as lab:
        lab.repair_and_start()
        soak = Soak(lab, seed)
        for node in lab.nodes.values():
            node.rykte.start_watch_hosts()
        lab.start_mirrors()
        with open_web_ui(lab.nodes[STEADY[0]]) if with_web_ui else nullcontext():
            soak.run(minutes * 60)
        soak.wait_for_descriptors_to_close()
        wrong_files = soak.uninstall()

    print(f"{release.label}, {minutes:g} minutes, seed {seed}: {dict(soak.step_counts)}")
    for name in STEADY:
        _print_usage(soak, name)
    for failure in *soak.failed_pulls, *wrong_files:
        print(f"  FAILED {failure}")
    print(
        f"{len(soak.failed_pulls)} pulls failed of {soak.step_counts['pull']}; {len(wrong_files)} faults in the files"
    )

    has_leak = any(_has_leaked(soak, name) for name in STEADY)
    return not soak.failed_pulls and not wrong_files and not has_leak


def _print_usage(soak: Soak, name: str) -> None:
    samples = [sample[name] for sample in soak.usage[::2]]
    print(f"  {name} KiB resident: {' '.join(str(sample.resident_kib) for sample in samples)}")
    print(f"  {name} descriptors: {' '.join(str(sample.descriptors) for sample in samples)}")
    print(
        f"  {name} grew in the second half by {growth_kib(soak.usage, name)} KiB; "
        f"idle, it has {soak.extra_descriptors[name]:+d} descriptors compared with the start"
    )


def _has_leaked(soak: Soak, name: str) -> bool:
    return growth_kib(soak.usage, name) > _MAX_GROWTH_KIB or soak.extra_descriptors[name] > _MAX_EXTRA_DESCRIPTORS


def main() -> int:
    """Run the test with the selected containerd."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--containerd", choices=RELEASES, default="containerd-2")
    parser.add_argument("--web-ui", action="store_true", help=f"keep the web UI of {STEADY[0]} open in Chromium")
    arguments = parser.parse_args()
    passed = run_soak(RELEASES[arguments.containerd], arguments.minutes, arguments.seed, with_web_ui=arguments.web_ui)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
