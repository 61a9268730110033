"""`rykte doctor` with real containerds: it finds the faults of each test, and leaves healthy nodes unchanged."""

import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from app.access.access import CLOCK_TOLERANCE_S, bearer_header, http_key
from app.hosts.check_file import CHECKS_DIRECTORY
from lab.nodes import clock_behind
from lab.nodes.containerd import Release
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import PYTHON, REGISTRY_PORT
from lab.nodes.upstream import NAME
from lab.waiting import wait_until, wait_until_equal
from tests.integration.doctor_reports import faults_of, wait_for_faults

#: Root without capabilities, as in a pod that drops all of them.
_WITHOUT_CAPABILITIES = ("setpriv", "--bounding-set", "-all", "--inh-caps", "-all")


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Two nodes and a registry. Nothing is started."""
    with Lab(release, ("n1", "n2")) as lab:
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """Two nodes with their mirrors. The registry does not run."""
    shared_lab.start_containerds()
    shared_lab.start_mirrors()
    return shared_lab


@pytest.fixture
def node(lab: Lab) -> Node:
    return lab.nodes["n1"]


def _command(node: Node, *options: str | Path, before: Sequence[str | Path] = ()) -> Any:
    """Run `rykte doctor`, check its exit code, and return its report."""
    code, report = node.rykte.doctor(*options, before=before)
    assert (code == 0) is report["healthy"]
    return report


def _splits_lists(node: Node) -> bool:
    return "version = 2" in node.containerd.config.read_text()


@contextmanager
def _setting(lab: Lab, node: Node, old: str, new: str) -> Iterator[None]:
    """Restart containerd with `new` instead of `old` in its configuration. Restore the configuration at the end."""
    own = node.containerd.config.read_text()
    assert old in own
    try:
        _restart(lab, node, own.replace(old, new))
        yield
    finally:
        _restart(lab, node, own)


def _restart(lab: Lab, node: Node, config: str) -> None:
    """Restart containerd with this configuration, and wait until the mirror uses it again."""
    node.containerd.config.write_text(config)
    node.containerd.process.stop()
    wait_until("the mirror has lost containerd", lambda: node.rykte.api("status")["store"]["problem"])
    lab.start_containerds(node.name)
    wait_until("the mirror has reconnected", lambda: not node.rykte.api("status")["store"]["problem"])


@contextmanager
def _hosts(node: Node, text: str | None) -> Iterator[None]:
    """Replace or delete the hosts.toml files of the registry and the doctor's test name. Restore them at the end."""
    files = [node.containerd.certs / name / "hosts.toml" for name in (NAME, "rykte.invalid")]
    own = [file.read_bytes() for file in files]
    try:
        for file in files:
            if text is None:
                file.unlink()
            else:
                file.write_text(text)
        yield
    finally:
        for file, content in zip(files, own, strict=True):
            file.write_bytes(content)


# The project or its Python may be in root's home, which only root can enter. In the command's own mount namespace, this
# mounts the same directory with other permissions.
_OPEN_HOME = """
mount -t tmpfs -o mode=755 layers /mnt && mkdir /mnt/upper /mnt/work &&
mount -t overlay -o "lowerdir=$HOME,upperdir=/mnt/upper,workdir=/mnt/work" home "$HOME" && exec "$@"
"""


def _left_behind(node: Node) -> tuple[str, str, str]:
    ctr = node.containerd.ctr
    return ctr("images", "list"), ctr("content", "list"), ctr("content", "active")


def test_a_healthy_node(node: Node):
    """On a healthy node, the exit code is 0, every check runs, and the doctor's test pull leaves nothing behind."""
    before = _left_behind(node)
    wait_for_faults(lambda: _command(node))
    assert _left_behind(node) == before


def test_as_in_the_charts_pod(node: Node):
    """The doctor works with the user, the capabilities (none) and the variables of the chart's pod."""
    variables = {
        "RYKTE_API": "http://127.0.0.1:7951",
        "RYKTE_CONTAINERD_SOCKET": node.containerd.socket,
        "RYKTE_CONTAINERD_CONFIG": node.containerd.config,
        "RYKTE_CERTS_DIR": node.containerd.certs,
    }
    user = ("setpriv", "--reuid=65532", "--regid=65532", "--groups=0", *_WITHOUT_CAPABILITIES[1:])
    user = ("env", *(f"{name}={value}" for name, value in variables.items()), "sh", "-c", _OPEN_HOME, "sh", *user)
    wait_for_faults(lambda: _command(node, before=user))
    wait_for_faults(lambda: _command(node, "--api", "http://127.0.0.1:1", before=user), "node-unreachable")


def _mirror(lab: Lab, *settings: str) -> str:
    """Return the mirror's entry of a hosts.toml, with containerd's credential."""
    token = bearer_header(http_key(lab.key_file.read_bytes().split()[0]))
    host = 'host."http://127.0.0.1:7950"'
    return "\n".join((f"[{host}]", *settings, f"[{host}.header]", f'Authorization = "{token}"', ""))


def test_a_mirror_that_is_not_asked_for_tags(lab: Lab, node: Node):
    """The doctor's test pull uses a digest, so it also works if containerd does not ask the mirror for tags."""
    with _hosts(node, _mirror(lab, 'capabilities = ["pull"]')):
        wait_for_faults(node.rykte.diagnose)


def test_the_mirror_is_second(lab: Lab, node: Node):
    """The doctor reports a hosts.toml in which the mirror is not the first host."""
    with _hosts(node, f'[host."http://127.0.0.9:1"]\n{_mirror(lab)}'):
        two = {"mirror-not-first", "mirror-not-asked"}
        wait_until_equal(
            "the order is reported", lambda: two & faults_of(node.rykte.diagnose()), {"mirror-not-first"}, timeout_s=60
        )


@pytest.mark.parametrize(("host", "responds"), [(NAME, True), ("127.0.0.9:1", False)])
def test_another_server_in_the_mirrors_place(lab: Lab, node: Node, host: str, responds: bool):
    """The doctor says that something else has responded to the test pull, but not if the port is only closed."""
    lab.start_upstream()
    written = (node.containerd.certs / "rykte.invalid" / "hosts.toml").read_text()

    def is_reported() -> bool:
        said = [each["what"] for each in node.rykte.diagnose()["findings"] if each["name"] == "mirror-not-asked"]
        return ["something else has responded" in each for each in said] == [responds]

    with _hosts(node, written.replace(f"127.0.0.1:{REGISTRY_PORT}", host)):
        wait_until("the doctor says how the test pull ended", is_reported, timeout_s=60)


def test_registry_without_the_mirror(lab: Lab, node: Node):
    """If an installer has removed the mirror from a registry's hosts.toml, the doctor names the registry."""
    lab.start_upstream()
    lab.upstream.push(Image.of("own", 1000, MEBIBYTE), "team/own", "v1")
    node.pull("team/own:v1")
    file = node.containerd.certs / NAME / "hosts.toml"
    own = file.read_bytes()
    try:
        file.write_text(f'server = "http://{NAME}"\n[host."http://{NAME}"]\n')
        report = wait_for_faults(node.rykte.diagnose, "registry-not-mirrored")
    finally:
        file.write_bytes(own)
        node.remove("team/own:v1")
        lab.upstream.process.stop()
    assert report["findings"][0]["what"] == f"{NAME} ({file})"


def test_socket_of_another_user(node: Node):
    """If the user may not open containerd's socket, the doctor reports its owner and mode, unless the mirror can open
    it.
    """
    socket = node.containerd.socket
    socket.chmod(0o600)
    os.chown(socket, 65532, 0)
    try:
        wait_for_faults(node.rykte.diagnose)
        code, report = node.rykte.doctor(
            *("--api", "http://127.0.0.1:1", "--containerd-socket", socket), before=_WITHOUT_CAPABILITIES
        )
    finally:
        os.chown(socket, 0, 0)
        socket.chmod(0o660)
    assert code == 3
    assert {"socket-refused", "node-unreachable"} <= faults_of(report)
    (told,) = [each["what"] for each in report["findings"] if each["name"] == "socket-refused"]
    assert "belongs to 65532:0 with mode 0600, this process is user 0" in told


def test_hosts_toml_without_a_credential(node: Node):
    """A hosts.toml without the mirror's credential is found, also if a directory beside it can't be read."""
    closed = node.containerd.certs / "private.test"
    closed.mkdir(mode=0o700)
    try:
        node.rykte.mirror_add("--mirror", f"http://127.0.0.1:{REGISTRY_PORT}")
        report = wait_for_faults(node.rykte.diagnose, "credential-refused", "mirror-not-asked")
        assert "something else has responded" not in str([each["what"] for each in report["findings"]])
    finally:
        closed.rmdir()
        node.rykte.add_to_containerd()


def test_hosts_toml_is_broken(node: Node):
    """containerd ignores an invalid hosts.toml without a message. The doctor names the file."""
    with _hosts(node, '[host."http://127.0.0.1:7950'):
        report = wait_for_faults(node.rykte.diagnose, "hosts-broken", "hosts-missing", "mirror-not-asked")
    told = [each["what"] for each in report["findings"] if each["name"] == "hosts-broken"]
    assert [line.partition(": ")[0] for line in told] == [
        str(node.containerd.certs / name / "hosts.toml") for name in (NAME, "rykte.invalid")
    ]


def test_hosts_toml_is_missing(node: Node):
    """The doctor reports that there is no hosts.toml, so that containerd does not use the mirror."""
    with _hosts(node, None):
        wait_for_faults(node.rykte.diagnose, "hosts-missing", "mirror-not-asked")


def test_the_node_can_not_check(node: Node, release: Release):
    """The doctor reports that containerd does not find the files for checks. Version 1.x does not need them."""
    directory = node.containerd.certs / CHECKS_DIRECTORY
    faults = () if release.check().startswith("1.") else ("outages-unnoticed",)
    hidden = directory.rename(node.containerd.certs.with_name("hidden"))
    try:
        wait_for_faults(node.rykte.diagnose, *faults)
    finally:
        hidden.rename(directory)
    wait_for_faults(node.rykte.diagnose)


def test_config_path_is_not_set(lab: Lab, node: Node):
    """The doctor reports that `config_path` is not set, or for newer containerds, that its default is a list."""

    def is_found() -> bool:
        found = faults_of(node.rykte.diagnose())
        return "mirror-not-asked" in found and not found.isdisjoint(("config-path-unset", "config-path-list"))

    with _setting(lab, node, "config_path =", "# config_path ="):
        wait_until("the doctor reports `config_path`", is_found, timeout_s=60)


def test_config_path_is_a_list(lab: Lab, node: Node):
    """`config_path` is a list of directories. containerd 1.x can read it, and for 2.x the doctor reports a fault."""
    certs = str(node.containerd.certs)
    with _setting(lab, node, f'"{certs}"', f'"{certs}:/etc/docker/certs.d"'):
        wait_for_faults(node.rykte.diagnose, *(() if _splits_lists(node) else ("config-path-list", "mirror-not-asked")))


def test_config_path_is_another_directory(lab: Lab, node: Node):
    """The doctor reports a `config_path` that is not the directory of the hosts.toml files."""
    with _setting(lab, node, "/certs.d", "/other.d"):
        wait_for_faults(node.rykte.diagnose, "config-path-elsewhere", "mirror-not-asked")


def test_containerd_hangs(node: Node):
    """The doctor reports a containerd that does not respond on its socket, even before the mirror notices it."""
    pid = node.containerd.process.pid
    os.kill(pid, signal.SIGSTOP)
    try:
        assert "containerd-silent" in faults_of(node.rykte.diagnose())
    finally:
        os.kill(pid, signal.SIGCONT)


def test_an_mtu_that_is_too_high(lab: Lab):
    """If only small responses of a peer arrive, the doctor's fix names the MTU."""
    node = lab.nodes["n1"]
    node.namespace.drop_large_packets_from(lab.nodes["n2"].namespace.address)
    try:
        (finding,) = wait_for_faults(node.rykte.diagnose, "peer-downloads-lost")["findings"]
    finally:
        node.namespace.mend()
    assert "MTU" in finding["fix"]


def test_firewall_blocks_udp(lab: Lab):
    """If a firewall blocks a node's UDP traffic, the doctors of the other nodes report that node."""
    node, other = lab.nodes["n1"], lab.nodes["n2"]
    other.namespace.drop_incoming("udp", 7946)
    try:
        (finding,) = wait_for_faults(node.rykte.diagnose, "peer-datagrams-lost")["findings"]
        assert finding["what"].startswith("n2, of 1")
    finally:
        other.namespace.mend()
    wait_for_faults(node.rykte.diagnose)


def test_a_mirror_is_killed(lab: Lab):
    """The doctor names a node whose mirror has failed, until that mirror runs again."""
    node = lab.nodes["n1"]
    lab.nodes["n2"].rykte.kill()
    (finding,) = wait_for_faults(node.rykte.diagnose, "peer-failed")["findings"]
    assert "n2" in finding["what"]
    lab.start_mirrors()
    wait_for_faults(node.rykte.diagnose)


def test_a_node_diagnoses_itself_when_another_host_asks(lab: Lab):
    """Another host can make a node inspect itself, as `helm test` does, and gets the faults that the node finds."""

    node, other = lab.nodes["n1"], lab.nodes["n2"]

    def ask() -> set[str]:
        nodes = f"{node.namespace.address}:{REGISTRY_PORT}"
        (report,) = other.rykte.doctor("--nodes", nodes, "--key-file", lab.key_file)[1]["nodes"]
        assert report["node"] == "n1"
        return faults_of(report)

    # the node reuses the result of a recent check
    wait_until("the node finds nothing", lambda: ask() == set(), timeout_s=30)
    with _hosts(node, None):
        wait_until_equal(
            "the node finds the faults", lambda: ask(), {"hosts-missing", "mirror-not-asked"}, timeout_s=30
        )


def test_fault_at_the_start(lab: Lab):
    """When a mirror starts, it checks the node, and reports a fault in its log, as a metric and by its API."""
    node = lab.nodes["n1"]
    with _hosts(node, None):
        node.rykte.stop()
        node.rykte.start()
        wait_until("the mirror is ready", lambda: node.rykte.is_ready(), timeout_s=20)
        wait_until_equal(
            "it is counted", lambda: node.rykte.sample("rykte_doctor_findings", name="hosts-missing"), 1, timeout_s=40
        )
        assert node.rykte.api("status")["findings"] >= 2
        assert "rykte mirror add" in node.rykte.process.tail(400)


def test_a_wrong_namespace(node: Node):
    """If the mirror reads a namespace that containerd does not have, the doctor says so."""
    node.rykte.stop()
    try:
        node.rykte.process.command += ["--containerd-namespace", "k8s-io"]
        node.rykte.process.start()
        wait_until("the mirror responds", node.rykte.alive_members, timeout_s=20)
        wait_for_faults(node.rykte.diagnose, "namespace-missing")
    finally:
        node.rykte.stop()


def test_no_inotify_instance_is_left(node: Node):
    """If the kernel refuses the mirror an inotify instance, the doctor names the sysctl."""
    # The limit is that of a new user namespace, so the machine's own stays as it is.
    script = 'echo 0 >/proc/sys/user/max_inotify_instances; exec "$@"'
    node.rykte.stop()
    try:
        node.rykte.process.start("unshare", "--map-root-user", "sh", "-ec", script, "sh")
        wait_until("the mirror responds", node.rykte.alive_members, timeout_s=20)
        (finding,) = wait_for_faults(node.rykte.diagnose, "content-unwatched")["findings"]
        assert "fs.inotify.max_user_instances" in finding["what"]
    finally:
        node.rykte.stop()


def test_a_clock_that_is_too_far_behind(lab: Lab):
    """If a node's clock is far behind, other mirrors refuse it. The doctor names the clock as the cause."""
    node = lab.nodes["n1"]
    node.rykte.stop()
    try:
        node.rykte.process.start(str(PYTHON), "-P", clock_behind.__file__, str(CLOCK_TOLERANCE_S + 100))
        wait_until("the mirror responds", node.rykte.alive_members, timeout_s=20)
        wait_for_faults(node.rykte.diagnose, "clock-differs")
    finally:
        node.rykte.stop()
