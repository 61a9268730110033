"""The files of a new node: what Kubernetes' pages "Container runtimes" and "Installing kubeadm" let a user set up."""

import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

from lab.kubernetes.registry import SANDBOX_IMAGE
from lab.nodes.command import run
from lab.nodes.containerd import snapshotter_for
from lab.nodes.upstream import REGISTRY

CONTAINERD_SOCKET = "/run/containerd/containerd.sock"
#: containerd's directory of hosts.toml files.
CERTS_DIRECTORY = "etc/containerd/certs.d"
#: The files in this directory override the kubelet's configuration from kubeadm.
KUBELET_DROP_IN_DIRECTORY = "etc/kubernetes/kubelet.conf.d"
#: Without this hosts.toml, containerd would use HTTPS for the workloads' registry.
PLAIN_HTTP_HOSTS_TOML = (
    f'server = "http://{REGISTRY}"\n\n[host."http://{REGISTRY}"]\n  capabilities = ["pull", "resolve"]\n'
)


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings in which nodes differ. The defaults are those of containerd and kubeadm, but with `config_path`."""

    #: Where containerd looks for hosts.toml files. Empty: nowhere.
    config_path: str = f"/{CERTS_DIRECTORY}"
    #: Whether containerd deletes a layer's blob once it has unpacked the layer.
    discards_layers: bool = False
    #: Further fields of the kubelet's configuration.
    kubelet: Mapping[str, object] = field(default_factory=dict)
    #: The size of a separate disk for /var/lib. 0: the node shares the machine's disk.
    disk_mebibytes: int = 0


KUBEADM = Settings()
#: The settings of EKS with Amazon Linux 2023.
EKS = Settings(
    config_path=f"/{CERTS_DIRECTORY}:/etc/docker/certs.d", discards_layers=True, kubelet={"serializeImagePulls": False}
)

_CONTAINERD_CONFIG = """\
version = 3

[plugins."io.containerd.cri.v1.images"]
  snapshotter = "{snapshotter}"
  discard_unpacked_layers = {discards_layers}

[plugins."io.containerd.cri.v1.images".pinned_images]
  sandbox = "{sandbox}"

[plugins."io.containerd.cri.v1.images".registry]
  config_path = "{config_path}"

# The machine may itself be a container, which can neither load AppArmor profiles nor lower an OOM score.
[plugins."io.containerd.cri.v1.runtime"]
  disable_apparmor = true
  restrict_oom_score_adj = true

# The path in Debian's package containernetworking-plugins.
[plugins."io.containerd.cri.v1.runtime".cni]
  bin_dirs = ["/usr/lib/cni"]

[plugins."io.containerd.cri.v1.runtime".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
  options.SystemdCgroup = true
"""

#: A node has only these units, since some of the machine's would change the kernel's settings.
_SYSTEMD_UNITS = {
    "sysinit.target": "[Unit]\n",
    "default.target": "[Unit]\nWants=containerd.service kubelet.service\nAllowIsolate=yes\n",
    "containerd.service": """\
[Service]
ExecStart=/usr/local/bin/containerd
Type=notify
Delegate=yes
KillMode=process
TasksMax=infinity
Restart=always
RestartSec=1
StandardOutput=append:/var/log/containerd.log
""",
    "kubelet.service": f"""\
[Unit]
After=containerd.service
ConditionPathExists=/var/lib/kubelet/config.yaml
StartLimitIntervalSec=0

[Service]
EnvironmentFile=/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/local/bin/kubelet --config=/var/lib/kubelet/config.yaml --config-dir=/{KUBELET_DROP_IN_DIRECTORY} \\
  --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --kubeconfig=/etc/kubernetes/kubelet.conf \\
  $KUBELET_KUBEADM_ARGS
Restart=always
RestartSec=1
StandardOutput=append:/var/log/kubelet.log
""",
}


def create_root(root: Path, name: str, settings: Settings, *, dns_server: str, authority: Path) -> None:
    """Create a node's root directory. The node trusts the certificate in `authority`, and gets /usr when it boots."""
    for folder in ("dev", "proc", "root", "run", "sys", "tmp", "usr", "var/lib", "var/log", KUBELET_DROP_IN_DIRECTORY):
        (root / folder).mkdir(parents=True)
    for folder in ("bin", "sbin", "lib", "lib64"):
        (root / folder).symlink_to(f"usr/{folder}")
    (root / "var/run").symlink_to("../run")  # seen from outside, an absolute link would lead to the machine's /run

    if settings.disk_mebibytes:
        run("mount", "-t", "tmpfs", "-o", f"size={settings.disk_mebibytes}m", "disk", str(root / "var/lib"))

    for file in ("passwd", "group", "os-release"):
        shutil.copy(Path("/etc", file), root / "etc")
    shutil.copytree("/etc/alternatives", root / "etc/alternatives", symlinks=True)  # these select the kind of iptables

    containerd_config = _CONTAINERD_CONFIG.format(
        snapshotter=snapshotter_for(root / "var/lib"),
        discards_layers=str(settings.discards_layers).lower(),
        sandbox=SANDBOX_IMAGE,
        config_path=settings.config_path,
    )
    files = {
        "etc/hostname": f"{name}\n",
        "etc/hosts": "127.0.0.1 localhost\n",
        "etc/machine-id": f"{uuid4().hex}\n",
        "etc/resolv.conf": f"nameserver {dns_server}\n",
        "etc/ssl/certs/ca-certificates.crt": authority.read_text(),
        "etc/containerd/config.toml": containerd_config,
        f"{CERTS_DIRECTORY}/{REGISTRY}/hosts.toml": PLAIN_HTTP_HOSTS_TOML,
        **{f"etc/systemd/system/{unit}": text for unit, text in _SYSTEMD_UNITS.items()},
    }
    for file, text in files.items():
        (root / file).parent.mkdir(parents=True, exist_ok=True)
        (root / file).write_text(text)
