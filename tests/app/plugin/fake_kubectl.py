"""A fake `kubectl` for the tests of `kubectl rykte`, and functions that make up its output.

The commands ask kubectl for JSON. The fake is a shell script that prints it from the files beside it.
`tests/e2e/test_cluster.py` uses the real kubectl.
"""

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from click.testing import CliRunner, Result

from app.cli import PLUGIN_NAME, cli

#: An object of Kubernetes, or a part of one.
type Json = dict[str, Any]

HOUR_S = 3600
#: What the doctor lists. `unfinished-pods` stands for the pods that it selects by their phase.
_WORKLOAD_KINDS = (
    *(f"{kind}.apps" for kind in ("deployments", "statefulsets", "daemonsets", "replicasets")),
    *("cronjobs.batch", "jobs.batch", "replicationcontrollers", "unfinished-pods"),
)

_SCRIPT = r"""#!/bin/sh
cd "${0%/*}"
printf '%s\n' "$*" >>calls

# Prints the objects that the files of a directory name. Like kubectl, it goes on after an error.
get_objects() {
    code=0 separator=
    [ -e "$1/1.json" ] && printf '{"items": ['
    for name in $(awk -F '"' '{ print $8 "." $14 "." $18 }' "$1"/*.json); do
        echo "read $name" >>calls
        if [ -e "$name.error" ]; then
            echo "Error from server (Forbidden): $name" >&2
            code=1
        elif [ -e "$name" ]; then
            printf '%s' "$separator"; cat "$name"; separator=,
        fi
    done
    [ -e "$1/1.json" ] && printf ']}'
    exit $code
}
case $2 in --filename=*) get_objects "${2#*=}" ;; esac

case $1 in
exec)  # of `rykte token`
    cat token ;;
auth)  # auth can-i list KIND FLAGS
    case "$* " in
    *"$(cat permitted-flag)"*) echo yes ;;
    *) echo no; exit 1 ;;
    esac ;;
get)  # get KIND, or get KIND/NAME
    if [ -e "$2.error" ]; then exit 1; fi
    case "$*" in
    *status.phase!=Succeeded*) cat unfinished-pods ;;
    "get pods --namespace=shop "*) echo '{"items": []}' ;;  # a namespace without mirrors
    *) cat "${2%/*}" ;;
    esac
    if [ -e "$2.next" ]; then mv "$2.next" "$2"; fi ;;
port-forward)  # port-forward NAMESPACE ADDRESS POD PORTS
    if [ -e "$4.error" ]; then cat "$4.error" >&2; exit 1; fi
    echo $$ >pid
    echo "Forwarding from $(cat "$4.address" 2>/dev/null || cat address) -> 7951"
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
            self.set_list(kind)

    def set_script(self, script: str) -> None:
        self._write_file("kubectl", script)
        (self._directory / "kubectl").chmod(0o755)

    def set_object(self, kind: str, found: Json | None) -> None:
        """Set what `kubectl get KIND/NAME` finds."""
        self._write_file(kind, json.dumps(found) if found else "")

    def set_list(self, kind: str, *items: Json) -> None:
        """Set what `kubectl get KIND` finds."""
        self.set_object(kind, {"items": items})

    def set_pods(self, *pods: Json) -> None:
        """Set the pods that have the labels of a mirror."""
        self.set_list("pods", *pods)

    def set_nodes(self, *nodes: Json) -> None:
        self.set_list("nodes", *nodes)

    def change_nodes_after_next_read(self, *nodes: Json) -> None:
        self.set_list("nodes.next", *nodes)

    def permit_listing_only_in(self, namespace: str) -> None:
        self._write_file("permitted-flag", f"--namespace={namespace} ")

    def forward_ports_to(self, address: str) -> None:
        """Let `port-forward` claim that it listens at this address, whichever pod it is given."""
        self._write_file("address", address)

    def forward_port_of(self, pod_name: str, address: str) -> None:
        """Like `forward_ports_to`, for one pod."""
        self._write_file(f"{pod_name}.address", address)

    def set_token(self, token: str) -> None:
        """Set what `rykte token` prints in a mirror's pod. Until then, `kubectl exec` fails."""
        self._write_file("token", token)

    def put(self, kind: str, found: Json) -> None:
        """Add a `Secret` or a `ServiceAccount`."""
        self.set_object(f"{kind}.{found['metadata']['namespace']}.{found['metadata']['name']}", found)

    def forbid(self, kind: str, namespace: str, name: str) -> None:
        self._write_file(f"{kind}.{namespace}.{name}.error")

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
    #: The time as kubectl prints it, in place of `age_s`. It is None if Kubernetes does not know it.
    time_text: str | None = ""

    def as_state(self) -> Json:
        finished_at = time_ago(self.age_s) if self.time_text == "" else self.time_text
        return {"terminated": {"reason": self.reason, "exitCode": self.exit_code, "finishedAt": finished_at}}


@dataclass(frozen=True)
class Container:
    """The status of a container. It runs, unless it `waits` for a reason or has `ended`."""

    name: str = "mirror"
    restarts: int = 0
    waits: str = ""
    ended: End | None = None
    #: How it had ended before its latest restart.
    last_end: End | None = None

    def as_json(self) -> Json:
        state: Json = {"running": {"startedAt": time_ago(5)}}
        if self.waits:
            state = {"waiting": {"reason": self.waits}}
        elif self.ended:
            state = self.ended.as_state()

        last_state = self.last_end.as_state() if self.last_end else {}
        return {"name": self.name, "restartCount": self.restarts, "state": state, "lastState": last_state}


@dataclass(frozen=True, kw_only=True)
class _MirrorPod:
    """What a test can change about a mirror's pod."""

    name: str
    bound_node: str
    namespace: str = "mirrors"
    chart: str = "rykte-0.1.0"
    needs_own_mirror: str = ""
    #: The type of the volume `containerd-run`.
    volume_type: str = "hostPath"
    age_s: float = HOUR_S
    deleted_at: str = ""
    ready: str = "True"
    phase: str = "Running"
    reason: str = ""
    scheduling_reason: str = ""
    init_containers: Sequence[Container] = ()
    containers: Sequence[Container] = (Container(),)


def mirror_pod(number: int, **changes: Any) -> Json:
    """Return `pod-NUMBER` on `node-NUMBER`. Unless fields of `_MirrorPod` are changed, it is a ready mirror."""
    pod = _MirrorPod(**{"name": f"pod-{number}", "bound_node": f"node-{number}", **changes})

    labels = {
        "helm.sh/chart": pod.chart,
        "app.kubernetes.io/instance": "rykte",
        "rykte/needs-own-mirror": pod.needs_own_mirror,
    }
    times = {"creationTimestamp": time_ago(pod.age_s), "deletionTimestamp": pod.deleted_at}
    ports = [{"name": "registry", "containerPort": 7950}, {"name": "metrics", "containerPort": 7951}]
    term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [f"node-{number}"]}]}
    spec = {
        "nodeName": pod.bound_node,
        "containers": [{"name": "mirror", "ports": ports, "resources": {"limits": {"memory": "40Mi"}}}],
        "volumes": [{"name": "containerd-run", pod.volume_type: {}}],
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}},
    }
    status = {
        "phase": pod.phase,
        "reason": pod.reason,
        "conditions": [
            {"type": "Ready", "status": pod.ready},
            {"type": "PodScheduled", "reason": pod.scheduling_reason},
        ],
        "initContainerStatuses": [container.as_json() for container in pod.init_containers],
        "containerStatuses": [container.as_json() for container in pod.containers],
    }
    metadata = {"name": pod.name, "namespace": pod.namespace, "labels": labels, **times}
    return {"metadata": metadata, "spec": spec, "status": status}


def pending_mirror_pod(number: int, *, age_s: float, **changes: Any) -> Json:
    """Like `mirror_pod`, for a pod that is not ready, and whose init container has not run yet."""
    pending = {
        "ready": "False",
        "phase": "Pending",
        "init_containers": [Container("agent-config", waits="PodInitializing")],
        "containers": [Container(waits="PodInitializing")],
    }
    return mirror_pod(number, age_s=age_s, **(pending | changes))


def node_object(number: int, *, taints: str = "", is_ready: bool = True, ready_changed_s_ago: float = HOUR_S) -> Json:
    """Return the Node `node-NUMBER`. Spaces separate the keys of its `taints`."""
    ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": time_ago(ready_changed_s_ago)}
    return {
        "metadata": {"name": f"node-{number}", "creationTimestamp": time_ago(HOUR_S)},
        "spec": {"taints": [{"key": key} for key in taints.split()]},
        "status": {"conditions": [ready]},
    }
