"""The registry for the images of Kubernetes, the network plugin and Rykte. The workloads have another one."""

from functools import partial
from pathlib import Path

from lab.nodes.command import run
from lab.nodes.network import Namespace
from lab.nodes.process import Process
from lab.nodes.upstream import Upstream
from lab.waiting import wait_until

#: The registry has two names, so that a test can keep a node from pulling only Rykte's image.
SYSTEM, VENDOR = "system.test", "vendor.test"
SANDBOX_IMAGE = f"{SYSTEM}/pause:1"
TLS_PORT = 443

_CONFIG = """\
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
    """A registry that also serves its images by HTTPS. So a node needs no hosts.toml for it, as for a public one."""

    def __init__(self, home: Path, namespace: Namespace, hosts: Path) -> None:
        super().__init__(home, namespace, hosts)
        self.certificate = home / "tls.crt"
        run(
            *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
            *("-subj", f"/CN={SYSTEM}", "-addext", f"subjectAltName=DNS:{SYSTEM},DNS:{VENDOR}"),
            *("-keyout", str(home / "tls.key"), "-out", str(self.certificate)),
        )
        config = home / "tls.yml"
        config.write_text(_CONFIG.format(home=home, port=TLS_PORT))
        self._secure = Process(["docker-registry", "serve", config], namespace, hosts, self.process.log)

    def start(self) -> None:
        self.process.start()
        self._secure.start()
        wait_until("the system's registry answers", self.answers, timeout_s=20)
        wait_until("the system's registry listens for HTTPS", partial(self.listens, TLS_PORT), timeout_s=20)
