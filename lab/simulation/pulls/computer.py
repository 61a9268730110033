"""One host of a scenario while the simulation runs.

A `Computer` has a machine in the simulated network, a model of containerd, and a *mirror*: Rykte's real process,
through which containerd pulls. The computer also plays three parts around them:

- the kubelet, which repeats a pull until it works,
- an operator, who reads the mirror's admin API,
- and bad luck, which causes the scenario's faults, and heals them again.

Import this only after `kernel.install` and `network.install`.
"""

import base64
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

import gevent
from gevent.event import Event

from app.access.access import bearer_header, http_key
from app.config.config import Config
from lab.simulation.pulls import registry
from lab.simulation.pulls.containerd import Containerd
from lab.simulation.pulls.hosts import MIRROR, ensure_hosts_files, read_entries
from lab.simulation.pulls.ingest import PullFailed
from lab.simulation.pulls.kernel import KERNEL, LOOP, wait_for_greenlets
from lab.simulation.pulls.mirror import Mirror
from lab.simulation.pulls.network import Machine
from lab.simulation.pulls.scenario import (
    BACK_OFF_S,
    AppliedFault,
    Attempt,
    Ending,
    Fault,
    Host,
    Layout,
    Listing,
    Mishap,
    PullResult,
    Secret,
)
from lab.simulation.pulls.slots import FairLock

if TYPE_CHECKING:
    from lab.simulation.pulls.world import World

#: The key that all mirrors share, and the token with which containerd proves itself to its mirror.
CLUSTER_KEY = base64.b64encode(bytes(range(32)))
_TOKEN = bearer_header(http_key(CLUSTER_KEY))
#: containerd deletes the files of a cancelled pull after about this time.
_GARBAGE_DELAY_S = 1.0
#: What a router's full queue adds in each direction, so that a round trip takes more than a second.
_QUEUE_LATENCY_S = 0.55
#: While a host pulls, the operator reads its list of pulls at this interval.
_WATCH_INTERVAL_S = 2.0


class Computer:
    """The host with this `number` in `Scenario.hosts`. Its mirror starts at once."""

    def __init__(self, world: "World", number: int, host: Host) -> None:
        self.name = f"n{number}"
        self._world = world
        self._number = number
        #: What the operator has read of the mirror's list of pulls.
        self.listing = Listing()
        self.machine = Machine(
            address=_address(number),
            link=host.link,
            receive_speed=host.receive_speed,
            zone=host.options.get("zone", ""),
            latency_s=host.latency_s,
            has_firewall=host.has_firewall,
        )

        # Hosts with the same layout and release share their hosts.toml files.
        certs_dir = world.folder / host.layout.value / host.containerd / "certs.d"
        ensure_hosts_files(certs_dir, host, _TOKEN)
        entries = read_entries(str(certs_dir), registry.NAME)
        if not world.scenario.has_mirrors:
            entries = entries[-1:]  # only the registry itself
        folder = world.folder / self.name
        self.containerd = Containerd(host, self.machine, folder / "content", entries, Random(world.rng.random()))

        self._config = self._mirror_config(host, folder, certs_dir)

        self.results: list[PullResult] = []
        self._mirror: Mirror | None = None
        self._attempt_greenlets: list[gevent.Greenlet] = []
        #: Cleared while a fault keeps the pulls cancelled.
        self._may_pull = Event()
        self._may_pull.set()
        #: A host has one fault at a time.
        self.fault_lock = FairLock()
        self._start_mirror()
        if host.max_speed_loss:
            self._waver(host.max_speed_loss, Random(world.rng.random()))

    def _mirror_config(self, host: Host, folder: Path, certs_dir: Path) -> Config:
        world = self._world
        options = {
            "node_name": self.name,
            "advertise_addr": self.machine.address,
            "key_file": str(world.folder / "key"),
            "certs_dir": str(certs_dir),
            "containerd_socket": str(self.containerd.socket_path),
            "containerd_config": str(folder / "config.toml"),
            "containerd_content_path": str(folder / "content"),
            "bootstrap": "static",
            "bootstrap_peers": ",".join(map(_address, range(len(world.scenario.hosts)))),
        }
        if host.layout is Layout.SINGLE:
            options["open"] = "true"  # this layout's hosts.toml has no token
        return replace(Config.from_options(options | dict(host.options)), engine="model")

    def _waver(self, max_loss: float, rng: Random) -> None:
        """Change the link's speed at random, now and again about once a second."""
        self.machine.quality = 1 - rng.uniform(0, max_loss)
        KERNEL.call_later(rng.expovariate(1.0), self._waver, max_loss, rng)

    def _start_mirror(self) -> None:
        if self._world.scenario.has_mirrors:
            self._mirror = Mirror(self._config, self.machine, self._world.listen)

    # -- the kubelet --

    def pull(self, result: PullResult) -> None:
        """Pull an image as the kubelet does: again and again until it is there. Runs in containerd's process."""
        self.results.append(result)
        gevent.sleep(result.pull.at_s)

        began_at = LOOP.time
        while True:
            self._may_pull.wait()
            attempt = gevent.spawn(self._attempt, result)
            self._attempt_greenlets.append(attempt)
            has_worked = attempt.get() is True  # a cancelled attempt gives a `GreenletExit`, which would count as true
            if has_worked:
                break
            if len(result.failures) >= result.pull.max_failures:
                return

        result.seconds = LOOP.time - began_at
        self._world.note(self.name, f"has {result.pull.image}, {result.registry_bytes} bytes from the registry")

    def _attempt(self, result: PullResult) -> bool:
        """Try the pull once, and return whether it has worked. After a failure, wait for the kubelet's back-off."""
        try:
            self._try_secrets(result)
        except PullFailed as error:
            self._world.note(self.name, f"the pull of {result.pull.image} has failed: {error}")
            result.failures.append(str(error))
            self.containerd.process.call_later(_GARBAGE_DELAY_S, self.containerd.store.collect_garbage)
            gevent.sleep(BACK_OFF_S)
            return False
        return True

    def _try_secrets(self, result: PullResult) -> None:
        """Pull with each secret in turn until one works. Raises the last one's `PullFailed`."""
        for _ in range(result.pull.wrong_secrets):
            try:
                return self._pull_once(result, Secret.WRONG)
            except PullFailed as error:
                self._world.note(self.name, f"tries the next secret for {result.pull.image}: {error}")
                result.attempts[-1].ending = Ending.NEXT_SECRET
                self.containerd.process.call_later(_GARBAGE_DELAY_S, self.containerd.store.collect_garbage)
        return self._pull_once(result, result.pull.secret)

    def _pull_once(self, result: PullResult, secret: Secret) -> None:
        """Let containerd pull with one secret, and record that as an `Attempt`. If it is killed, it stays cancelled."""
        world = self._world
        is_rejected = len(result.failures) < result.pull.rejections
        attempt = Attempt(world.name_of(result.pull), began_s=world.now_s(), secret=secret, is_rejected=is_rejected)
        result.attempts.append(attempt)
        try:
            self.containerd.pull(result, attempt, world.registry.images, world.now_s)
            attempt.ending = Ending.DONE
        except PullFailed:
            attempt.ending = Ending.FAILED
            raise
        finally:
            attempt.ended_s = world.now_s()

    # -- the operator --

    def watch(self) -> None:
        """From now on, read the mirror's list of pulls regularly while the host pulls, and a moment longer."""
        since_s = self._world.now_s() - _WATCH_INTERVAL_S
        is_pulling = any(attempt.ended_s > since_s for result in self.results for attempt in result.attempts)
        if is_pulling and self._mirror.responds:
            self._mirror.process.spawn(self._mirror.watch, self.listing)
        KERNEL.call_later(_WATCH_INTERVAL_S, self.watch)

    def read_listing(self) -> Listing:
        """Read the mirror's list of pulls a last time, and return all that the operator has seen."""
        if self._mirror.responds:
            names = sorted({self._world.name_of(result.pull) for result in self.results})
            wait_for_greenlets([self._mirror.process.spawn(self._mirror.read_listing, self.listing, names)])
        return self.listing

    def look(self, at_s: float) -> None:
        """Begin to ask the mirror for the state of the cluster. The result goes into the outcome, under this time."""
        if self._mirror is not None and self._mirror.process.runs:
            self._mirror.process.spawn(self._mirror.look, self._world.outcome, (at_s, self.name))

    # -- faults --

    def apply_fault(self, fault: Fault) -> None:
        """Cause a fault, wait while it lasts, and heal it.

        Each effect is a context manager below: the code before its `yield` breaks something, and the rest heals it.
        """
        effects = {
            Mishap.RESTART: [self._mirror_stopped],
            Mishap.CRASH: [self._mirror_killed],
            Mishap.FREEZE: [self._mirror_frozen],
            Mishap.NO_NETWORK: [self._network_cut],
            Mishap.NO_REGISTRY: [self._registry_unreachable],
            Mishap.REGISTRY_REFUSES: [self._refused_by_registry],
            Mishap.MIRROR_CORRUPTS: [self._sending_wrong_bytes],
            Mishap.REGISTRY_CORRUPTS: [partial(self._receiving_wrong_bytes, {registry.ADDRESS})],
            Mishap.BAD_MEMORY: [partial(self._receiving_wrong_bytes, {registry.ADDRESS, MIRROR})],
            Mishap.SLOW_LINK: [partial(self._link_slowed, factor=10)],
            Mishap.VERY_SLOW_LINK: [partial(self._link_slowed, factor=100)],
            Mishap.FULL_QUEUE: [self._latency_raised],
            Mishap.CANCEL: [self._pulls_cancelled],
            Mishap.REBOOT: [self._pulls_cancelled, self._mirror_killed, self._network_cut, self._containerd_restarted],
            Mishap.REMOVE: [self._images_removed],
            Mishap.DISCARD: [self._layers_deleted],
        }[fault.mishap]
        if self._mirror is None:  # the scenario runs without mirrors
            effects_on_mirror = self._mirror_stopped, self._mirror_killed, self._mirror_frozen
            effects = [effect for effect in effects if effect not in effects_on_mirror]

        with self.fault_lock, ExitStack() as healing:
            self._world.note(self.name, f"FAULT: {fault.mishap.value}")
            applied = AppliedFault(fault.mishap, self._number, self._world.now_s())
            self._world.outcome.applied_faults.append(applied)
            for effect in effects:
                healing.enter_context(effect())
            gevent.sleep(fault.for_s)
            applied.to_s = self._world.now_s()
            self._world.note(self.name, f"HEALED: {fault.mishap.value}")

    @contextmanager
    def _mirror_stopped(self) -> Iterator[None]:
        self._mirror.stop()
        yield
        self._start_mirror()

    @contextmanager
    def _mirror_killed(self) -> Iterator[None]:
        self._mirror.process.kill()
        yield
        self._start_mirror()

    @contextmanager
    def _mirror_frozen(self) -> Iterator[None]:
        self._mirror.process.freeze()
        yield
        self._mirror.process.thaw()

    @contextmanager
    def _network_cut(self) -> Iterator[None]:
        self.machine.is_cut = True
        yield
        self.machine.is_cut = False

    @contextmanager
    def _containerd_restarted(self) -> Iterator[None]:
        yield
        self.containerd.start()

    @contextmanager
    def _images_removed(self) -> Iterator[None]:
        self.containerd.remove_images()
        yield

    @contextmanager
    def _layers_deleted(self) -> Iterator[None]:
        self.containerd.store.delete_layers()
        yield

    @contextmanager
    def _registry_unreachable(self) -> Iterator[None]:
        self.machine.blocked = registry.ADDRESS[0]
        yield
        self.machine.blocked = ""

    @contextmanager
    def _refused_by_registry(self) -> Iterator[None]:
        self.machine.is_refused = True
        yield
        self.machine.is_refused = False

    @contextmanager
    def _sending_wrong_bytes(self) -> Iterator[None]:
        self.machine.lies = True
        yield
        self.machine.lies = False

    @contextmanager
    def _receiving_wrong_bytes(self, sources: set[tuple[str, int]]) -> Iterator[None]:
        self.containerd.downloader.damaged_sources = sources
        yield
        self.containerd.downloader.damaged_sources = set()

    @contextmanager
    def _link_slowed(self, factor: int) -> Iterator[None]:
        link = self.machine.link
        receive_speed = self.machine.receive_speed or link
        self.machine.link = link / factor
        self.machine.receive_speed = receive_speed / factor
        yield
        self.machine.link = link
        self.machine.receive_speed = receive_speed

    @contextmanager
    def _latency_raised(self) -> Iterator[None]:
        self.machine.latency_s += _QUEUE_LATENCY_S
        yield
        self.machine.latency_s -= _QUEUE_LATENCY_S

    @contextmanager
    def _pulls_cancelled(self) -> Iterator[None]:
        process = self.containerd.process
        process.call_later(0.0, self._may_pull.clear)
        process.call_later(0.0, lambda: gevent.killall(self._attempt_greenlets[:], block=False))
        process.call_later(_GARBAGE_DELAY_S, self.containerd.store.collect_garbage)
        yield
        process.call_later(0.0, self._may_pull.set)


def _address(number: int) -> str:
    """Return a host's IP address. Host 0 has 10.0.0.1, and host 250 has 10.0.1.1."""
    return f"10.0.{number // 250}.{number % 250 + 1}"
