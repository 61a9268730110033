"""Inspects a node, topic by topic, and returns the diagnosis. A topic may depend on earlier ones."""

import os
import random
import stat
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from app.access.access import Access
from app.config.config import DEFAULT_CERTS_DIR
from app.config.values import peer, registry
from app.content.containerd.api import NotServed
from app.content.values import NotFound, StoreError
from app.doctor import peers
from app.doctor.containerd import Containerd, ContainerdSettings, Unreadable, overriding_drop_in, parse_version
from app.doctor.diagnosis import Diagnosis, Finding, Result, Skipped, Topic, join_names
from app.doctor.docker import DOCKER_CERTS_DIR, DOCKER_NAMESPACE, DockerApi
from app.doctor.hosts import HostsInspection
from app.doctor.network import Network, attempt
from app.doctor.node import InspectedNode
from app.hosts.plan import later_directories
from app.oci.key import DOCTOR_REGISTRY
from app.registry.doctor import DOCTOR_REPOSITORY

#: Attempts at the test pull if the mirror has just started. A Service leads to it only some seconds after it is ready.
#: `NodeDoctor` confirms only new faults, so it would report this one at once if it had seen it before readiness.
_PULLS_AFTER_START = 2
_VERSION_TIMEOUT_S = 3.0
#: Time limit for the test pull. containerd asks the mirror within some ms, and what it does after that does not matter.
_TEST_PULL_TIMEOUT_S = 3.0
CANNOT_CHECK = "outages-unnoticed"


@dataclass(frozen=True, slots=True)
class NodePaths:
    """The paths of containerd and its files. If `certs_dir` is None, it is read from containerd's configuration."""

    containerd_socket: Path
    containerd_namespace: str
    containerd_config: Path
    certs_dir: Path | None
    docker_socket: Path


@dataclass(slots=True)
class NodeInspection:
    """One inspection of this machine.

    `node` is the node's description of itself. Without it, only containerd and its files are inspected.

    `noted` returns the digests of the test images that containerd has requested from this node's mirror. `in_pod`: this
    process runs in a pod, whose loopback addresses are not those of the node. `try_check` is
    `RegistryChecker.find_problem`, or None to leave that out.
    """

    places: NodePaths
    containerd: Containerd
    docker: DockerApi
    network: Network
    rng: random.Random
    node: InspectedNode | None
    noted: Callable[[], Collection[str]]
    in_pod: bool
    try_check: Callable[[int], str | None] | None = None
    #: Whether containerd asked the mirror for the test image; None as long as that is not known.
    _was_asked: bool | None = field(default=None, init=False)
    #: containerd's version; (0, 0) as long as it does not respond.
    _version: tuple[int, int] = field(default=(0, 0), init=False)

    def run(self) -> Diagnosis:
        """Inspect all topics. This takes some hundred ms, or seconds if nothing responds."""
        return Diagnosis.of(self._inspect_node())

    def _inspect_node(self) -> Iterator[Result]:
        if self.node is None:
            yield from self._inspect_containerd()
            return
        yield from self.node.judge()
        agent = self.node.status["addresses"].get("agent")  # only with `--engine serf`
        if agent and (problem := attempt(self.network.connect, peer(agent))):
            yield Finding("agent-silent", f"{agent}: {problem}")
        if self.node.status["store"]["kind"] == "containerd":
            yield from self._inspect_containerd()
        else:
            yield from self.node.judge_store()
        yield from peers.judge(peers.inspect(self.node, self.network, self.rng), self.node)

    def _inspect_containerd(self) -> Iterator[Result]:
        try:
            self._version = parse_version(self.containerd.version(_VERSION_TIMEOUT_S))
        except StoreError as error:
            yield self._silence(error)
        else:
            yield from self._inspect_runtime()
            yield from self._inspect_snapshotter()
            if self.node is not None:
                yield from self.node.judge_store()
        is_docker = self.places.containerd_namespace == DOCKER_NAMESPACE
        yield from self._inspect_docker() if is_docker else self._inspect_cri()
        if self.node is not None and self._version > (0, 0):
            yield from self._inspect_namespace()  # after the test pull, which creates the namespace on a new node

    def _inspect_docker(self) -> Iterator[Result]:
        """Inspect Docker's way to the mirror. containerd's own settings for pulls don't apply to it."""
        certs_dir = self.places.certs_dir or DOCKER_CERTS_DIR
        try:
            settings = self.docker.settings()
        except StoreError as error:
            yield Skipped(Topic.DOCKER, str(error))
        else:
            yield from settings.judge(self.places.containerd_socket, certs_dir)
            if self.node is not None:
                yield from self._pull_test_image(self.node, self.docker.pull)
        if self.node is not None and self.node.needs_check:
            yield Finding("docker-outages-unnoticed", "--stale-tags is not set")
        yield from self._inspect_hosts(certs_dir, ())

    def _inspect_cri(self) -> Iterator[Result]:
        if self.node is not None and self._version > (0, 0):
            yield from self._pull_test_image(self.node, self.containerd.pull)
        certs_dir, config_path, discards_layers = self.places.certs_dir or DEFAULT_CERTS_DIR, None, None
        try:
            settings = self._settings()
        except Unreadable as error:
            if not self._was_asked:
                yield Skipped(Topic.SETTINGS, str(error))
        else:
            certs_dir = self.places.certs_dir or settings.certs_dir or DEFAULT_CERTS_DIR
            config_path, discards_layers = settings.config_path, settings.discards_layers
            drop_in = overriding_drop_in(self.places.containerd_config, self._version, certs_dir)
            yield from settings.judge(self._version, certs_dir, was_asked=self._was_asked, drop_in=drop_in)
        if self.node is not None:
            yield from self.node.judge_layers(discards_layers)
        yield from self._inspect_hosts(certs_dir, later_directories(config_path, certs_dir))
        needs_check = self.node is not None and self.node.needs_check and self._was_asked
        problem = self.try_check(self._version[0]) if needs_check and self.try_check else None
        if problem and not any(self._inspect_namespace()):  # a wrong namespace has its own finding
            yield Finding(CANNOT_CHECK, problem)

    def _inspect_namespace(self) -> Iterator[Finding]:
        wanted = self.places.containerd_namespace
        with suppress(StoreError):
            if (found := self.containerd.namespaces()) and wanted not in found:
                yield Finding("namespace-missing", f"containerd has no namespace {wanted}, only {join_names(found)}")

    def _inspect_runtime(self) -> Iterator[Finding]:
        """In a pod, check that the kubelet uses this containerd, which must then list at least this pod."""
        if not self.in_pod:
            return
        socket = self.places.containerd_socket
        try:
            if not self.containerd.sandboxes():
                yield Finding("runtime-differs", f"the containerd at {socket} runs no pod")
        except NotServed:
            yield Finding("runtime-differs", f"the containerd at {socket} has not loaded its CRI plugin")
        except StoreError:
            return  # a containerd that is busy or starting may still be the right one

    def _inspect_snapshotter(self) -> Iterator[Finding]:
        with suppress(StoreError):
            if name := self.containerd.remote_snapshotter():
                yield Finding("snapshotter-remote", f"containerd uses the snapshotter {name}")

    def _silence(self, error: StoreError) -> Finding:
        if isinstance(error.__cause__, FileNotFoundError):
            return Finding("socket-missing", str(error))
        if isinstance(error.__cause__, PermissionError):
            return Finding("socket-refused", f"{error} ({_owner(self.places.containerd_socket)})")
        return Finding("containerd-silent", str(error))

    def _pull_test_image(self, node: InspectedNode, pull: Callable[[str, float], None]) -> Iterator[Result]:
        """Let containerd pull an image that does not exist, and check whether it asked this node's mirror.

        No other test works with every version and configuration of containerd. The pull is by digest, so that a mirror
        which resolves no tags is asked too. It can't succeed, so it leaves nothing behind.
        """
        reason = "it succeeded"
        for remaining in reversed(range(_PULLS_AFTER_START if node.is_new else 1)):
            digest = f"sha256:{self.rng.getrandbits(256):064x}"
            try:
                pull(f"{DOCTOR_REGISTRY}/{DOCTOR_REPOSITORY}@{digest}", _TEST_PULL_TIMEOUT_S)
            except NotServed as error:
                hint = f"For Docker, set --containerd-namespace {DOCKER_NAMESPACE}"
                yield Skipped(Topic.TEST_PULL, f"{error}: its CRI plugin is not loaded. {hint}")
                if node.needs_check and self._version < (2, 0):
                    yield Finding(CANNOT_CHECK, "containerd's CRI plugin is not loaded")
                return
            except NotFound:
                # The test registry has no address, so the 404 came from a host that containerd took for a mirror.
                reason = 'something else has responded "not found"'
            except StoreError as error:
                reason = _cause(error, digest)
            self._was_asked = digest in self.noted()
            if self._was_asked:
                return
            if remaining:
                self.network.pause()
        yield Finding("mirror-not-asked", f"the test pull ended without the mirror: {reason}")

    def _settings(self) -> ContainerdSettings:
        """Return containerd's settings. Raises `Unreadable`."""
        exports: Mapping[str, str] = {}
        if self._version > (0, 0):
            with suppress(StoreError):
                exports = self.containerd.exports("io.containerd.cri.v1")
                if (settings := ContainerdSettings.from_status(self.containerd.configuration())) is not None:
                    return settings
        return ContainerdSettings.from_exports(exports, self.places.containerd_config)

    def _inspect_hosts(self, certs_dir: Path, later: Sequence[Path]) -> Iterator[Result]:
        try:
            files = HostsInspection(certs_dir, self.node, self.network, in_pod=self.in_pod)
        except OSError as error:
            if not self._was_asked:
                yield Skipped(Topic.HOSTS, f"{certs_dir}: {error.strerror}")
            return
        try:
            registries = self.containerd.registries() if self._version > (0, 0) else set()
        except StoreError:
            registries = set()
        if self.node is not None and self.node.mirrored:
            registries = {name for name in registries if registry(name) in self.node.mirrored}
        yield from files.judge(self._version, registries, was_asked=self._was_asked)
        yield from files.judge_layout(later)


def diagnose(
    places: NodePaths,
    access: Access,
    rng: random.Random,
    node: InspectedNode | None = None,
    noted: Callable[[], Collection[str]] = tuple,
    try_check: Callable[[int], str | None] | None = None,
) -> Diagnosis:
    """Run a `NodeInspection` of this machine. `access` signs the requests to other mirrors."""
    in_pod, docker = "KUBERNETES_SERVICE_HOST" in os.environ, DockerApi(places.docker_socket)
    with closing(Containerd(places.containerd_socket, places.containerd_namespace)) as containerd:
        return NodeInspection(places, containerd, docker, Network(access), rng, node, noted, in_pod, try_check).run()


def _cause(error: StoreError, digest: str) -> str:
    """Return the end of a failed pull's error. Before the cause, containerd repeats the image's name for each step."""
    return str(error).rpartition(f'@{digest}": ')[2].replace(digest, "sha256:...")


def _owner(socket: Path) -> str:
    """Return the owner of the socket, and the user of this process."""
    try:
        about = socket.stat()
    except OSError as error:
        return str(error)
    groups = ",".join(map(str, sorted({os.getegid(), *os.getgroups()})))
    return (
        f"{socket} belongs to {about.st_uid}:{about.st_gid} with mode {stat.S_IMODE(about.st_mode):04o},"
        f" this process is user {os.geteuid()} of groups {groups}"
    )
