"""The mirrors that are compared. Each runs in the lab with the settings that its users get by default."""

import json
import re
import time
from pathlib import Path

from app import __version__
from lab.nodes.command import run
from lab.nodes.http import ask
from lab.nodes.lab import Lab
from lab.nodes.network import Namespace
from lab.nodes.node import Node
from lab.nodes.process import Process
from lab.nodes.upstream import NAME

NODES = ("n1", "n2", "n3", "n4")
_PORT = 5000


class Refused(Exception):
    """A mirror has ended before it was ready."""


class NoMirror:
    """containerd asks the registry. The other candidates are subclasses."""

    name = "No mirror"

    def version(self) -> str:
        return ""

    def install(self, lab: Lab) -> None:
        """Configure the containerds, and fill `processes` and `holder`. Starts nothing."""
        self.lab = lab
        self.nodes = [lab.nodes[name] for name in NODES]
        self.processes: dict[Node, Process] = {}
        #: The host that others get an image from, after the first node has pulled it.
        self.holder = self.nodes[0]
        lab.without_mirrors(*NODES)

    def start(self) -> None:
        """Start all processes, and wait until they are ready. Raises `Refused`."""
        for process in self.processes.values():
            process.start()
        for node in self.processes:
            self._wait_for(node)

    def restart_holder(self) -> float:
        """Stop the holder's process, and start it again. Return the seconds from its start until it is ready."""
        self.processes[self.holder].stop()
        began = time.monotonic()
        self.processes[self.holder].start()
        self._wait_for(self.holder)
        return time.monotonic() - began

    def _wait_for(self, node: Node) -> None:
        process, give_up = self.processes[node], time.monotonic() + 120
        while not self._is_ready(node):
            if not process.is_running():
                raise Refused(process.tail(1))
            if time.monotonic() > give_up:
                raise SystemExit(f"{self.name} is not ready after two minutes. Its log ends with:\n{process.tail(10)}")
            time.sleep(0.01)  # `eventually` pauses too long to measure a start

    def _is_ready(self, node: Node) -> bool:
        raise NotImplementedError

    def _process(self, node: Node, *command: str | Path) -> Process:
        directory = self.lab.directory
        return Process(command, node.namespace, directory / "hosts", directory / node.name / "mirror.log")


class Cache(NoMirror):
    """Debian's docker-registry as a pull-through cache, on a host of its own."""

    name = "Pull-through cache"

    def version(self) -> str:
        return f"docker-registry {run('docker-registry', '--version').split()[-1]}"

    def install(self, lab: Lab) -> None:
        super().install(lab)
        self.holder = lab.add_node("cache")
        config = lab.directory / "cache/config.yml"
        settings = {
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": str(config.with_name("storage"))}},
            "http": {"addr": f":{_PORT}"},
            "proxy": {"remoteurl": f"http://{NAME}"},
        }
        config.write_text(json.dumps(settings))
        self.processes[self.holder] = self._process(self.holder, "docker-registry", "serve", config)
        host = f'[host."http://{self.holder.namespace.address}:{_PORT}"]\n  capabilities = ["pull", "resolve"]\n'
        for node in self.nodes:
            (node.containerd.certs / NAME / "hosts.toml").write_text(f'server = "http://{NAME}"\n{host}')

    def _is_ready(self, node: Node) -> bool:
        return _responds(node.namespace, "/v2/")


class Rykte(NoMirror):
    """Rykte from this checkout."""

    name = "Rykte"

    def version(self) -> str:
        return f"Rykte {__version__}"

    def install(self, lab: Lab) -> None:
        super().install(lab)
        for node in self.nodes:
            (node.containerd.certs / NAME / "hosts.toml").unlink()
            node.rykte.options = ("--log-level", "info")  # the lab's default is debug
            self.processes[node] = node.rykte.process

    def start(self) -> None:
        self.lab.start_mirrors(*NODES)

    def _is_ready(self, node: Node) -> bool:
        return node.rykte.is_ready()


class Spegel(NoMirror):
    """Spegel as its chart 0.7 or 0.8 runs it. Arguments that have their default are left out."""

    name = "Spegel"

    def __init__(self, binary: Path) -> None:
        self._binary = binary.resolve()

    def version(self) -> str:
        # `spegel version` prints "devel" after `go install`, but Go's build information has the version
        found = re.search(rb"\nmod\t\S+/spegel\tv?(\S+)", self._binary.read_bytes())
        if not found:
            raise SystemExit(f"{self._binary} is not Spegel: set SPEGEL to the binary of a release")
        return f"Spegel {found[1].decode()}"

    def install(self, lab: Lab) -> None:
        super().install(lab)
        with (lab.directory / "hosts").open("a") as hosts:  # in place of the chart's headless Service
            hosts.writelines(f"{node.namespace.address} spegel.test\n" for node in self.nodes)
        for node in self.nodes:
            containerd = node.containerd
            certs = f"--containerd-registry-config-path={containerd.certs}"
            # The chart mirrors all registries. The lab's registry must be named, because it has no TLS.
            words = [
                f"--mirrored-registries=http://{NAME}",
                f"--mirror-targets=http://{node.namespace.address}:{_PORT}",
            ]
            run(str(self._binary), "configuration", certs, *words)
            words = [f"--containerd-sock={containerd.socket}", f"--containerd-content-path={containerd.content}"]
            words += ["--bootstrap-kind=dns", "--dns-bootstrap-domain=spegel.test"]
            words += [f"--data-dir={lab.directory / node.name / 'spegel'}"]
            if "registry-config-path" in run(str(self._binary), "registry", "--help"):  # 0.7 refuses it
                words.append(certs)
            command = ["env", "GOMEMLIMIT=128MiB", self._binary, "registry", *words]
            self.processes[node] = self._process(node, *command)

    def _is_ready(self, node: Node) -> bool:
        return _responds(node.namespace, "/readyz")


def _responds(namespace: Namespace, path: str) -> bool:
    try:
        return ask(namespace, _PORT, "GET", path, timeout_s=2).status == 200
    except OSError:
        return False
