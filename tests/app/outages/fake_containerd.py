"""A fake of the containerd through which the mirror checks a registry, with the errors that the real one reports.

The mirror must know whether a registry is down. Its own pod has other proxies and certificates than containerd, so it
lets containerd make the check. A check must download nothing, so it always ends in an error, and the text of that error
tells the result.

A *host* is one of the URLs in a registry's hosts.toml, such as the registry itself, or a cache in front of it.
"""

import tomllib
from collections.abc import Callable
from dataclasses import replace
from enum import Enum
from math import inf
from pathlib import Path

from gevent.event import Event

from app.content.values import STOP_AT_LOGIN, PullSecret, StoreUnavailable
from app.hosts.check_file import CONTROL_REGISTRY, DEAD_END
from app.hosts.lookup import hosts_file
from app.hosts.registries import Registry
from app.oci.key import Digest, Key, parse_image_name
from app.outages.error_texts import OWN_TIMEOUT
from lab.fakes.upstream import MIRROR_ADDRESS

TAG = parse_image_name("a.test/team/app:v1")
#: A name that gets the same replies as `TAG`.
BY_DIGEST = replace(TAG, reference=Digest.of(b"manifest of the tag"))
SECRET = PullSecret("id", "user", "swordfish")
# The two hosts of the registry of `TAG`.
REGISTRY_API = "https://a.test/v2"
CACHE_API = "http://cache/v2"

_FAILED = "failed to resolve image"


def _connection_refused(api: str) -> str:
    return f'{_FAILED}: failed to do request: Head "{api}/app": dial tcp 10.0.0.1:80: connect: connection refused'


class Reply(Enum):
    """What has happened at a host, with containerd's error for it.

    Several errors quote the pod's password, as a careless registry might, so that tests can notice a leak.
    """

    DIGEST = "unable to initialize unpacker: no unpack platforms defined"  # even a successful check ends in an error
    HTTP_401 = f"{_FAILED}: unexpected status: 401 {SECRET.password}"
    HTTP_404 = f"{_FAILED}: x: not found"
    HTTP_429 = f"{_FAILED}: unexpected status: 429 {SECRET.password}"
    HTTP_500 = f"{_FAILED}: unexpected status: 500 Internal Server Error"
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
    """Responds as the test says, and records the checks. `on_pull` is called with the name while a pull runs."""

    def __init__(self, major_version: int, on_pull: Callable[[Key], None]) -> None:
        self._major_version = major_version
        self._on_pull = on_pull

        #: What a transfer of `TAG` gets from each host.
        self.replies_for_tag = {REGISTRY_API: Reply.HTTP_502, CACHE_API: Reply.HTTP_502}
        #: What the registry of `TAG` gives for a random name. With such a name, a check can download nothing.
        self.reply_for_random_name = Reply.HTTP_404
        #: These hosts ask for a login before they reply, but also accept an anonymous one.
        self.hosts_with_login: set[str] = set()
        #: These hosts never reply for `TAG`.
        self.hanging_hosts: set[str] = set()
        #: containerd stops after this many further transfers, of any name.
        self.transfers_left = inf
        #: Whether the CRI plugin is on: the API with which the kubelet pulls, and so does `try_pull`.
        self.has_cri = True

        #: The host and the secret of each transfer of `TAG`.
        self.transfers: list[tuple[str, PullSecret | None]] = []
        #: The random name and the secret of each pull.
        self.pulls: list[tuple[Key, PullSecret | None]] = []

    def try_resolve(self, name: str, _timeout_s: float, secret: PullSecret | None, host_dir: str) -> str:
        """Make a *transfer*, and return its error: ask the first host of the settings in `host_dir` for the name."""
        if self._major_version < 2:
            raise StoreUnavailable("UNIMPLEMENTED")
        if self.transfers_left == 0:
            raise StoreUnavailable("UNAVAILABLE")
        self.transfers_left -= 1

        registry = name.partition("/")[0]
        api = _first_host(registry, host_dir)

        if name in (TAG.image_name, BY_DIGEST.image_name):
            self.transfers.append((api, secret))
            if api in self.hanging_hosts:
                Event().wait()
            if secret is STOP_AT_LOGIN and api in self.hosts_with_login:
                return Reply.BROKEN_CONNECTION.value  # containerd's error is the end of our stream
            return self.replies_for_tag[api].value

        assert secret is None, "a transfer of another name must not have the pod's secret"

        # This registry exists nowhere, but `host_dir` gives it the dead end as its host. So the URL in the error tells
        # the mirror whether containerd has read that directory.
        if registry == CONTROL_REGISTRY:
            return _connection_refused(api)
        return self.reply_for_random_name.value

    def try_pull(self, name: str, _timeout_s: float, secret: PullSecret | None) -> str:
        """Make an ordinary *pull* of a random name, and return its error. That is all that containerd 1 can do."""
        if not self.has_cri:
            raise StoreUnavailable("UNIMPLEMENTED")

        key = parse_image_name(name)
        self.pulls.append((key, secret))
        self._on_pull(key)
        return self.reply_for_random_name.value


def _first_host(registry: str, host_dir: str) -> str:
    """Return the host that containerd asks first. Like the real one, it ignores a directory that does not exist."""
    file = hosts_file(Path(host_dir), Registry(registry, None))
    settings = tomllib.loads(file.read_text()) if host_dir and file.exists() else {}

    # The `[host."URL"]` tables come first. Then comes `server`, which is the registry itself by default.
    hosts = [*settings.get("host", ()), settings.get("server", f"https://{registry}/v2")]
    return hosts[0]
