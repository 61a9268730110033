"""The bootstrappers that read a list of members or look up a name."""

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


def _static(members: Sequence[Address], look_up: Lookup = look_up_host) -> ListBootstrapper:
    return ListBootstrapper(lambda: members, look_up=look_up)


def test_every_choice_of_the_option_has_a_bootstrapper() -> None:
    """The choices of `--bootstrap` are the keys of `BOOTSTRAPPERS`."""
    with pytest.raises(ValueError, match=f": write {' or '.join(BOOTSTRAPPERS)}$"):
        OPTIONS["--bootstrap"].parse("other")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, []),
        (
            {"bootstrap": "static", "bootstrap_peers": "127.0.0.2:7000,127.0.0.3"},
            [("127.0.0.2", 7000), ("127.0.0.3", 1)],
        ),
        ({"bootstrap": "dns", "bootstrap_dns_name": "127.0.0.4"}, [("127.0.0.4", 1)]),
    ],
)
def test_the_settings_make_the_bootstrapper(given: dict[str, str], expected: list[Address]) -> None:
    """Peers without a port, and the addresses of a DNS name, get the node's own gossip port."""
    config = Config.from_options({"gossip_addr": "127.0.0.1:1", "open": "true", **given})
    membership = FakeCluster().node("n1")
    assert list(BOOTSTRAPPERS[config.bootstrap](config, membership).addresses()) == expected


_DOWN = BootstrapError("can't look up b.test: try again")


class TestStaticList(BootstrapperContract):
    """Applies the tests of all bootstrappers to a list of names that have one or several addresses."""

    def with_members(self) -> tuple[Bootstrapper, Sequence[Address]]:
        lookup = FakeLookup({"a.test": ["10.0.0.1", "fd00::1"], "10.0.0.9": ["10.0.0.9"]})
        peers = [("a.test", 7946), ("10.0.0.9", 7000)]
        return _static(peers, look_up=lookup), [("10.0.0.1", 7946), ("fd00::1", 7946), ("10.0.0.9", 7000)]

    def without_members(self) -> Bootstrapper:
        return _static([("gone.test", 7946)], look_up=FakeLookup({}))

    def out_of_order(self) -> Bootstrapper | None:
        return _static([("b.test", 7946)], look_up=FakeLookup({"b.test": _DOWN}))


def test_one_name_fails() -> None:
    """If the look-up of one name fails, the addresses of the others are still returned."""
    lookup = FakeLookup({"a.test": ["10.0.0.1"], "b.test": _DOWN})
    bootstrapper = _static([("b.test", 1), ("a.test", 2)], look_up=lookup)
    assert bootstrapper.addresses() == [("10.0.0.1", 2)]


def test_names_are_resolved_each_time() -> None:
    """Each search looks the names up again, since a member may have moved."""
    lookup = FakeLookup({"a.test": ["10.0.0.1"]})
    bootstrapper = _static([("a.test", 1)], look_up=lookup)
    first = bootstrapper.addresses()
    lookup.records["a.test"] = ["10.0.0.2"]
    assert (first, bootstrapper.addresses()) == ([("10.0.0.1", 1)], [("10.0.0.2", 1)])


def test_ip_addresses_need_no_dns() -> None:
    """IP addresses are returned without a look-up."""
    assert _static([("127.0.0.1", 1), ("::1", 2)]).addresses() == [("127.0.0.1", 1), ("::1", 2)]


class _Resolver:
    """A fake resolver that returns addresses, raises an error, or never responds."""

    def __init__(self) -> None:
        self.outcome: list[str] | Exception | None = []
        self.lost = 0  # the number of next queries that get no response

    def getaddrinfo(
        self, host: str, port: int, family: int = 0, socktype: int = 0, proto: int = 0, flags: int = 0
    ) -> list[tuple[int, int, int, str, tuple[str, int]]]:
        self.lost -= 1
        if self.outcome is None or self.lost >= 0:
            Event().wait()
            raise AssertionError("nobody sets it")
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return [(socket.AF_INET, socktype, 6, "", (address, port)) for address in self.outcome]


@pytest.fixture
def resolver() -> Iterator[_Resolver]:
    """Replace gevent's DNS resolver for a test."""
    hub = get_hub()
    before = hub.resolver
    fake = _Resolver()
    hub.resolver = cast(AbstractResolver, fake)
    yield fake
    hub.resolver = before


@pytest.mark.parametrize(("host", "expected"), [("127.0.0.1", "127.0.0.1"), ("FD00::0:1", "fd00::1")])
def test_lookup_of_an_ip_address(host: str, expected: str) -> None:
    """An IP address is returned in its shortest form, so that it equals the address of a member."""
    assert look_up_host(host, 7946) == [(expected, 7946)]


def test_all_records_are_found(resolver: _Resolver) -> None:
    """All addresses of a name are returned, each with the port."""
    resolver.outcome = ["10.0.0.1", "fd00::1"]
    assert look_up_host("a.test", 7946) == [("10.0.0.1", 7946), ("fd00::1", 7946)]


@pytest.mark.parametrize("code", [socket.EAI_NONAME, socket.EAI_NODATA])
def test_name_without_records(resolver: _Resolver, code: int) -> None:
    """A name without records has no addresses. That is no error: a Service has none before its first pod is ready."""
    resolver.outcome = socket.gaierror(code, "not known")
    assert look_up_host("a.test", 7946) == []


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (socket.gaierror(socket.EAI_AGAIN, "Temporary failure"), "can't look up a.test: Temporary failure"),
        (OSError(24, "Too many open files"), "can't look up a.test: .*Too many"),
        (UnicodeError("label too long"), "can't look up a.test: label too long"),
    ],
)
def test_resolver_error(resolver: _Resolver, error: Exception, words: str) -> None:
    """An error of the resolver is a `BootstrapError` with the name and the reason."""
    resolver.outcome = error
    with pytest.raises(BootstrapError, match=words):
        look_up_host("a.test", 7946)


def test_lookup_timeout(resolver: _Resolver) -> None:
    """A look-up ends after a deadline."""
    resolver.outcome = None
    with pytest.raises(BootstrapError, match=r"can't look up a\.test: no answer within 0\.01 s"):
        look_up_host("a.test", 7946, deadline_s=0.01)


def test_lost_query(resolver: _Resolver) -> None:
    """A look-up does not wait for a query that is lost, but sends another one."""
    resolver.outcome = ["10.0.0.1"]
    resolver.lost = 1
    assert look_up_host("a.test", 7946) == [("10.0.0.1", 7946)]
