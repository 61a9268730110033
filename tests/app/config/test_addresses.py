"""The addresses of this machine."""

import errno
import socket
from typing import Any, cast

import pytest

from app.config.addresses import default_route_address, is_own_address


class _Probe:
    """A fake datagram socket with fixed routes."""

    def __init__(self, family: int, routes: dict[int, str]) -> None:
        self._address = routes.get(family)

    def __enter__(self) -> "_Probe":
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def connect(self, address: tuple[str, int]) -> None:
        if self._address is None:
            raise OSError(101, "Network is unreachable")

    def getsockname(self) -> tuple[str, int]:
        assert self._address is not None
        return self._address, 40000


@pytest.mark.parametrize(
    ("routes", "like", "expected"),
    [
        ({socket.AF_INET: "10.0.0.1", socket.AF_INET6: "fd00::1"}, None, "10.0.0.1"),
        ({socket.AF_INET6: "fd00::1"}, None, "fd00::1"),
        ({}, None, None),
        ({socket.AF_INET: "10.0.0.1", socket.AF_INET6: "fd00::1"}, "fd00::2", "fd00::1"),
        ({socket.AF_INET6: "fd00::1"}, "10.0.0.2", None),
    ],
)
def test_address_of_the_default_route(routes: dict[int, str], like: str | None, expected: str | None) -> None:
    """The address of the default route is used: that of IPv4, or else that of IPv6."""

    def open_socket(family: int, kind: int) -> socket.socket:
        assert kind == socket.SOCK_DGRAM
        return cast(socket.socket, cast(Any, _Probe(family, routes)))

    assert default_route_address(open_socket, same_family_as=like) == expected


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        pytest.param("::1", True, marks=pytest.mark.ipv6),
        ("192.0.2.1", False),
        ("2001:db8::1", False),
    ],
)
def test_address_of_this_machine(address: str, expected: bool) -> None:
    """Loopback addresses belong to this machine. Addresses that are reserved for documentation don't."""
    assert is_own_address(address) is expected


def test_other_errors_when_binding() -> None:
    """If an address can't be tested because too many files are open, it counts as this machine's."""

    def open_socket(_family: int, _kind: int) -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    assert is_own_address("192.0.2.1", open_socket)
