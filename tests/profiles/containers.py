"""Runs a container of the chart without a container runtime, with `chroot` and `setpriv`.

The container gets its command, environment, mounts, user, groups and capabilities from the pod's spec. It runs this
checkout instead of the image, and has neither seccomp nor resource limits. `tests/e2e/test_cluster.py` covers those.
"""

import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

from lab.docs.blocks import ROOT as CHECKOUT
from lab.nodes.node import Node
from lab.nodes.rykte import COMMAND, PYTHON

#: A Kubernetes object, or a part of one.
Spec = dict[str, Any]
Access = Literal["ro", "rw"]

#: The parts of this machine that programs need.
_SYSTEM_DIRECTORIES = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/proc", "/sys", "/dev")
#: The arguments are the new root directory, `ro` or `rw` for it, and a command. The file `$root.fstab` lists the
#: mounts.
_CHROOT_SCRIPT = """
root=$1 access=$2
shift 2
mount --all --fstab "$root.fstab"
mount -o "remount,bind,$access" "$root"  # only now, since the mount points had to be created in it
cd "$root"
exec chroot . "$@"
"""


class Mount(NamedTuple):
    source: Path
    access: Access


def chroot_prefix(root: Path, *, root_access: Access, mounts: Mapping[str, Mount], programs: Path) -> list[str]:
    """Return a prefix that runs a command in `root`. The caller must give it a mount namespace of its own.

    The command sees the machine's programs, Python, this checkout, and the `mounts` at their paths. `programs` comes
    first in its PATH. The prefix ends with `env -i`, so words such as NAME=VALUE before the command set its variables.

    Also writes the list of mounts to a file beside `root`.
    """
    python_installation = PYTHON.resolve().parents[1]
    all_mounts = {"/": Mount(root, "rw")}  # the script applies `root_access` after the other mounts
    for directory in (*_SYSTEM_DIRECTORIES, python_installation, sys.prefix, CHECKOUT, programs):
        if Path(directory).exists():
            all_mounts[str(directory)] = Mount(Path(directory), "ro")
    all_mounts |= mounts

    # The lines are sorted, so that a directory is mounted before those below it.
    fstab = Path(f"{root}.fstab")
    fstab.write_text(
        "".join(
            f"{mount.source} {root}{path} none rbind,{mount.access},X-mount.mkdir\n"
            for path, mount in sorted(all_mounts.items())
        )
    )
    # The second "sh" becomes the script's `$0`.
    return ["sh", "-ec", _CHROOT_SCRIPT, "sh", str(root), root_access, "env", "-i", f"PATH={programs}:{os.defpath}"]


def container_command(node: Node, pod: Spec, container: Spec, root: Path, volumes: Mapping[str, Path]) -> list[str]:
    """Return the command that runs a container in `root`. `volumes` has the directory of each volume of the pod.

    The command mounts directories, so the caller must run it in a mount namespace of its own.
    """
    mounts = {}
    for volume_mount in container["volumeMounts"]:
        access: Access = "ro" if volume_mount.get("readOnly") else "rw"
        mounts[volume_mount["mountPath"]] = Mount(volumes[volume_mount["name"]], access)

    security_context = pod["securityContext"] | container["securityContext"]
    root_access: Access = "ro" if security_context["readOnlyRootFilesystem"] else "rw"

    # The kubelet sets this variable in each container, and replaces `$(NAME)` in the arguments.
    environment = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", **container_environment(node, container)}
    arguments = [_expand(argument, environment) for argument in container.get("args", ())]

    return [
        *chroot_prefix(root, root_access=root_access, mounts=mounts, programs=COMMAND.parent),
        *(f"{name}={value}" for name, value in environment.items()),
        *_setpriv_prefix(security_context),
        *container["command"],
        *arguments,
    ]


def container_environment(node: Node, container: Spec) -> dict[str, str]:
    """Return the variables of a container's spec on this node. Unknown fields, such as labels, are empty."""
    address = node.namespace.address
    pod_fields = {"spec.nodeName": node.name, "status.podIP": address, "status.hostIP": address}

    environment = {}
    for variable in container.get("env", ()):
        if "value" in variable:
            environment[variable["name"]] = _expand(variable["value"], environment)
        else:
            environment[variable["name"]] = pod_fields.get(variable["valueFrom"]["fieldRef"]["fieldPath"], "")
    return environment


def _expand(text: str, environment: Mapping[str, str]) -> str:
    """Replace each `$(NAME)`, as the kubelet does in arguments, and in the variables that follow NAME."""
    return re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], text)


def _setpriv_prefix(security_context: Spec) -> list[str]:
    """Return a prefix that runs a command with this user, these groups, and only these capabilities."""
    assert security_context["capabilities"]["drop"] == ["ALL"]
    added_capabilities = [f"+{name.lower()}" for name in security_context["capabilities"].get("add", ())]
    groups = [security_context["runAsGroup"], *security_context.get("supplementalGroups", ())]
    return [
        "setpriv",
        f"--reuid={security_context['runAsUser']}",
        f"--regid={security_context['runAsGroup']}",
        f"--groups={','.join(map(str, groups))}",
        f"--bounding-set={','.join(['-all', *added_capabilities])}",
        "--inh-caps=-all",
        "--no-new-privs",
        "--pdeathsig=KILL",
    ]
