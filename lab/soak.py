"""A long run with pulls, removals, kills and restarts on five nodes, in an order that depends on the seed.

  python -m lab.soak [--minutes 10] [--seed 1] [--containerd LABEL] [--web-ui]

No pull may fail. The mirrors of two nodes are never restarted, and their memory and descriptors are printed over time.
Their memory must not grow in the second half. After the last pull, when idle connections are closed, they must have as
many descriptors as before the first pull. While a node pulls, its containerd is not restarted and its link is not cut,
because such a pull would also fail without a mirror.

Each node runs the real `watch-hosts` while an operator changes the hosts.toml files. It is killed too, which leaves its
blocks, and stopped, which takes them out.
At the end, each file must name the mirror again. After `mirror remove`, the files must equal those of a control, which
has had the same changes without Rykte.
"""

import argparse
import random
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from app.hosts.lookup import HOSTS_FILE
from app.hosts.registries import DEFAULT
from lab.browser import Browser
from lab.nodes import command
from lab.nodes.containerd import RELEASES, Release
from lab.nodes.cri import Call, Outcome
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.port_forward import forwarded
from lab.nodes.rykte import COMMAND, METRICS_PORT, REGISTRY_PORT
from lab.nodes.upstream import NAME
from lab.waiting import wait_until

STEADY = ("n1", "n2")
NODES = (*STEADY, "n3", "n4", "n5")
_MAX_PULLS = 3
_KEPT_IMAGES = 8
_DOWN_S = (0.2, 3.0)
#: The memory may still grow by this much in the second half, because of the allocator and new metric labels.
_GROWTH_KIB = 6 * 1024
#: How many more descriptors than at the start a mirror may have at the end, and the maximum time to wait for this. A
#: mirror closes connections that are idle for 60 s.
_LEFT_OPEN, _REST_S = 8, 90.0


@dataclass(frozen=True, slots=True)
class Usage:
    """The memory and descriptors of a mirror's processes together."""

    resident_kib: int
    descriptors: int


@dataclass(frozen=True, slots=True)
class Running:
    """A pull in progress."""

    node: Node
    image: Image
    reference: str
    call: Call


@dataclass(frozen=True, slots=True)
class Outage:
    """Something that is broken until `until` (monotonic seconds). `undo` repairs it."""

    node: Node
    until: float
    undo: Callable[[], None]
    cut_off: bool = False


class Operator:
    """Changes the hosts.toml files of one node, and in the same way those of a control without Rykte.

    Pulls work after each change, also before `watch-hosts` has seen it. While the registry has no directory of the
    operator's, `_default` leads to it, and it gets a learned file.
    """

    def __init__(self, node: Node, rng: random.Random) -> None:
        self._node = node
        self._rng = rng
        self._certs = node.containerd.certs
        self._control = self._certs.with_name("control.d")
        self._revision = 0
        for root in self._certs, self._control:
            self._replace(root / DEFAULT / HOSTS_FILE)

    def change(self) -> str:
        """Make one change, and return its kind."""
        self._revision += 1
        name = self._rng.choice((DEFAULT, NAME, NAME, "other.test"))
        edits = {"file replaced": self._replace}
        if (self._control / name).exists():
            edits |= {"host appended": self._append, "file edited": self._substitute}
            if name != DEFAULT:
                edits["directory deleted"] = self._delete
        kind = self._rng.choice(list(edits))
        for root in self._certs, self._control:
            edits[kind](root / name / HOSTS_FILE)
        return kind

    def uninstall(self) -> list[str]:
        """Wait until all files name the mirror, and run `mirror remove`. Return what is wrong afterwards."""
        wait_until(f"all hosts.toml files of {self._node.name} name the mirror", self._is_mirrored, timeout_s=90)
        command.run(str(COMMAND), "mirror", "remove", f"--certs-dir={self._certs}")
        self._node.rykte.watch_hosts.stop()
        ours, control = _tree(self._certs), _tree(self._control)
        token = self._node.rykte.token.removeprefix("Bearer ")
        faults = [f"{path} has the token" for path, (_, text) in ours.items() if token in text]
        for path in sorted({path for path, _ in ours.items() ^ control.items()}):
            faults.append(f"{path} is {ours.get(path)}, and without Rykte {control.get(path)}")
        return [f"{self._node.name}: {fault}" for fault in faults]

    def _is_mirrored(self) -> bool:
        return all(f":{REGISTRY_PORT}" in file.read_text() for file in self._certs.glob(f"*/{HOSTS_FILE}"))

    def _replace(self, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        self._write(file, f'server = "http://{NAME}"\nheader.X-Revision = "{self._revision}"\n[host]\n', 0o644)

    def _append(self, file: Path) -> None:
        """Append a cache that refuses connections, as `cat >>` does."""
        with file.open("a") as opened:
            opened.write(f'[host."http://127.0.0.1:1/cache-{self._revision}"]\n')

    def _substitute(self, file: Path) -> None:
        """Change a value as `sed -i` does, which also finds our copies of it."""
        text = re.sub(r'X-Revision = "\d+"', f'X-Revision = "{self._revision}"', file.read_text())
        self._write(file, text, file.stat().st_mode)

    def _delete(self, file: Path) -> None:
        shutil.rmtree(file.parent.rename(self._certs.with_name("deleted")))  # the watch may be writing there

    def _write(self, file: Path, text: str, mode: int) -> None:
        new = self._certs.with_name("new.toml")
        new.write_text(text)
        new.chmod(mode)
        new.rename(file)


def _tree(root: Path) -> dict[str, tuple[str, str]]:
    """Return the mode and the text of everything below a directory, by its relative path."""
    return {
        str(path.relative_to(root)): (oct(path.stat().st_mode), path.read_text() if path.is_file() else "")
        for path in root.rglob("*")
    }


class Soak:
    """One run in a lab. Create it before `watch-hosts` starts, since it writes the operator's first files.

    `failed` has the failed pulls. `usage` has samples of the memory and descriptors of the `STEADY` mirrors.
    `left_open` says how many more descriptors each of these mirrors has at the end than at the start.
    """

    def __init__(self, lab: Lab, seed: int) -> None:
        self._lab = lab
        self._rng = random.Random(seed)
        self._images: list[tuple[str, Image]] = []
        self._old: list[tuple[str, Image]] = []  # images that get no new pulls, and are not deleted yet
        self._running: list[Running] = []
        self._outages: list[Outage] = []
        self._pushed = 0
        self._operators = {name: Operator(node, self._rng) for name, node in lab.nodes.items()}
        self.done: Counter[str] = Counter()
        self.failed: list[str] = []
        self.usage: list[dict[str, Usage]] = []
        self.left_open: dict[str, int] = {}

    def run(self, seconds: float) -> None:
        """Run until the time is over, then wait for the running pulls."""
        started, next_sample = time.monotonic(), 0.0
        while (elapsed := time.monotonic() - started) < seconds:
            if elapsed >= next_sample:
                self.usage.append({name: usage_of(self._lab.nodes[name]) for name in STEADY})
                print(f"minute {elapsed / 60:.0f}: {self.done['pull']} pulls, {len(self.failed)} failed", flush=True)
                next_sample += seconds / 20
            self._mend(time.monotonic())
            self._collect(wait=False)
            self._delete_old()
            self._act()
        self._mend(float("inf"))
        self._collect(wait=True)
        self.usage.append({name: usage_of(self._lab.nodes[name]) for name in STEADY})

    def rest(self) -> None:
        """Wait until the steady mirrors have closed idle connections, or the time for this is over."""
        until = time.monotonic() + _REST_S
        while True:
            for name in STEADY:
                before = self.usage[0][name].descriptors
                self.left_open[name] = usage_of(self._lab.nodes[name]).descriptors - before
            if max(self.left_open.values()) <= _LEFT_OPEN or time.monotonic() >= until:
                return
            time.sleep(1)

    def uninstall(self) -> list[str]:
        """Remove the mirrors from the hosts.toml files, and return how these differ from the controls."""
        return [fault for operator in self._operators.values() for fault in operator.uninstall()]

    def _act(self) -> None:
        acts = [self._pull] * 12 + [self._remove] * 3 + [self._change_files] * 2
        acts += [self._kill, self._terminate, self._end_watch, self._restart_containerd, self._cut]
        self._rng.choice(acts)()
        time.sleep(self._rng.uniform(0.05, 0.4))

    # -- pulls ------------------------------------------------------------------

    def _pull(self) -> None:
        if len(self._running) >= _MAX_PULLS:
            return
        node = self._rng.choice([node for node in self._lab.nodes.values() if not self._is_cut_off(node)])
        if not self._images or self._rng.random() < 0.25:
            self._push()
        reference, image = self._rng.choice(self._images)
        self._running.append(Running(node, image, reference, node.start_pull(reference, timeout_s=60)))
        self.done["pull"] += 1

    def _push(self) -> None:
        self._pushed += 1
        sizes = [self._rng.choice((1000, 100_000, MEBIBYTE, 5 * MEBIBYTE, 20 * MEBIBYTE)) for _ in range(4)]
        image, repository = Image.of(f"soak-{self._pushed}", *sizes), f"soak/{self._pushed}"
        self._lab.upstream.push(image, repository, "v1")
        self._images.append((f"{repository}:v1", image))
        self._old += self._images[:-_KEPT_IMAGES]
        del self._images[:-_KEPT_IMAGES]
        self.done["push"] += 1

    def _delete_old(self) -> None:
        """Delete the old images everywhere. Otherwise, an hour would take more than 100 GB of disk space."""
        for reference, image in self._old[:]:
            if all(running.image is not image for running in self._running):
                for node in self._lab.nodes.values():
                    node.remove(reference)
                self._lab.upstream.delete(image)
                self._old.remove((reference, image))

    def _collect(self, *, wait: bool) -> None:
        for running in list(self._running):
            if wait or running.call.is_done():
                self._running.remove(running)
                self._judge(running, running.call.outcome())

    def _judge(self, running: Running, outcome: Outcome) -> None:
        if not outcome.ok:
            self.failed.append(f"{running.node.name} {running.reference}: {outcome.status} {outcome.message}")

    def _remove(self) -> None:
        idle = [node for node in self._lab.nodes.values() if self._is_idle(node)]
        if idle and self._images:
            node, (reference, _) = self._rng.choice(idle), self._rng.choice(self._images)
            node.remove(reference)
            self.done["remove"] += 1

    # -- what breaks --------------------------------------------------------------

    def _kill(self) -> None:
        node = self._victim()
        node.rykte.process.kill()
        self._until_later(node, node.rykte.process.start)
        self.done["mirror killed"] += 1

    def _terminate(self) -> None:
        node = self._victim()
        node.rykte.process.stop(timeout_s=40)
        self._until_later(node, node.rykte.process.start)
        self.done["mirror stopped"] += 1

    def _end_watch(self) -> None:
        node = self._rng.choice(list(self._lab.nodes.values()))
        watch = node.rykte.watch_hosts
        if self._rng.random() < 0.5:
            watch.kill()
            self.done["watch killed"] += 1
        else:
            watch.stop(timeout_s=40)
            self.done["watch stopped"] += 1
        self._until_later(node, watch.start)

    def _change_files(self) -> None:
        node = self._rng.choice(list(self._lab.nodes.values()))
        if self._is_idle(node):  # a new directory is empty for a moment, which would fail a pull without Rykte too
            self.done[self._operators[node.name].change()] += 1

    def _restart_containerd(self) -> None:
        node = self._victim()
        if self._is_idle(node):
            node.containerd.process.kill()
            self._lab.start_containerds(node.name)
            self.done["containerd restarted"] += 1

    def _cut(self) -> None:
        node = self._victim()
        if self._is_idle(node):
            node.namespace.cut()
            self._until_later(node, node.namespace.mend, cut_off=True)
            self.done["link cut"] += 1

    def _victim(self) -> Node:
        return self._lab.nodes[self._rng.choice(NODES[len(STEADY) :])]

    def _until_later(self, node: Node, undo: Callable[[], None], *, cut_off: bool = False) -> None:
        self._outages.append(Outage(node, time.monotonic() + self._rng.uniform(*_DOWN_S), undo, cut_off))

    def _mend(self, now: float) -> None:
        for outage in [outage for outage in self._outages if outage.until <= now]:
            self._outages.remove(outage)
            outage.undo()

    def _is_cut_off(self, node: Node) -> bool:
        return any(outage.cut_off and outage.node is node for outage in self._outages)

    def _is_idle(self, node: Node) -> bool:
        """Return whether the node is connected and pulls nothing. A fault then breaks no pull of this node."""
        return not self._is_cut_off(node) and not any(running.node is node for running in self._running)


def usage_of(node: Node) -> Usage:
    """Return the usage of the node's master and worker."""
    processes = [Path("/proc", str(pid)) for pid in _family(node.rykte.process.pid)]
    resident = sum(_resident_kib(process) for process in processes)
    return Usage(resident, sum(len(list((process / "fd").iterdir())) for process in processes))


def _family(pid: int) -> list[int]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(each for child in children for each in _family(int(child)))]


def _resident_kib(process: Path) -> int:
    lines = (process / "status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS:"))


def growth_kib(usage: list[dict[str, Usage]], name: str) -> int:
    """Return how much the resident memory has grown since the middle of the run.

    It compares the lowest of five samples at each end. A single sample can include 7 MB of buffers that are in use, or
    that the mirror has freed but not yet returned to the kernel. A leak raises the lowest sample too.
    """
    samples = [each[name].resident_kib for each in usage]
    middle = len(samples) // 2
    return min(samples[-5:]) - min(samples[middle - 4 : middle + 1])


@contextmanager
def watching(node: Node) -> Iterator[None]:
    """Keep the node's web UI open in Chromium: the overview in one window, and the images in another."""
    with forwarded(node.namespace, METRICS_PORT) as url, Browser() as overview, Browser() as images:
        overview.driver.get(url)
        images.driver.get(f"{url}#/images")
        yield
        for browser in (overview, images):
            wait_until("the web UI is still connected", partial(browser.shows, "Live", "header"), timeout_s=30)


def soak(release: Release, minutes: float, seed: int, *, with_web_ui: bool = False) -> bool:
    """Run the test, print the result, and return whether everything was right."""
    with Lab(release, NODES) as lab:
        lab.heal()
        run = Soak(lab, seed)
        for node in lab.nodes.values():
            node.rykte.start_watch_hosts()
        lab.start_mirrors()
        with watching(lab.nodes[STEADY[0]]) if with_web_ui else nullcontext():
            run.run(minutes * 60)
        run.rest()
        wrong_files = run.uninstall()
    print(f"{release.label}, {minutes:g} minutes, seed {seed}: {dict(run.done)}")
    grown = False
    for name in STEADY:
        samples = [sample[name] for sample in run.usage[::2]]
        print(f"  {name} KiB resident: {' '.join(str(sample.resident_kib) for sample in samples)}")
        print(f"  {name} descriptors: {' '.join(str(sample.descriptors) for sample in samples)}")
        by, left = growth_kib(run.usage, name), run.left_open[name]
        print(
            f"  {name} grew in the second half by {by} KiB; idle, it has {left:+d} descriptors compared with the start"
        )
        grown = grown or by > _GROWTH_KIB or left > _LEFT_OPEN
    for failure in *run.failed, *wrong_files:
        print(f"  FAILED {failure}")
    print(f"{len(run.failed)} pulls failed of {run.done['pull']}; {len(wrong_files)} faults in the files")
    return not run.failed and not wrong_files and not grown


def main() -> int:
    """Run the test with the selected containerd."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--containerd", choices=RELEASES, default="containerd-2")
    parser.add_argument("--web-ui", action="store_true", help=f"keep the web UI of {STEADY[0]} open in Chromium")
    chosen = parser.parse_args()
    return 0 if soak(RELEASES[chosen.containerd], chosen.minutes, chosen.seed, with_web_ui=chosen.web_ui) else 1


if __name__ == "__main__":
    sys.exit(main())
