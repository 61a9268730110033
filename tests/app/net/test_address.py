"""Network addresses as text."""

from app.net.address import host_port


def test_only_an_ipv6_host_gets_brackets() -> None:
    assert host_port("10.0.0.1", 1) == "10.0.0.1:1"
    assert host_port("fd00::1", 1) == "[fd00::1]:1"
