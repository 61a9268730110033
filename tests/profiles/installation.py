"""Installs the chart on two nodes that look like those of one Kubernetes distribution, but without Kubernetes.

We can't boot each distribution in a test. But what matters to Rykte is mostly a node's files, such as containerd's
configuration and its hosts.toml files. A *profile* in `lab/profiles` has these files for one distribution. Each node
gets a root directory with them, and its containerd runs in that directory, so all paths are the real ones.

`Installation` plays the parts of Helm and the kubelet: it renders the chart, creates the volumes, and starts the
containers (`containers.py`) in their node's network. The main container is the mirror.
"""

import shutil
import subprocess
import tempfile
import tomllib
from functools import partial
from pathlib import Path

import yaml

from app.hosts.exchange import save_pool
from lab.kubernetes.helm import CHART, rendered
from lab.nodes.command import run
from lab.nodes.containerd import RELEASES
from lab.nodes.cri import record_pod
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.process import Process, namespace_prefix
from lab.nodes.upstream import PASSWORDS
from lab.profiles.profile import PROFILES
from lab.waiting import wait_until
from tests.file_snapshots import FileState, snapshot_files
from tests.profiles.containers import Spec, chroot_prefix, container_command

#: A registry that needs no settings on a node, like Docker Hub.
PUBLIC_REGISTRY = "public.test"
PUBLIC_PORT = 443
COMPANY_PORT = 5443
#: A registry that needs a login, and has a CA of its own. A profile has the files that make a node trust this CA.
COMPANY_REGISTRY = f"company.test:{COMPANY_PORT}"


class Installation(Lab):
    """The nodes n1 and n2 of one profile, and the two registries. Call `boot`, and then `install`.

    `Lab` provides the `nodes`, a temporary `directory`, containerd's `release`, the mirrors' shared `key_file`, and
    `_etc_hosts` for the lab's processes. Its registry `upstream` takes a test's pushes, which both registries serve.
    """

    def __init__(self, profile_name: str) -> None:
        self.profile = PROFILES[profile_name]
        self._registries: dict[str, Process] = {}
        #: The containers of the DaemonSet's pods, by NODE/CONTAINER.
        self.containers: dict[str, Process] = {}
        super().__init__(RELEASES[self.profile.release], ("n1", "n2"))

        # The chart has a file of values for each distribution that needs any.
        values_file = CHART / f"distributions/{profile_name}.yaml"
        values = yaml.safe_load(values_file.read_text()) if values_file.exists() else {}
        values |= self.profile.values
        values |= {"image.repository": f"{PUBLIC_REGISTRY}/rykte", "image.tag": "v1"}
        self._objects: list[Spec] = list(filter(None, yaml.load_all(rendered(values), yaml.CSafeLoader)))

        self._daemon_set_pods = {
            item["metadata"]["name"]: item["spec"]["template"]["spec"]
            for item in self._objects
            if item["kind"] == "DaemonSet"
        }
        self.mirror_pod: Spec = self._daemon_set_pods["rykte"]

    def logs(self) -> dict[str, str]:
        logs = super().logs()  # these include the mirrors' logs
        for name, process in (self._registries | self.containers).items():
            if not name.endswith("/mirror"):
                logs[name] = process.tail(15)
        return logs

    def close(self) -> None:
        for process in (self._registries | self.containers).values():
            process.kill()
        super().close()

    # --- The registries and the nodes

    def boot(self) -> None:
        """Start the registries and the containerds."""
        self.start_upstream()
        passwords = self.directory / "passwords"
        passwords.write_text(PASSWORDS)
        with_login = {"auth": {"htpasswd": {"realm": "test", "path": str(passwords)}}}
        public_ca = self._start_tls_registry("public.test", PUBLIC_PORT, settings={})
        company_ca = self._start_tls_registry("company.test", COMPANY_PORT, settings=with_login)

        for node in self.nodes.values():
            self._write_node_files(node, public_ca=public_ca, company_ca=company_ca)
            self._put_containerd_into_root(node)
        self.start_containerds()

        # If containerd lists no pod, `rykte doctor` concludes that the kubelet uses another runtime
        # (`runtime-differs`). So we add the record of a pod. containerd reads such records only when it starts, hence
        # the restart.
        for node in self.nodes.values():
            record_pod(node.containerd.socket)
            node.containerd.process.stop()
        self.start_containerds()

    def _start_tls_registry(self, host: str, port: int, settings: Spec) -> str:
        """Start a further registry on the storage of `upstream`, and return its self-signed certificate."""
        certificate = self.directory / f"{host}.crt"
        key = self.directory / f"{host}.key"
        run(
            *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"),
            *("-subj", f"/CN={host}", "-addext", f"subjectAltName=DNS:{host}"),
            *("-out", str(certificate), "-keyout", str(key)),
        )

        upstream_config = yaml.safe_load((self.directory / "upstream/config.yml").read_text())
        http = {"addr": f":{port}", "tls": {"certificate": str(certificate), "key": str(key)}}
        config_file = self.directory / f"{host}.yml"
        config_file.write_text(yaml.dump(upstream_config | settings | {"http": http}))

        command = ["docker-registry", "serve", config_file]
        self._registries[host] = Process(
            command, self.upstream.namespace, self._etc_hosts, self.directory / f"{host}.log"
        )
        self._registries[host].start()
        wait_until(f"{host} listens", partial(self.upstream.is_listening, port))
        return certificate.read_text()

    def _write_node_files(self, node: Node, *, public_ca: str, company_ca: str) -> None:
        """Let the node resolve both registries and trust the public one, and give it the profile's files."""
        _append(self._path_on(node, "/etc/ssl/certs/public.crt"), public_ca)
        _append(self._path_on(node, "/etc/hosts"), f"{self.upstream.namespace.address} public.test company.test\n")

        for name, file in self.profile.files.items():
            path = self._path_on(node, name)
            if file.text is None:
                path.mkdir(parents=True)
            else:
                _append(path, file.text.replace("$COMPANY_CA", company_ca))
            path.chmod(file.mode)

    def _put_containerd_into_root(self, node: Node) -> None:
        """Let the node's containerd run in the node's root directory, with the profile's configuration."""
        # The test reaches containerd from outside of that directory, so it needs the outer paths of its files.
        containerd = node.containerd
        config = tomllib.loads(self._path_on(node, self.profile.config).read_text())
        socket = config.get("grpc", {}).get("address", "/run/containerd/containerd.sock")
        containerd.use_socket(self._path_on(node, socket))
        containerd.root = self._path_on(node, config.get("root", "/var/lib/containerd"))
        containerd.content = containerd.root / containerd.content.name

        # A small disk of its own, which a test can fill.
        run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=100m,mode=700", "disk", str(containerd.root))
        self._path_on(node, "/tmp").mkdir()

        binary = self.release.binary.resolve()
        in_root = chroot_prefix(self._path_on(node, "/"), root_access="rw", mounts={}, programs=binary.parent)
        containerd.process.command = [*in_root, str(binary), "--config", self.profile.config]

    def _path_on(self, node: Node, path: str) -> Path:
        """Return where the test finds this absolute path of a node."""
        return self.directory / node.name / "fs" / path.lstrip("/")

    # --- What Helm would do

    def install(self) -> None:
        """Start the DaemonSet's pods, and wait until the mirrors know each other."""
        for node in self.nodes.values():
            for container in self.mirror_pod["containers"]:
                name = f"{node.name}/{container['name']}"
                command = self._prepare_container(node, self.mirror_pod, container)
                self.containers[name] = Process(
                    command, node.namespace, self._etc_hosts, self.directory / f"{name}.log"
                )
                self.containers[name].start()
            node.rykte.process = self.containers[f"{node.name}/mirror"]

        # The processes are already running, so this only waits for them.
        self.start_mirrors()

    def helm_test(self) -> dict[str, subprocess.CompletedProcess[str]]:
        """Run the commands of `helm test` with `--json`. Return their results by their subcommand, such as `doctor`."""
        (pod,) = (item["spec"] for item in self._objects if item["kind"] == "Pod")
        (container,) = pod["containers"]

        # Each argument of the container is a whole command, such as `rykte doctor …`.
        results = {}
        for command_line in container["args"]:
            # There is no API server, so the doctor can't ask for the DaemonSet's number of nodes.
            command = [word for word in command_line.split() if not word.startswith("--daemonset=")]
            subcommand = command[1]
            only_this_command = container | {"command": [*command, "--json"], "args": []}
            results[subcommand] = self._run_container(self.nodes["n1"], pod, only_this_command)
        return results

    def stop_pods(self) -> None:
        for process in self.containers.values():
            process.stop(self.mirror_pod["terminationGracePeriodSeconds"])

    def run_uninstall_hook(self) -> None:
        """Run Helm's uninstall hook, which takes the mirror out of each node's hosts.toml files.

        With values that let Rykte write no hosts.toml, the chart has no such hook.
        """
        pod = self._daemon_set_pods.get("rykte-uninstall")
        if pod is None:
            return

        # There is no API server, so the hook can't ask whether the mirrors are gone.
        (hook,) = pod["initContainers"]
        arguments = [argument for argument in hook["args"] if not argument.startswith("--mirrors=")]
        container = hook | {"command": ["rykte", "mirror", "remove"], "args": arguments}
        for node in self.nodes.values():
            self._run_container(node, pod, container).check_returncode()

    def snapshot_writable_host_paths(self) -> dict[Path, FileState]:
        """Return the state of all files on the nodes that the mirror's pod can change."""
        pod = self.mirror_pod
        mounts = [mount for container in pod["containers"] for mount in container["volumeMounts"]]
        writable_volumes = {mount["name"] for mount in mounts if not mount.get("readOnly")}

        states: dict[Path, FileState] = {}
        for node in self.nodes.values():
            for volume in pod["volumes"]:
                if volume["name"] in writable_volumes and "hostPath" in volume:
                    states |= snapshot_files(self._prepare_volume(node, pod, volume))
        return states

    # --- What the kubelet would do

    def _run_container(self, node: Node, pod: Spec, container: Spec) -> subprocess.CompletedProcess[str]:
        command = [*namespace_prefix(node.namespace, self._etc_hosts), *self._prepare_container(node, pod, container)]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=120, check=False)
        print(f"{node.name}/{container['name']}: {result.stdout}")
        return result

    def _prepare_container(self, node: Node, pod: Spec, container: Spec) -> list[str]:
        """Create a container's root directory and its volumes. Return the command that runs the container."""
        root = Path(tempfile.mkdtemp(dir=self.directory))
        root.chmod(0o755)

        # There is no DNS server, so these files give the Service `rykte-peers` the addresses of all mirrors.
        for peer in self.nodes.values():
            _append(root / "etc/hosts", f"{peer.namespace.address} rykte-peers\n")
        _append(root / "etc/host.conf", "multi on\n")

        volumes = {volume["name"]: self._prepare_volume(node, pod, volume) for volume in pod["volumes"]}
        return container_command(node, pod, container, root, volumes)

    def _prepare_volume(self, node: Node, pod: Spec, volume: Spec) -> Path:
        """Return a volume's directory, and create it if the kubelet would.

        A `hostPath` gives the node's own directory, unless SELinux would forbid that. Each other volume gets a
        directory outside of the node's root.
        """
        directory = self.directory / node.name / "volumes" / volume["name"]
        directory.mkdir(parents=True, exist_ok=True)

        match volume:
            case {"secret": {"defaultMode": mode}}:
                if not (directory / "keys").exists():
                    shutil.copyfile(self.key_file, directory / "keys").chmod(mode)
            case {"configMap": {"name": name}}:
                (config_map,) = (item for item in self._objects if item["metadata"]["name"] == name)
                for file_name, text in config_map["data"].items():
                    (directory / file_name).write_text(text)
            case {"emptyDir": _}:
                directory.chmod(0o777)
                if volume["name"] == "exchange":
                    save_pool(directory, "")  # there is no API server that `watch-hosts` could ask
            case {"projected": _}:
                pass
            case {"hostPath": {"path": path, "type": path_type}}:
                if path_type == "DirectoryOrCreate":
                    self._path_on(node, path).mkdir(parents=True, exist_ok=True)
                if self._would_selinux_allow(pod, path):
                    return self._path_on(node, path)
                directory.chmod(0)  # the lab has no SELinux, but an unreadable directory gives the same error
            case _:
                raise NotImplementedError(volume)
        return directory

    def _would_selinux_allow(self, pod: Spec, path: str) -> bool:
        file = self.profile.files.get(path)
        if file is None or not file.selinux_types:
            return True
        return pod["securityContext"].get("seLinuxOptions", {}).get("type") in file.selinux_types


def _append(path: Path, text: str) -> None:
    """Append to a file, which is created with its directories if it is missing."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(text)
