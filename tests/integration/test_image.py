"""Rykte's own container image: what it contains, and how it runs in a real containerd with the chart's restrictions.

The image has only Python, the program `rykte` and their libraries, so a forgotten file shows only when it runs. The
fixture `image` is the archive that `make image` builds. `rykte serve` runs the mirror, and `rykte mirror add` writes
the hosts.toml files that lead containerd there.

Some clusters have a webhook that injects a monitoring *agent* into each pod by `PYTHONPATH`. The image's Python must
ignore such an agent. The tests' agent ends each Python that loads it, so a process that works has ignored it.
"""

import json
import re
import shlex
import stat
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import pytest

from lab.built_image import NAME, PYTHON_VERSION, ROOT, SUITE, BuiltImage, build_image
from lab.docs.blocks import shell_blocks
from lab.nodes.http import ask
from lab.nodes.image import MEBIBYTE
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import METRICS_PORT, REGISTRY_PORT
from lab.waiting import wait_until, wait_until_equal

pytestmark = pytest.mark.timeout(900)  # for the first build on a busy machine

PYTHON = f"python{PYTHON_VERSION}"
#: A budget, so that a large new dependency is noticed.
MAX_UNPACKED_BYTES = 120 * MEBIBYTE
#: The capabilities that `ctr` gives by default.
DEFAULT_CAPABILITIES = (
    "CHOWN DAC_OVERRIDE FSETID FOWNER MKNOD NET_RAW SETGID SETUID SETFCAP SETPCAP NET_BIND_SERVICE SYS_CHROOT KILL"
    " AUDIT_WRITE"
)
DROP_ALL_CAPABILITIES = [word for name in DEFAULT_CAPABILITIES.split() for word in ("--cap-drop", f"CAP_{name}")]
#: A program that loads all extension modules, and prints their number. It fails if a library of one of them is missing.
LOAD_ALL_EXTENSIONS = f"""
import ctypes, pathlib
found = list(pathlib.Path("/usr/lib/{PYTHON}").rglob("*.so"))
for path in found:
    ctypes.CDLL(str(path))
print(len(found))
"""


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> BuiltImage:
    return build_image(tmp_path_factory.mktemp("image"))


@pytest.fixture(scope="module")
def node(shared_lab: Lab, image: BuiltImage) -> Node:
    """A node whose containerd has imported the image with `ctr images import`."""
    shared_lab.start_containerds("n1")
    node = shared_lab.nodes["n1"]
    node.containerd.ctr("images", "import", str(image.archive))
    return node


class Container:
    """A container of the image as the chart runs it: in the node's network, read-only, and without capabilities."""

    def __init__(self, node: Node, user: str, directory: Path) -> None:
        self._containerd = node.containerd
        self._user = user
        self._log = directory / "log"
        self._name = ""
        self._ctr_process: subprocess.Popen[bytes] | None = None

    def start(self, *command: str, options: Sequence[str] = ()) -> None:
        """Start the container with these options of `ctr run`, which forwards signals and the exit code."""
        self._name = f"c{uuid4().hex[:8]}"
        restrictions = ["--read-only", "--user", self._user, *DROP_ALL_CAPABILITIES, "--seccomp"]
        all_options = ["--rm", "--net-host", "--snapshotter", self._containerd.snapshotter, *restrictions, *options]
        ctr = self._containerd.ctr_command("run", *all_options, NAME, self._name, *command)
        with self._log.open("wb") as log:
            self._ctr_process = subprocess.Popen(ctr, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def execute(self, *command: str) -> None:
        """Run another command in the running container, like `kubectl exec`."""
        self._containerd.ctr("tasks", "exec", "--exec-id", uuid4().hex[:8], self._name, *command)

    def terminate(self) -> None:
        """Send SIGTERM without waiting."""
        assert self._ctr_process is not None
        self._ctr_process.terminate()

    def wait_for_exit_code(self) -> int:
        assert self._ctr_process is not None
        return self._ctr_process.wait(60)

    def run(self, *command: str, options: Sequence[str] = ()) -> str:
        """Run a command to its end and return its output. The command must succeed."""
        self.start(*command, options=options)
        assert self.wait_for_exit_code() == 0, self.log()
        return self.log()

    def log(self) -> str:
        """Return everything that the container has written."""
        return self._log.read_text()

    def close(self) -> None:
        """Stop `ctr`. The lab ends what is left of the container."""
        if self._ctr_process is not None and self._ctr_process.poll() is None:
            self._ctr_process.terminate()
            self._ctr_process.wait(30)


def mount_option(source: Path, target: str, *, mode: str) -> tuple[str, str]:
    return "--mount", f"type=bind,src={source},dst={target},options=rbind:{mode}"


def options_that_inject_an_agent(directory: Path) -> tuple[str, ...]:
    """Create an agent that ends each Python that loads it, and return the options with which a webhook injects it."""
    agent = directory / "agent"
    agent.mkdir()
    (agent / "sitecustomize.py").write_text("import os; os.write(2, b'the agent was loaded'); os._exit(1)")
    return *mount_option(agent, "/agent", mode="ro"), "--env", "PYTHONPATH=/agent"


def options_for_serving(node: Node) -> list[str]:
    """Return the mounts and the variables with which a single mirror serves the content of the node's containerd."""
    return [
        *mount_option(node.containerd.socket.parent, "/run/containerd", mode="ro"),
        *mount_option(node.containerd.content, "/content", mode="ro"),
        "--env=RYKTE_NODE_NAME=n1",
        "--env=RYKTE_CONTAINERD_SOCKET=/run/containerd/containerd.sock",
        "--env=RYKTE_CONTAINERD_CONTENT_PATH=/content",
        "--env=RYKTE_BOOTSTRAP=none",
        "--env=RYKTE_IMMUTABLE_TAGS=.",
        "--env=RYKTE_OPEN=true",
    ]


def documented_command_that_logs_stacks() -> list[str]:
    """Return the command that the page Troubleshoot has users run in the mirror's container."""
    for_kubernetes, _for_hosts = shell_blocks("docs/how-to/troubleshoot.md", "Report a bug")
    (kubectl_exec,) = [line for line in for_kubernetes.splitlines() if " exec " in line]
    return shlex.split(kubectl_exec.partition(" -- ")[2])


@pytest.fixture(params=["65532:0", "0:0"], ids=["as 65532", "as root"])
def container(node: Node, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Container]:
    """A container that is not started yet. Both users are in group 0, to which containerd's socket belongs."""
    with closing(Container(node, user=request.param, directory=tmp_path)) as container:
        yield container
        print(container.log())  # pytest shows this after a failure


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    """An empty directory for hosts.toml files."""
    directory = tmp_path / "certs.d"
    directory.mkdir()
    return directory


# The image's commands work with a read-only file system and without capabilities.


def test_the_mirror_works_from_start_to_stop_despite_an_agent(node: Node, container: Container, tmp_path: Path) -> None:
    def status_of(port: int, path: str) -> int:
        return ask(node.namespace, port, "GET", path).status

    container.start("rykte", "serve", options=(*options_for_serving(node), *options_that_inject_an_agent(tmp_path)))
    wait_until_equal("the status of /readyz", lambda: status_of(METRICS_PORT, "/readyz"), 200, timeout_s=30)
    assert status_of(METRICS_PORT, "/livez") == 200
    assert status_of(REGISTRY_PORT, "/v2/") == 200
    # The node's containerd has imported the image under test, so the mirror can serve that.
    own_image = "/v2/rykte/manifests/built?ns=registry.test"
    wait_until_equal("the status for its own image", lambda: status_of(REGISTRY_PORT, own_image), 200, timeout_s=30)

    # The documented command makes the mirror log the stacks of everything that it is running.
    container.execute(*documented_command_that_logs_stacks())
    wait_until(
        "the log has the stack of _send_heartbeats, which always runs",
        container.log,
        satisfies=lambda log: "_send_heartbeats" in log,
        timeout_s=30,
    )

    container.terminate()
    assert container.wait_for_exit_code() == 0
    assert "Traceback" not in container.log()


def test_root_needs_no_capability_to_write_and_remove_hosts_toml(node: Node, certs: Path, tmp_path: Path) -> None:
    container = Container(node, user="0:0", directory=tmp_path)
    mount = mount_option(certs, "/certs", mode="rw")
    mirror = ("--registry", "docker.io", "--mirror", "http://127.0.0.1:5000")

    container.run("rykte", "mirror", "add", "--certs-dir=/certs", *mirror, options=mount)
    assert (certs / "docker.io/hosts.toml").exists()

    container.run("rykte", "mirror", "remove", "--certs-dir=/certs", options=mount)
    assert not (certs / "docker.io/hosts.toml").exists()


def test_the_child_processes_of_the_hosts_watcher_ignore_an_agent(node: Node, certs: Path, tmp_path: Path) -> None:
    """With `--watch`, the command starts a new Python for each run, which must ignore the agent too."""
    arguments = ("--certs-dir=/certs", "--registry=docker.io", "--mirror=http://127.0.0.1:5000", "--watch")
    options = (*mount_option(certs, "/certs", mode="rw"), *options_that_inject_an_agent(tmp_path))

    with closing(Container(node, user="0:0", directory=tmp_path)) as container:
        container.start("rykte", "mirror", "add", *arguments, options=options)
        wait_until(
            "the first run has written the file, or has loaded the agent",
            container.log,
            satisfies=lambda log: "/certs/docker.io" in log or "agent" in log,
            timeout_s=30,
        )
        container.terminate()
        assert container.wait_for_exit_code() == 0, container.log()

    assert (certs / "docker.io/hosts.toml").exists()


def test_each_extension_module_finds_its_libraries(node: Node, tmp_path: Path) -> None:
    container = Container(node, user="65532:65532", directory=tmp_path)

    loaded_modules = int(container.run("python3", "-c", LOAD_ALL_EXTENSIONS))

    assert loaded_modules > 60  # so the program has looked in the right directories


def test_python_loads_the_libraries_of_debian(node: Node, image: BuiltImage, tmp_path: Path) -> None:
    """Scanners judge these libraries by Debian's records. They would miss copies from conda-forge."""
    container = Container(node, user="65532:65532", directory=tmp_path)
    program = "import ssl, pyexpat, zlib, ctypes, bz2, lzma, compression.zstd; print(open('/proc/self/maps').read())"

    mapped_files = container.run("python3", "-c", program)

    for library in ("ssl", "crypto", "expat", "z", "ffi", "bz2", "lzma", "zstd"):
        assert re.search(rf" /usr/lib/\w+-linux-gnu/lib{library}\.so", mapped_files), library


# The archive has what the program, its licences and scanners need, and little else.


def test_files_belong_to_root_and_give_other_users_no_power(image: BuiltImage) -> None:
    for name, entry in image.entries().items():
        assert entry.uid == 0, name
        assert entry.gid == 0, name
        assert not entry.mode & (stat.S_ISUID | stat.S_ISGID), name
        assert entry.isfile() or entry.isdir() or entry.issym() or entry.islnk(), name
        if not entry.issym() and name not in ("tmp", "var/tmp"):
            assert not entry.mode & (stat.S_IWGRP | stat.S_IWOTH), name


def test_the_only_programs_are_the_init_process_python_and_rykte(image: BuiltImage) -> None:
    programs = {name for name in image.entries() if re.match(r"(usr/(local/)?)?s?bin/.", name)}

    assert programs == {"usr/bin/catatonit", "usr/bin/python3", f"usr/bin/{PYTHON}", "usr/local/bin/rykte"}


@pytest.mark.parametrize(
    "pattern",
    [
        pytest.param(r"site-packages/(pip|setuptools)|/ensurepip", id="package managers"),
        pytest.param(r"site-packages/.*/tests?/", id="tests"),
        pytest.param(r"\.(h|c|cpp|a|pyx)$", id="files for compilers"),
        pytest.param(r"__pycache__/.*\.tmp", id="temporary files"),
    ],
)
def test_the_image_has_no_needless_files(image: BuiltImage, pattern: str) -> None:
    assert [name for name in image.entries() if re.search(pattern, name)] == []


def test_the_unpacked_image_is_small(image: BuiltImage) -> None:
    assert sum(entry.size for entry in image.entries().values()) < MAX_UNPACKED_BYTES


def test_each_module_has_bytecode_that_stays_valid_if_file_times_change(image: BuiltImage) -> None:
    """The file system is read-only, so Python would compile a module without such bytecode at each start."""
    entries = image.entries()
    app = f"usr/lib/{PYTHON}/site-packages/app"
    modules = [
        name for name in entries if name.endswith(".py") and f"/{PYTHON}/" in name and not name.startswith("etc/")
    ]
    assert f"{app}/cli.py" in modules

    suffix = f"cpython-{PYTHON_VERSION.replace('.', '')}.pyc"
    bytecode_files = [re.sub(r"([^/]+)\.py$", rf"__pycache__/\1.{suffix}", name) for name in modules]
    assert [name for name in bytecode_files if name not in entries] == []

    # PEP 552: with these flags, the file has a hash of its source, which Python does not check.
    flags = image.content(f"{app}/__pycache__/cli.{suffix}")[4:8]
    assert int.from_bytes(flags, "little") == 0b01


def debian_packages(image: BuiltImage) -> set[str]:
    return {Path(name).name for name in image.entries() if name.startswith("var/lib/dpkg/status.d/")}


def test_the_image_has_our_licence_and_that_of_each_package(image: BuiltImage) -> None:
    entries = image.entries()

    assert image.content("usr/share/doc/rykte/LICENSE") == (ROOT / "LICENSE").read_bytes()
    assert image.content("usr/share/doc/rykte/NOTICE") == (ROOT / "NOTICE").read_bytes()
    assert b"PYTHON SOFTWARE FOUNDATION LICENSE" in image.content("usr/share/doc/python/LICENSE")
    assert "usr/share/doc/libmpdec/COPYRIGHT.txt" in entries
    for package in debian_packages(image):
        # The directory can be a link to that of a related package.
        assert f"usr/share/doc/{package}/copyright" in entries or f"usr/share/doc/{package}" in entries, package


def test_vulnerability_scanners_find_the_packages_with_their_versions(image: BuiltImage) -> None:
    assert {"libc6", "libssl3t64", "libexpat1", "zlib1g"} <= debian_packages(image)
    assert b"\nVersion: 3." in image.content("var/lib/dpkg/status.d/libssl3t64")

    (python_record,) = [name for name in image.entries() if name.startswith("usr/conda-meta/python-")]
    assert json.loads(image.content(python_record))["version"].startswith(f"{PYTHON_VERSION}.")


# The build itself. `make image` does not use the Containerfile, so the two could drift apart.


def test_the_containerfile_has_the_same_settings_as_the_built_image(image: BuiltImage) -> None:
    containerfile = (ROOT / "Containerfile").read_text().replace("\\\n", " ")
    last_stage = containerfile[containerfile.index("FROM scratch") :]
    instruction = r"^(USER|WORKDIR|ENV|EXPOSE|STOPSIGNAL|ENTRYPOINT|CMD|LABEL) +(.+)$"
    declared = dict(re.findall(instruction, last_stage, re.MULTILINE))
    declared_labels = dict(re.findall(r'(\S+)="(.*?)"', declared["LABEL"]))
    built = image.config["config"]

    assert f"/debian:{SUITE}-slim\n" in containerfile
    assert built["User"] == declared["USER"]
    assert built["WorkingDir"] == declared["WORKDIR"]
    assert built["Env"] == declared["ENV"].split()
    assert sorted(built["ExposedPorts"]) == sorted(declared["EXPOSE"].split())
    assert built["StopSignal"] == declared["STOPSIGNAL"]
    assert f'["{built["Entrypoint"][0]}"]' == declared["ENTRYPOINT"]
    assert f'["{built["Cmd"][0]}"]' == declared["CMD"]
    assert declared_labels.items() <= built["Labels"].items()
    assert built["Labels"] == image.manifest["annotations"]


def test_a_failed_build_leaves_no_archive_and_no_cached_layer(tmp_path: Path) -> None:
    unsupported_architecture = "riscv64"

    with pytest.raises(subprocess.CalledProcessError):
        build_image(tmp_path, unsupported_architecture, cache=tmp_path / "cache")

    assert list(tmp_path.rglob("*.tar")) == []
