"""Tests for the parsers of the options' values. A parser's error says what to write instead."""

from collections.abc import Callable
from pathlib import Path

import pytest

from app.config import values
from app.config.config import OPTIONS
from tests.typed_settings import MISTAKEN_LABEL_KEYS, MISTAKEN_REGISTRIES, VALID_PREFIXES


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
def test_a_duration_is_one_or_more_numbers_with_units(text: str, expected: float) -> None:
    assert values.seconds(text) == pytest.approx(expected)


@pytest.mark.parametrize("text", ["", "s", "-1s", "1 s", "1d", "ms20", "1e3s", "inf", "１s", "1s ", "nan"])
def test_the_error_for_an_invalid_duration_names_the_units(text: str) -> None:
    with pytest.raises(ValueError, match="write a number and ms, s, m or h"):
        values.seconds(text)


def test_the_error_for_a_duration_without_a_unit_suggests_ms_and_s() -> None:
    with pytest.raises(ValueError, match="has no unit: write 20ms or 20s"):
        values.seconds("20")


def test_a_duration_must_be_in_its_range_which_includes_both_limits() -> None:
    parse = values.duration("1ms", "10s")

    assert parse("1ms") == 0.001
    assert parse("10s") == 10.0
    with pytest.raises(ValueError, match="write 1ms to 10s"):
        parse("11s")


@pytest.mark.parametrize("text", ["", "-1", "11", "1.0", "x", "٣", "9999999999"])
def test_a_whole_number_must_have_only_ascii_digits_and_be_in_its_range(text: str) -> None:
    with pytest.raises(ValueError, match="write 0 to 10"):
        values.whole_number(0, 10)(text)


def test_the_range_of_a_whole_number_includes_both_limits() -> None:
    parse = values.whole_number(0, 10)

    assert parse("0") == 0
    assert parse("3") == 3
    assert parse("10") == 10


@pytest.mark.parametrize(
    ("text", "expected"), [("0", 0), ("7", 7), ("7B", 7), ("64kB", 64_000), ("25MB", 25_000_000), ("1GB", 10**9)]
)
def test_a_byte_count_may_have_a_decimal_unit(text: str, expected: int) -> None:
    assert values.byte_count(text) == expected


@pytest.mark.parametrize("text", ["", "-1", "1.5MB", "25 MB", "25MiB", "25mb", "MB", "9999999999", "٣MB"])
def test_the_error_for_an_invalid_byte_count_has_an_example(text: str) -> None:
    with pytest.raises(ValueError, match="such as 25MB, or 0"):
        values.byte_count(text)


@pytest.mark.parametrize(
    ("text", "expected"), [("true", True), ("TRUE", True), ("1", True), ("no", False), ("off", False)]
)
def test_a_boolean_may_have_any_usual_spelling(text: str, expected: bool) -> None:
    assert values.boolean(text) is expected


def test_an_empty_text_is_no_boolean() -> None:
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
def test_a_listen_address_may_lack_its_host_and_gets_its_shortest_form(text: str, expected: tuple[str, int]) -> None:
    assert values.listen_address(text) == expected


@pytest.mark.parametrize(
    ("text", "complaint"),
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
def test_the_error_for_an_invalid_listen_address_names_the_wrong_part(text: str, complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        values.listen_address(text)


@pytest.mark.parametrize("text", ["0.0.0.0", "::", "224.0.0.1", "255.255.255.255", "ff02::1", "node-1", ""])
def test_a_wildcard_a_multicast_address_or_a_name_is_no_reachable_ip(text: str) -> None:
    with pytest.raises(ValueError, match="write one"):
        values.reachable_ip(text)


@pytest.mark.parametrize("text", ["fe80::1", "fe80::1%eth0"])
def test_a_link_local_address_is_no_reachable_ip_because_it_needs_an_interface(text: str) -> None:
    with pytest.raises(ValueError, match="global or unique local"):
        values.reachable_ip(text)


def test_an_ipv4_address_that_is_written_as_ipv6_becomes_ipv4() -> None:
    assert values.reachable_ip("::ffff:10.0.0.1") == "10.0.0.1"
    assert values.listen_address("[::ffff:10.0.0.1]:5000") == ("10.0.0.1", 5000)


def test_a_reachable_ipv6_address_may_have_brackets() -> None:
    assert values.reachable_ip("[fd00::1]") == values.reachable_ip("fd00::1") == "fd00::1"


def test_peers_are_names_or_addresses_with_optional_ports_separated_by_commas() -> None:
    peers = values.peers("a.test, b.test:7000,10.0.0.1 ,[::1]:7000,fd00::1,")

    assert peers == (("a.test", None), ("b.test", 7000), ("10.0.0.1", None), ("::1", 7000), ("fd00::1", None))


@pytest.mark.parametrize("text", [":7946", "a b", "-a.test", "a..test", "a.test:0", "a.test:7946:1", "x" * 64])
def test_one_invalid_peer_makes_the_list_invalid(text: str) -> None:
    with pytest.raises(ValueError, match="write"):
        values.peers(f"good.test,{text}")


@pytest.mark.parametrize("text", ["rykte", "rykte.ns.svc.cluster.local.", "_gossip._udp.test", "a" * 63])
def test_a_dns_name_may_have_underscores_and_keeps_its_final_dot(text: str) -> None:
    assert values.dns_name(text) == text


@pytest.mark.parametrize("text", ["", ".", "a b", "a/b", "a..b", "-a", "a" * 64, ".".join(["a" * 60] * 5)])
def test_a_dns_name_must_have_the_lengths_and_characters_of_rfc_1035(text: str) -> None:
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
def test_a_registry_becomes_its_canonical_host_in_lower_case(text: str, expected: str) -> None:
    assert values.registry(text) == expected


@pytest.mark.parametrize("text", ["", "a/b", "https://", "ftp://a", "a:99999", "a b", "*"])
def test_a_registry_must_be_a_host_without_a_path_or_wildcard(text: str) -> None:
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
def test_a_strict_registry_becomes_a_prefix_of_image_names(text: str, prefix: str) -> None:
    """Such a registry must approve each pull. The prefix ends with a slash, so that `team` does not cover `teams`."""
    assert values.strict_registry(text) == prefix


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("", id="empty"),
        "/",
        pytest.param("team/app", id="repository without a registry"),
        pytest.param("team", id="name without a dot"),
        pytest.param("registry.example/Team", id="capital in the repository"),
        "registry.example:x",
        "registry.example//a",
        pytest.param("registry.example/app:1.0", id="tag"),
        "*.example",
        pytest.param("hub.docker.io", id="not a registry of Docker Hub"),
    ],
)
def test_a_strict_registry_that_can_match_no_image_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not a registry or repository: write one such as .* docker\.io/team"):
        values.strict_registry(text)


def test_the_error_for_an_invalid_pattern_has_the_reason_from_python() -> None:
    with pytest.raises(ValueError, match="unterminated subpattern"):
        values.pattern("(")
    with pytest.raises(ValueError, match="Possible nested set"):
        values.pattern("v[[:digit:]]+")


@pytest.mark.parametrize("text", ["", "a/b", "k8s..io", "-a", "a" * 77])
def test_a_namespace_that_containerd_would_not_accept_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="is not a containerd namespace"):
        values.containerd_namespace(text)


def test_a_zone_name_may_be_empty() -> None:
    assert values.zone_name("") == ""


def test_a_label_value_may_have_its_maximum_length() -> None:
    assert values.label_value("ab.c", max_length=4) == "ab.c"


@pytest.mark.parametrize("text", ["", "abcde", "a b", "é", "-a", "a\n"])
def test_the_error_for_an_invalid_label_value_names_the_maximum_length(text: str) -> None:
    with pytest.raises(ValueError, match="at most 4"):
        values.label_value(text, max_length=4)


def test_a_path_need_not_exist() -> None:
    assert values.path("/no/such/place") == Path("/no/such/place")


def test_a_path_must_not_have_a_null_byte() -> None:
    with pytest.raises(ValueError, match="not a path"):
        values.path("a\0b")


@pytest.mark.parametrize(("text", "factor"), [("1", 1.0), ("1.2", 1.2), ("1000", 1000.0), ("off", float("inf"))])
def test_a_slowdown_factor_is_a_number_from_1_to_1000_or_off(text: str, factor: float) -> None:
    """The factor says how much slower than the registry a pull from peers may be."""
    assert values.slowdown_factor(text) == factor


@pytest.mark.parametrize("text", ["", "0", "0.99", "1000.1", "-2", "2x", "1,5", "2.", "1e1", "inf", "nan", "２", "2\n"])
def test_the_error_for_an_invalid_slowdown_factor_names_the_valid_values(text: str) -> None:
    with pytest.raises(ValueError, match=r"from 1 to 1000.*or off"):
        values.slowdown_factor(text)


@pytest.mark.parametrize("name", VALID_PREFIXES)
def test_a_shared_registry_keeps_its_port_and_a_strict_one_loses_it(name: str) -> None:
    text, prefix = VALID_PREFIXES[name]

    assert values.shared_registry(text) == prefix
    assert values.strict_registry(text) == prefix.replace(":5000", "")


@pytest.mark.parametrize("flag", ["--strict-registry", "--shared-registry", "--mirrored-registry"])
@pytest.mark.parametrize("name", MISTAKEN_REGISTRIES)
def test_a_value_that_names_no_registry_is_refused(flag: str, name: str) -> None:
    with pytest.raises(ValueError, match="is not a registry"):
        OPTIONS[flag].parse(MISTAKEN_REGISTRIES[name])


@pytest.mark.parametrize("text", ["http://registry", "registry:443"])
def test_a_mirrored_registry_without_a_dot_is_accepted_if_it_is_clearly_a_host(text: str) -> None:
    assert values.mirrored_registry(text) == "registry"


@pytest.mark.parametrize(
    ("text", "expected"), [("10.0.0.1", "10.0.0.1"), ("fd00::1", "fd00::1"), ("node.example.", "node.example")]
)
def test_a_host_for_a_certificate_is_an_address_or_a_name(text: str, expected: str) -> None:
    assert values.ip_or_dns_name(text) == expected


@pytest.mark.parametrize("text", ["", "10.0.0.1:7950", "https://node", "*.example", "nöde"])
def test_anything_else_is_no_host_for_a_certificate(text: str) -> None:
    with pytest.raises(ValueError, match="is not an IP address or a DNS name"):
        values.ip_or_dns_name(text)


@pytest.mark.parametrize("parse", [values.label_key, values.taint_key], ids=["label", "taint"])
def test_the_key_of_a_label_or_taint_must_be_one_that_kubernetes_accepts(parse: Callable[[str], str]) -> None:
    longest_name = "example.com/" + "a" * 63
    assert parse(longest_name) == longest_name

    for text in longest_name + "a", *MISTAKEN_LABEL_KEYS.values():
        with pytest.raises(ValueError, match="is not the key of a"):
            parse(text)
