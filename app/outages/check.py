"""Makes one check: lets containerd ask a registry for a name, and reads the result from containerd's error.

The mirror's pod has other name servers, proxies, certificates and egress rules than containerd. With an HTTP client of
its own, the mirror would see outages that pulls don't have, and miss real ones.

containerd offers two ways. We make both end in an error, so that no image is downloaded:

- A *transfer* is the usual way. containerd's transfer service resolves the real name, and then fails to unpack it for a
  platform that does not exist. Each host of the hosts.toml gets a transfer of its own, since containerd reports only
  one error for all hosts. For that, `app/hosts/checks.py` prepares a directory with only this host's settings.
- A *pull of a random name* in the same repository goes through CRI, with the real hosts.toml. It can't show whether the
  real name works. But containerd 1.x has no suitable transfers, and no transfer has the credentials of containerd's
  configuration.

If a registry resolves any tag, the pull of a random name does download that image.

A check tells each host that it asks the image's name, which may be private. If a company's cache has the image, Docker
Hub behind it never hears of the pull, and must not hear of it from us. So only the checks around a pull that has failed
at all hosts ask them all at once. The others (`check_in_order`, `check_without_secret`) stop where a pull may stop.

The checks miss these failures, so pulls then fail as they would without Rykte:

- Only clients with a secret see the failure, and it is a token service's error or a broken connection, or the secret
  exceeds `MAX_SECRET_BYTES`.
- The registry fails behind its login, has a cache in front of it, and the credential is in containerd's configuration.
- A cache in front of the registry refuses the pod's secret, or one host of hosts.toml hangs while another works.
- The registry hangs, and the pull goes into another namespace of containerd 1.x.
"""

import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import gevent
import structlog
from gevent.pool import Group

from app.content.store import ContentStore
from app.content.values import STOP_AT_LOGIN, PullSecret, StoreError
from app.hosts.check_file import CHECKS_DIRECTORY, CONTROL_REGISTRY, DEAD_END
from app.hosts.routes import Routes, UpstreamHost
from app.oci.key import Digest, Key, Tag, canonical_registry
from app.outages.error_texts import OWN_TIMEOUT, make_report, may_deny_secret, read_result
from app.outages.health import SHORT_CHECK_TIMEOUT_S
from app.outages.result import UNKNOWN, WORKS, CheckReport, CheckResult, combine_hosts

log = structlog.get_logger()

#: How long the other hosts may take when one has shown that there is no outage.
_OTHER_HOSTS_TIMEOUT_S = 2.0
#: How long a host may take to say whether an image is public. No pod waits for that.
_PUBLIC_TIMEOUT_S = 15.0
#: How long Docker Hub may take to approve a manifest. containerd waits meanwhile, and gives up after 30 s.
_APPROVAL_TIMEOUT_S = 10.0
#: In place of a directory: containerd asks the registry in the image's name, over TLS and without further settings.
_NO_DIRECTORY = ""


@dataclass(eq=False)
class RegistryChecker:
    """Call it to make a check. It also says what the node's hosts.toml files allow."""

    store: ContentStore
    routes: Callable[[], Routes]  # what the hosts.toml files say, which can change while the mirror runs
    #: The running pulls of random names, each with the `host:port` at which it has reached this mirror, or "" so far.
    _random_pulls: dict[Key, str] = field(default_factory=dict, init=False)

    def __call__(self, key: Key, timeout_s: float, secret: PullSecret | None = None) -> CheckReport:
        """Return what the registry says about this tag or digest. Asks all hosts of its hosts.toml at once."""
        routes = self.routes()
        route = routes.of(key.registry)

        # The files allowed us to ask for the secret, but they may have changed while the request has waited.
        if secret is not None and not route.secret_address:
            return UNKNOWN

        group = Group()
        try:
            host_checks = [group.spawn(self._check_host, host, key, routes, timeout_s, secret) for host in route.hosts]
            for finished in gevent.iwait(host_checks):
                report: CheckReport = finished.get()
                if report == WORKS:
                    break

                # The other hosts can't make this an outage, and may hang. They get only a moment to give a digest,
                # without which a stale tag could get the old image.
                if report.may_serve_others and secret is None:
                    gevent.joinall(host_checks, timeout=_OTHER_HOSTS_TIMEOUT_S)
                    break
            return combine_hosts([host_check.value for host_check in host_checks if host_check.value])
        finally:
            group.kill(block=False)

    def check_in_order(self, key: Key, timeout_s: float) -> CheckReport:
        """Return what the registry says about a name whose pull has not failed. Each host gets `timeout_s`.

        The pull may never get past the first host, so we ask the next one only if a pull with any secret would.
        """
        routes = self.routes()
        route = routes.of(key.registry)
        hosts = route.hosts_in_pull_order
        reports: dict[UpstreamHost, CheckReport] = {}
        for host in hosts:
            report = self._check_host(host, key, routes, timeout_s, secret=None)
            if report.result in (CheckResult.WORKS, CheckResult.UNKNOWN):
                return report

            if report.result is CheckResult.LACKS and host != hosts[-1] and self._may_hide(host, key, routes):
                report = CheckReport(CheckResult.DENIES)
            reports[host] = report
            if report.may_serve_others:
                break
        return combine_hosts([reports[host] for host in route.hosts if host in reports])

    def _may_hide(self, host: UpstreamHost, key: Key, routes: Routes) -> bool:
        """Return whether a host that has responded 404 to a check may give this name to a pull with a secret."""
        # Some hosts give a token to anybody, and then hide their private repositories behind a 404. But containerd
        # sends a secret only to a host that asks for a login, so a 404 before that question is the same for all pulls.
        transfer = self._prepare_transfer(host, routes)
        error = None if transfer is None else transfer.provoke_error(key.image_name, _PUBLIC_TIMEOUT_S, STOP_AT_LOGIN)
        return error is None or read_result(error) is not CheckResult.LACKS

    def _check_host(
        self, host: UpstreamHost, key: Key, routes: Routes, timeout_s: float, secret: PullSecret | None
    ) -> CheckReport:
        transfer = self._prepare_transfer(host, routes)

        # A pod without a secret has used the credentials in containerd's configuration, which no transfer has.
        needs_node_credentials = secret is not None and secret.is_empty
        prefers_random_pull = transfer is None or needs_node_credentials

        # The pull of a random name has one error for all hosts. With several, a dead cache would hide that the registry
        # denies a secret. If that pull is ruled out or has no result, a transfer is better than nothing.
        if prefers_random_pull and routes.of(key.registry).has_one_host:
            report = self._pull_random_name(key, timeout_s, secret)
            if report != UNKNOWN:
                return report

        return UNKNOWN if transfer is None else transfer.check_name(key, timeout_s, secret)

    def _prepare_transfer(self, host: UpstreamHost, routes: Routes) -> _HostTransfer | None:
        """Find out by a trial whether a transfer would ask this host as a pull does. Return None if it would not."""
        # A gateway may respond 502 to a request without the headers of containerd's configuration.
        if not routes.knows_headers:
            return None

        # containerd silently ignores a directory that it does not find. It would then ask the host in the image's name,
        # which a firewall may block on purpose, and send the secret there. So each directory sends the made-up
        # `CONTROL_REGISTRY` to the URL `DEAD_END`. If the error names that URL, containerd has read the directory.
        transfer = _HostTransfer(self.store, host_dir=f"{routes.certs_dir}/{CHECKS_DIRECTORY}/{host.label}")
        error = transfer.provoke_error(f"{CONTROL_REGISTRY}/control:1", SHORT_CHECK_TIMEOUT_S, secret=None)
        if error is None:  # containerd can't make the transfer
            return None
        if DEAD_END in error:
            return transfer

        # We can do without the directory if the host is the registry itself, with TLS and without any settings.
        return _HostTransfer(self.store, _NO_DIRECTORY) if host.is_plain else None

    def _pull_random_name(self, key: Key, timeout_s: float, secret: PullSecret | None) -> CheckReport:
        random_name = _random_name_like(key)
        self._random_pulls[random_name] = ""
        try:
            error = self.store.try_pull(random_name.image_name, timeout_s, secret)
        except StoreError as problem:
            log.debug("containerd's CRI can't check a registry", reason=str(problem))
            return UNKNOWN
        finally:
            mirror_address = self._random_pulls.pop(random_name)

        # A pull that has not come by this mirror has used another hosts.toml than the one that we know.
        if not mirror_address:
            return UNKNOWN

        # Don't blame the registry for the error of a request to the mirror. containerd 2 reports the error with which
        # we have declined, unless the registry has sent a status.
        if f"://{mirror_address}/" in error:
            return UNKNOWN

        report = _read_report(key, error, secret)
        if report.result is CheckResult.LACKS:
            return CheckReport(CheckResult.RESPONDS)
        return replace(report, is_for_random_name=True)

    def check_without_secret(
        self, image: Key, hosts: Sequence[UpstreamHost]
    ) -> tuple[UpstreamHost, CheckResult] | None:
        """Ask these hosts for this very digest, one after another. Return the last one that was asked, and its result.

        Returns None if it comes to a host that containerd can't check by a transfer, which in version 1.x are all.
        """
        routes = self.routes()
        for host in hosts:
            transfer = self._prepare_transfer(host, routes)
            result = None if transfer is None else transfer.check_digest(image)
            if result is None:
                return None

            # Only a 404 shows that the image's pull has gone on. A host that fails now may have worked then.
            if result is not CheckResult.LACKS or host == hosts[-1] or self._may_hide(host, image, routes):
                return host, result
        return None

    def check_docker_hub_approves(self, manifest: Key) -> bool:
        """Return whether Docker Hub itself is the last host, and approves a HEAD of this digest without a secret."""
        hosts = self.routes().of(manifest.registry).hosts
        if canonical_registry(manifest.registry) != "docker.io" or not hosts or not hosts[-1].is_plain:
            return False

        with gevent.Timeout(_APPROVAL_TIMEOUT_S, exception=False):
            return self.check_without_secret(manifest, hosts[-1:]) == (hosts[-1], CheckResult.WORKS)
        return False

    def recognize_own_request(self, key: Key, mirror_address: str) -> bool:
        """Return whether this request belongs to our pull of a random name, and note that it has reached the mirror.

        The mirror must decline such a request at once, without asking its peers.
        """
        if key not in self._random_pulls:
            return False
        self._random_pulls[key] = mirror_address
        return True

    # -- what the hosts.toml files allow --

    def may_receive_secret(self, key: Key, mirror_address: str) -> bool:
        """Return whether containerd may send a pull secret to the mirror at this `host:port`.

        That must be the address of the last entry, which has to be on loopback, so that the secret stays on the node.
        The entry must also stand behind all hosts, so that a check sends the secret only where the pull has been.
        """
        return mirror_address == self.routes().of(key.registry).secret_address

    def hosts_asked_for(self, name: Key) -> tuple[UpstreamHost, ...]:
        """Return the hosts that a pull of this name asks one after another, as far as checks can follow it."""
        route = self.routes().of(name.registry)

        # A pull by digest may end at a host that resolves no tags. We don't check such a host: it may be another
        # peer-to-peer mirror that gives any digest to anybody, which would make all private images public.
        if isinstance(name.reference, Digest):
            return route.hosts_in_pull_order[: route.hosts_before_digest_host]
        return route.hosts_in_pull_order

    def leads_only_to_docker_hub(self, key: Key) -> bool:
        """Return whether the key's registry is Docker Hub, and its hosts.toml has no cache, which may be a Harbor."""
        return canonical_registry(key.registry) == "docker.io" and not self.routes().other_hosts(key.registry)

    def has_one_host(self, key: Key) -> bool:
        """Return whether the hosts.toml of this key has exactly one host apart from the mirror."""
        return self.routes().of(key.registry).has_one_host

    def has_registry(self, key: Key) -> bool:
        """Return whether the hosts.toml of this key is known to lead to a registry. In an air gap, it does not."""
        return bool(self.routes().of(key.registry).hosts)

    def find_problem(self, containerd_major: int) -> str | None:
        """Return why some registry can't be checked as usual, for `rykte doctor`. Sends no request to any registry."""
        routes = self.routes()
        if not any(route.hosts for route in routes.by_directory.values()):
            return "the mirror can read no hosts.toml that leads to a registry"
        if containerd_major < 2:  # it makes no transfers, which the rest is about
            return None
        if not routes.knows_headers:
            return (
                "containerd's `registry.headers` are unknown: its configuration can't be read, or a file in"
                " /etc/containerd/conf.d sets them, and `imports` does not name it"
            )

        for host, directory in _hosts_to_try(routes):
            if self._prepare_transfer(host, routes) is None:
                return f"containerd's transfer service has not read the settings of {directory} in {CHECKS_DIRECTORY}"
        return None


@dataclass(frozen=True, slots=True)
class _HostTransfer:
    """Makes transfers that ask one host, whose settings containerd reads from `host_dir`."""

    store: ContentStore
    host_dir: str

    def check_name(self, key: Key, timeout_s: float, secret: PullSecret | None) -> CheckReport:
        # When a transfer has its digest, it runs the node's image verifiers: programs that may check a signature, and
        # may hang. Our own timeout does not say whether they or the registry took the time. A random name gets no
        # digest, so only the registry can hold it up. We try one as a cross-check: after 95 s if the limit is 100 s.
        cross_check_timeout_s = min(timeout_s / 2, SHORT_CHECK_TIMEOUT_S)
        delay_s = timeout_s - cross_check_timeout_s
        random_name = _random_name_like(key).image_name
        cross_check = gevent.spawn_later(delay_s, self.provoke_error, random_name, cross_check_timeout_s, secret=None)
        try:
            error = self.provoke_error(key.image_name, timeout_s, secret)

            # `DEAD_END` is also the last host in the directory's hosts.toml, and its error is not the registry's.
            if error is None or DEAD_END in error:
                return UNKNOWN

            # The timeout is the registry's fault only if it is silent for the random name too.
            if error == OWN_TIMEOUT and cross_check.get() != OWN_TIMEOUT:
                return UNKNOWN
        finally:
            cross_check.kill(block=False)
        return _read_report(key, error, secret)

    def check_digest(self, image: Key) -> CheckResult | None:
        """Return what the host says about a digest without a secret, or None if containerd can't make the transfer."""
        error = self._ask_without_secret(image)
        if error is None:
            return None

        result = read_result(error)
        return self._confirm_success(image) if result is CheckResult.WORKS else result

    def _confirm_success(self, image: Key) -> CheckResult:
        """Return `WORKS` if the host's 200 counts, `ERRS` if it does not, and `UNKNOWN` if nothing has shown that."""
        # A website or a login page responds 200 to everything, and containerd takes that for the manifest. So we
        # believe a host only if it also refuses a digest that can't exist.
        error = self._ask_without_secret(_random_name_like(image))

        # As a pull-through cache, distribution 2.8 responds 500 to each unknown digest, and 404 only to an unknown tag.
        # No image behind such a cache would be public if we did not ask for a tag too.
        if error is not None and error.endswith(": 500 Internal Server Error"):
            error = self._ask_without_secret(replace(image, reference=_random_tag()))

        control = CheckResult.UNKNOWN if error is None else read_result(error)
        if control in (CheckResult.LACKS, CheckResult.DENIES):
            return CheckResult.WORKS
        return CheckResult.ERRS if control is CheckResult.WORKS else CheckResult.UNKNOWN

    def _ask_without_secret(self, key: Key) -> str | None:
        return self.provoke_error(key.image_name, _PUBLIC_TIMEOUT_S, secret=None)

    def provoke_error(self, image_name: str, timeout_s: float, secret: PullSecret | None) -> str | None:
        """Return the error with which a transfer of this name ends, or None if containerd can't make the transfer."""
        try:
            return self.store.try_resolve(image_name, timeout_s, secret, self.host_dir)
        except StoreError as problem:
            log.debug("containerd's transfer service can't check a registry", reason=str(problem))
            return None


def _hosts_to_try(routes: Routes) -> list[tuple[UpstreamHost, str]]:
    """Return each host once, with the directory of a hosts.toml that names it.

    The hosts without settings (`is_plain`) need no directory for their transfers, so one of them stands for all.
    """
    hosts: dict[UpstreamHost | None, tuple[UpstreamHost, str]] = {}
    for directory, route in routes.by_directory.items():
        for host in route.hosts:
            hosts[None if host.is_plain else host] = host, directory
    return list(hosts.values())


def _random_name_like(key: Key) -> Key:
    """Return a tag or a digest that does not exist, in the same repository."""
    # A tag stays a tag, because containerd asks each host twice for a digest. If the registry drops packets, that would
    # outlast the time limit of a check.
    if isinstance(key.reference, Tag):
        return replace(key, reference=_random_tag())
    return replace(key, reference=Digest("sha256", secrets.token_hex(32)))


def _random_tag() -> Tag:
    return Tag.parse(f"rykte-check-{secrets.token_hex(8)}")


def _read_report(key: Key, error: str, secret: PullSecret | None) -> CheckReport:
    """Return the report of a check that has ended with this error of containerd, and log it."""
    result = read_result(error)
    if secret is not None and result.is_failure and may_deny_secret(error):
        result = CheckResult.ERRS
    report = make_report(result, error, secret)

    # The error can quote the registry's response, which can quote the secret. Even its plain words stay out of the log
    # then, since they are free only of those forms of the secret that we know.
    logged_error = error[-400:] if secret is None else ""
    log.debug("containerd has checked a registry", key=str(key), result=result.name, error=logged_error)
    return report
