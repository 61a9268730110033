"""A real etcd and kube-apiserver on a loopback address, with RBAC but without kubelets.

They start in seconds and need no cluster. No pod ever runs, so a test that needs a pod's status writes it itself.
"""

import json
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Self

import requests
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lab.kubernetes.api import CORE, PORT
from lab.kubernetes.kubeadm import API_SERVER_FEATURE_GATES
from lab.loopback.engines import fresh_host
from lab.programs import program
from lab.waiting import wait_until

RBAC = "/apis/rbac.authorization.k8s.io/v1"
#: Both the name and the token of a user with all rights.
_ADMIN = "admin"
_REQUEST_TIMEOUT_S = 60.0
_LOG_TAIL_CHARACTERS = 4000
#: As on GKE, a pod with a critical priority needs a ResourceQuota that allows it.
_ADMISSION_CONFIGURATION = """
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
    """A context manager that starts etcd and the API server, and kills them at its end."""

    def __init__(self) -> None:
        self._temporary_directory = tempfile.TemporaryDirectory(prefix="kubernetes-")
        self._directory = Path(self._temporary_directory.name)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

        self._host = fresh_host()
        self._etcd_url = f"http://{self._host}:2379"
        self.url = f"https://{self._host}:{PORT}"

        self._certificate = self._directory / "certs/apiserver.crt"  # the API server creates it at its first start
        (self._directory / "tokens.csv").write_text(f"{_ADMIN},{_ADMIN},0,system:masters\n")
        (self._directory / "account.key").write_bytes(_generate_signing_key())
        (self._directory / "admission.yaml").write_text(_ADMISSION_CONFIGURATION)
        self.kubeconfig = self._directory / "kubeconfig"
        self.kubeconfig.write_text(self._kubeconfig_text())

    def __enter__(self) -> Self:
        self._start_process("etcd", self._etcd_command())
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self._processes):
            self._kill_process(name)
        self._temporary_directory.cleanup()

    def start(self) -> None:
        """Start or restart the API server, and wait until it is ready."""
        self._start_process("kube-apiserver", self._api_server_command())

        def ask_for_readiness() -> requests.Response:
            assert self._processes["kube-apiserver"].poll() is None, "the API server has exited"
            return self._send("GET", "/readyz")

        try:
            wait_until("the API server is ready", ask_for_readiness, satisfies=lambda reply: reply.ok, timeout_s=60)
        except AssertionError as failure:
            for name in self._processes:
                failure.add_note((self._directory / f"{name}.log").read_text()[-_LOG_TAIL_CHARACTERS:])
            raise

    def stop(self) -> None:
        """Kill the API server. etcd keeps its data."""
        self._kill_process("kube-apiserver")

    def start_controllers(self, *names: str) -> None:
        """Start kube-controller-manager with only these controllers."""
        command = [
            str(program("kubernetes-server", "kube-controller-manager")),
            f"--kubeconfig={self.kubeconfig}",
            f"--controllers={','.join(names)}",
            "--leader-elect=false",
            "--secure-port=0",
        ]
        self._start_process("kube-controller-manager", command)

    def request(self, method: str, path: str, document: Any = None) -> dict[str, Any]:
        """Send a request as an administrator, and return the response. Fails the test if the server refuses it."""
        response = self._send(method, path, json=document)
        assert response.ok, f"{method} {path}: {response.status_code} {response.text}"
        response_document: dict[str, Any] = response.json()
        return response_document

    def dry_run_error(self, path: str, manifest: str) -> str:
        """Return why the server would refuse to create this object with strict validation, or an empty text."""
        dry_run_path = f"{path}?dryRun=All&fieldValidation=Strict"
        response = self._send("POST", dry_run_path, data=manifest, headers={"Content-Type": "application/yaml"})
        return "" if response.ok else response.text

    def create_account(self, namespace: str, name: str, *rules: dict[str, Any], cluster_wide: bool = False) -> Path:
        """Create a ServiceAccount with these RBAC rules, and its namespace if that is missing.

        Returns a directory with the account's token, as a pod would see it.
        """
        if not self._send("GET", f"{CORE}/namespaces/{namespace}").ok:
            self.request("POST", f"{CORE}/namespaces", {"metadata": {"name": namespace}})
        accounts = f"{CORE}/namespaces/{namespace}/serviceaccounts"
        self.request("POST", accounts, {"metadata": {"name": name}})

        if cluster_wide:
            role_kind = "ClusterRole"
            roles = f"{RBAC}/clusterroles"
            bindings = f"{RBAC}/clusterrolebindings"
        else:
            role_kind = "Role"
            roles = f"{RBAC}/namespaces/{namespace}/roles"
            bindings = f"{RBAC}/namespaces/{namespace}/rolebindings"
        self.request("POST", roles, {"metadata": {"name": name}, "rules": list(rules)})
        binding = {
            "metadata": {"name": name},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": role_kind, "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": name, "namespace": namespace}],
        }
        self.request("POST", bindings, binding)

        token = self.request("POST", f"{accounts}/{name}/token", {"spec": {}})["status"]["token"]
        account_directory = self._directory / "accounts" / namespace / name
        account_directory.mkdir(parents=True)
        (account_directory / "token").write_text(token)
        (account_directory / "namespace").write_text(namespace)
        (account_directory / "ca.crt").symlink_to(self._certificate)
        return account_directory

    def _send(self, method: str, path: str, **request_arguments: Any) -> requests.Response:
        with requests.Session() as session:
            session.trust_env = False  # ignore the machine's proxies
            session.headers["Authorization"] = f"Bearer {_ADMIN}"
            session.verify = str(self._certificate)
            return session.request(method, self.url + path, timeout=_REQUEST_TIMEOUT_S, **request_arguments)

    def _kubeconfig_text(self) -> str:
        cluster = {"server": self.url, "certificate-authority": str(self._certificate)}
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": _ADMIN, "user": {"token": _ADMIN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": _ADMIN}}],
            "current-context": "test",
        }
        return json.dumps(kubeconfig)

    def _etcd_command(self) -> list[str]:
        peer_url = f"http://{self._host}:2380"
        return [
            str(program("etcd")),
            f"--data-dir={self._directory}/etcd",
            f"--listen-client-urls={self._etcd_url}",
            f"--advertise-client-urls={self._etcd_url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster=default={peer_url}",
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
            f"--admission-control-config-file={self._directory}/admission.yaml",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={self._directory}/account.key",
            f"--service-account-signing-key-file={self._directory}/account.key",
            "--service-cluster-ip-range=10.215.0.0/24",
            f"--token-auth-file={self._directory}/tokens.csv",
            f"--feature-gates={API_SERVER_FEATURE_GATES}",
        ]

    def _start_process(self, name: str, command: list[str]) -> None:
        with (self._directory / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _kill_process(self, name: str) -> None:
        process = self._processes.pop(name, None)
        if process is not None:
            process.kill()
            process.wait()


def _generate_signing_key() -> bytes:
    """Return a key for the tokens of service accounts, in the only format from which the server reads a public key."""
    key = ec.generate_private_key(ec.SECP256R1())
    key_format = serialization.PrivateFormat.TraditionalOpenSSL
    return key.private_bytes(serialization.Encoding.PEM, key_format, serialization.NoEncryption())
