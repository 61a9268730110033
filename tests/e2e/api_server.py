"""A real etcd and kube-apiserver on a loopback address, without kubelets. RBAC is enabled."""

import json
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Self

import gevent
import requests
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lab.kubernetes.api import PORT
from lab.loopback.engines import fresh_host
from lab.programs import program

#: The name and the token of a user with all rights.
ADMIN = "admin"
_START_S = 180.0
_ANSWER_S = 60.0
#: As on GKE, a pod with a critical priority needs a ResourceQuota that allows it.
_ADMISSION = """
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: ResourceQuota
    configuration:
      apiVersion: apiserver.config.k8s.io/v1
      kind: ResourceQuotaConfiguration
      limitedResources:
        - resource: pods
          matchScopes:
            - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
"""


class ApiServer:
    """Context manager: starts etcd and the API server, and kills them. Raises `AssertionError` if they are missing."""

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="kubernetes-")
        self._root = Path(self._folder.name)
        self._host = fresh_host()
        self._etcd_url = f"http://{self._host}:2379"
        self._certificate = self._root / "certs/apiserver.crt"  # the API server creates it at its first start
        (self._root / "tokens.csv").write_text(f"{ADMIN},{ADMIN},0,system:masters\n")
        (self._root / "account.key").write_bytes(_signing_key())
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.url = f"https://{self._host}:{PORT}"
        (self._root / "admission.yaml").write_text(_ADMISSION)
        self.kubeconfig = self._root / "kubeconfig"
        self.kubeconfig.write_text(self._kubeconfig_text())

    def __enter__(self) -> Self:
        self._run("etcd", self._etcd_command())
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self._processes):
            self._kill(name)
        self._folder.cleanup()

    def start(self) -> None:
        """Start or restart the API server, and wait until it is ready."""
        self._run("kube-apiserver", self._api_server_command())
        give_up_at = time.monotonic() + _START_S
        while not self._ready():
            assert self._processes["kube-apiserver"].poll() is None, self.log()
            assert time.monotonic() < give_up_at, self.log()
            gevent.sleep(0.1)

    def stop(self) -> None:
        """Kill the API server. etcd keeps its data."""
        self._kill("kube-apiserver")

    def start_controllers(self, *names: str) -> None:
        """Start kube-controller-manager with only these controllers."""
        command = [str(program("kubernetes-server", "kube-controller-manager")), f"--kubeconfig={self.kubeconfig}"]
        command += [f"--controllers={','.join(names)}", "--leader-elect=false", "--secure-port=0"]
        self._run("kube-controller-manager", command)

    def admin(self, method: str, path: str, document: Any = None) -> dict[str, Any]:
        """Send a request as an administrator. Fails the test if the server refuses it."""
        answer = self._ask(method, path, document)
        assert answer.ok, f"{method} {path}: {answer.status_code} {answer.text}"
        found: dict[str, Any] = answer.json()
        return found

    def check(self, path: str, text: str) -> str:
        """Check an object in YAML with strict validation, without creating it. Return the error, or an empty text."""
        answer = self._ask("POST", f"{path}?dryRun=All&fieldValidation=Strict", text=text)
        return "" if answer.ok else answer.text

    def account(self, namespace: str, name: str, *rules: dict[str, Any], cluster: bool = False) -> Path:
        """Create a ServiceAccount with these rules, which apply to its namespace or to the whole `cluster`. Return the
        directory with its token, as a pod would see it.
        """
        if not self._ask("GET", f"/api/v1/namespaces/{namespace}").ok:
            self.admin("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        accounts = f"/api/v1/namespaces/{namespace}/serviceaccounts"
        self.admin("POST", accounts, {"metadata": {"name": name}})
        kind = "ClusterRole" if cluster else "Role"
        root = "/apis/rbac.authorization.k8s.io/v1" + ("" if cluster else f"/namespaces/{namespace}")
        self.admin("POST", f"{root}/{kind.lower()}s", {"metadata": {"name": name}, "rules": list(rules)})
        binding = {
            "metadata": {"name": name},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": name, "namespace": namespace}],
        }
        self.admin("POST", f"{root}/{kind.lower()}bindings", binding)
        token = self.admin("POST", f"{accounts}/{name}/token", {"spec": {}})["status"]["token"]
        folder = self._root / "accounts" / namespace / name
        folder.mkdir(parents=True)
        (folder / "token").write_text(token)
        (folder / "namespace").write_text(namespace)
        (folder / "ca.crt").symlink_to(self._certificate)
        return folder

    def log(self) -> str:
        """Return the last lines of the logs of etcd and the API server."""
        return "\n".join((self._root / f"{name}.log").read_text()[-4000:] for name in self._processes)

    def _kubeconfig_text(self) -> str:
        cluster = {"server": self.url, "certificate-authority": str(self._certificate)}
        document = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": ADMIN, "user": {"token": ADMIN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": ADMIN}}],
            "current-context": "test",
        }
        return json.dumps(document)

    def _etcd_command(self) -> list[str]:
        peers = f"http://{self._host}:2380"
        return [
            str(program("etcd")),
            f"--data-dir={self._root}/etcd",
            f"--listen-client-urls={self._etcd_url}",
            f"--advertise-client-urls={self._etcd_url}",
            f"--listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers}",
            f"--initial-cluster=default={peers}",
            "--unsafe-no-fsync",
            "--log-level=error",
        ]

    def _api_server_command(self) -> list[str]:
        return [
            str(program("kubernetes-server", "kube-apiserver")),
            f"--etcd-servers={self._etcd_url}",
            f"--bind-address={self._host}",
            f"--secure-port={PORT}",
            f"--cert-dir={self._certificate.parent}",
            "--authorization-mode=RBAC",
            f"--admission-control-config-file={self._root}/admission.yaml",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={self._root}/account.key",
            f"--service-account-signing-key-file={self._root}/account.key",
            "--service-cluster-ip-range=10.215.0.0/24",
            f"--token-auth-file={self._root}/tokens.csv",
            # on by default since 1.35
            "--feature-gates=ImageVolume=true,PodTopologyLabelsAdmission=true",
        ]

    def _ready(self) -> bool:
        try:
            return self._ask("GET", "/readyz").ok
        except (
            requests.exceptions.RequestException,
            OSError,
        ):  # the API server is not running, or has no certificate yet
            return False

    def _ask(self, method: str, path: str, document: Any = None, *, text: str = "") -> requests.Response:
        """Send a request with a JSON `document` or a YAML `text`."""
        with requests.Session() as session:
            session.trust_env = False
            return session.request(
                method,
                self.url + path,
                json=document,
                data=text or None,
                headers={"Authorization": f"Bearer {ADMIN}", **({"Content-Type": "application/yaml"} if text else {})},
                verify=str(self._certificate),
                timeout=_ANSWER_S,
            )

    def _run(self, name: str, command: list[str]) -> None:
        with (self._root / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _kill(self, name: str) -> None:
        process = self._processes.pop(name, None)
        if process is not None:
            process.kill()
            process.wait()


def _signing_key() -> bytes:
    """Return the key for service accounts. The API server can read the public key only from this format."""
    key = ec.generate_private_key(ec.SECP256R1())
    form = serialization.PrivateFormat.TraditionalOpenSSL
    return key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())
