"""The parsers of the options' values, and their errors."""

from pathlib import Path

import pytest

from app.config import values


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("20ms", 0.02),
        ("1s", 1.0),
        ("1.5s", 1.5),
        ("2m", 120.0),
        ("1h", 3600.0),
        ("1m30s", 90.0),
        ("0s", 0.0),
        ("1s500ms", 1.5),
    ],
)
def test_durations_are_seconds(text: str, expected: float) -> None:
    """A duration has one or several numbers with units, and becomes seconds."""
    assert expected == pytest.approx(values.seconds(text))


@pytest.mark.parametrize("text", ["", "s", "-1s", "1 s", "1d", "ms20", "1e3s", "inf", "１s", "1s ", "nan"])
def test_invalid_duration(text: str) -> None:
    """For an invalid duration, the error names the units."""
    with pytest.raises(ValueError, match="write a number and ms, s, m or h"):
        values.seconds(text)


def test_a_number_without_unit_names_both_readings() -> None:
    """For a number without a unit, the error suggests ms and s."""
    with pytest.raises(ValueError, match="has no unit: write 20ms or 20s"):
        values.seconds("20")


def test_duration_out_of_range() -> None:
    """Both limits of the range are allowed. For a value outside the range, the error names the range."""
    parse = values.duration("1ms", "10s")
    assert (parse("1ms"), parse("10s")) == (0.001, 10.0)
    with pytest.raises(ValueError, match="write 1ms to 10s"):
        parse("11s")


@pytest.mark.parametrize("text", ["", "-1", "11", "1.0", "x", "٣", "9999999999"])
def test_invalid_count(text: str) -> None:
    """A count has only ASCII digits, and is within its range."""
    with pytest.raises(ValueError, match="write 0 to 10"):
        values.whole_number(0, 10)(text)


def test_counts_include_both_limits() -> None:
    """Both limits of a count are allowed."""
    assert [values.whole_number(0, 10)(text) for text in ("0", "10", "3")] == [0, 10, 3]


@pytest.mark.parametrize(
    ("text", "expected"), [("0", 0), ("7", 7), ("7B", 7), ("64kB", 64_000), ("25MB", 25_000_000), ("1GB", 10**9)]
)
def test_rates_in_bytes(text: str, expected: int) -> None:
    """A rate may have a decimal unit."""
    assert values.byte_count(text) == expected


@pytest.mark.parametrize("text", ["", "-1", "1.5MB", "25 MB", "25MiB", "25mb", "MB", "9999999999", "٣MB"])
def test_invalid_rate(text: str) -> None:
    """For an invalid rate, the error has an example."""
    with pytest.raises(ValueError, match="such as 25MB, or 0"):
        values.byte_count(text)


@pytest.mark.parametrize(
    ("text", "expected"), [("true", True), ("TRUE", True), ("1", True), ("no", False), ("off", False)]
)
def test_booleans(text: str, expected: bool) -> None:
    """The usual spellings of true and false are accepted, in upper and lower case."""
    assert values.boolean(text) is expected


def test_invalid_boolean() -> None:
    """A text that is no usual spelling of true or false is refused, for example an empty one."""
    with pytest.raises(ValueError, match="write true or false"):
        values.boolean("")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (":5000", ("", 5000)),
        ("127.0.0.1:5000", ("127.0.0.1", 5000)),
        ("0.0.0.0:1", ("0.0.0.0", 1)),
        ("[::1]:5000", ("::1", 5000)),
        ("[::]:65535", ("::", 65535)),
        ("[2001:DB8:0::1]:80", ("2001:db8::1", 80)),
    ],
)
def test_listen_addresses(text: str, expected: tuple[str, int]) -> None:
    """An address may lack its host. IP addresses get their shortest form."""
    assert values.listen_address(text) == expected


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ("5000", "has no port"),
        ("127.0.0.1", "has no port"),
        ("::1", "has no port"),
        ("::1:5000:x", r"IPv6 as in \[::1\]:7950"),
        ("[::1:5000", r"IPv6 as in \[::1\]:7950"),
        ("[::1]5000", r"IPv6 as in \[::1\]:7950"),
        ("127.0.0.1:0", "from 1 to 65535"),
        ("127.0.0.1:65536", "from 1 to 65535"),
        ("127.0.0.1:http", "from 1 to 65535"),
        ("localhost:5000", "where an IP address is needed"),
        ("256.0.0.1:5000", "where an IP address is needed"),
        ("[localhost]:5000", "where an IP address is needed"),
    ],
)
def test_invalid_listen_address(text: str, fix: str) -> None:
    """An invalid listen address is refused, and the error names the wrong part."""
    with pytest.raises(ValueError, match=fix):
        values.listen_address(text)


@pytest.mark.parametrize("text", ["0.0.0.0", "::", "224.0.0.1", "255.255.255.255", "ff02::1", "node-1", ""])
def test_unreachable_advertised_address(text: str) -> None:
    """Wildcards, multicast addresses and names can't be advertised."""
    with pytest.raises(ValueError, match="write one"):
        values.reachable_ip(text)


@pytest.mark.parametrize("text", ["fe80::1", "fe80::1%eth0"])
def test_link_local_ipv6_address(text: str) -> None:
    """A link-local address can't be advertised, since it is valid only with an interface."""
    with pytest.raises(ValueError, match="global or unique local"):
        values.reachable_ip(text)


def test_an_ipv4_address_written_as_ipv6() -> None:
    """An IPv4 address that is written as IPv6 becomes IPv4."""
    assert values.reachable_ip("::ffff:10.0.0.1") == "10.0.0.1"
    assert values.listen_address("[::ffff:10.0.0.1]:5000") == ("10.0.0.1", 5000)


def test_ipv6_address_in_brackets() -> None:
    """An advertised IPv6 address may have brackets."""
    assert values.reachable_ip("[fd00::1]") == values.reachable_ip("fd00::1") == "fd00::1"


def test_peers() -> None:
    """Peers are names or addresses, with or without a port. Spaces and a final comma are ignored."""
    expected = (("a.test", None), ("b.test", 7000), ("10.0.0.1", None), ("::1", 7000), ("fd00::1", None))
    assert values.peers("a.test, b.test:7000,10.0.0.1 ,[::1]:7000,fd00::1,") == expected


@pytest.mark.parametrize("text", [":7946", "a b", "-a.test", "a..test", "a.test:0", "a.test:7946:1", "x" * 64])
def test_invalid_peer(text: str) -> None:
    """One invalid peer makes the list invalid."""
    with pytest.raises(ValueError, match="write"):
        values.peers(f"good.test,{text}")


@pytest.mark.parametrize("text", ["rykte", "rykte.ns.svc.cluster.local.", "_gossip._udp.test", "a" * 63])
def test_dns_names(text: str) -> None:
    """A DNS name may have a final dot, which is kept."""
    assert values.dns_name(text) == text


@pytest.mark.parametrize("text", ["", ".", "a b", "a/b", "a..b", "-a", "a" * 64, ".".join(["a" * 60] * 5)])
def test_dns_name(text: str) -> None:
    """A DNS name has the lengths and characters of RFC 1035. Underscores are allowed, too."""
    with pytest.raises(ValueError, match="is not a DNS name"):
        values.dns_name(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("docker.io", "docker.io"),
        ("Reg.Test:5000", "reg.test:5000"),
        ("https://ghcr.io/", "ghcr.io"),
        ("https://index.docker.io", "docker.io"),
    ],
)
def test_registries_are_hosts(text: str, expected: str) -> None:
    """A registry is a host in lower case. A scheme is ignored. All hosts of Docker Hub mean `docker.io`."""
    assert values.registry(text) == expected


@pytest.mark.parametrize("text", ["", "a/b", "https://", "ftp://a", "a:99999", "a b", "*"])
def test_invalid_registry(text: str) -> None:
    """A registry has no path and no wildcard."""
    with pytest.raises(ValueError, match="write a host"):
        values.registry(text)


@pytest.mark.parametrize(
    ("text", "prefix"),
    [
        ("*", ""),
        ("Registry.Example", "registry.example/"),
        ("registry.example:5000", "registry.example/"),
        ("registry.example/team/app", "registry.example/team/app/"),
        ("https://registry.example/", "registry.example/"),
        ("localhost/app", "localhost/app/"),
        ("docker.io/team", "docker.io/team/"),
        ("registry-1.docker.io", "docker.io/"),
        ("https://index.docker.io/v1/", "docker.io/"),
    ],
)
def test_strict_repository(text: str, prefix: str) -> None:
    """A strict registry becomes a prefix with a final slash, so that `team` does not cover `teams`."""
    assert values.strict_registry(text) == prefix


@pytest.mark.parametrize(
    "text",
    [
        *("", "/", "team/app", "team", "registry.example/Team", "registry.example:x", "registry.example//a"),
        *("registry.example/app:1.0", "*.example", "hub.docker.io"),
    ],
)
def test_invalid_strict_registry(text: str) -> None:
    """Values that can't match any image are refused."""
    with pytest.raises(ValueError, match=r"is not a registry or repository: write one such as .* docker\.io/team"):
        values.strict_registry(text)


def test_invalid_expression() -> None:
    """For an invalid regular expression, the error has Python's reason."""
    with pytest.raises(ValueError, match="unterminated subpattern"):
        values.pattern("(")
    with pytest.raises(ValueError, match="Possible nested set"):
        values.pattern("v[[:digit:]]+")


@pytest.mark.parametrize("text", ["", "a/b", "k8s..io", "-a", "a" * 77])
def test_invalid_containerd_namespace(text: str) -> None:
    """A containerd namespace has only characters that containerd accepts."""
    with pytest.raises(ValueError, match="is not a containerd namespace"):
        values.containerd_namespace(text)


def test_labels_have_a_maximum_length() -> None:
    """Names that go into the gossip have a maximum length. Some may be empty."""
    assert values.zone_name("") == ""
    assert values.label_value("ab.c", max_length=4) == "ab.c"
    for wrong in ("", "abcde", "a b", "é", "-a", "a\n"):
        with pytest.raises(ValueError, match="at most 4"):
            values.label_value(wrong, max_length=4)


def test_paths_are_not_changed() -> None:
    """Paths are not changed, and need not exist."""
    assert values.path("/no/such/place") == Path("/no/such/place")
    with pytest.raises(ValueError, match="not a path"):
        values.path("a\0b")


@pytest.mark.parametrize(("text", "factor"), [("1", 1.0), ("1.2", 1.2), ("1000", 1000.0), ("off", float("inf"))])
def test_slowdown(text: str, factor: float) -> None:
    """A slowdown is a number from 1 to 1000, or `off`."""
    assert values.slowdown_factor(text) == factor


@pytest.mark.parametrize("text", ["", "0", "0.99", "1000.1", "-2", "2x", "1,5", "2.", "1e1", "inf", "nan", "２", "2\n"])
def test_invalid_slowdown(text: str) -> None:
    """For an invalid slowdown, the error names the valid values."""
    with pytest.raises(ValueError, match=r"from 1 to 1000.*or off"):
        values.slowdown_factor(text)
