"""A node whose real `RegistryChecker` has real hosts.toml files, and checks a registry through a `FakeContainerd`."""

from dataclasses import replace
from pathlib import Path

from app.content.values import PullSecret
from app.hosts.files import HostsFiles
from app.hosts.lookup import read_routes
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.routes import Routes
from app.oci.key import Key
from app.outages.check import RegistryChecker
from app.outages.result import CheckResult
from lab.fakes.upstream import MIRROR_ADDRESS
from tests.app.hosts.certs_dir import write_hosts
from tests.app.outages.fake_containerd import CACHE_API, TAG, FakeContainerd

# Two hosts.toml files that an operator may have written. An empty `[host]` table leaves only the registry itself.
ONLY_REGISTRY = "[host]"
WITH_CACHE = f'[host."{CACHE_API}"]'

TIMEOUT_S = 0.02


class CheckingNode:
    """Holds the `checker` under test, and its `containerd`. `hosts_toml` is the operator's file for `TAG`."""

    def __init__(
        self,
        certs_dir: Path,
        hosts_toml: str = ONLY_REGISTRY,
        *,
        major_version: int = 2,
        mirror_address: str = MIRROR_ADDRESS,
    ) -> None:
        # Like `rykte mirror add` for all registries: list the mirror in the file, and write the settings for transfers.
        write_hosts(certs_dir, TAG.registry, hosts_toml)
        mirrors = Mirrors((f"http://{mirror_address}",))
        HostsFiles(certs_dir).add([Registry.parse("_default")], mirrors, with_checks=True)

        #: What the mirror knows of containerd's files.
        self.routes = Routes(str(certs_dir), read_routes(certs_dir), knows_headers=True)
        #: False if containerd uses another hosts.toml than the mirror thinks, which does not list the mirror.
        self.pulls_reach_mirror = True
        self.containerd = FakeContainerd(major_version, on_pull=self._send_pull_to_mirror)
        self.checker = RegistryChecker(self.containerd, lambda: self.routes)

    def check(self, key: Key = TAG, *, secret: PullSecret | None = None) -> CheckResult:
        """Make one check of this name, and return its result."""
        return self.checker(key, TIMEOUT_S, secret).result

    def forget_headers_of_config_toml(self) -> None:
        """Leave the mirror in doubt about the headers that containerd's config.toml adds to each request."""
        self.routes = replace(self.routes, knows_headers=False)

    def _send_pull_to_mirror(self, random_name: Key) -> None:
        """Send a check's pull to the mirror, which must tell that request from a pod's request for `TAG`."""
        assert not self.checker.recognize_own_request(TAG, MIRROR_ADDRESS)
        if self.pulls_reach_mirror:
            assert self.checker.recognize_own_request(random_name, MIRROR_ADDRESS)
