"""The commands on a machine outside the cluster. `tests/e2e/test_cluster.py` uses the real kubectl."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from app import __version__
from app.cli import PLUGIN, cli
from app.commands.kubectl import Tunnel
from tests.app.admin.fakes import FakeFleet
from tests.app.commands.node_api import run, words
from tests.project.test_requirements import metadata, names

#: Reads what the cluster has from the files beside it. A pod with a file `NAME.error` can't be reached.
_SCRIPT = r"""#!/bin/sh
cd "${0%/*}"
printf '%s\n' "$*" >>calls
case $1 in
auth) case "$* " in *"$(cat may-list)"*) echo yes ;; *) echo no; exit 1 ;; esac ;;
get) cat "${2%/*}" ;;
port-forward)
    if [ -e "$4.error" ]; then cat "$4.error" >&2; exit 1; fi
    echo $$ >pid
    echo "Forwarding from $(cat address) -> 7951"
    exec sleep 600 ;;
esac
"""


@dataclass
class FakeKubectl:
    """A program `kubectl` in the PATH, whose ports lead to the API of made-up nodes."""

    folder: Path

    def write(self, name: str, *lines: str) -> None:
        (self.folder / name).write_text("".join(f"{each}\n" for each in lines))

    def calls(self, verb: str) -> list[str]:
        return [each for each in (self.folder / "calls").read_text().splitlines() if each.startswith(verb)]

    @property
    def pid(self) -> int:
        """The process of the latest `port-forward`."""
        return int((self.folder / "pid").read_text())


def _pod(number: int, namespace: str = "mirrors", chart: str = "rykte-0.1.0", state: str = "noon,True,") -> str:
    return f"{namespace},pod-{number},node-{number},{chart},rykte,Directory,7951,{state}"


def _plugin(*arguments: str) -> Result:
    return CliRunner().invoke(cli, arguments, prog_name=PLUGIN, catch_exceptions=False)


@pytest.fixture
def kubectl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, api: str) -> FakeKubectl:
    fake = FakeKubectl(tmp_path)
    fake.write("kubectl", _SCRIPT)
    (tmp_path / "kubectl").chmod(0o755)
    fake.write("address", api)
    fake.write("may-list")
    fake.write("pods", _pod(0), _pod(1, "other", chart="another-1.0"))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return fake


@pytest.mark.parametrize(
    ("command", "wanted"),
    [
        ("status", "nodes 3 healthy"),
        ("pulls", "No pull running in the cluster."),
        ("images", "0 images in the cluster."),
        ("explain redis:7", "image docker.io/library/redis:7"),
        ("doctor", "3 nodes examined, the mirrors are healthy; for failed pulls, see `rykte pulls`"),
        ("version", f"mirrors {__version__} on 3 nodes"),
        ("status --node node-0", "node node-0"),
    ],
)
def test_the_commands_find_a_mirror(kubectl: FakeKubectl, command: str, wanted: str) -> None:
    """Each command shows the whole cluster unless a node is chosen, and ends its kubectl."""
    result = _plugin(*command.split())
    assert (result.exit_code, result.stderr) == (0, "")
    assert wanted in words(result)
    assert kubectl.calls("port-forward") == ["port-forward --namespace=mirrors --address=127.0.0.1 pod-0 :7951"]
    with pytest.raises(ProcessLookupError):
        os.kill(kubectl.pid, 0)


@pytest.mark.parametrize("arguments", ["-n a --context b status", "status -n a --context b"])
def test_the_options_of_kubectl(kubectl: FakeKubectl, arguments: str) -> None:
    """They may stand before or after the command, reach each call of kubectl, and overrule the variable RYKTE_API."""
    assert run("127.0.0.1:1", *arguments.split()).exit_code == 0
    assert all(each.endswith("--context=b") for each in kubectl.calls(""))
    assert "--namespace=a " in kubectl.calls("get")[0]


@pytest.mark.parametrize("arguments", ["pod/web -n shop", "pod/shop/web -n mirrors"])
def test_the_pulls_of_a_pod(kubectl: FakeKubectl, arguments: str) -> None:
    """The mirror on the pod's node is asked for the pod's images. A pod without a node, or no pod, is explained."""
    kubectl.write("pods", _pod(0), _pod(1))
    for pod, wanted in {
        "node-1,redis registry.example/shop/web:1.9": "shop/web:1.9  done",
        "node-1, redis": "no recent pull of docker.io/library/redis:latest",
        ", redis": "has no node yet",
        "": "the namespace shop has no pod 'web'",
    }.items():
        kubectl.write("pod", pod)
        assert wanted in _plugin("pulls", *arguments.split()).output
    assert kubectl.calls("get pod/web --namespace=shop ")
    assert not kubectl.calls("get pods --namespace=shop ")
    assert [each.split()[3] for each in kubectl.calls("port-forward")] == ["pod-1"] * 2


def test_without_the_right_to_search_everywhere(kubectl: FakeKubectl) -> None:
    """The namespace of the installation guide is tried."""
    kubectl.write("may-list", "--namespace=rykte ")
    assert _plugin("status").exit_code == 0


def test_a_ready_mirror_that_can_be_reached_is_used(kubectl: FakeKubectl) -> None:
    """Pods that are not ready are named, and come last. They are used if no other can be reached."""
    kubectl.write("pods", _pod(0, state="noon,False,"), _pod(1), _pod(2, state=",False,"))
    kubectl.write("pod-1.error", "error: no route to host")
    result = _plugin("status")
    assert result.exit_code == 0
    assert [each.split()[3] for each in kubectl.calls("port-forward")] == ["pod-1", "pod-0"]
    assert "not ready on node-0, node-2\n" in result.stderr
    assert "mirror on node-1 (error: no route to host)" in result.stderr


@pytest.mark.parametrize(
    ("file", "lines", "wanted"),
    [
        ("pods", [], "the cluster has no mirror"),
        ("pods", [_pod(0, state=",False,")], "`kubectl -n mirrors describe pod pod-0` shows why"),
        ("pods", [_pod(0), _pod(0, "b")], "more than once (b/rykte, mirrors/rykte): give -n"),
        ("may-list", ["nowhere"], "you need `list` on `pods`"),
        ("pod-0.error", ['error: pods "pod-0" is forbidden'], "you need `create` on `pods/portforward`"),
        ("kubectl", ["#!/bin/sh", "exit 1"], "kubectl has failed, see above"),
    ],
)
@pytest.mark.parametrize("command", ["status", "doctor", "doctor --node node-0", "ui"])
def test_no_mirror_can_be_reached(kubectl: FakeKubectl, command: str, file: str, lines: list[str], wanted: str) -> None:
    """The error says what is missing. The doctor does not examine this machine instead."""
    kubectl.write(file, *lines)
    result = _plugin(*command.split())
    assert (result.exit_code, result.stdout) == (3, "")
    assert wanted in result.stderr


@pytest.mark.parametrize("options", ["", "--node node-0"])
def test_a_tenants_pod_is_no_mirror(kubectl: FakeKubectl, options: str) -> None:
    """A pod with the chart's labels, but without a directory of its node, is never asked."""
    impostor = _pod(0, "tenant").replace("Directory", "")
    kubectl.write("pods", impostor, _pod(0))
    result = _plugin("status", *options.split())
    assert (result.exit_code, result.stderr) == (0, "warning: using the installation mirrors/rykte, not tenant/rykte\n")
    kubectl.write("pods", impostor)
    assert "has no mirror" in _plugin("status", *options.split()).stderr
    assert [each.split()[1] for each in kubectl.calls("port-forward")] == ["--namespace=mirrors"]


def test_a_node_chooses_among_installations(kubectl: FakeKubectl) -> None:
    """The command names the installation that it uses."""
    kubectl.write("pods", _pod(0), _pod(1, "b"))
    assert "using the installation b/rykte, not mirrors/rykte" in _plugin("status", "--node", "node-1").stderr


def test_the_port_outlives_its_pod(kubectl: FakeKubectl, api: str) -> None:
    """When kubectl has ended, the same local port is forwarded to another pod."""
    tunnel = Tunnel(timeout_s=60)
    try:
        assert tunnel.url() == tunnel.url() == f"http://{api}"
        kubectl.write("pods", _pod(1))
        os.kill(kubectl.pid, 9)
        while len(kubectl.calls("port-forward")) == 1:
            assert run(api, "version").exit_code == 0  # lets the process notice the end of its child
            assert tunnel.url() == f"http://{api}"
    finally:
        tunnel.close()
    assert kubectl.calls("port-forward")[1].endswith(f"pod-1 {api.partition(':')[2]}:7951")


def test_the_doctor_of_a_cluster_names_a_silent_node(kubectl: FakeKubectl, fleet: FakeFleet) -> None:
    """A node that does not respond is the one with the fault."""
    fleet.mirrors[2].fault = "refuses"
    result = _plugin("doctor")
    assert (result.exit_code, words(result)[:2]) == (
        1,
        ["error: node-unreachable: node-2", "node-2: Connection refused"],
    )


def test_measuring_names_the_command_for_the_pod(kubectl: FakeKubectl) -> None:
    """Only a mirror's pod has the key, so the error has the whole command to copy."""
    result = _plugin("explain", "redis:7", "--measure", "--context", "b")
    command = "kubectl exec --namespace=mirrors pod-0 --container=mirror --context=b -- rykte explain redis:7 --measure"
    assert (result.exit_code, result.stderr.endswith(f": {command}\n")) == (2, True)


def test_ui_for_an_address(api: str) -> None:
    """Without kubectl, there is nothing to keep running."""
    assert run(api, "ui", "--no-browser").stdout == f"The page is at http://{api}/\n"


def test_version_without_a_mirror() -> None:
    """The command's own version is shown in any case."""
    result = run("127.0.0.1:1", "version", "--json")
    assert (result.exit_code, json.loads(result.stdout)) == (0, {"client": __version__, "mirrors": {}})
    assert "connection refused" in result.stderr


def test_help_hides_what_only_the_chart_runs() -> None:
    """The plugin does not list the commands for a node either."""
    assert "  serve " in run("", "--help").stdout
    assert [each for each in ("init-secret", "pre-pull", "uninstall") if each in run("", "--help").stdout] == []
    assert "  serve " not in _plugin("--help").stdout


def test_a_mirror_runs_only_on_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other systems lack its packages, so they get a sentence instead of an import error."""
    monkeypatch.setattr(sys, "platform", "darwin")
    assert "runs only on Linux" in run("", "serve").stderr


def test_the_commands_import_nothing_that_needs_linux() -> None:
    """They import no package that setup.cfg installs only on Linux, and no module or function that Windows lacks."""
    commands = "status", "pulls", "images", "explain", "doctor", "ui", "version", "keygen", "token", "agent_config"
    modules = ", ".join(f"app.commands.{each}" for each in commands)
    lines = metadata()["options"]["install_requires"].splitlines()
    linux = names("\n".join(each for each in lines if "linux" in each)) - {"grpcio", "protobuf"}
    packages = *(each.replace("-", "_") for each in linux), "grpc", "google.protobuf"
    missing = *packages, "app.server", "app.transfer", "app.hosts", "fcntl", "grp", "pwd", "resource", "termios"
    script = (
        "import os, signal, socket, sys\n"
        f"sys.modules.update(dict.fromkeys({missing!r}))\n"
        "del os.splice, os.sendfile, os.O_DIRECTORY, signal.SIGHUP, socket.AF_UNIX\n"
        f"import {modules}"
    )
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False).stderr == ""
