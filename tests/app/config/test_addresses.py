"""Tests for finding the addresses of this machine.

To learn the address of its default route, a node connects a datagram socket, and asks which address the kernel chose.
"""

import errno
import socket
from contextlib import nullcontext
from typing import Any

import pytest

from app.config.addresses import default_route_address, is_own_address

IPV6_ONLY = {socket.AF_INET6: "fd00::1"}
DUAL_STACK = {socket.AF_INET: "10.0.0.1", socket.AF_INET6: "fd00::1"}


class FakeDatagramSocket:
    """A socket whose default route has this address. With None, its family has no such route."""

    def __init__(self, route_address: str | None) -> None:
        self._route_address = route_address

    def connect(self, address: tuple[str, int]) -> None:
        if self._route_address is None:
            raise OSError(errno.ENETUNREACH, "Network is unreachable")

    def getsockname(self) -> tuple[str, int]:
        assert self._route_address is not None
        return self._route_address, 40000


@pytest.mark.parametrize(
    ("routes", "same_family_as", "address"),
    [
        pytest.param(DUAL_STACK, None, "10.0.0.1", id="IPv4 comes first"),
        pytest.param(IPV6_ONLY, None, "fd00::1", id="only IPv6"),
        pytest.param({}, None, None, id="no route"),
        pytest.param(DUAL_STACK, "fd00::2", "fd00::1", id="IPv6 is required"),
        pytest.param(IPV6_ONLY, "10.0.0.2", None, id="IPv4 is required but has no route"),
    ],
)
def test_the_default_route_is_that_of_the_required_family_or_else_preferably_ipv4(
    routes: dict[int, str], same_family_as: str | None, address: str | None
) -> None:
    def open_socket(family: int, kind: int) -> Any:
        assert kind == socket.SOCK_DGRAM
        return nullcontext(FakeDatagramSocket(routes.get(family)))

    assert default_route_address(open_socket, same_family_as=same_family_as) == address


@pytest.mark.parametrize("address", ["127.0.0.1", "127.9.9.9", pytest.param("::1", marks=pytest.mark.ipv6)])
def test_a_loopback_address_belongs_to_this_machine(address: str) -> None:
    assert is_own_address(address) is True


@pytest.mark.parametrize("address", ["192.0.2.1", "2001:db8::1"])
def test_an_address_that_is_reserved_for_documentation_does_not_belong_to_this_machine(address: str) -> None:
    assert is_own_address(address) is False


def test_an_address_that_cannot_be_tested_counts_as_our_own() -> None:
    def fail_to_open_socket(_family: int, _kind: int) -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    assert is_own_address("192.0.2.1", fail_to_open_socket)
