"""Checks the content of the image, and runs it with real containerds as the chart does."""

import re
import shlex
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

_PYTHON = f"python{PYTHON_VERSION}"
#: The capabilities that `ctr` gives by default.
_CAPABILITIES = (
    "CHOWN DAC_OVERRIDE FSETID FOWNER MKNOD NET_RAW SETGID SETUID SETFCAP SETPCAP NET_BIND_SERVICE SYS_CHROOT KILL"
    " AUDIT_WRITE"
)
_WITHOUT_CAPABILITIES = [word for name in _CAPABILITIES.split() for word in ("--cap-drop", f"CAP_{name}")]
#: A program that loads all extension modules. It fails if a library of one of them is missing.
_LOAD_ALL = f"""
import ctypes, pathlib
found = [path for top in ("/usr/lib/{_PYTHON}", "/usr/local/lib") for path in pathlib.Path(top).rglob("*.so")]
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


class _Container:
    """A container of the image in the network of the node, with a read-only root file system."""

    def __init__(self, node: Node, user: str, directory: Path) -> None:
        self._containerd = node.containerd
        self._user = user
        self._log = directory / "log"
        self._name = ""
        self._running: subprocess.Popen[bytes] | None = None

    def start(self, *command: str, options: Sequence[str] = ()) -> None:
        """Start the container with `ctr`, which forwards signals, and exits with the container's exit code."""
        words = ["--rm", "--read-only", "--net-host", "--user", self._user, *_WITHOUT_CAPABILITIES, "--seccomp"]
        self._name = f"c{uuid4().hex[:8]}"
        words += ["--snapshotter", self._containerd.snapshotter, *options, NAME, self._name, *command]
        ctr = self._containerd.ctr_command("run", *words)
        with self._log.open("wb") as log:
            self._running = subprocess.Popen(ctr, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def execute(self, *command: str) -> None:
        """Run another command in the running container, like `kubectl exec`."""
        self._containerd.ctr("tasks", "exec", "--exec-id", uuid4().hex[:8], self._name, *command)

    def terminate(self) -> None:
        """Send SIGTERM without waiting."""
        assert self._running is not None
        self._running.terminate()

    def exit_code(self) -> int:
        """Wait for the end and return the exit code."""
        assert self._running is not None
        return self._running.wait(60)

    def run(self, *command: str, options: Sequence[str] = ()) -> str:
        """Run a command to its end and return its output. The command must succeed."""
        self.start(*command, options=options)
        assert self.exit_code() == 0, self.log()
        return self.log()

    def log(self) -> str:
        """Return everything that the container has written."""
        return self._log.read_text()

    def close(self) -> None:
        """Stop `ctr`. The lab ends what is left of the container."""
        if self._running is not None and self._running.poll() is None:
            self._running.terminate()
            self._running.wait(30)


@pytest.fixture(params=["65532:0", "0:0"], ids=["as 65532", "as root"])
def container(node: Node, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[_Container]:
    """Create a container. containerd's socket belongs to group 0, and even root has no capabilities."""
    made = _Container(node, request.param, tmp_path)
    yield made
    made.close()


def _mount(source: Path, target: str, options: str) -> tuple[str, str]:
    return "--mount", f"type=bind,src={source},dst={target},options=rbind:{options}"


def _with_agent(directory: Path) -> tuple[str, ...]:
    """Return the options with which a webhook injects a monitoring agent. This one ends each Python that loads it."""
    agent = directory / "agent"
    agent.mkdir()
    (agent / "sitecustomize.py").write_text("import os; os.write(2, b'the agent was loaded'); os._exit(1)")
    return *_mount(agent, "/agent", "ro"), "--env", "PYTHONPATH=/agent"


def _status(node: Node, port: int, path: str) -> int:
    try:
        return ask(node.namespace, port, "GET", path).status
    except OSError:
        return 0


def _documented_command_for_stacks() -> list[str]:
    """Return the command that Troubleshoot has users run in the mirror's container."""
    for_kubernetes, _for_hosts = shell_blocks("docs/how-to/troubleshoot.md", "Report a bug")
    (line,) = [line for line in for_kubernetes.splitlines() if " exec " in line]
    return shlex.split(line.partition(" -- ")[2])


def test_serves(node: Node, container: _Container, tmp_path: Path) -> None:
    """`rykte serve` ignores an injected agent, serves and logs stacks in a read-only container, and exits with 0."""
    containerd = node.containerd
    variables = {
        "RYKTE_NODE_NAME": "n1",
        "RYKTE_CONTAINERD_SOCKET": "/run/containerd/containerd.sock",
        "RYKTE_CONTAINERD_CONTENT_PATH": "/content",
        "RYKTE_BOOTSTRAP": "none",
        "RYKTE_IMMUTABLE_TAGS": ".",
        "RYKTE_OPEN": "true",
    }
    environment = [word for each in variables.items() for word in ("--env", "=".join(each))]
    mounts = (*_mount(containerd.socket.parent, "/run/containerd", "ro"), *_mount(containerd.content, "/content", "ro"))
    container.start("rykte", "serve", options=(*environment, *mounts, *_with_agent(tmp_path)))
    wait_until_equal(
        f"it is ready; its log: {container.log()}", lambda: _status(node, METRICS_PORT, "/readyz"), 200, timeout_s=30
    )
    assert _status(node, METRICS_PORT, "/livez") == 200
    assert _status(node, REGISTRY_PORT, "/v2/") == 200
    manifest = "/v2/rykte/manifests/built?ns=registry.test"
    wait_until_equal(
        "it has listed containerd's content", lambda: _status(node, REGISTRY_PORT, manifest), 200, timeout_s=30
    )
    container.execute(*_documented_command_for_stacks())
    wait_until("it has logged its stacks", lambda: "_send_heartbeats" in container.log(), timeout_s=30)
    container.terminate()
    assert container.exit_code() == 0, container.log()
    assert "Traceback" not in container.log()


def test_writes_hosts_toml(node: Node, tmp_path: Path) -> None:
    """Writing hosts.toml as root needs no capability."""
    certs = tmp_path / "certs.d"
    certs.mkdir()
    for command, left in (("add", True), ("remove", False)):
        words = ["--registry", "docker.io", "--mirror", "http://127.0.0.1:5000"] if command == "add" else []
        command_line = ("rykte", "mirror", command, "--certs-dir=/certs", *words)
        _Container(node, "0:0", tmp_path).run(*command_line, options=_mount(certs, "/certs", "rw"))
        assert (certs / "docker.io/hosts.toml").exists() is left


def test_the_watcher_ignores_an_agent(node: Node, tmp_path: Path) -> None:
    """The processes that `mirror add --watch` starts ignore an injected agent too."""
    certs = tmp_path / "certs.d"
    certs.mkdir()
    words = "--certs-dir=/certs", "--registry=docker.io", "--mirror=http://127.0.0.1:5000", "--watch"
    options = *_mount(certs, "/certs", "rw"), *_with_agent(tmp_path)
    with closing(_Container(node, "0:0", tmp_path)) as container:
        container.start("rykte", "mirror", "add", *words, options=options)
        wait_until(
            "it has run", lambda: "/certs/docker.io" in container.log() or "agent" in container.log(), timeout_s=30
        )
        container.terminate()
        assert container.exit_code() == 0, container.log()
    assert (certs / "docker.io/hosts.toml").exists()


def test_every_library_is_there(node: Node, tmp_path: Path) -> None:
    """All extension modules of the image can be loaded."""
    loaded = _Container(node, "65532:65532", tmp_path).run("python3", "-c", _LOAD_ALL)
    assert int(loaded) > 60


def test_belongs_to_root(image: BuiltImage) -> None:
    """Files belong to root, only /tmp and /var/tmp are writable for others, and none has a setuid or setgid bit."""
    for name, entry in image.entries().items():
        assert (entry.uid, entry.gid, entry.mode & 0o6000) == (0, 0, 0), name
        assert entry.issym() or entry.mode & 0o022 == 0 or name in ("tmp", "var/tmp"), name
        assert entry.isfile() or entry.isdir() or entry.issym() or entry.islnk(), name


def test_no_tools(image: BuiltImage) -> None:
    """The image has no compiler, shell, package manager, headers or tests. It has only three programs."""
    entries = image.entries()
    programs = {name for name in entries if re.match(r"(usr/(local/)?)?s?bin/.", name)}
    assert programs == {"usr/bin/catatonit", "usr/bin/python3", f"usr/bin/{_PYTHON}", "usr/local/bin/rykte"}
    unwanted = re.compile(
        r"dist-packages/(pip|setuptools|.*/tests?/)|/ensurepip|\.(h|c|cpp|a|pyx)$|__pycache__/.*\.tmp"
    )
    assert [name for name in entries if unwanted.search(name)] == []
    assert sum(entry.size for entry in entries.values()) < 120 * MEBIBYTE


def test_bytecode_is_valid(image: BuiltImage) -> None:
    """Each module has bytecode that stays valid if the file's time changes, so Python never compiles anything."""
    entries = image.entries()
    modules = [
        name for name in entries if name.endswith(".py") and f"/{_PYTHON}/" in name and not name.startswith("etc/")
    ]
    assert f"usr/local/lib/{_PYTHON}/dist-packages/app/cli.py" in modules
    suffix = f"cpython-{PYTHON_VERSION.replace('.', '')}.pyc"
    compiled = [re.sub(r"([^/]+)\.py$", rf"__pycache__/\1.{suffix}", name) for name in modules]
    assert [name for name in compiled if name not in entries] == []
    flags = image.content(f"usr/local/lib/{_PYTHON}/dist-packages/app/__pycache__/cli.{suffix}")[4:8]
    assert int.from_bytes(flags, "little") == 0b01  # PEP 552: it has a hash of the source, which Python does not check


def test_licences_and_packages(image: BuiltImage) -> None:
    """The image has all licences, and the package versions for vulnerability scanners."""
    entries = image.entries()
    assert image.content("usr/share/doc/rykte/LICENSE") == (ROOT / "LICENSE").read_bytes()
    assert image.content("usr/share/doc/rykte/NOTICE") == (ROOT / "NOTICE").read_bytes()
    packages = {Path(name).name for name in entries if name.startswith("var/lib/dpkg/status.d/")}
    assert {"libc6", "libssl3t64", f"{_PYTHON}-minimal"} <= packages
    assert {
        name
        for name in packages
        if f"usr/share/doc/{name}/copyright" not in entries and f"usr/share/doc/{name}" not in entries
    } == set()
    assert f"\nVersion: {PYTHON_VERSION}.".encode() in image.content(f"var/lib/dpkg/status.d/{_PYTHON}-minimal")


def test_containerfile_has_the_same_settings(image: BuiltImage) -> None:
    """The Containerfile and `make image` set the same configuration."""
    text = (ROOT / "Containerfile").read_text().replace("\\\n", " ")
    assert f"/debian:{SUITE}-slim\n" in text
    final = text[text.index("FROM scratch") :]
    said = dict(re.findall(r"^(USER|WORKDIR|ENV|EXPOSE|STOPSIGNAL|ENTRYPOINT|CMD|LABEL) +(.+)$", final, re.MULTILINE))
    config = image.config["config"]
    assert config["User"] == said["USER"]
    assert config["WorkingDir"] == said["WORKDIR"]
    assert config["Env"] == said["ENV"].split()
    assert sorted(config["ExposedPorts"]) == sorted(said["EXPOSE"].split())
    assert config["StopSignal"] == said["STOPSIGNAL"]
    assert f'["{config["Entrypoint"][0]}"]' == said["ENTRYPOINT"]
    assert f'["{config["Cmd"][0]}"]' == said["CMD"]
    labels = dict(re.findall(r'(\S+)="(.*?)"', said["LABEL"]))
    assert labels.items() <= config["Labels"].items()
    assert config["Labels"] == image.manifest["annotations"]


def test_failed_build_leaves_nothing(tmp_path: Path) -> None:
    """A failed build reports the reason, and leaves no archive and no layer in the cache."""
    with pytest.raises(subprocess.CalledProcessError):
        build_image(tmp_path, "riscv64", tmp_path / "cache")
    assert list(tmp_path.rglob("*.tar")) == []
