"""Runs a real containerd for a node of the lab. It keeps all its files in the node's directory.

`Release` says which build of containerd runs, `ContainerdHome` is its directory, and `Containerd` is the program
with what tests do to it. `containerd_config.py` has the configuration.

Two kinds of namespace occur here. A *network namespace* is the node's place in the lab's network. A *containerd
namespace* is a separate set of images within one containerd, such as `k8s.io` for those of Kubernetes.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, Popen

from lab import programs
from lab.images import TestImage, build_archive
from lab.nodes import containerd_config, cri
from lab.nodes.command import run
from lab.nodes.network import Namespace
from lab.nodes.process import Process, namespace_prefix
from lab.waiting import wait_until

_KUBERNETES_NAMESPACE = "k8s.io"


@dataclass(frozen=True, slots=True)
class Release:
    """One build of containerd."""

    #: The name by which tests choose it: `containerd-SERIES`, perhaps with a suffix.
    label: str
    binary: Path
    #: Whether it is set to download several small ranges of a layer at once, which 2.1 and later can do.
    in_chunks: bool = False

    def verified_version(self) -> str:
        """Return the version. Raises `RuntimeError` if the program is missing, or is not what the label says."""
        series = self.label.split("-")[1]  # "2.4" for containerd-2.4-chunks
        if not os.access(self.binary, os.X_OK):
            raise RuntimeError(f"no containerd at {self.binary}: get it with lab/setup/programs.sh")
        _program, _package, version, *_ = run(str(self.binary), "--version").split()
        if not version.removeprefix("v").startswith(f"{series}."):
            raise RuntimeError(f"{self.binary} is containerd {version}, but the tests expect {series}")
        return version

    @property
    def ctr_binary(self) -> Path:
        """The command-line client of this build."""
        return self.binary.with_name("ctr")

    def config_version(self) -> int:
        """Return the version of config.toml's format: 2 for containerd 1.x, and 3 for later releases."""
        return 2 if self.verified_version().startswith(("1.", "v1.")) else 3


def _binary_of(program: str) -> Path:
    """Return the path at which `lab/setup/programs.sh` installs this build."""
    return programs.directory(program) / "containerd"


#: The program of containerd's current long-term release. `make setup` gets it, and the clusters run it.
LTS = "containerd-2.3"
#: The release that the tests use unless they are told otherwise. It is `LTS`, or the binary that the environment
#: variable names. Plain `make test` and `make demo` name Debian's build there, so that they need no Go.
DEFAULT_RELEASE = Release("containerd-2", Path(os.environ.get("RYKTE_TEST_CONTAINERD2") or _binary_of(LTS)))
#: All releases that `lab/setup/programs.sh` can get, by label.
RELEASES = {
    release.label: release
    for release in (
        Release("containerd-1.7", _binary_of("containerd-1.7")),
        DEFAULT_RELEASE,
        Release("containerd-2-debian", _binary_of("containerd-2-debian")),
        Release("containerd-2.3", _binary_of("containerd-2.3")),
        Release("containerd-2.4", _binary_of("containerd-2.4")),
        Release("containerd-2.4-chunks", _binary_of("containerd-2.4"), in_chunks=True),
    )
}


class ContainerdHome:
    """The directory of one containerd: configuration, root, state, socket and log."""

    def __init__(self, release: Release, path: Path) -> None:
        self.path = path
        self.socket = path / "containerd.sock"
        self.content = path / "root/io.containerd.content.v1.content"
        self.log = path / "containerd.log"
        self._release = release
        self.config = path / "config.toml"
        path.mkdir(parents=True, exist_ok=True)

    def write_config(self, version: int, *, settings: str = "", plugins: str = "") -> None:
        """Write config.toml in this version of the format, with `settings` at its top and `plugins` at its end."""
        self.config.write_text(containerd_config.base_config(version, self.path, settings) + plugins)

    def daemon_command(self) -> list[str]:
        """Return the command that runs containerd with this directory's config.toml."""
        # containerd looks for its helper program, the shim, in the PATH.
        path_variable = f"PATH={self._release.binary.parent}:{os.environ['PATH']}"
        return ["env", path_variable, str(self._release.binary), "--config", str(self.config)]

    def ctr_command(self, containerd_namespace: str, *arguments: str) -> list[str]:
        """Return a `ctr` command for this containerd. Its warnings are off, since they would mix with the output."""
        without_warnings = ["env", "CONTAINERD_SUPPRESS_DEPRECATION_WARNINGS=true"]
        ctr = [str(self._release.ctr_binary), "--address", str(self.socket), "--namespace", containerd_namespace]
        return [*without_warnings, *ctr, *arguments]


class Containerd:
    """A node's containerd. The constructor writes its configuration into `home`, and `process.start()` starts it."""

    def __init__(self, release: Release, home: Path, network_namespace: Namespace, etc_hosts: Path) -> None:
        self._network_namespace = network_namespace
        self._etc_hosts = etc_hosts
        self._home = ContainerdHome(release, home)
        self.socket = self._home.socket
        self.content = self._home.content
        self.config = self._home.config
        self.root = home / "root"
        #: The directory of the hosts.toml files, which name each registry's mirrors. containerd calls it `config_path`.
        self.certs_dir = home / "certs.d"
        self.certs_dir.mkdir()

        version = release.config_version()
        self.snapshotter = snapshotter_for(home)
        plugins = containerd_config.node_plugins(version, self.certs_dir, self.snapshotter, in_chunks=release.in_chunks)
        self._home.write_config(version, plugins=plugins)
        command = [*self._home.daemon_command(), "--log-level", "info"]
        self.process = Process(command, network_namespace, etc_hosts, self._home.log)

    def is_responding(self) -> bool:
        """Return whether containerd runs and is ready for pulls."""
        return self.process.is_running() and cri.is_responding(self.socket)

    def use_socket(self, path: Path) -> None:
        """Let all clients, also `ctr`, connect to this socket. For a containerd with a configuration of its own."""
        self.socket = self._home.socket = path

    # -- changes to config.toml, which take effect at the next start ------------

    def configure_discarding(self) -> None:
        """Configure containerd as on EKS: it discards layers after unpacking them, and `config_path` is a list."""
        config = containerd_config.with_discarded_layers(self.config.read_text())
        self.config.write_text(containerd_config.with_second_certs_dir(config, self.certs_dir))

    def configure_chunks(self) -> None:
        """Let containerd download several ranges of a layer at once, as Rykte's documentation advises."""
        self.config.write_text(containerd_config.with_advised_chunks(self.config.read_text()))

    def configure_discarding_and_chunks(self) -> None:
        """Configure both. A containerd that discards layers takes its settings for chunks from another section."""
        self.configure_discarding()
        self.config.write_text(containerd_config.with_advised_cri_chunks(self.config.read_text()))

    # -- images and content -----------------------------------------------------

    def blob(self, digest: str) -> Path:
        """Return the path of a complete blob."""
        return self.content / "blobs" / digest.replace(":", "/")

    def ctr(self, *arguments: str, timeout_s: float = 60.0, containerd_namespace: str = _KUBERNETES_NAMESPACE) -> str:
        """Run `ctr` on this node and return its output."""
        on_this_node = namespace_prefix(self._network_namespace, self._etc_hosts)
        return run(*on_this_node, *self._home.ctr_command(containerd_namespace, *arguments), timeout_s=timeout_s)

    def ctr_command(self, *arguments: str) -> list[str]:
        """Return a `ctr` command for a caller that runs it in the background, outside the node's network namespace."""
        return self._home.ctr_command(_KUBERNETES_NAMESPACE, *arguments)

    def import_as_k3s(self, name: str, image: TestImage) -> None:
        """Import an image as k3s and RKE2 do from `agent/images`: pinned, named by digest too, with source labels."""
        archive = self._home.path / "import.tar"
        archive.write_bytes(build_archive({name: image}))
        # k3s does not use the transfer service, which is the default of ctr 2.
        local_flag = ["--local"] if "--local" in self.ctr("images", "import", "--help") else []
        self.ctr("images", "import", *local_flag, "--all-platforms", "--no-unpack", str(archive))

        registry, _, repository = name.rpartition(":")[0].partition("/")
        self.ctr("images", "label", name, "io.cattle.k3s.pinned=pinned", "io.cri-containerd.pinned=pinned")
        self.ctr("images", "tag", name, f"{registry}/{repository}@{image.digest}")
        source_label = f"containerd.io/distribution.source.{registry.partition(':')[0]}={repository}"
        for digest in image.blobs:
            self.ctr("content", "label", str(digest), source_label)

    @contextmanager
    def holding_download_open(self, ref: str) -> Iterator[None]:
        """Keep a download unfinished, as a slow registry would. Pulls that need the same content must wait meanwhile.

        `ref` is containerd's name for the download, such as `layer-DIGEST`.
        """
        # `ctr content ingest` reads the content from its input, which gets no bytes and stays open.
        with Popen(self.ctr_command("content", "ingest", ref), stdin=PIPE) as writer:
            try:
                wait_until(
                    f"{ref} is among the active downloads",
                    lambda: self.ctr("content", "active"),
                    satisfies=lambda downloads: ref in downloads,
                )
                yield
            finally:
                writer.kill()


def snapshotter_for(directory: Path) -> str:
    """Return `overlayfs`, or `native` if the directory is itself on an overlayfs, as in a container."""
    file_system = run("stat", "--file-system", "--format=%T", str(directory)).strip()
    return "native" if file_system == "overlayfs" else "overlayfs"
