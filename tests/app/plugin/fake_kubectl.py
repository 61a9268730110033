"""A fake `kubectl` for the tests of `kubectl rykte`, and functions that make up its output.

The commands ask kubectl for a line of text for each pod and node, whose format `app/plugin/kubernetes_objects.py`
defines. The fake is a shell script that prints such lines from the files beside it. `tests/e2e/test_cluster.py` uses
the real kubectl.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from click.testing import CliRunner, Result

from app.cli import PLUGIN_NAME, cli
from app.plugin.kubernetes_objects import KubernetesNode, Pod

HOUR_S = 3600
#: What the doctor lists in an air gap. `pending-pods` stands for the pods that it selects by their phase.
_WORKLOAD_KINDS = (
    *(f"{kind}.apps" for kind in ("deployments", "statefulsets", "daemonsets", "replicasets")),
    *("cronjobs.batch", "jobs.batch", "replicationcontrollers", "pending-pods"),
)

_SCRIPT = r"""#!/bin/sh
cd "${0%/*}"
printf '%s\n' "$*" >>calls

case $1 in
auth)  # auth can-i list KIND FLAGS
    case "$* " in
    *"$(cat permitted-flag)"*) echo yes ;;
    *) echo no; exit 1 ;;
    esac ;;
get)  # get KIND, or get KIND/NAME
    if [ -e "$2.error" ]; then exit 1; fi
    case "$*" in
    *status.phase=Pending*) cat pending-pods ;;
    *) cat "${2%/*}" ;;
    esac
    if [ -e "$2.next" ]; then mv "$2.next" "$2"; fi ;;
port-forward)  # port-forward NAMESPACE ADDRESS POD PORTS
    if [ -e "$4.error" ]; then cat "$4.error" >&2; exit 1; fi
    echo $$ >pid
    echo "Forwarding from $(cat address) -> 7951"
    exec sleep 600 ;;
esac
"""


def run_plugin(*arguments: str) -> Result:
    """Run `kubectl rykte` in this process."""
    return CliRunner().invoke(cli, arguments, prog_name=PLUGIN_NAME, catch_exceptions=False)


class FakeKubectl:
    """Puts a program `kubectl` into a directory. At first, the user may list everything."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.set_script(_SCRIPT)
        self._write_file("permitted-flag")
        for kind in ("daemonsets", *_WORKLOAD_KINDS):
            self.set_output(kind)

    def set_script(self, script: str) -> None:
        self._write_file("kubectl", script)
        (self._directory / "kubectl").chmod(0o755)

    def set_output(self, kind: str, *lines: str) -> None:
        """Set what `kubectl get KIND` and `kubectl get KIND/NAME` print."""
        self._write_file(kind, *lines)

    def set_pods(self, *pod_lines: str) -> None:
        """Set the pods that have the labels of a mirror."""
        self.set_output("pods", *pod_lines)

    def set_nodes(self, *node_lines: str) -> None:
        self.set_output("nodes", *node_lines)

    def change_nodes_after_next_read(self, *node_lines: str) -> None:
        self._write_file("nodes.next", *node_lines)

    def permit_listing_only_in(self, namespace: str) -> None:
        self._write_file("permitted-flag", f"--namespace={namespace} ")

    def forward_ports_to(self, address: str) -> None:
        """Let `port-forward` claim that it listens at this address, whichever pod it is given."""
        self._write_file("address", address)

    def fail_port_forward(self, pod_name: str, error: str) -> None:
        self._write_file(f"{pod_name}.error", error)

    def fail_listing(self, kind: str) -> None:
        self._write_file(f"{kind}.error")

    def calls(self, starting_with: str = "") -> list[str]:
        """Return the arguments of each call so far."""
        return [line for line in (self._directory / "calls").read_text().splitlines() if line.startswith(starting_with)]

    def forwarded_pods(self) -> list[str]:
        """Return the name of the pod in each call of `port-forward`."""
        return [call.split()[3] for call in self.calls("port-forward")]

    def latest_port_forward_pid(self) -> int:
        return int((self._directory / "pid").read_text())

    def _write_file(self, name: str, *lines: str) -> None:
        (self._directory / name).write_text("".join(f"{line}\n" for line in lines))


def time_ago(seconds: float) -> str:
    """Return a time in the past, as Kubernetes writes it."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - seconds))


class End(NamedTuple):
    """How a container has ended."""

    reason: str
    exit_code: int
    age_s: float = 10
    #: The time as kubectl prints it, in place of `age_s`.
    time_text: str = ""


def _format_end(end: End | None) -> str:
    if end is None:
        return "//"
    return f"{end.reason}/{end.exit_code}/{end.time_text or time_ago(end.age_s)}"


@dataclass(frozen=True)
class Container:
    """The status of a container. It runs, unless it `waits` for a reason or has `ended`."""

    name: str = "mirror"
    restarts: int = 0
    waits: str = ""
    ended: End | None = None
    #: How it had ended before its latest restart.
    last_end: End | None = None

    def format(self) -> str:
        running_since = "" if self.waits or self.ended else time_ago(5)
        ends = f"{_format_end(self.ended)}/{_format_end(self.last_end)}"
        return f"{self.name}/{self.restarts}/{running_since}/{ends}/{self.waits}\t"


def pod_line(
    number: int,
    *,
    init_containers: Sequence[Container] = (),
    containers: Sequence[Container] = (Container(),),
    age_s: float = HOUR_S,
    **changed_fields: str,
) -> str:
    """Return the line for `pod-NUMBER` on `node-NUMBER`. Unless fields of `Pod` are changed, it is a ready mirror."""
    pod = Pod(
        namespace="mirrors",
        name=f"pod-{number}",
        bound_node=f"node-{number}",
        chart="rykte-0.1.0",
        release="rykte",
        host_path_type="Directory",
        metrics_port="7951",
        running_since=time_ago(HOUR_S),
        ready="True",
        deleted_at="",
        created_at=time_ago(age_s),
        affinity_nodes=f"node-{number}",
        phase="Running",
        reason="",
        scheduling_reason="",
        init_names=" ".join(container.name for container in init_containers),
        memory_limits="mirror/40Mi\twatch-hosts/\t",
        needs_own_mirror="",
        statuses="".join(container.format() for container in [*init_containers, *containers]),
    )
    return ",".join(pod._replace(**changed_fields))


def pending_pod_line(
    number: int,
    *,
    age_s: float,
    init_containers: Sequence[Container] = (Container("agent-config", waits="PodInitializing"),),
    containers: Sequence[Container] = (Container(waits="PodInitializing"),),
    **changed_fields: str,
) -> str:
    """Like `pod_line`, for a pod that is not ready, and whose init container has not run yet."""
    fields = {"running_since": "", "ready": "False", "phase": "Pending", **changed_fields}
    return pod_line(number, init_containers=init_containers, containers=containers, age_s=age_s, **fields)


def node_line(number: int, *, taints: str = "", is_ready: bool = True, ready_changed_s_ago: float = HOUR_S) -> str:
    """Return the line for `node-NUMBER`. Spaces separate the keys of its `taints`."""
    node = KubernetesNode(
        name=f"node-{number}",
        created_at=time_ago(HOUR_S),
        ready=str(is_ready),
        ready_changed_at=time_ago(ready_changed_s_ago),
        taint_keys=taints,
    )
    return ",".join(node)
