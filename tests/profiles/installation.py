"""Installs the chart on nodes that have a profile's files, without Kubernetes.

Each containerd and each container has a root directory of its own, so all paths are the real ones. A container gets its
command, environment, mounts, user, groups and capabilities from the rendered chart. It runs this checkout instead of
the image, in its node's network, without seccomp and resource limits. `tests/e2e/test_cluster.py` covers these.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from lab.kubernetes.helm import CHART, rendered
from lab.nodes.command import run
from lab.nodes.containerd import RELEASES
from lab.nodes.cri import record_pod
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.process import Process, inside
from lab.nodes.rykte import COMMAND, PYTHON
from lab.nodes.upstream import PASSWORDS
from lab.profiles.profile import PROFILES
from lab.waiting import wait_until
from tests.chart.manifests import mirror_pod

#: A registry that needs no settings, and one with a login and a CA of its own. Both have the lab's images.
PUBLIC, COMPANY = "public.test", "company.test:5443"
#: The parts of this machine that programs need.
_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/proc", "/sys", "/dev")
_ENTER = 'mount --all --fstab "$1.fstab" && mount -o "remount,bind,$2" "$1" && cd "$1" && shift 2 && exec chroot . "$@"'

Spec = dict[str, Any]


class Installation(Lab):
    """Two nodes of one distribution."""

    def __init__(self, name: str) -> None:
        self.profile = PROFILES[name]
        self.registries: dict[str, Process] = {}
        self.containers: dict[str, Process] = {}
        super().__init__(RELEASES[self.profile.release], ("n1", "n2"))
        file = CHART / f"distributions/{name}.yaml"
        values = yaml.safe_load(file.read_text()) if file.exists() else {}
        values |= {"image.repository": f"{PUBLIC}/rykte", "image.tag": "v1"}
        self._objects = list(filter(None, yaml.load_all(rendered(values), yaml.CSafeLoader)))
        self.pod: Spec = mirror_pod(self._objects)

    def boot(self) -> None:
        """Start the registries and the containerds."""
        self.start_upstream()
        passwords = _write(self.directory / "passwords", PASSWORDS)
        public_ca = self._start_registry(PUBLIC, {})
        company_ca = self._start_registry(COMPANY, {"auth": {"htpasswd": {"realm": "test", "path": str(passwords)}}})
        for node in self.nodes.values():
            _write(self._path(node, "/etc/ssl/certs/public.crt"), public_ca)
            _write(self._path(node, "/etc/hosts"), f"{self.upstream.namespace.address} public.test company.test\n")
            for name, file in self.profile.files.items():
                path = self._path(node, name)
                if file.text is None:
                    path.mkdir(parents=True)
                else:
                    _write(path, file.text.replace("$COMPANY_CA", company_ca))
                path.chmod(file.mode)
            self._move_containerd(node)
        self.start_containerds()
        # A real node's containerd lists the mirror's pod. Without any pod, the doctor reports `runtime-differs`.
        for node in self.nodes.values():
            record_pod(node.containerd.socket)
            node.containerd.process.stop()
        self.start_containerds()

    def _start_registry(self, name: str, settings: Spec) -> str:
        """Start a registry with TLS, and return its certificate."""
        host, _, port = name.partition(":")
        certificate, key, config, log = (self.directory / f"{host}.{end}" for end in ("crt", "key", "yml", "log"))
        words = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        words += ["-subj", f"/CN={host}", "-addext", f"subjectAltName=DNS:{host}"]
        run(*words, "-out", str(certificate), "-keyout", str(key))
        http = {"addr": f":{port or 443}", "tls": {"certificate": str(certificate), "key": str(key)}}
        usual = yaml.safe_load((self.directory / "upstream/config.yml").read_text())
        config.write_text(yaml.dump(usual | settings | {"http": http}))
        self.registries[name] = Process(["docker-registry", "serve", config], self.upstream.namespace, self._hosts, log)
        self.registries[name].start()
        wait_until(f"{name} listens", partial(self.upstream.listens, int(port or 443)))
        return certificate.read_text()

    def _move_containerd(self, node: Node) -> None:
        """Let the node's containerd run in the node's root directory, with a small disk."""
        containerd, binary = node.containerd, self.release.binary.resolve()
        config = tomllib.loads(self._path(node, self.profile.config).read_text())
        address = config.get("grpc", {}).get("address", "/run/containerd/containerd.sock")
        containerd.use_socket(self._path(node, address))
        containerd.root = self._path(node, config.get("root", "/var/lib/containerd"))
        containerd.content = containerd.root / containerd.content.name
        run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=100m,mode=700", "disk", str(containerd.root))
        self._path(node, "/tmp").mkdir()
        entered = _enter(self._path(node, "/"), "rw", {}, binary.parent)
        containerd.process.command = [*entered, str(binary), "--config", self.profile.config]

    def _path(self, node: Node, path: str) -> Path:
        return self.directory / node.name / "fs" / path.lstrip("/")

    def files(self, node: Node) -> dict[Path, object]:
        """Return the content, mode and owner of all that the pod can change."""
        mounts = [mount for each in self.pod["containers"] for mount in each["volumeMounts"]]
        written = {mount["name"] for mount in mounts if not mount.get("readOnly")}
        volumes = [each for each in self.pod["volumes"] if each["name"] in written and "hostPath" in each]
        roots = [self._volume(node, self.pod, each) for each in volumes]
        found = {path: path.stat() for root in roots for path in (root, *root.rglob("*"))}
        return {p: (p.is_dir() or p.read_bytes(), it.st_mode, it.st_uid, it.st_gid) for p, it in found.items()}

    def install(self) -> None:
        """Start the DaemonSet's pods, and wait until the mirrors know each other."""
        for node in self.nodes.values():
            for container in self.pod["containers"]:
                name, command = f"{node.name}/{container['name']}", self._command(node, self.pod, container)
                self.containers[name] = Process(command, node.namespace, self._hosts, self.directory / f"{name}.log")
                self.containers[name].start()
            node.rykte.process = self.containers[f"{node.name}/mirror"]
        self.start_mirrors()

    def helm_test(self) -> dict[str, subprocess.CompletedProcess[str]]:
        """Run the commands of `helm test` with `--json`, and return their results by name.

        There is no API server, so the doctor does not ask for the number of nodes.
        """
        (pod,) = (each["spec"] for each in self._objects if each["kind"] == "Pod")
        (container,) = pod["containers"]
        results = {}
        for command in container["args"]:
            words = [word for word in command.split() if not word.startswith("--daemonset=")]
            results[words[1]] = self._run(self.nodes["n1"], pod, container | {"command": words, "args": []}, "--json")
        return results

    def stop_pods(self) -> None:
        """Stop all containers with the pod's grace period."""
        for process in self.containers.values():
            process.stop(self.pod["terminationGracePeriodSeconds"])

    def run_uninstall_hook(self) -> None:
        """Run the hook. There is no API server, so it does not ask whether the mirrors are gone."""
        hooks = [each for each in self._objects if "helm.sh/hook" in each["metadata"].get("annotations", ())]
        for pod in (each["spec"]["template"]["spec"] for each in hooks if each["kind"] == "DaemonSet"):
            (hook,) = pod["initContainers"]
            words = [word for word in hook["args"] if not word.startswith("--mirrors=")]
            container = hook | {"command": ["rykte", "mirror", "remove"], "args": words}
            for node in self.nodes.values():
                self._run(node, pod, container).check_returncode()

    def _run(self, node: Node, pod: Spec, container: Spec, *more: str) -> subprocess.CompletedProcess[str]:
        command = [*inside(node.namespace, self._hosts), *self._command(node, pod, container), *more]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=120, check=False)
        print(f"{node.name}/{container['name']}: {done.stdout}")
        return done

    def _command(self, node: Node, pod: Spec, container: Spec) -> list[str]:
        """Create a container's root directory, and return the command that runs the container."""
        root = Path(tempfile.mkdtemp(dir=self.directory))
        root.chmod(0o755)
        _write(root / "etc/hosts", "".join(f"{each.namespace.address} rykte-peers\n" for each in self.nodes.values()))
        _write(root / "etc/host.conf", "multi on\n")
        volumes = {each["name"]: self._volume(node, pod, each) for each in pod["volumes"]}
        mounts = {
            each["mountPath"]: (volumes[each["name"]], "ro" if each.get("readOnly") else "rw")
            for each in container["volumeMounts"]
        }
        context = pod["securityContext"] | container["securityContext"]
        assert context["capabilities"]["drop"] == ["ALL"]
        capabilities = ",".join(["-all", *(f"+{name.lower()}" for name in context["capabilities"].get("add", ()))])
        groups = ",".join(map(str, [context["runAsGroup"], *context.get("supplementalGroups", ())]))
        user = [f"--reuid={context['runAsUser']}", f"--regid={context['runAsGroup']}", f"--groups={groups}"]
        variables = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", **environment(node, container)}
        return [
            *_enter(root, "ro" if context["readOnlyRootFilesystem"] else "rw", mounts, COMMAND.parent),
            *(f"{name}={value}" for name, value in variables.items()),
            *("setpriv", *user, f"--bounding-set={capabilities}", "--inh-caps=-all"),
            *("--no-new-privs", "--pdeathsig=KILL"),
            *container["command"],
            *(re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], word) for word in container.get("args", ())),
        ]

    def _volume(self, node: Node, pod: Spec, volume: Spec) -> Path:
        """Return a volume's directory, and create it if the kubelet would."""
        own = self.directory / node.name / "volumes" / volume["name"]
        own.mkdir(parents=True, exist_ok=True)
        match volume:
            case {"secret": {"defaultMode": mode}}:
                if not (own / "keys").exists():
                    shutil.copyfile(self.key_file, own / "keys").chmod(mode)
            case {"emptyDir": _}:
                own.chmod(0o777)
            case {"hostPath": {"path": path, "type": kind}}:
                if kind == "DirectoryOrCreate":
                    self._path(node, path).mkdir(parents=True, exist_ok=True)
                types = self.profile.files[path].selinux_types if path in self.profile.files else ()
                if not types or pod["securityContext"].get("seLinuxOptions", {}).get("type") in types:
                    return self._path(node, path)
                own.chmod(0)  # the lab has no SELinux, but this gives the same error
            case _:
                raise NotImplementedError(volume)
        return own

    def logs(self) -> dict[str, str]:
        others = {name: each for name, each in (self.registries | self.containers).items() if "/mirror" not in name}
        return super().logs() | {name: each.tail(15) for name, each in others.items()}

    def close(self) -> None:
        for process in (self.registries | self.containers).values():
            process.kill()
        super().close()


def environment(node: Node, container: Spec) -> dict[str, str]:
    """Return a container's variables on this node. The pod has no labels."""
    address = node.namespace.address
    fields = {"spec.nodeName": node.name, "status.podIP": address, "status.hostIP": address}
    return {
        each["name"]: each["value"] if "value" in each else fields.get(each["valueFrom"]["fieldRef"]["fieldPath"], "")
        for each in container.get("env", ())
    }


def _enter(root: Path, mode: str, mounts: Mapping[str, tuple[Path, str]], programs: Path) -> list[str]:
    """Return a prefix that runs a command in `root`. It needs a mount namespace of its own, and variables may follow.

    `mounts` has the source and the mode (`ro` or `rw`) for each path. `programs` comes first in the PATH.
    """
    shared = filter(Path.exists, map(Path, (*_SYSTEM, PYTHON.resolve().parents[1], sys.prefix, CHART.parent, programs)))
    table = {"/": (root, "rw"), **{str(path): (path, "ro") for path in shared}, **mounts}
    lines = (f"{source} {root}{path} none rbind,{how},X-mount.mkdir\n" for path, (source, how) in sorted(table.items()))
    _write(Path(f"{root}.fstab"), "".join(lines))
    return ["sh", "-c", _ENTER, "sh", str(root), mode, "env", "-i", f"PATH={programs}:{os.defpath}"]


def _write(path: Path, text: str) -> Path:
    """Append to a file, which is created with its directories if it is missing."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(text)
    return path
