"""The *candidates*: the mirrors that are compared. Each runs in the lab with the default settings of its users.

A candidate goes through `install`, `start`, the pulls, and `close`. All have the same four nodes, which pull. Some add
hosts of their own for central parts, such as a cache. Dragonfly is in `dragonfly.py`.
"""

import re
import time
from collections.abc import Collection
from pathlib import Path

from app import __version__
from bench.peers.front import SECURE_NAME
from bench.peers.watches import wait_for_quiet_watches
from lab.nodes.command import run
from lab.nodes.http import ask
from lab.nodes.lab import Lab
from lab.nodes.network import Namespace
from lab.nodes.node import Node
from lab.nodes.process import Process
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until

NODES = ("n1", "n2", "n3", "n4")
_PORT = 5000
_START_TIMEOUT_S = 120
#: The cache downloads a blob in slices of 8 MB, and requests for a slice that is on its way wait for that download.
#: Without slices they would wait for the whole blob, and containerd's parallel range requests would gain nothing.
#: The cache keeps a tag for a second, or for as long as the registry is down.
_NGINX_CONFIG = """\
daemon off;
master_process off;
user root;
pid {storage}.pid;
error_log stderr;
events {{}}
http {{
  access_log off;
  sendfile on;
  proxy_http_version 1.1;
  proxy_cache_path {storage} keys_zone=images:1m inactive=30d use_temp_path=off;
  proxy_cache images;
  server {{
    listen {port};
    location / {{
      proxy_pass http://{registry};
      proxy_cache_valid 200 1s;
      proxy_cache_use_stale error timeout http_500 http_502 http_503 http_504;
    }}
    location ~ /blobs/ {{
      proxy_pass http://{registry};
      slice 8m;
      proxy_set_header Range $slice_range;
      proxy_cache_key $uri$slice_range;
      proxy_cache_valid 200 206 30d;
      proxy_cache_lock on;
      proxy_cache_lock_age 10m;
      proxy_cache_lock_timeout 10m;
    }}
  }}
}}
"""


class UnsupportedNode(Exception):
    """The candidate refuses to run with this case's settings of containerd. The text is the remark for the table."""


class Candidate:
    """What all candidates share. By itself, it runs nothing, and containerd asks the registry."""

    name: str
    #: Whether all cases of a run share one lab, because the candidate takes long to start. Rykte needs a new lab for
    #: each case, since it would expect the registry's speed of the previous one.
    shares_lab_between_cases = False
    #: Whether our settings for the candidate also cover the registry with TLS and a login.
    supports_tls_and_login = True
    #: Whether it differs from another candidate only in who resolves a tag, so that most cases would show nothing new.
    is_only_for_tag_cases = False

    def version(self) -> str:
        """Return the program's name and version for the docs, or nothing if there is no program."""
        return ""

    def install(self, lab: Lab) -> None:
        """Configure the containerds, and fill `processes`. Starts nothing."""
        self.lab = lab
        self.nodes = [lab.nodes[name] for name in NODES]
        #: The candidate's main process on each host that has one.
        self.processes: dict[Node, Process] = {}
        lab.bypass_mirrors(*NODES)

    def start(self) -> None:
        """Start all processes, and wait until they are ready."""
        self._start_and_wait_until_ready(self.processes)

    def wait_until_settled(self) -> None:
        """Wait for the work that a node's first pull from a registry causes, which a later rollout would not meet."""

    def exit_if_crashed(self) -> None:
        """Stop the benchmark if a process has ended. Pulls would go on without it, and give false figures."""
        for node in self.processes:
            for process in self.processes_on(node):
                if not process.is_running():
                    raise SystemExit(f"{self.name} has ended on {node.name}. Its log ends with:\n{process.tail(10)}")

    def close(self) -> None:
        for node in self.processes:
            for process in self.processes_on(node):
                process.kill()  # a graceful stop would take seconds

    def processes_on(self, host: Node) -> list[Process]:
        """Return all that the candidate runs on this host, like the containers of a pod."""
        return [self.processes[host]] if host in self.processes else []

    def storage(self, node: Node) -> Path:
        """Return the directory for what the candidate stores on this host, besides containerd's content."""
        return self.lab.directory / node.name / "storage"

    def _start_and_wait_until_ready(self, nodes: Collection[Node]) -> None:
        for node in nodes:
            self.processes[node].start()
        give_up_at = time.monotonic() + _START_TIMEOUT_S
        for node in nodes:
            process = self.processes[node]
            while not self._is_ready(node):
                if not process.is_running() or time.monotonic() > give_up_at:
                    raise SystemExit(f"{self.name} does not start. Its log ends with:\n{process.tail(10)}")
                time.sleep(0.05)

    def _write_hosts_toml(self, address: str, extra_line: str = "") -> None:
        """Let each containerd ask the mirror at this address before the registry."""
        host = f'[host."http://{address}"]\ncapabilities = ["pull", "resolve"]\n{extra_line}\n'
        for node in self.nodes:
            (node.containerd.certs_dir / REGISTRY / "hosts.toml").write_text(f'server = "http://{REGISTRY}"\n{host}')

    def _is_ready(self, node: Node) -> bool:
        raise NotImplementedError

    def _make_process(self, node: Node, *command: str | Path) -> Process:
        directory = self.lab.directory
        return Process(command, node.namespace, directory / "hosts", directory / node.name / "mirror.log")


class NoMirror(Candidate):
    """containerd asks the registry."""

    name = "No mirror"


class Cache(Candidate):
    """nginx as a pull-through cache that merges requests, on a host of its own."""

    name = "Cache (nginx)"
    supports_tls_and_login = False

    def version(self) -> str:
        return f"nginx {run('sh', '-c', 'nginx -v 2>&1').strip().rpartition('/')[2]}"

    def install(self, lab: Lab) -> None:
        super().install(lab)
        host = lab.add_node("cache")
        config = lab.directory / "cache/nginx.conf"
        config.write_text(_NGINX_CONFIG.format(storage=self.storage(host), port=_PORT, registry=REGISTRY))
        self.processes[host] = self._make_process(host, "nginx", "-c", config)
        self._write_hosts_toml(f"{host.namespace.address}:{_PORT}")

    def _is_ready(self, node: Node) -> bool:
        return _responds_with_ok(node.namespace, "/v2/")


class Rykte(Candidate):
    """Rykte from this checkout, with the two containers of its chart: the mirror and `watch-hosts`."""

    name = "Rykte"
    _options: tuple[str, ...] = ("--log-level", "info")  # the lab's default is debug

    def version(self) -> str:
        return f"Rykte {__version__}"

    def install(self, lab: Lab) -> None:
        super().install(lab)
        for node in self.nodes:
            (node.containerd.certs_dir / REGISTRY / "hosts.toml").unlink()
            node.rykte.options = self._options
            self.processes[node] = node.rykte.process

    def start(self) -> None:
        for node in self.nodes:
            node.rykte.start_watch_hosts("--registry", f"http://{REGISTRY}", "--registry", f"https://{SECURE_NAME}")
        self.lab.start_mirrors(*NODES)
        for node in self.nodes:
            for registry in REGISTRY, SECURE_NAME:
                hosts_file = node.containerd.certs_dir / registry / "hosts.toml"
                wait_until(f"{hosts_file} is written", hosts_file.exists, timeout_s=30)

    def wait_until_settled(self) -> None:
        wait_for_quiet_watches([node.rykte.watch_hosts.pid for node in self.nodes])

    def processes_on(self, host: Node) -> list[Process]:
        return [host.rykte.process, host.rykte.watch_hosts]


class RykteWithImmutableTags(Rykte):
    """Rykte set to behave like Spegel: the cluster resolves every tag that it has, without asking the registry."""

    name = "Rykte, `immutableTags: .`"
    is_only_for_tag_cases = True
    _options = (*Rykte._options, "--immutable-tags", ".")

    def version(self) -> str:
        return ""  # `Rykte` names it


class OtherRykte(Rykte):
    """Rykte from another checkout, such as the previous release. It runs with the libraries of this one."""

    name = "Other Rykte"

    def __init__(self, checkout: Path) -> None:
        self._checkout = checkout.resolve()

    def install(self, lab: Lab) -> None:
        super().install(lab)
        for node in self.nodes:
            node.rykte.launcher = ("env", f"PYTHONPATH={self._checkout}")


class Spegel(Candidate):
    """Spegel as its chart 0.7 or 0.8 runs it. Arguments that have their default are left out."""

    name = "Spegel"

    def __init__(self, binary: Path) -> None:
        self._binary = binary.resolve()

    def version(self) -> str:
        # `spegel version` prints "devel" after `go install`, but Go's build information has the version
        found = re.search(rb"\nmod\t\S+/spegel\tv?(\S+)", self._binary.read_bytes())
        if not found:
            raise SystemExit(f"{self._binary} is not Spegel: set --spegel to the binary of a release")
        return f"Spegel {found[1].decode()}"

    def install(self, lab: Lab) -> None:
        super().install(lab)
        with (lab.directory / "hosts").open("a") as hosts:  # in place of the chart's headless Service
            hosts.writelines(f"{node.namespace.address} spegel.test\n" for node in self.nodes)
        for node in self.nodes:
            self._configure_containerd(node)
            command = ["env", "GOMEMLIMIT=128MiB", str(self._binary), "registry", *self._registry_options(node)]
            self.processes[node] = self._make_process(node, *command)

    def start(self) -> None:
        try:
            super().start()
        except SystemExit as failure:
            if "discard unpacked layers" in str(failure):  # from version 0.8 on
                raise UnsupportedNode("refuses to start") from failure
            raise

    def _configure_containerd(self, node: Node) -> None:
        """Write the hosts.toml files, as the chart's init container does."""
        # The chart mirrors all registries. The lab's registry must be named, because it has no TLS.
        registries = ["--mirrored-registries", f"http://{REGISTRY}", f"https://{SECURE_NAME}"]
        target = f"--mirror-targets=http://{node.namespace.address}:{_PORT}"
        run(str(self._binary), "configuration", self._config_path_option(node), *registries, target)

    def _registry_options(self, node: Node) -> list[str]:
        options = [
            f"--containerd-sock={node.containerd.socket}",
            f"--containerd-content-path={node.containerd.content}",
            "--bootstrap-kind=dns",
            "--dns-bootstrap-domain=spegel.test",
            f"--data-dir={self.storage(node)}",
        ]
        if "registry-config-path" in run(str(self._binary), "registry", "--help"):  # 0.7 refuses this option
            options.append(self._config_path_option(node))
        return options

    def _config_path_option(self, node: Node) -> str:
        return f"--containerd-registry-config-path={node.containerd.certs_dir}"

    def _is_ready(self, node: Node) -> bool:
        return _responds_with_ok(node.namespace, "/readyz")


def _responds_with_ok(namespace: Namespace, path: str) -> bool:
    try:
        return ask(namespace, _PORT, "GET", path, timeout_s=2).status == 200
    except OSError:
        return False
