"""The bootstrappers for the values of `--bootstrap`. `lease.py` has the one for `lease`."""

import ipaddress
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

import gevent
from gevent import socket as gevent_socket
from gevent.pool import Group
from gevent.queue import Empty, Queue

from app.bootstrap.contract import BootstrapError, Bootstrapper
from app.config.config import Config
from app.net.address import Address
from gossip.membership import Membership

#: Returns the addresses of a host, each with the port; none if there is no such host. Raises `BootstrapError`.
Lookup = Callable[[str, int], list[Address]]

# Longer than one timeout of the system's resolver (5 s), so that it can ask a second name server.
_DNS_TIMEOUT_S = 7.0
# The resolver waits for seconds if a query is lost, so another look-up starts beside it after this time.
_DNS_REPEAT_INTERVAL_S = 0.5
# Each look-up blocks one of gevent's ten threads until the resolver gives up. The others stay free to read blobs.
_MAX_BUSY_THREADS = 5
# A headless Service without a ready pod has no DNS name. Other errors may be temporary.
_NO_ADDRESS = frozenset({socket.EAI_NONAME, socket.EAI_NODATA})


def lookup(host: str, port: int, *, deadline_s: float = _DNS_TIMEOUT_S) -> list[Address]:
    """Return the addresses of a host with the port. An IP address is returned as it is.

    The system's resolver finds all addresses of a headless Service with thousands of pods, since it repeats a request
    by TCP if the response is too long for UDP. But it has no timeout, so there is a `deadline_s` here.
    """
    with suppress(ValueError):  # a ValueError means that the host is a name
        return [(str(ipaddress.ip_address(host)), port)]
    answers: Queue[list[Address] | BootstrapError] = Queue()
    attempts = Group()
    try:
        with gevent.Timeout(deadline_s, BootstrapError(f"can't look up {host}: no answer within {deadline_s:g} s")):
            while True:
                if not attempts or len(gevent.get_hub().threadpool) < _MAX_BUSY_THREADS:
                    attempts.spawn(lambda: answers.put(_resolve(host, port)))
                with suppress(Empty):
                    answer = answers.get(timeout=_DNS_REPEAT_INTERVAL_S)
                    break
    finally:
        attempts.kill(block=False)
    if isinstance(answer, BootstrapError):
        raise answer
    return answer


def _resolve(host: str, port: int) -> list[Address] | BootstrapError:
    """Ask the system's resolver once. An error is returned, since gevent would print one that ends a greenlet."""
    try:
        found = gevent_socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        if error.errno in _NO_ADDRESS:
            return []
        return BootstrapError(f"can't look up {host}: {error.strerror}")
    except (OSError, UnicodeError) as error:
        return BootstrapError(f"can't look up {host}: {error}")
    return [(str(address[0]), port) for *_, address in found]


class ListBootstrapper(Bootstrapper):
    """Looks up a list of members. Each call reads the list and looks up its names again, since members may move."""

    def __init__(self, members: Callable[[], Iterable[Address]], *, look_up: Lookup = lookup) -> None:
        """`members` returns names or addresses with their ports. It may raise `BootstrapError`."""
        self._members = members
        self._look_up = look_up

    def addresses(self) -> Sequence[Address]:
        """Raises `BootstrapError` if there is no list, or no member is found because look-ups fail."""
        found: list[Address] = []
        failed: list[str] = []
        for host, port in self._members():
            try:
                found.extend(self._look_up(host, port))
            except BootstrapError as error:
                failed.append(str(error))
        if failed and not found:
            raise BootstrapError("; ".join(failed[:3]))
        return found


def _lease(config: Config, membership: Membership) -> Bootstrapper:
    from app.bootstrap.lease import lease_bootstrapper  # only now, since it loads lightkube

    return lease_bootstrapper(config, membership)


#: Makes the bootstrapper for each value of `--bootstrap`. Raises `BootstrapError` if it can't work on this machine.
BOOTSTRAPPERS: Mapping[str, Callable[[Config, Membership], Bootstrapper]] = {
    "none": lambda _config, _: ListBootstrapper(lambda: ()),
    "static": lambda config, _: ListBootstrapper(lambda: config.bootstrap_peers or ()),
    "dns": lambda config, _: ListBootstrapper(lambda: [(config.bootstrap_dns_name or "", config.gossip_addr[1])]),
    "lease": _lease,
}
