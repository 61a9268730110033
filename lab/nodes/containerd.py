"""The containerd of a node. All its files are in the node's directory, and it shares nothing with the host.

`Release` says which build of containerd runs, `ContainerdHome` is its directory, and `Containerd` is the program
with what tests do to it. A *chunk* is a range of a layer: containerd can be set to download several of them at once.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, Popen

from lab.images import TestImage, write_archive
from lab.nodes import cri
from lab.nodes.command import run
from lab.nodes.network import Namespace
from lab.nodes.process import Process, inside
from lab.programs import directory
from lab.waiting import wait_until

CHUNK_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Release:
    """One containerd release.

    `in_chunks`: it downloads a layer with several requests of `CHUNK_BYTES` at the same time (2.1 and later, off by
    default).
    """

    label: str
    binary: Path
    in_chunks: bool = False

    def check(self) -> str:
        """Return the version. Raises `RuntimeError` if the program is missing, or is not what the label says."""
        series = self.label.split("-")[1]  # "2.4" for containerd-2.4-chunks
        if not os.access(self.binary, os.X_OK):
            raise RuntimeError(f"no containerd at {self.binary}: get it with lab/setup/programs.sh")
        _program, _package, version, *_ = run(str(self.binary), "--version").split()
        if not version.removeprefix("v").startswith(f"{series}."):
            raise RuntimeError(f"{self.binary} is containerd {version}, but the tests expect {series}")
        return version

    @property
    def ctr(self) -> Path:
        return self.binary.with_name("ctr")

    def config_version(self) -> int:
        """Return the version of config.toml's format: 2 for containerd 1.x, and 3 for later releases."""
        return 2 if self.check().startswith(("1.", "v1.")) else 3


def _release(program: str, label: str = "", *, in_chunks: bool = False) -> Release:
    return Release(label or program, directory(program) / "containerd", in_chunks)


#: The program of containerd's current long-term release. `make setup` gets it, and the clusters run it.
LTS = "containerd-2.3"
#: The release that the tests use unless they are told otherwise. Plain `make test` and `make demo` set the variable to
#: Debian's build, so that they need no Go.
DEFAULT_RELEASE = _release(LTS, "containerd-2")
if _binary_from_environment := os.environ.get("RYKTE_TEST_CONTAINERD2"):
    DEFAULT_RELEASE = Release("containerd-2", Path(_binary_from_environment))
#: All releases that `lab/setup/programs.sh` can get, by label.
RELEASES = {
    release.label: release
    for release in (
        _release("containerd-1.7"),
        DEFAULT_RELEASE,
        _release("containerd-2-debian"),
        _release("containerd-2.3"),
        _release("containerd-2.4"),
        _release("containerd-2.4", "containerd-2.4-chunks", in_chunks=True),
    )
}


# The configuration of every containerd here. All its files are in the node's directory.
_CONFIG_TEMPLATE = """\
version = {version}
root = "{home}/root"
state = "{home}/state"
{settings}

[grpc]
  address = "{home}/containerd.sock"

[plugins."io.containerd.internal.v1.opt"]
  path = "{home}/opt"
"""

_CRI_IN_CONFIG_VERSION_2 = """
[plugins."io.containerd.grpc.v1.cri".containerd]
  snapshotter = "{snapshotter}"

[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = "{certs}"
"""

_CRI_IN_CONFIG_VERSION_3 = """
[plugins."io.containerd.nri.v1.nri"]
  disable = true

[plugins."io.containerd.cri.v1.images"]
  snapshotter = "{snapshotter}"

[plugins."io.containerd.cri.v1.images".registry]
  config_path = "{certs}"
"""

# The CRI plugin leaves pulls to the transfer service, which has its own settings.
_SMALL_CHUNKS = f"""
[plugins."io.containerd.transfer.v1.local"]
  max_concurrent_downloads = 4
  concurrent_layer_fetch_buffer = {CHUNK_BYTES}
"""
#: What docs/how-to/large-images.md advises. `_SMALL_CHUNKS` has smaller ones, so that small test layers have many.
ADVISED_CHUNKS = """\
[plugins."io.containerd.transfer.v1.local"]
  max_concurrent_downloads = 8
  concurrent_layer_fetch_buffer = 8388608
"""
_CRI_IMAGES_HEADING = '[plugins."io.containerd.cri.v1.images"]\n'
#: What that page advises for nodes that discard layers. There, the CRI plugin pulls without the transfer service.
ADVISED_CRI_CHUNKS = f"""\
{_CRI_IMAGES_HEADING}  max_concurrent_downloads = 8
  concurrent_layer_fetch_buffer = 8388608
"""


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

    def command(self, version: int, settings: str = "", plugins: str = "") -> list[str]:
        """Write the configuration with these `settings` at its top and `plugins` at its end. Return the command."""
        self.config.write_text(_CONFIG_TEMPLATE.format(version=version, home=self.path, settings=settings) + plugins)
        # containerd finds its shim by the PATH
        path_variable = f"PATH={self._release.binary.parent}:{os.environ['PATH']}"
        return ["env", path_variable, str(self._release.binary), "--config", str(self.config)]

    def ctr(self, namespace: str, *words: str) -> list[str]:
        """Return a `ctr` command for this containerd. Its warnings, as about cgroup v1, would mix with the output."""
        without_warnings = "env", "CONTAINERD_SUPPRESS_DEPRECATION_WARNINGS=true"
        return [
            *without_warnings,
            str(self._release.ctr),
            "--address",
            str(self.socket),
            "--namespace",
            namespace,
            *words,
        ]


class Containerd:
    """A node's containerd. `home` is its own directory."""

    def __init__(self, release: Release, home: Path, namespace: Namespace, etc_hosts: Path) -> None:
        self._namespace = namespace
        self._etc_hosts = etc_hosts
        self._home = ContainerdHome(release, home)
        self.socket = self._home.socket
        self.content = self._home.content
        self.config = self._home.config
        self.root = home / "root"
        #: The directory of the hosts.toml files, which containerd calls `config_path`.
        self.certs = home / "certs.d"
        self.certs.mkdir()

        version = release.config_version()
        self.snapshotter = snapshotter_for(home)
        template = _CRI_IN_CONFIG_VERSION_2 if version == 2 else _CRI_IN_CONFIG_VERSION_3
        plugins = template.format(certs=self.certs, snapshotter=self.snapshotter)
        if release.in_chunks:
            plugins += _SMALL_CHUNKS
        command = [*self._home.command(version, plugins=plugins), "--log-level", "info"]
        self.process = Process(command, namespace, etc_hosts, self._home.log)

    def discard_layers(self) -> None:
        """Configure containerd as on EKS from its next start on: it discards layers, and `config_path` is a list."""
        text = self.config.read_text().replace("  snapshotter =", "  discard_unpacked_layers = true\n  snapshotter =")
        self.config.write_text(text.replace(f'"{self.certs}"', f'"{self.certs}:{self.certs}.other"'))

    def use_socket(self, path: Path) -> None:
        """Let all clients, also `ctr`, connect to this socket. For a containerd with a configuration of its own."""
        self.socket = self._home.socket = path

    def use_chunks(self) -> None:
        """Give containerd the `ADVISED_CHUNKS` from its next start on."""
        self.config.write_text(f"{self.config.read_text()}\n{ADVISED_CHUNKS}")

    def discard_layers_and_use_chunks(self) -> None:
        """Let containerd discard layers from its next start on, and give it the `ADVISED_CRI_CHUNKS`."""
        self.discard_layers()
        self.config.write_text(self.config.read_text().replace(_CRI_IMAGES_HEADING, ADVISED_CRI_CHUNKS))

    def blob(self, digest: str) -> Path:
        """Return the path of a complete blob."""
        return self.content / "blobs" / digest.replace(":", "/")

    def ctr(self, *words: str, timeout_s: float = 60.0, namespace: str = "k8s.io") -> str:
        """Run `ctr` on this node and return its output."""
        return run(*inside(self._namespace, self._etc_hosts), *self._home.ctr(namespace, *words), timeout_s=timeout_s)

    def ctr_command(self, *words: str) -> list[str]:
        """Return a `ctr` command for a caller that runs it in the background, outside the node's namespace."""
        return self._home.ctr("k8s.io", *words)

    def import_as_k3s(self, name: str, image: TestImage) -> None:
        """Import an image as k3s and RKE2 do from `agent/images`: pinned, named by digest too, with source labels."""
        archive = self._home.path / "import.tar"
        archive.write_bytes(write_archive({name: image}))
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
    def locking(self, ref: str) -> Iterator[None]:
        """Keep a download open, such as `layer-DIGEST`, as a pull from a slow registry does. Other pulls must wait."""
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

    def answers(self) -> bool:
        """Return whether the API responds."""
        return self.process.is_running() and cri.answers(self.socket)


def snapshotter_for(directory: Path) -> str:
    """Return `overlayfs`, or `native` if the directory is itself on an overlayfs, as in a container."""
    file_system = run("stat", "--file-system", "--format=%T", str(directory)).strip()
    return "native" if file_system == "overlayfs" else "overlayfs"
