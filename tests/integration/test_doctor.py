"""`rykte doctor` with real containerds: each test causes a fault on a node, and the doctor must name it.

If the mirror is set up wrongly, containerd silently pulls from the registry, and nobody notices. The doctor's report
has a finding for each such fault, with a name such as `hosts-missing`, a description (`what`) and a `fix`. The doctor
reads files, and contacts the peers. It also makes a *test pull*: it lets containerd pull a made-up digest from the
registry `rykte.invalid`, and sees whether the request arrives at the mirror. If not, it finds `mirror-not-asked`, so
that name accompanies many other faults.

Most tests call `diagnose`, which lets the running mirror make the checks, because starting the command takes much
longer. `wait_for_faults` passes only if the report has exactly the given faults. The tests share their two nodes, so
each undoes its fault.
"""

import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from app.hosts.check_file import CHECKS_DIRECTORY
from app.oci.key import DOCTOR_REGISTRY
from lab.nodes import clock_behind
from lab.nodes.containerd import Release
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import GOSSIP_PORT, METRICS_PORT, PYTHON, REGISTRY_PORT
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until, wait_until_equal
from tests.integration.doctor_reports import descriptions_of, faults_of, wait_for_faults, wait_until_healthy
from tests.integration.plain_entries import entries_without_tls

#: The user of the chart's pod.
POD_USER = 65532
#: The options of `setpriv` that drop all capabilities, as the chart's pod does.
DROP_CAPABILITIES = ("--bounding-set", "-all", "--inh-caps", "-all")
#: With these options, the doctor can't reach the node's mirror, and must make its checks itself.
WITHOUT_MIRROR = ("--api", "http://127.0.0.1:1")
#: Nobody listens here.
CLOSED_ADDRESS = "127.0.0.9:1"
#: The project or its Python may be in root's home, which only root can enter. In a command's own mount namespace, this
#: script mounts the same directory with other permissions, and then runs its arguments.
OPEN_HOME_AND_RUN = """
mount -t tmpfs -o mode=755 layers /mnt && mkdir /mnt/upper /mnt/work &&
mount -t overlay -o "lowerdir=$HOME,upperdir=/mnt/upper,workdir=/mnt/work" home "$HOME" && exec "$@"
"""


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Two nodes and a registry. Nothing is started."""
    with Lab(release, ("n1", "n2")) as lab:
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """Both nodes run with their mirrors. The registry is not started."""
    shared_lab.start_containerds()
    shared_lab.start_mirrors()
    return shared_lab


@pytest.fixture
def node(lab: Lab) -> Node:
    """The node that the doctor examines."""
    return lab.nodes["n1"]


@pytest.fixture
def peer(lab: Lab) -> Node:
    return lab.nodes["n2"]


# -- the command ----------------------------------------------------------------
# The command needs no more rights than the chart's pod has, and its exit code says whether the node is healthy.


def run_doctor_command(node: Node, *options: str | Path, launcher: Sequence[str] = ()) -> Any:
    """Run `rykte doctor`, assert that its exit code is 0 exactly if the node is healthy, and return its report."""
    exit_code, report = node.rykte.doctor(*options, launcher=launcher)
    assert (exit_code == 0) is report["healthy"]
    return report


def list_containerds_contents(node: Node) -> dict[str, str]:
    return {
        "images": node.containerd.ctr("images", "list"),
        "blobs": node.containerd.ctr("content", "list"),
        "downloads": node.containerd.ctr("content", "active"),
    }


def test_a_healthy_node_passes_and_the_test_pull_leaves_nothing_behind(node: Node) -> None:
    contents_before = list_containerds_contents(node)

    wait_until_healthy(lambda: run_doctor_command(node))

    assert list_containerds_contents(node) == contents_before


def test_the_doctor_works_with_the_user_and_the_variables_of_the_charts_pod(node: Node) -> None:
    variables = (
        f"RYKTE_API=http://127.0.0.1:{METRICS_PORT}",
        f"RYKTE_CONTAINERD_SOCKET={node.containerd.socket}",
        f"RYKTE_CONTAINERD_CONFIG={node.containerd.config}",
        f"RYKTE_CERTS_DIR={node.containerd.certs_dir}",
    )
    as_pod_user = ("setpriv", f"--reuid={POD_USER}", f"--regid={POD_USER}", "--groups=0", *DROP_CAPABILITIES)
    as_in_pod = ("env", *variables, "sh", "-c", OPEN_HOME_AND_RUN, "sh", *as_pod_user)

    wait_until_healthy(lambda: run_doctor_command(node, launcher=as_in_pod))
    wait_for_faults(lambda: run_doctor_command(node, *WITHOUT_MIRROR, launcher=as_in_pod), "node-unreachable")


def test_a_socket_that_the_doctor_cannot_open_is_reported_with_its_owner(node: Node) -> None:
    socket = node.containerd.socket
    socket.chmod(0o600)
    os.chown(socket, POD_USER, 0)
    try:
        wait_until_healthy(node.rykte.diagnose)  # the mirror has root's capabilities, and can still open the socket
        # Without capabilities, even root can't open another user's socket.
        exit_code, report = node.rykte.doctor(
            *WITHOUT_MIRROR, "--containerd-socket", socket, launcher=("setpriv", *DROP_CAPABILITIES)
        )
    finally:
        os.chown(socket, 0, 0)
        socket.chmod(0o660)

    assert exit_code == 3
    assert {"socket-refused", "node-unreachable"} <= faults_of(report)
    (description,) = descriptions_of(report, "socket-refused")
    assert f"belongs to {POD_USER}:0 with mode 0600, this process is user 0" in description


# -- hosts.toml -----------------------------------------------------------------
# A hosts.toml must name the mirror as its first host, with the token that the mirror demands from containerd.


def hosts_files(node: Node) -> list[Path]:
    """Return the hosts.toml files of the lab's registry and of the test pull's registry."""
    return [node.containerd.certs_dir / registry / "hosts.toml" for registry in (REGISTRY, DOCTOR_REGISTRY)]


@contextmanager
def restoring(files: Sequence[Path]) -> Iterator[None]:
    """Give these files their present content again at the end."""
    saved = {file: file.read_bytes() for file in files}
    try:
        yield
    finally:
        for file, content in saved.items():
            file.write_bytes(content)


@contextmanager
def hosts_files_replaced(node: Node, text: str) -> Iterator[None]:
    with restoring(hosts_files(node)):
        for file in hosts_files(node):
            file.write_text(text)
        yield


@contextmanager
def hosts_files_deleted(node: Node) -> Iterator[None]:
    with restoring(hosts_files(node)):
        for file in hosts_files(node):
            file.unlink()
        yield


def mirror_entry(node: Node, *settings: str) -> str:
    """Return the mirror's entry for a hosts.toml, with these lines and containerd's token."""
    table = f'host."http://127.0.0.1:{REGISTRY_PORT}"'
    lines = [f"[{table}]", *settings, f"[{table}.header]", f'Authorization = "{node.rykte.token}"']
    return "\n".join(lines) + "\n"


def test_a_mirror_that_is_not_asked_for_tags_is_no_fault(node: Node) -> None:
    """The test pull uses a digest, so it needs only the capability `pull`."""
    with hosts_files_replaced(node, mirror_entry(node, 'capabilities = ["pull"]')):
        wait_until_healthy(node.rykte.diagnose)


def test_a_mirror_behind_another_host_is_reported_as_not_first(node: Node) -> None:
    """The first host is down, so the test pull still arrives at the mirror."""
    with hosts_files_replaced(node, f'[host."http://{CLOSED_ADDRESS}"]\n{mirror_entry(node)}'):
        wait_until(
            "the doctor finds mirror-not-first, and not mirror-not-asked",
            lambda: faults_of(node.rykte.diagnose()),
            satisfies=lambda faults: "mirror-not-first" in faults and "mirror-not-asked" not in faults,
            timeout_s=60,
        )


@pytest.mark.parametrize(
    ("address", "has_server"),
    [pytest.param(REGISTRY, True, id="another server"), pytest.param(CLOSED_ADDRESS, False, id="a closed port")],
)
def test_the_doctor_tells_a_wrong_server_from_a_closed_port(
    lab: Lab, node: Node, address: str, has_server: bool
) -> None:
    """The hosts.toml files name another address instead of the mirror's. The finding says if a server is there."""
    lab.start_upstream()
    with entries_without_tls(node):  # the next test has TLS
        right_text = (node.containerd.certs_dir / DOCTOR_REGISTRY / "hosts.toml").read_text()

    def describes_the_case(descriptions: list[str]) -> bool:
        return len(descriptions) == 1 and ("something else has responded" in descriptions[0]) == has_server

    with hosts_files_replaced(node, right_text.replace(f"127.0.0.1:{REGISTRY_PORT}", address)):
        wait_until(
            "the doctor says how the test pull has ended",
            lambda: descriptions_of(node.rykte.diagnose(), "mirror-not-asked"),
            satisfies=describes_the_case,
            timeout_s=60,
        )


def test_the_doctor_quotes_the_failed_handshake_with_a_wrong_server(lab: Lab, node: Node) -> None:
    lab.start_upstream()
    right_text = (node.containerd.certs_dir / DOCTOR_REGISTRY / "hosts.toml").read_text()

    with hosts_files_replaced(node, right_text.replace(f"127.0.0.1:{REGISTRY_PORT}", REGISTRY)):
        wait_until(
            "the doctor says how the test pull has ended",
            lambda: descriptions_of(node.rykte.diagnose(), "mirror-not-asked"),
            satisfies=lambda descriptions: "HTTP response to HTTPS client" in "".join(descriptions),
            timeout_s=60,
        )


def test_a_used_registry_whose_hosts_toml_lacks_the_mirror_is_named(lab: Lab, node: Node) -> None:
    """Some installers overwrite the hosts.toml of a registry."""
    lab.start_upstream()
    lab.upstream.push(Image.of("own", 1000, MEBIBYTE), "team/own", "v1")
    node.pull("team/own:v1")
    file = node.containerd.certs_dir / REGISTRY / "hosts.toml"

    try:
        with restoring([file]):
            file.write_text(f'server = "http://{REGISTRY}"\n[host."http://{REGISTRY}"]\n')
            report = wait_for_faults(node.rykte.diagnose, "registry-not-mirrored")
    finally:
        node.remove("team/own:v1")
        lab.upstream.process.stop()

    assert report["findings"][0]["what"] == f"{REGISTRY} ({file})"


def test_a_missing_credential_is_found_also_beside_a_private_directory(node: Node) -> None:
    """A directory that only its owner can read must not hide the real fault: hosts.toml lacks the token."""
    private_directory = node.containerd.certs_dir / "private.test"
    private_directory.mkdir(mode=0o700)
    try:
        node.rykte.mirror_add("--mirror", f"http://127.0.0.1:{REGISTRY_PORT}")  # without `--key-file`
        report = wait_for_faults(node.rykte.diagnose, "credential-refused", "mirror-not-asked")
    finally:
        private_directory.rmdir()
        node.rykte.add_to_containerd()

    for finding in report["findings"]:
        assert "something else has responded" not in finding["what"]  # the refusal was the mirror's own


def test_each_invalid_hosts_toml_is_named(node: Node) -> None:
    """containerd ignores such a file without a message."""
    with hosts_files_replaced(node, '[host."http://127.0.0.1:7950'):  # the quote and the bracket are never closed
        report = wait_for_faults(node.rykte.diagnose, "hosts-broken", "hosts-missing", "mirror-not-asked")

    named_files = [description.partition(": ")[0] for description in descriptions_of(report, "hosts-broken")]
    assert named_files == [str(file) for file in hosts_files(node)]


def test_missing_hosts_toml_files_are_reported(node: Node) -> None:
    with hosts_files_deleted(node):
        wait_for_faults(node.rykte.diagnose, "hosts-missing", "mirror-not-asked")


def test_missing_files_for_registry_checks_are_a_fault_from_containerd_2_on(node: Node, release: Release) -> None:
    """The mirror checks whether a registry is down by a request through containerd.

    containerd 2 needs the hosts.toml files in `CHECKS_DIRECTORY` for that, and containerd 1.x does not.
    """
    is_containerd_1 = release.config_version() == 2
    expected_faults = () if is_containerd_1 else ("outages-unnoticed",)
    directory = node.containerd.certs_dir / CHECKS_DIRECTORY

    moved_directory = directory.rename(node.containerd.certs_dir.with_name("hidden"))
    try:
        wait_for_faults(node.rykte.diagnose, *expected_faults)
    finally:
        moved_directory.rename(directory)

    wait_until_healthy(node.rykte.diagnose)


# -- containerd -----------------------------------------------------------------
# containerd must respond, and its `config_path` must name the directory of the hosts.toml files.


def restart_containerd(lab: Lab, node: Node, config: str) -> None:
    """Restart containerd with this configuration, and wait until the mirror has reconnected."""

    def store_problem() -> str | None:
        return node.rykte.api("status")["store"]["problem"] or None

    node.containerd.config.write_text(config)
    node.containerd.process.stop()
    wait_until("the mirror has lost containerd", store_problem)
    lab.start_containerds(node.name)
    wait_until_equal("the mirror's problem with containerd", store_problem, None)


@contextmanager
def containerd_reconfigured(lab: Lab, node: Node, *, replace: str, by: str) -> Iterator[None]:
    """Run containerd with a changed text in its config.toml for a while."""
    usual_config = node.containerd.config.read_text()
    assert replace in usual_config
    try:
        restart_containerd(lab, node, usual_config.replace(replace, by))
        yield
    finally:
        restart_containerd(lab, node, usual_config)


def test_a_missing_config_path_is_reported(lab: Lab, node: Node) -> None:
    # Newer containerds have a default, but it is a list of directories, which they can't read.
    causes = {"config-path-unset", "config-path-list"}

    with containerd_reconfigured(lab, node, replace="config_path =", by="# config_path ="):
        wait_until(
            f"the doctor finds mirror-not-asked, and one of {causes}",
            lambda: faults_of(node.rykte.diagnose()),
            satisfies=lambda faults: "mirror-not-asked" in faults and faults & causes,
            timeout_s=60,
        )


def test_a_list_in_config_path_is_a_fault_unless_containerd_can_read_it(lab: Lab, node: Node, release: Release) -> None:
    is_containerd_1 = release.config_version() == 2
    expected_faults = () if is_containerd_1 else ("config-path-list", "mirror-not-asked")
    certs = node.containerd.certs_dir

    with containerd_reconfigured(lab, node, replace=f'"{certs}"', by=f'"{certs}:/etc/docker/certs.d"'):
        wait_for_faults(node.rykte.diagnose, *expected_faults)


def test_a_config_path_that_names_another_directory_is_reported(lab: Lab, node: Node) -> None:
    with containerd_reconfigured(lab, node, replace="/certs.d", by="/other.d"):
        wait_for_faults(node.rykte.diagnose, "config-path-elsewhere", "mirror-not-asked")


def test_a_hanging_containerd_is_reported_before_the_mirror_notices_it(node: Node) -> None:
    pid = node.containerd.process.pid

    os.kill(pid, signal.SIGSTOP)
    try:
        report = node.rykte.diagnose()
    finally:
        os.kill(pid, signal.SIGCONT)

    assert "containerd-silent" in faults_of(report)


# -- peers ----------------------------------------------------------------------
# A peer must be reachable by HTTP for downloads, and by UDP for the gossip by which mirrors track each other.


def test_the_mtu_is_blamed_if_only_small_responses_arrive(node: Node, peer: Node) -> None:
    node.namespace.drop_large_packets_from(peer.namespace.address)
    try:
        report = wait_for_faults(node.rykte.diagnose, "peer-downloads-lost")
    finally:
        node.namespace.restore_connectivity()

    (finding,) = report["findings"]
    assert "MTU" in finding["fix"]


def test_a_peer_whose_firewall_blocks_udp_is_named(node: Node, peer: Node) -> None:
    peer.namespace.drop_incoming("udp", GOSSIP_PORT)
    try:
        report = wait_for_faults(node.rykte.diagnose, "peer-datagrams-lost")
    finally:
        peer.namespace.restore_connectivity()

    (finding,) = report["findings"]
    assert finding["what"].startswith("n2, of 1")  # the peer's name, and how many peers there are
    wait_until_healthy(node.rykte.diagnose)


def test_a_killed_peer_is_named_until_its_mirror_runs_again(lab: Lab, node: Node, peer: Node) -> None:
    peer.rykte.kill()
    (finding,) = wait_for_faults(node.rykte.diagnose, "peer-failed")["findings"]
    assert peer.name in finding["what"]

    lab.start_mirrors()
    wait_until_healthy(node.rykte.diagnose)


def test_another_host_can_ask_a_node_for_its_faults(lab: Lab, node: Node, peer: Node) -> None:
    """`helm test` runs `rykte doctor --nodes`, which asks each node's mirror for its report."""

    def ask_from_peer() -> set[str]:
        address = f"{node.namespace.address}:{REGISTRY_PORT}"
        _exit_code, cluster_report = peer.rykte.doctor("--nodes", address, "--key-file", lab.key_file)
        (report,) = cluster_report["nodes"]
        assert report["node"] == node.name
        return faults_of(report)

    # Both steps wait, because the node reuses the result of a recent check.
    wait_until_equal("the faults of a healthy node", ask_from_peer, set(), timeout_s=30)
    with hosts_files_deleted(node):
        expected_faults = {"hosts-missing", "mirror-not-asked"}
        wait_until_equal("the faults of a node without hosts.toml", ask_from_peer, expected_faults, timeout_s=30)


# -- the mirror's own process ---------------------------------------------------
# The mirror also checks itself at its start, and finds faults in its own options and environment.


def test_a_starting_mirror_reports_a_fault_in_its_metrics_status_and_log(node: Node) -> None:
    with hosts_files_deleted(node):
        node.rykte.stop()
        node.rykte.start()

        wait_until("the mirror is ready", node.rykte.is_ready, timeout_s=20)
        wait_until_equal(
            "the metric of the finding hosts-missing",
            lambda: node.rykte.read_metric("rykte_doctor_findings", name="hosts-missing"),
            1,
            timeout_s=40,
        )
        assert node.rykte.api("status")["findings"] >= 2  # also mirror-not-asked
        assert "rykte mirror add" in node.rykte.process.tail(400)


@contextmanager
def mirror_restarted(node: Node, *, options: Sequence[str] = (), launcher: Sequence[str] = ()) -> Iterator[None]:
    """Run the mirror with further options, or through a `launcher`. The next test's `lab` starts it as usual again."""
    node.rykte.stop()
    try:
        node.rykte.process.command += options
        node.rykte.process.start(*launcher)
        wait_until("the mirror responds", node.rykte.alive_members, timeout_s=20)
        yield
    finally:
        node.rykte.stop()


def test_a_namespace_that_containerd_does_not_have_is_reported(node: Node) -> None:
    with mirror_restarted(node, options=("--containerd-namespace", "k8s-io")):  # a typo for k8s.io
        wait_for_faults(node.rykte.diagnose, "namespace-missing")


def test_the_sysctl_is_named_if_no_inotify_instance_is_left(node: Node) -> None:
    """The mirror watches containerd's content directory by inotify, and the kernel limits those instances."""
    # The limit is that of a new user namespace, so the machine's own limit stays as it is.
    script = 'echo 0 >/proc/sys/user/max_inotify_instances; exec "$@"'

    with mirror_restarted(node, launcher=("unshare", "--map-root-user", "sh", "-ec", script, "sh")):
        report = wait_for_faults(node.rykte.diagnose, "content-unwatched")

    (finding,) = report["findings"]
    assert "fs.inotify.max_user_instances" in finding["what"]


def test_a_clock_that_is_far_behind_is_reported(node: Node) -> None:
    """The peers still accept such a node, so that is the only finding."""
    behind_s = 400

    with mirror_restarted(node, launcher=(str(PYTHON), "-P", clock_behind.__file__, str(behind_s))):
        wait_for_faults(node.rykte.diagnose, "clock-differs")
