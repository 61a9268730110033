"""The registry for the images of Kubernetes, the network plugin and Rykte. The workloads have another one."""

from functools import partial
from pathlib import Path

from lab.nodes.command import run
from lab.nodes.network import Namespace
from lab.nodes.process import Process
from lab.nodes.upstream import Upstream
from lab.waiting import wait_until

#: The registry has two names. Only Rykte's image uses the second, so that a test can block just that image.
SYSTEM_REGISTRY = "system.test"
VENDOR_REGISTRY = "vendor.test"
SANDBOX_IMAGE = f"{SYSTEM_REGISTRY}/pause:1"
TLS_PORT = 443

_TLS_CONFIG = """\
version: 0.1
log:
  level: warn
storage:
  filesystem:
    rootdirectory: {home}/storage
http:
  addr: 0.0.0.0:{port}
  tls:
    certificate: {home}/tls.crt
    key: {home}/tls.key
"""


class SystemRegistry(Upstream):
    """Two registry processes with one storage: tests push by HTTP, and nodes pull by HTTPS.

    All nodes trust `certificate`, so they need no hosts.toml for this registry, just as for a public registry.
    """

    def __init__(self, home: Path, namespace: Namespace, etc_hosts: Path) -> None:
        super().__init__(home, namespace, etc_hosts)

        self.certificate = home / "tls.crt"
        self.key = home / "tls.key"
        run(
            *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
            *(
                "-subj",
                f"/CN={SYSTEM_REGISTRY}",
                "-addext",
                f"subjectAltName=DNS:{SYSTEM_REGISTRY},DNS:{VENDOR_REGISTRY}",
            ),
            *("-keyout", str(self.key), "-out", str(self.certificate)),
        )

        config = home / "tls.yml"
        config.write_text(_TLS_CONFIG.format(home=home, port=TLS_PORT))
        self._tls_process = Process(["docker-registry", "serve", config], namespace, etc_hosts, self.process.log)

    def start(self) -> None:
        self.process.start()
        self._tls_process.start()
        wait_until("the system's registry answers", self.is_responding, timeout_s=20)
        wait_until("the system's registry listens for HTTPS", partial(self.is_listening, TLS_PORT), timeout_s=20)
