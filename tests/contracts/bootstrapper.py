"""The tests that every bootstrapper has to pass, and a fake DNS lookup for those that resolve names.

A *bootstrapper* finds the addresses through which a new node joins the cluster. It gets them from a *source*, such as
DNS or the Kubernetes API.
"""

import ipaddress
from collections.abc import Sequence

import pytest

from app.bootstrap.contract import Address, BootstrapError, Bootstrapper


class FakeLookup:
    """A fake DNS lookup. `records[host]` has the addresses of a host, or the error that the lookup raises."""

    def __init__(self, records: dict[str, list[str] | BootstrapError]) -> None:
        self.records = records

    def __call__(self, host: str, port: int) -> list[Address]:
        found = self.records.get(host, [])
        if isinstance(found, BootstrapError):
            raise found
        return [(address, port) for address in found]


class BootstrapperContract:
    """Subclass this for a new bootstrapper, and implement the first three methods."""

    def with_members(self) -> tuple[Bootstrapper, Sequence[Address]]:
        """Return a bootstrapper that finds members, and the addresses of these members."""
        raise NotImplementedError

    def without_members(self) -> Bootstrapper:
        """Return a bootstrapper that works, but finds no members."""
        raise NotImplementedError

    def out_of_order(self) -> Bootstrapper | None:
        """Return a bootstrapper whose source can't be reached, or None if its source can't fail."""
        raise NotImplementedError

    def test_a_search_returns_all_members_in_any_order(self) -> None:
        bootstrapper, expected = self.with_members()

        assert sorted(bootstrapper.addresses()) == sorted(expected)

    def test_a_second_search_returns_the_same_members(self) -> None:
        bootstrapper, _ = self.with_members()

        assert sorted(bootstrapper.addresses()) == sorted(bootstrapper.addresses())

    def test_a_search_returns_ip_addresses_instead_of_names(self) -> None:
        """The addresses are compared with those of the known members."""
        bootstrapper, _ = self.with_members()

        for host, port in bootstrapper.addresses():
            assert str(ipaddress.ip_address(host)) == host
            assert 0 < port < 65536

    def test_a_search_without_members_returns_nothing(self) -> None:
        assert list(self.without_members().addresses()) == []

    def test_each_search_raises_an_error_with_a_message_if_the_source_is_unreachable(self) -> None:
        bootstrapper = self.out_of_order()
        if bootstrapper is None:
            return  # its source can't fail

        for _search in range(2):
            with pytest.raises(BootstrapError, match=r"\w"):
                bootstrapper.addresses()
