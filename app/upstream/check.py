"""Checks whether a registry works, by letting containerd send the requests. Each such test pull is called a *check*.

The mirror's pod has other name servers, proxies, certificates and egress rules than containerd. With an HTTP client of
its own, the mirror would see outages that pulls don't have, and miss real ones.

The mirror pulls `check.rykte.invalid/REPOSITORY@RANDOM_DIGEST` over CRI. That name leads only to the mirror,
which redirects containerd to the real tag. The pull always fails, and its error says what the registry has done. It
leaves nothing behind but an error in containerd's log. `app/hosts/routes.py` has the hosts.toml files for this.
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

from app.access.access import Access, variable
from app.content.store import ContentStore
from app.content.values import PullSecret, StoreError
from app.hosts.files import read_routes
from app.hosts.plan import DEFAULT, Registry
from app.hosts.routes import ROUTES_HEADER, ROUTES_REGISTRY, UNREADABLE, Route, UpstreamHost, decode_routes
from app.oci.entry import Entry
from app.oci.key import CHECK_REGISTRY, Digest, Key, is_local
from app.upstream.health import SHORT_CHECK_TIMEOUT_S
from app.upstream.result import (
    OWN_TIMEOUT,
    UNKNOWN,
    WORKS,
    CheckReport,
    CheckResult,
    combine,
    may_refuse_secret,
    read_error,
    report,
)

log = structlog.get_logger()

#: The header fields that containerd sends by itself. A request with any other field is redirected only if the check's
#: hosts.toml is known to set no header. containerd sends such fields on to the target of a redirect, so a credential
#: from a hosts.toml would leak to the checked registry. Fields from containerd's `registry.headers` do no harm, since
#: they go to every registry anyway.
_HARMLESS = re.compile(r"HTTP_(HOST|USER_AGENT|ACCEPT|ACCEPT_ENCODING|CONNECTION|TRACEPARENT|TRACESTATE|BAGGAGE)")
#: A redirect target that containerd can't follow; the mirror sends it instead of a 404. After the registry's 404 for
#: the manifest, containerd requests the digest as a blob. If the mirror responded 404 to that request, containerd could
#: report the mirror's 404 instead of the registry's error.
_NOWHERE = "end:"
#: In place of a redirect's target: the mirror confirms the random digest, so that containerd takes its next steps.
RESOLVED = "resolved:"
#: The time limit of a *control* check, which only goes from containerd to the mirror. It usually takes 20 ms.
_CONTROL_TIMEOUT_S = 2.0
#: containerd refuses longer image names. A check's host may be longer than the image's, so the check's name is cut to
#: this length. That does no harm, since the redirect has the whole repository.
_MAX_NAME_LENGTH = 255


@dataclass(slots=True)
class _RunningCheck:
    """One running pull. `targets` has the URLs to redirect to, for `manifests` and for `blobs`."""

    registry: str
    targets: Mapping[str, str] = field(default_factory=lambda: {"manifests": _NOWHERE, "blobs": _NOWHERE})
    allows_headers: bool = False  # the hosts.toml of `registry` is known to set no header; see `_HARMLESS`
    secret: PullSecret | None = None
    routes: str = ""  # the request's `ROUTES_HEADER`
    is_redirected: bool = False
    #: Whether the host to check is this mirror itself. Such a host is left out of the result. The mirror normally
    #: recognizes its own entry in a hosts.toml by the token, but with `--open` there is no token. Without this flag, it
    #: would redirect the check to itself, and never notice an outage.
    is_circular: bool = False
    is_resolved: bool = False  # containerd has received a digest, and so requests the manifest


@dataclass(eq=False)
class RegistryCheck:
    """Lets containerd check registries. The registry port passes the requests of `CHECK_REGISTRY` to `redirect`."""

    store: ContentStore
    certs_dir: Callable[[], Path]  # containerd may get another `config_path` while the mirror runs
    access: Access
    _running: dict[str, _RunningCheck] = field(default_factory=dict, init=False)  # by the random digest

    def __call__(self, key: Key, timeout_s: float, secret: PullSecret | None = None) -> CheckReport:
        """Return what the registry says about this tag or digest. Asks all hosts of its hosts.toml at once."""
        routes = self._routes()
        if secret and not _address_for_secret(key, routes):  # the files may have changed while the request has waited
            return UNKNOWN
        group = Group()
        try:
            hosts = _route_of(key.registry, routes).hosts
            asks = [group.spawn(self._ask, host, key, routes, timeout_s, secret) for host in hosts]
            for each in gevent.iwait(asks):
                found: CheckReport | None = each.get()
                if found == WORKS:
                    break
                if found and found.may_serve and not secret:
                    # The other hosts can't make this an outage, and may hang. They get only a moment to give a digest,
                    # without which a tag in `--stale-tags` could get the old image.
                    gevent.joinall(asks, timeout=_CONTROL_TIMEOUT_S)
                    break
            return combine([each.value for each in asks if each.value])
        finally:
            group.kill(block=False)

    def protects_secret(self, key: Key, mirror_address: str) -> bool:
        """Return whether a secret would be safe on its way from containerd to this `host:port`, and in a check."""
        return mirror_address == _address_for_secret(key, self._routes())

    def works(self, timeout_s: float = _CONTROL_TIMEOUT_S) -> bool:
        """Return whether checks are possible for all registries. Sends no request to any registry."""
        routes = self._routes(timeout_s)
        return all(each is not UNREADABLE for each in routes.values()) and self._arrives(routes, timeout_s)

    def is_running(self, environ: Mapping[str, Any]) -> bool:
        """Return whether this request names the random digest of a running check.

        That does not prove that containerd has sent it: the checked registry learns the digest too, from `Referer`.
        """
        return environ["PATH_INFO"].rpartition("/")[2] in self._running

    def redirect(self, environ: Mapping[str, Any], entry: Entry, containerd_major: int | None) -> str | None:
        """Return the URL to which this request must be redirected, `RESOLVED`, or None if it must get a 404.

        A node without a file for checks uses the entries of `_default`, as on Bottlerocket.
        """
        rest, _, digest = environ["PATH_INFO"].rpartition("/")
        check = self._running.get(digest)
        if check is None:
            return None
        if entry.is_after_registry:
            # The first entry has led to the registry already. containerd 1 asks for a blob only if all hosts respond
            # 404 for the manifest, so any other error would make each layer look missing.
            needs_404 = check.targets["blobs"] != _NOWHERE and containerd_major == 1
            return None if needs_404 and entry is Entry.LAST else _NOWHERE
        check.routes = environ.get(variable(ROUTES_HEADER), "")
        is_plain = all(_HARMLESS.fullmatch(name) for name in environ if name.startswith("HTTP_"))
        # A first entry in a file with the token has a `dial_timeout`. A slow connection would look like an outage.
        if "HTTP_AUTHORIZATION" in environ or not (check.allows_headers or (is_plain and entry is Entry.PLAIN)):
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
        """Return the upstream hosts of each hosts.toml, by directory.

        On some distributions, only root may read these files. The mirror then lets containerd pull `ROUTES_REGISTRY`,
        whose hosts.toml makes containerd send all routes in a header.
        """
        routes = read_routes(self.certs_dir(), self.access.is_containerd)
        if all(each is not UNREADABLE for each in routes.values()):
            return routes
        check = _RunningCheck(ROUTES_REGISTRY)
        self._run(check, "control", timeout_s)
        readable = {name: each for name, each in routes.items() if each is not UNREADABLE}
        return (decode_routes(check.routes) or routes) | readable

    def _arrives(
        self, routes: Mapping[str, Route], timeout_s: float = _CONTROL_TIMEOUT_S, target: str = _NOWHERE
    ) -> bool:
        """Run a control check. Return whether its request reaches this mirror, and containerd ends the pull in time."""
        targets = {"manifests": target, "blobs": _NOWHERE}
        check = _RunningCheck(CHECK_REGISTRY, targets, _route_of(CHECK_REGISTRY, routes).has_no_header)
        error = self._run(check, "control", timeout_s)
        return error is not None and read_error(error) is not CheckResult.SILENT

    def _ask(
        self, host: UpstreamHost, key: Key, routes: Mapping[str, Route], timeout_s: float, secret: PullSecret | None
    ) -> CheckReport | None:
        """Check one host of a hosts.toml. Return None if that host is this mirror."""
        name = host.check_registry if host.check_registry in routes else CHECK_REGISTRY
        blob = host.url(key, "blobs") if isinstance(key.reference, Digest) else _NOWHERE
        targets = {"manifests": host.url(key, "manifests"), "blobs": blob}
        check = _RunningCheck(name, targets, _route_of(name, routes).has_no_header, secret)
        error = self._run(check, key.repository, timeout_s)
        if check.is_circular:
            return None
        if error is None:
            return UNKNOWN
        result = read_error(error, wants_certificate=host.wants_certificate)
        # The host works if containerd has gone on to request the manifest, since it needs the host's digest for that.
        # The exception is a 403, after which containerd 2 requests the manifest only to read the reason.
        if check.is_resolved and result is not CheckResult.DENIES:
            return WORKS
        # Report a certificate error as an unknown error if a real pull might accept the certificate. Otherwise a
        # registry that works for real pulls could count as down or untrusted. A real pull trusts more than this test
        # pull in two cases: the hosts.toml that gives test pulls this host's CA does not exist, or the registry is on
        # localhost, where containerd verifies no certificate.
        may_trust_more = host.check_registry not in routes or is_local(key.registry)
        if result in (CheckResult.UNTRUSTED, CheckResult.EXPIRED) and may_trust_more:
            return CheckReport(CheckResult.ERRS)
        if secret and result.is_failure and may_refuse_secret(error):
            return report(CheckResult.ERRS, error)
        if OWN_TIMEOUT in error and not self._only_registry_hangs(routes):
            return UNKNOWN
        return report(result, error)

    def _only_registry_hangs(self, routes: Mapping[str, Route]) -> bool:
        """Return whether our own timeout is the registry's fault. It does not say which step has taken the time.

        So two control checks must end in time. One fails, as after a refusal: containerd may hang, or a further host in
        the hosts.toml of `CHECK_REGISTRY`. The other one gets a digest: an image verifier may hang.
        """
        return self._arrives(routes) and self._arrives(routes, SHORT_CHECK_TIMEOUT_S, RESOLVED)

    def _run(self, check: _RunningCheck, repository: str, timeout_s: float) -> str | None:
        """Let containerd pull the check's name, and return the error of that pull.

        Return None if the error says nothing about the registry: containerd has failed, or has not reached the mirror.
        """
        digest = f"sha256:{secrets.token_hex(32)}"
        name = f"{check.registry}/{repository}"[:_MAX_NAME_LENGTH].rstrip("/._-")
        self._running[digest] = check
        try:
            error = self.store.try_pull(f"{name}@{digest}", timeout_s, check.secret)
        except StoreError as problem:
            log.debug("containerd can't check a registry", reason=str(problem))
            return None
        finally:
            del self._running[digest]
        # The error can quote the registry's response, which can quote the secret.
        shown = report(read_error(error), error).error if check.secret else error[-300:]
        log.debug("containerd has checked a registry", url=check.targets["manifests"], error=shown)
        # Discard the error if it is about a request to the mirror, or the registry would be blamed for it. Go's error
        # names the URL of a request that got no response, and only the mirror's URL has the random digest.
        return error if check.is_redirected and not re.search(rf'Head "[^"]*/{digest}', error) else None


def _address_for_secret(key: Key, routes: Mapping[str, Route]) -> str | None:
    """Return the mirror's loopback address if a check of this key may have a secret, or else None."""
    hosts = _route_of(key.registry, routes).hosts
    is_safe = bool(hosts) and all(each.has_default_tls for each in hosts)
    return _route_of(CHECK_REGISTRY, routes).loopback_address if is_safe else None


def _route_of(registry: str, routes: Mapping[str, Route]) -> Route:
    """Return the route of the hosts.toml that containerd uses for this registry: the first one that exists."""
    names = (*Registry(registry, None).directories, DEFAULT)
    return next((routes[name] for name in names if name in routes), Route())
