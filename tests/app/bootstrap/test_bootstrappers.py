"""Tests for `--bootstrap static` and `dns`. A *bootstrapper* returns the addresses at which a node may find members."""

import socket
from collections.abc import Iterator, Sequence
from typing import cast

import pytest
from gevent import get_hub
from gevent.event import Event
from gevent.resolver import AbstractResolver

from app.bootstrap.bootstrappers import BOOTSTRAPPERS, ListBootstrapper, Lookup, look_up_host
from app.bootstrap.contract import BootstrapError, Bootstrapper
from app.config.config import OPTIONS, Config
from app.net.address import Address
from lab.fakes.membership import FakeCluster
from tests.contracts.bootstrapper import BootstrapperContract, FakeLookup

# -- the options --


def test_the_option_offers_exactly_the_existing_bootstrappers() -> None:
    # The option tells its choices only in the error for another value.
    choices = " or ".join(BOOTSTRAPPERS)

    with pytest.raises(ValueError, match=f": write {choices}$"):
        OPTIONS["--bootstrap"].parse("other")


@pytest.mark.parametrize(
    ("options", "addresses"),
    [
        pytest.param({}, [], id="none by default"),
        pytest.param(
            {"bootstrap": "static", "bootstrap_peers": "127.0.0.2:7000,127.0.0.3"},
            [("127.0.0.2", 7000), ("127.0.0.3", 8000)],
            id="static",
        ),
        pytest.param({"bootstrap": "dns", "bootstrap_dns_name": "127.0.0.4"}, [("127.0.0.4", 8000)], id="dns"),
    ],
)
def test_the_addresses_come_from_the_options_and_the_own_gossip_port_is_the_default(
    options: dict[str, str], addresses: list[Address]
) -> None:
    config = Config.from_options({"gossip_addr": "127.0.0.1:8000", "open": "true", **options})

    bootstrapper = BOOTSTRAPPERS[config.bootstrap](config, FakeCluster().node("n1"))

    assert list(bootstrapper.addresses()) == addresses


# -- a list of peers --

LOOKUP_FAILURE = BootstrapError("can't look up b.test: try again")


def _static_bootstrapper(peers: Sequence[Address], look_up: Lookup = look_up_host) -> ListBootstrapper:
    return ListBootstrapper(lambda: peers, look_up=look_up)


class TestStaticList(BootstrapperContract):
    """Runs the tests that every bootstrapper must pass. Each method returns a bootstrapper in one situation."""

    def with_members(self) -> tuple[Bootstrapper, Sequence[Address]]:
        dns = FakeLookup({"a.test": ["10.0.0.1", "fd00::1"], "10.0.0.9": ["10.0.0.9"]})
        bootstrapper = _static_bootstrapper([("a.test", 7946), ("10.0.0.9", 7000)], look_up=dns)
        return bootstrapper, [("10.0.0.1", 7946), ("fd00::1", 7946), ("10.0.0.9", 7000)]

    def without_members(self) -> Bootstrapper:
        return _static_bootstrapper([("gone.test", 7946)], look_up=FakeLookup({}))

    def out_of_order(self) -> Bootstrapper | None:
        return _static_bootstrapper([("b.test", 7946)], look_up=FakeLookup({"b.test": LOOKUP_FAILURE}))


def test_a_name_that_fails_does_not_hide_the_other_names() -> None:
    dns = FakeLookup({"a.test": ["10.0.0.1"], "b.test": LOOKUP_FAILURE})
    bootstrapper = _static_bootstrapper([("b.test", 7001), ("a.test", 7002)], look_up=dns)

    assert bootstrapper.addresses() == [("10.0.0.1", 7002)]


def test_names_are_looked_up_each_time_because_a_member_may_move() -> None:
    dns = FakeLookup({"a.test": ["10.0.0.1"]})
    bootstrapper = _static_bootstrapper([("a.test", 7946)], look_up=dns)
    assert bootstrapper.addresses() == [("10.0.0.1", 7946)]

    dns.records["a.test"] = ["10.0.0.2"]

    assert bootstrapper.addresses() == [("10.0.0.2", 7946)]


def test_ip_addresses_need_no_dns() -> None:
    peers = [("127.0.0.1", 7001), ("::1", 7002)]

    assert _static_bootstrapper(peers).addresses() == peers


# -- looking up one name --


class FakeResolver:
    """Stands in for gevent's DNS resolver."""

    def __init__(self) -> None:
        self.ips: list[str] = []
        self.error: Exception | None = None
        self.hangs = False
        self.loses_next_query = False

    def getaddrinfo(
        self, host: str, port: int, family: int = 0, socktype: int = 0, proto: int = 0, flags: int = 0
    ) -> list[tuple[int, int, int, str, tuple[str, int]]]:
        if self.hangs or self.loses_next_query:
            self.loses_next_query = False
            Event().wait()  # until the caller gives up
        if self.error is not None:
            raise self.error
        return [(socket.AF_INET, socktype, socket.IPPROTO_TCP, "", (ip, port)) for ip in self.ips]


@pytest.fixture
def resolver() -> Iterator[FakeResolver]:
    hub = get_hub()
    real_resolver = hub.resolver
    fake_resolver = FakeResolver()
    hub.resolver = cast(AbstractResolver, fake_resolver)
    yield fake_resolver
    hub.resolver = real_resolver


@pytest.mark.parametrize(("host", "ip"), [("127.0.0.1", "127.0.0.1"), ("FD00::0:1", "fd00::1")])
def test_an_ip_address_gets_its_shortest_form_so_that_it_equals_that_of_a_member(host: str, ip: str) -> None:
    assert look_up_host(host, 7946) == [(ip, 7946)]


def test_all_addresses_of_a_name_are_returned_with_the_port(resolver: FakeResolver) -> None:
    resolver.ips = ["10.0.0.1", "fd00::1"]

    assert look_up_host("a.test", 7946) == [("10.0.0.1", 7946), ("fd00::1", 7946)]


@pytest.mark.parametrize(
    "code", [pytest.param(socket.EAI_NONAME, id="unknown name"), pytest.param(socket.EAI_NODATA, id="no records")]
)
def test_a_name_without_addresses_is_no_error(resolver: FakeResolver, code: int) -> None:
    """A Kubernetes Service has no addresses until its first pod is ready."""
    resolver.error = socket.gaierror(code, "not known")

    assert look_up_host("a.test", 7946) == []


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        pytest.param(socket.gaierror(socket.EAI_AGAIN, "Temporary failure"), "Temporary failure", id="name server"),
        pytest.param(OSError(24, "Too many open files"), ".*Too many", id="system"),
        pytest.param(UnicodeError("label too long"), "label too long", id="invalid name"),
    ],
)
def test_an_error_of_the_resolver_is_reported_with_the_name_and_the_reason(
    resolver: FakeResolver, error: Exception, reason: str
) -> None:
    resolver.error = error

    with pytest.raises(BootstrapError, match=f"can't look up a.test: {reason}"):
        look_up_host("a.test", 7946)


def test_a_lookup_ends_at_its_deadline(resolver: FakeResolver) -> None:
    resolver.hangs = True

    with pytest.raises(BootstrapError, match=r"can't look up a\.test: no answer within 0\.01 s"):
        look_up_host("a.test", 7946, deadline_s=0.01)


def test_a_lost_query_is_sent_again(resolver: FakeResolver) -> None:
    resolver.ips = ["10.0.0.1"]
    resolver.loses_next_query = True

    assert look_up_host("a.test", 7946) == [("10.0.0.1", 7946)]
