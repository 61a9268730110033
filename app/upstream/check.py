"""The check of a registry. containerd makes it, so it has containerd's name servers, proxies and egress rules.

The mirror pulls `check.rykte.invalid/REPOSITORY@RANDOM_DIGEST` over CRI. The only host of that name is the mirror,
which redirects containerd to the real tag. The pull always fails, and its error says what the registry has done. It
sends no credential, and leaves nothing behind but an error in containerd's log. `app/hosts/routes.py` has the
hosts.toml files for this.
"""

import re
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import gevent
import structlog
from gevent.pool import Group

from app.access.access import variable
from app.content.values import StoreError
from app.hosts.files import read_routes
from app.hosts.plan import DEFAULT, Registry
from app.hosts.routes import ROUTES_HEADER, ROUTES_REGISTRY, UNREADABLE, Route, UpstreamHost, decode_routes
from app.oci.key import CHECK_REGISTRY, Digest, Key, is_local
from app.upstream.result import CheckReport, CheckResult, read_error, report

log = structlog.get_logger()

#: The header fields that containerd sends by itself. Any other would follow the redirect. That is harmless for those
#: of its setting `registry.headers`, which go to every registry. But one of a hosts.toml may be a credential.
_HARMLESS = re.compile(r"HTTP_(HOST|USER_AGENT|ACCEPT|ACCEPT_ENCODING|CONNECTION|TRACEPARENT|TRACESTATE|BAGGAGE)")
#: After a 404 for the manifest, containerd asks for a blob. The error of this URL does not hide an earlier one.
_NOWHERE = "end:"
#: The time limit of a check that goes nowhere. It usually takes 20 ms.
_CONTROL_TIMEOUT_S = 2.0
#: containerd refuses longer names, and a check's host may be longer than the image's. The redirect has the whole name.
_MAX_NAME_LENGTH = 255
_WORKS, _UNKNOWN = CheckReport(CheckResult.WORKS), CheckReport(CheckResult.UNKNOWN)


@dataclass(slots=True)
class _RunningCheck:
    """One running pull. `targets` has the URLs to redirect to, for `manifests` and for `blobs`."""

    registry: str
    targets: Mapping[str, str] = field(default_factory=lambda: {"manifests": _NOWHERE, "blobs": _NOWHERE})
    allows_headers: bool = False  # the hosts.toml of `registry` is known to have none
    routes: str = ""  # the request's `ROUTES_HEADER`
    is_redirected: bool = False
    is_circular: bool = False  # the target is this mirror itself. With `--open`, no token shows that in hosts.toml
    is_resolved: bool = False  # containerd has got a digest, and so requests the manifest


@dataclass(eq=False)
class RegistryCheck:
    """Lets containerd check registries. The registry port must call `redirect` for the requests of `CHECK_REGISTRY`.

    `pull` gets an image's name and a time limit in seconds, and returns the error; see `ContainerdApi.try_pull`.
    """

    pull: Callable[[str, float], str]
    certs_dir: Callable[[], Path]  # containerd may get another `config_path` while the mirror runs
    is_own_token: Callable[[str], bool]  # whether an `Authorization` header is containerd's credential for a mirror
    _running: dict[str, _RunningCheck] = field(default_factory=dict, init=False)  # by the random digest

    def __call__(self, key: Key, timeout_s: float) -> CheckReport:
        """Return what the registry says about this tag or digest. Asks all hosts of its hosts.toml at once.

        A host that may deliver the image decides. Otherwise the last one that responds does. So a cache's 404 hides no
        server error, and a host that a firewall blocks on purpose is no outage.
        """
        routes, group = self._routes(), Group()
        try:
            hosts = _route_of(key.registry, routes).hosts
            asks = [group.spawn(self._ask, host, key, routes, timeout_s) for host in hosts]
            for each in gevent.iwait(asks):
                found: CheckReport | None = each.get()
                if found == _WORKS:
                    return _WORKS
                if found and found.result in (CheckResult.DENIES, CheckResult.ERRS):
                    # Another host may still give the digest. But one that hangs must not delay the verdict for long.
                    others = gevent.joinall(asks, timeout=_CONTROL_TIMEOUT_S)
                    return _WORKS if any(it.get() == _WORKS for it in others) else found
        finally:
            group.kill(block=False)
        reports = [found for each in asks if (found := each.get())]
        if not reports or _UNKNOWN in reports:
            return _UNKNOWN
        return ([each for each in reports if each.result.is_response] or reports)[-1]

    def works(self, timeout_s: float = _CONTROL_TIMEOUT_S) -> bool:
        """Return whether all registries can be checked. None is asked."""
        routes = self._routes(timeout_s)
        return all(each is not UNREADABLE for each in routes.values()) and self._arrives(routes, timeout_s)

    def is_running(self, environ: Mapping[str, Any]) -> bool:
        """Return whether this request is of a running check. The registry learns the digest too, from `Referer`."""
        return environ["PATH_INFO"].rpartition("/")[2] in self._running

    def redirect(self, environ: Mapping[str, Any]) -> str | None:
        """Return the URL to which this request must be redirected, or None if it must get a 404."""
        rest, _, digest = environ["PATH_INFO"].rpartition("/")
        check = self._running.get(digest)
        if check is None:
            return None
        check.routes = environ.get(variable(ROUTES_HEADER), "")
        is_plain = all(_HARMLESS.fullmatch(name) for name in environ if name.startswith("HTTP_"))
        if "HTTP_AUTHORIZATION" in environ or not (is_plain or check.allows_headers):
            return None
        if environ["REQUEST_METHOD"] != "HEAD":
            check.is_resolved = True
            return None
        if urlsplit(check.targets["manifests"]).netloc == environ.get("HTTP_HOST"):
            check.is_circular = True
            return None
        check.is_redirected = True
        return check.targets.get(rest.rpartition("/")[2])

    def _routes(self, timeout_s: float = _CONTROL_TIMEOUT_S) -> Mapping[str, Route]:
        """Return the routes by directory. If a file is closed to the mirror, containerd brings them."""
        routes = read_routes(self.certs_dir(), self.is_own_token)
        if all(each is not UNREADABLE for each in routes.values()):
            return routes
        self._run(check := _RunningCheck(ROUTES_REGISTRY), "control", timeout_s)
        return decode_routes(check.routes) or routes

    def _arrives(self, routes: Mapping[str, Route], timeout_s: float = _CONTROL_TIMEOUT_S) -> bool:
        """Return whether containerd brings a check to this mirror, and ends it in time."""
        check = _RunningCheck(CHECK_REGISTRY, allows_headers=_route_of(CHECK_REGISTRY, routes).has_no_header)
        error = self._run(check, "control", timeout_s)
        return error is not None and read_error(error) is not CheckResult.SILENT

    def _ask(self, host: UpstreamHost, key: Key, routes: Mapping[str, Route], timeout_s: float) -> CheckReport | None:
        """Return what one host says. None if it is this mirror."""
        name = host.check_registry if host.check_registry in routes else CHECK_REGISTRY
        blob = host.url(key, "blobs") if isinstance(key.reference, Digest) else _NOWHERE
        targets = {"manifests": host.url(key, "manifests"), "blobs": blob}
        check = _RunningCheck(name, targets, _route_of(name, routes).has_no_header)
        error = self._run(check, key.repository, timeout_s)
        if check.is_circular:
            return None
        if error is None:
            return _UNKNOWN
        result = read_error(error, wants_certificate=host.wants_certificate)
        # containerd 2 also requests the manifest after a 403, to read the reason.
        if check.is_resolved and result is not CheckResult.DENIES:
            return _WORKS
        # A pull may trust more than this check: containerd verifies no certificate of localhost.
        may_trust_more = host.check_registry not in routes or is_local(key.registry)
        if result in (CheckResult.UNTRUSTED, CheckResult.EXPIRED) and may_trust_more:
            return CheckReport(CheckResult.ERRS)
        # A timeout does not name its cause. That may be containerd itself, or a further host of `CHECK_REGISTRY`.
        return _UNKNOWN if result is CheckResult.SILENT and not self._arrives(routes) else report(result, error)

    def _run(self, check: _RunningCheck, repository: str, timeout_s: float) -> str | None:
        """Return the error of the pull. None if it is about containerd, or about the way from there to the mirror."""
        digest = f"sha256:{secrets.token_hex(32)}"
        name = f"{check.registry}/{repository}"[:_MAX_NAME_LENGTH].rstrip("/._-")
        self._running[digest] = check
        try:
            error = self.pull(f"{name}@{digest}", timeout_s)
        except StoreError as problem:
            log.debug("containerd can't check a registry", reason=str(problem))
            return None
        finally:
            del self._running[digest]
        log.debug("containerd has checked a registry", url=check.targets["manifests"], error=error[-300:])
        # Go names the URL of a request that got no response. Only the registry's URL lacks the digest.
        return error if check.is_redirected and not re.search(rf'Head "[^"]*/{digest}', error) else None


def _route_of(registry: str, routes: Mapping[str, Route]) -> Route:
    """Containerd uses the first directory that exists."""
    names = (*Registry(registry, None).directories, DEFAULT)
    return next((routes[name] for name in names if name in routes), Route())
