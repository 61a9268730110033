"""A fake of the containerd through which the mirror checks a registry, with the errors that the real one reports.

The mirror (Rykte on this node) must know whether a registry is down. Its own pod has other proxies and certificates
than containerd, so it lets containerd ask the registry: a *check*. A check must download nothing, so it always ends in
an error, and the text of that error tells the result. containerd offers two ways:

- A *transfer* (containerd 2 only) asks one host for the image's real name, and then fails to unpack the image.
  containerd reads that host's settings from a directory that `rykte mirror add` has prepared.
- A *pull* goes through CRI, and asks all hosts of the real hosts.toml for a random name in the same repository.
"""

import tomllib
from dataclasses import replace
from enum import Enum
from pathlib import Path

from app.content.values import PullSecret, StoreUnavailable
from app.hosts.check_file import CONTROL_REGISTRY, DEAD_END
from app.hosts.files import HostsFiles
from app.hosts.lookup import hosts_file, read_routes
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.routes import Routes
from app.oci.key import Key, parse_image_name
from app.upstream.check import RegistryChecker
from app.upstream.error_texts import OWN_TIMEOUT
from app.upstream.result import CheckResult
from lab.fakes.upstream import MIRROR_ADDRESS
from tests.app.hosts.certs_dir import write_hosts

TAG = parse_image_name("a.test/team/app:v1")
SECRET = PullSecret("id", "user", "swordfish")
REGISTRY_API = "https://a.test/v2"
CACHE_API = "http://cache/v2"
# Two hosts.toml files for the registry of `TAG`.
ONLY_REGISTRY = "[host]"
WITH_CACHE = f'[host."{CACHE_API}"]'
#: The time limit of a check.
TIMEOUT_S = 0.02
_FAILED = "failed to resolve image"


def _connection_refused(api: str) -> str:
    return f'{_FAILED}: failed to do request: Head "{api}/app": dial tcp 10.0.0.1:80: connect: connection refused'


class Reply(Enum):
    """What has happened at a host, with containerd's error for it. Several errors quote the pod's password."""

    DIGEST = "unable to initialize unpacker: no unpack platforms defined"  # even a successful check ends in an error
    HTTP_401 = f"{_FAILED}: unexpected status: 401 {SECRET.password}"
    HTTP_404 = f"{_FAILED}: x: not found"
    HTTP_429 = f"{_FAILED}: unexpected status: 429 {SECRET.password}"
    HTTP_502 = f"{_FAILED}: unexpected status: 502 {SECRET.password}"
    TOKEN_SERVICE_502 = f"{_FAILED}: failed to authorize: unexpected status: 502 {SECRET.password}"
    MALFORMED_HEADER = f"{_FAILED}: malformed MIME header line: {SECRET.password}"
    NO_CONNECTION = _connection_refused(REGISTRY_API)
    BROKEN_CONNECTION = f"{_FAILED}: EOF"
    NO_HEADERS_IN_TIME = f"{_FAILED}: net/http: timeout awaiting response headers"
    CHECK_TIMED_OUT = OWN_TIMEOUT
    # These two errors are not the registry's. The "dead end" is a closed port, the last host in a transfer's settings.
    NO_CONNECTION_TO_MIRROR = _connection_refused(f"http://{MIRROR_ADDRESS}/v2")
    NO_CONNECTION_TO_DEAD_END = _connection_refused(DEAD_END)


class FakeContainerd:
    """Responds as the test says, and records the checks. It also holds the `checker` under test."""

    def __init__(
        self,
        certs_dir: Path,
        hosts_toml: str = ONLY_REGISTRY,
        *,
        major_version: int = 2,
        mirror_address: str = MIRROR_ADDRESS,
    ) -> None:
        """`hosts_toml` is the operator's file for the registry of `TAG`, before `mirror add` has changed it."""
        write_hosts(certs_dir, "a.test", hosts_toml)
        mirrors = Mirrors((f"http://{mirror_address}",))
        HostsFiles(certs_dir).add([Registry.parse("_default")], mirrors, with_checks=True)
        self._major_version = major_version
        #: What the mirror knows of containerd's files.
        self.routes = Routes(str(certs_dir), read_routes(certs_dir), knows_headers=True)
        self.checker = RegistryChecker(self, lambda: self.routes)

        #: What a transfer of `TAG` gets from each host.
        self.replies_for_tag = {REGISTRY_API: Reply.HTTP_502, CACHE_API: Reply.HTTP_502}
        self.reply_for_random_name = Reply.HTTP_404
        #: False if containerd uses a hosts.toml that does not list the mirror.
        self.pulls_reach_mirror = True
        self.has_cri = True

        #: The host and the secret of each transfer of `TAG`.
        self.transfers: list[tuple[str, PullSecret | None]] = []
        #: The random name and the secret of each pull.
        self.pulls: list[tuple[Key, PullSecret | None]] = []

    def check(self, key: Key = TAG, *, secret: PullSecret | None = None) -> CheckResult:
        """Let the checker make one check through this containerd, and return the result."""
        return self.checker(key, TIMEOUT_S, secret).result

    def forget_headers_of_config_toml(self) -> None:
        """Leave the mirror in doubt about the headers that containerd's config.toml adds to each request."""
        self.routes = replace(self.routes, knows_headers=False)

    # -- the calls that the checker makes --

    def try_resolve(self, name: str, _timeout_s: float, secret: PullSecret | None, host_dir: str) -> str:
        """Make a transfer, and return its error."""
        if self._major_version < 2:
            raise StoreUnavailable("UNIMPLEMENTED")
        registry = name.partition("/")[0]
        api = _first_host(registry, host_dir)

        if name == TAG.image_name:
            self.transfers.append((api, secret))
            return self.replies_for_tag[api].value

        assert secret is None, "a transfer of another name must not have the pod's secret"
        # The mirror tests whether containerd reads `host_dir`: only that sends this made-up registry to the dead end.
        if registry == CONTROL_REGISTRY:
            return _connection_refused(api)
        return self.reply_for_random_name.value

    def try_pull(self, name: str, _timeout_s: float, secret: PullSecret | None) -> str:
        """Make a pull, and return its error."""
        if not self.has_cri:
            raise StoreUnavailable("UNIMPLEMENTED")
        key = parse_image_name(name)
        self.pulls.append((key, secret))

        # The pull's request comes to the mirror, which must recognize the random name, but not a pod's real name.
        assert not self.checker.recognize_own_request(TAG, MIRROR_ADDRESS)
        if self.pulls_reach_mirror:
            assert self.checker.recognize_own_request(key, MIRROR_ADDRESS)
        return self.reply_for_random_name.value


def _first_host(registry: str, host_dir: str) -> str:
    """Return the host that containerd asks first. Like the real one, it ignores a directory that does not exist."""
    file = hosts_file(Path(host_dir), Registry(registry, None))
    settings = tomllib.loads(file.read_text()) if host_dir and file.exists() else {}
    server = settings.get("server", f"https://{registry}/v2")
    return next(iter(settings.get("host", ())), server)
