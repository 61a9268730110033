"""Tests for `hosts_toml`, which plans what a registry's hosts.toml must say. It touches no file.

To pull an image, containerd reads `certs.d/REGISTRY/hosts.toml`, or `certs.d/_default/hosts.toml` if the registry has
no directory. It tries the file's `[host."URL"]` tables in order, and then the *server*, which the keys at the top of
the file describe. Without the key `server`, that is the registry itself.

`rykte mirror add` must put the mirror into that file, and keep the settings of the *original*, which is the file that
the operator had. If the original for docker.io names a cache, the hosts become:

    http://127.0.0.1:5000            the mirror
    https://cache.test               the hosts of the original
    https://registry-1.docker.io     a copy of the server, since nothing can follow the server itself
    http://127.0.0.1:5000/last/v2    the mirror's last entry: a request here tells it that all others have failed

Unless a test says otherwise, it plans for Docker Hub, with one mirror, no original, and an unknown version of
containerd. Each table that Rykte adds is marked with the key `WRITTEN_BY_RYKTE`.
"""

import tomllib
from typing import Any

import pytest
import tomli_w
from hypothesis import given
from hypothesis import strategies as st

from app.access.access import bearer_header
from app.hosts.mirrors import Mirrors, parse_mirror
from app.hosts.plan import MirrorError, OriginalSettings, hosts_toml
from app.hosts.registries import DEFAULT, Registry
from app.hosts.schema import OPTIONS, WRITTEN_BY_RYKTE, hosts_with_tables
from app.oci.entry import WRITTEN_FOR_HEADER
from app.oci.key import DOCTOR_REGISTRY

MIRROR = "http://127.0.0.1:5000"
LAST_ENTRY = f"{MIRROR}/last/v2"
CACHE = "https://cache.test"
DOCKER_HUB = Registry.parse("https://docker.io")
DOCKER_HUB_SERVER = "https://registry-1.docker.io"
#: The header field of the mirror's entries in a file for Docker Hub.
FOR_DOCKER_HUB = {WRITTEN_FOR_HEADER: "docker.io"}
ONE_MIRROR = Mirrors((MIRROR,))
#: `is_surely_2` says that containerd's own configuration proves its version to be 2.x.
ONE_MIRROR_ON_CONTAINERD_2 = Mirrors((MIRROR,), is_surely_2=True)
ORIGINAL_PATH = "/certs/docker.io/hosts.toml"


def _plan_bytes(
    registry: Registry = DOCKER_HUB,
    mirrors: Mirrors = ONE_MIRROR,
    *,
    original: bytes | None = None,
    copied_from: str = "",
) -> bytes:
    """Return the new hosts.toml. `copied_from` is the original's directory, if that is not the registry's own."""
    return hosts_toml(registry, mirrors, OriginalSettings(ORIGINAL_PATH, original, copied_from=copied_from))


def _plan_settings(
    registry: Registry = DOCKER_HUB,
    mirrors: Mirrors = ONE_MIRROR,
    *,
    original: bytes | None = None,
    copied_from: str = "",
) -> dict[str, Any]:
    return _parse_toml(_plan_bytes(registry, mirrors, original=original, copied_from=copied_from))


def _parse_toml(text: bytes) -> dict[str, Any]:
    return tomllib.loads(text.decode())


# -- our hosts --


def test_a_new_file_has_the_mirror_then_the_registry_then_the_last_entry() -> None:
    settings = _plan_settings(DOCKER_HUB)

    # "pull" lets containerd ask a host for digests, and "resolve" for tags. A mirror on the same node connects at once,
    # while the registry's 7 s allow for a DNS lookup, which takes 5 s if the first name server is dead.
    options = {"capabilities": ["pull", "resolve"], "dial_timeout": "200ms", WRITTEN_BY_RYKTE: True}
    assert settings.keys() == {WRITTEN_BY_RYKTE, "host"}
    assert list(settings["host"].items()) == [
        (MIRROR, options | {"header": FOR_DOCKER_HUB}),
        (DOCKER_HUB_SERVER, options | {"dial_timeout": "7s"}),
        (LAST_ENTRY, options | {"header": FOR_DOCKER_HUB}),
    ]


def test_the_file_in_the_default_directory_names_no_server() -> None:
    """All registries share this file, so a `server` would send the pulls from all of them to one registry."""
    assert "server" not in _plan_settings(Registry.parse(DEFAULT))


@pytest.mark.parametrize("registry", ["localhost:5000", DOCTOR_REGISTRY])
def test_a_local_registry_and_the_doctors_registry_get_no_last_entry(registry: str) -> None:
    """A last entry lets the cluster resolve tags during an outage, but it never resolves those of these registries.

    `DOCTOR_REGISTRY` does not exist. `rykte doctor` pulls from it to test whether containerd asks the mirror.
    """
    assert list(_plan_settings(Registry.parse(registry))["host"]) == [MIRROR]


def test_several_mirrors_keep_their_order_and_the_first_gets_the_last_entry() -> None:
    urls = ("http://b.test:1", "http://a.test:1", "http://c.test:1")

    settings = _plan_settings(mirrors=Mirrors(urls))

    assert list(settings["host"]) == [*urls, DOCKER_HUB_SERVER, "http://b.test:1/last/v2"]


def test_a_mirror_that_must_not_resolve_tags_is_asked_only_for_digests() -> None:
    settings = _plan_settings(mirrors=Mirrors((MIRROR,), resolve_tags=False, dial_timeout="1s"))

    assert settings["host"][MIRROR] == {"capabilities": ["pull"], "dial_timeout": "1s", WRITTEN_BY_RYKTE: True}


@pytest.mark.parametrize(
    ("options_text", "upstream", "capabilities"),
    [
        pytest.param("", True, ["pull"], id="no options"),
        pytest.param(" {skip_verify = true}", True, ["pull"], id="another option"),
        pytest.param(' {capabilities = ["pull", "resolve"]}', True, ["pull", "resolve"], id="allowed"),
        pytest.param("", False, ["pull"], id="no options in an air gap"),
        pytest.param(' {capabilities = ["pull", "resolve"]}', False, ["pull", "resolve"], id="allowed in an air gap"),
    ],
)
def test_a_second_mirror_resolves_tags_only_if_its_options_allow_it(
    options_text: str, upstream: bool, capabilities: list[str]
) -> None:
    """A proxy of Docker Hub would resolve `private.test/team/app` to Docker Hub's `team/app`: somebody else's image.

    The rule holds even in an *air gap* (`upstream=False`), where containerd may ask nothing but the mirrors.
    """
    second_url, options = parse_mirror(f"https://harbor.test/v2/hub{options_text}")
    mirrors = Mirrors((MIRROR, second_url), upstream=upstream, options={second_url: options})

    hosts = _plan_settings(Registry.parse("private.test"), mirrors)["host"]

    assert hosts[MIRROR]["capabilities"] == ["pull", "resolve"]
    assert hosts[second_url]["capabilities"] == capabilities


# -- headers and the token --
# containerd identifies itself to Rykte with a secret *token* in the header `Authorization`. Only the first mirror is
# Rykte, so no other host may get the token.


def test_the_mirror_gets_the_configured_headers() -> None:
    settings = _plan_settings(mirrors=Mirrors((MIRROR,), header={"Authorization": "Basic eA=="}))

    assert settings["host"][MIRROR]["header"] == {"Authorization": "Basic eA==", **FOR_DOCKER_HUB}


def test_the_token_replaces_the_authorization_of_the_first_mirror_only() -> None:
    mirrors = Mirrors((MIRROR, CACHE), token="Bearer t", header={"authorization": "Basic eA==", "X-A": "b"})

    settings = _plan_settings(Registry.parse("reg.test"), mirrors, original=b'[host."https://old.test"]\n')

    assert [(url, options.get("header")) for url, options in settings["host"].items()] == [
        (MIRROR, {"X-A": "b", "Authorization": "Bearer t", WRITTEN_FOR_HEADER: "reg.test"}),
        (CACHE, {"authorization": "Basic eA==", "X-A": "b"}),
        ("https://old.test", None),
        ("https://reg.test", None),
        (LAST_ENTRY, {"X-A": "b", "Authorization": "Bearer t", WRITTEN_FOR_HEADER: "reg.test"}),
    ]
    assert "header" not in settings


#: `rykte doctor` pulls its test image from a registry that exists only in the mirror.
REGISTRY_IN_THE_MIRROR = Registry(DOCTOR_REGISTRY, server=MIRROR)


@pytest.mark.parametrize("upstream", [True, False], ids=["usual", "air gap"])
def test_a_server_that_is_the_mirror_gets_the_token(upstream: bool) -> None:
    settings = _plan_settings(REGISTRY_IN_THE_MIRROR, Mirrors((MIRROR,), token="Bearer t", upstream=upstream))

    assert settings["server"] == MIRROR
    assert settings["header"] == {"Authorization": "Bearer t"}


def test_the_operators_server_replaces_ours_and_gets_no_token() -> None:
    """Without an original, the token is in the server's `header`. It must not stay there for another server."""
    token = bearer_header(b"key")
    mirrors = Mirrors((MIRROR,), token=token)
    assert _plan_settings(REGISTRY_IN_THE_MIRROR, mirrors)["header"] == {"Authorization": token}
    original = b'server = "https://cache.test"\n[host]\n'

    settings = _plan_settings(REGISTRY_IN_THE_MIRROR, mirrors, original=original, copied_from=DEFAULT)

    assert settings.keys() == {WRITTEN_BY_RYKTE, "server", "host"}
    assert settings["server"] == "https://cache.test"
    assert settings["host"][MIRROR]["header"] == {"Authorization": token}


# -- the operator's settings --
# The hosts of the original must go on working as before, only behind the mirror.


def test_the_operators_hosts_follow_the_mirror_with_all_their_options() -> None:
    original = b"""\
server = "https://private.test"
skip_verify = true
[host."https://z.test"]
  ca = "z.crt"
[host."http://a.test"]
  capabilities = ["pull"]
  [host."http://a.test".header]
    X = ["1"]
"""

    settings = _plan_settings(original=original)

    assert list(settings["host"]) == [MIRROR, "https://z.test", "http://a.test", "https://private.test", LAST_ENTRY]
    assert settings["host"]["https://z.test"] == {"ca": "z.crt"}
    assert settings["host"]["http://a.test"] == {"capabilities": ["pull"], "header": {"X": ["1"]}}
    assert settings["server"] == "https://private.test"
    assert settings["skip_verify"] is True


def test_an_original_that_names_the_mirror_is_merged_into_the_first_host() -> None:
    original = f'[host."https://a.test"]\n[host."{MIRROR}"]\nca = "x.crt"\ncapabilities = ["push"]\n'

    hosts = _plan_settings(original=original.encode())["host"]

    assert list(hosts) == [MIRROR, "https://a.test", DOCKER_HUB_SERVER, LAST_ENTRY]
    # Our capabilities replace "push".
    assert hosts[MIRROR] == {"ca": "x.crt", **ONE_MIRROR.host_options(MIRROR), "header": FOR_DOCKER_HUB}


def test_a_second_mirror_keeps_the_options_that_the_original_gave_it() -> None:
    """Rykte's options for a second mirror forbid tags, but this host may be the only one that can resolve them."""
    original = f'[host."{CACHE}"]\nca = "x"\n'

    settings = _plan_settings(mirrors=Mirrors((MIRROR, CACHE)), original=original.encode())

    assert settings["host"][CACHE] == {"ca": "x"}


def test_the_certificates_in_the_directory_are_named_in_alphabetical_order() -> None:
    """containerd finds certificates by itself only in a directory without a hosts.toml. A new file must name them."""
    files = ("ca.crt", "client.cert", "client.key", "client-2.cert", "b.crt", "README")

    settings = _parse_toml(hosts_toml(DOCKER_HUB, ONE_MIRROR, OriginalSettings(certificate_files=files)))

    assert settings["ca"] == ["b.crt", "ca.crt"]
    assert settings["client"] == [
        ["client-2.cert", "client-2.cert"],  # without a .key file, the certificate contains its key
        ["client.cert", "client.key"],
    ]


def test_a_client_certificate_may_be_a_single_path() -> None:
    settings = _plan_settings(original=b'client = "client.pem"\n')

    assert settings["client"] == "client.pem"


def test_relative_paths_copied_from_the_default_directory_still_lead_there() -> None:
    """A registry that gets its own directory no longer uses `_default`, so its file takes over those settings."""
    original = b"""\
ca = "r.crt"
[host."https://a.test"]
ca = ["a.crt", "/abs.crt"]
client = [["c.crt", ""], ["k/d.crt", "d.key"]]
"""

    settings = _plan_settings(original=original, copied_from=DEFAULT)

    assert settings["ca"] == "../_default/r.crt"
    assert settings["host"]["https://a.test"] == {
        "ca": ["../_default/a.crt", "/abs.crt"],
        "client": [["../_default/c.crt", ""], ["../_default/k/d.crt", "../_default/d.key"]],
    }


@pytest.mark.parametrize(
    ("line", "operators_order"),
    [
        pytest.param(
            '"https://a.test" = {}',
            ["https://a.test", "https://first.test", "https://last.test"],
            id="an inline table, which containerd 1 asks first",
        ),
        pytest.param(
            '"https://a.test".ca = "x"',
            ["https://first.test", "https://a.test", "https://last.test"],
            id="a dotted key",
        ),
        pytest.param(
            '"http://[::2]".ca = "x"',
            ["https://first.test", "http://[::2]", "https://last.test"],
            id="a dotted key with IPv6",
        ),
    ],
)
def test_a_host_written_without_a_table_header_stays_without_one(line: str, operators_order: list[str]) -> None:
    """TOML can also define a host in a line below `[host]`, without a header `[host."URL"]`.

    containerd 2 skips such a host, so a header would make it ask a host that it has never asked. The skipped host might
    also have the server's URL, and so take the place of the server's copy. That is why the file gets no last entry.
    """
    original = f'[host."https://first.test"]\n[host]\n{line}\n[host."https://last.test"]\n'

    text = _plan_bytes(original=original.encode())

    assert list(_parse_toml(text)["host"]) == [MIRROR, *operators_order]
    assert hosts_with_tables(text) == {MIRROR, "https://first.test", "https://last.test"}


@pytest.mark.parametrize(
    "header_template", ["Authorization = '{token}'", "authorization = ['{token}']"], ids=["a string", "a list"]
)
def test_the_mirror_of_another_node_is_recognized_by_its_token_and_dropped(header_template: str) -> None:
    """A boot script may name the mirrors of other nodes, for the pulls before this node's own mirror runs.

    The cluster's key may have changed since, so any token in Rykte's format counts. The cache's token lacks `rykte_`.
    """
    old_token_of_rykte = header_template.format(token=bearer_header(b"old"))
    other_token = header_template.format(token=f"Bearer {'0' * 64}")
    original = f'[host."http://10.0.0.1:7950".header]\n{old_token_of_rykte}\n[host."{CACHE}".header]\n{other_token}\n'

    settings = _plan_settings(mirrors=Mirrors((MIRROR,), token=bearer_header(b"new")), original=original.encode())

    assert list(settings["host"]) == [MIRROR, CACHE, DOCKER_HUB_SERVER, LAST_ENTRY]


def test_the_last_entry_of_another_nodes_mirror_is_dropped_too() -> None:
    boot_file = _plan_bytes(mirrors=Mirrors(("http://10.0.0.1:7950",), token=bearer_header(b"old")))

    settings = _plan_settings(original=boot_file)

    assert list(settings["host"]) == [MIRROR, DOCKER_HUB_SERVER, LAST_ENTRY]


#: "Cs" are the lone surrogates, which can't be in a file.
ANY_TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
ANY_TOML_VALUE = st.recursive(
    st.booleans() | st.integers(-(2**63), 2**63 - 1) | ANY_TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("ab.\" '", max_size=3), inner, max_size=3),
    max_leaves=6,
)
#: containerd ignores options that it does not know, such as those of k3s, so they may have any value.
#: `OPTIONS` has the names that it does know.
ANY_UNKNOWN_OPTIONS = st.dictionaries(st.text(max_size=4).filter(lambda name: name not in OPTIONS), ANY_TOML_VALUE)


@given(
    top_level=st.fixed_dictionaries(
        {}, optional={"server": ANY_TEXT, "ca": st.lists(ANY_TEXT), "skip_verify": st.booleans(), "x": ANY_TOML_VALUE}
    ),
    hosts=st.dictionaries(st.sampled_from([MIRROR, "https://a.test", "b"]), ANY_UNKNOWN_OPTIONS),
)
def test_any_settings_are_kept_and_a_second_pass_changes_nothing(
    top_level: dict[str, Any], hosts: dict[str, dict[str, Any]]
) -> None:
    try:
        original = tomli_w.dumps({**top_level, "host": hosts}).encode()
    except UnicodeEncodeError:
        return  # an option's name has a lone surrogate

    text = _plan_bytes(original=original)

    settings = _parse_toml(text)
    assert next(iter(settings["host"])) == MIRROR
    for name, value in top_level.items():
        assert settings[name] == value
    for url in hosts.keys() - {MIRROR}:
        assert settings["host"][url] == hosts[url]
    assert _plan_bytes(original=text) == text


# -- which originals are accepted (`schema.py`) --
# containerd ignores a whole file for one mistake, and would then never ask the mirror. So such an original is refused.

INVALID_FILES = [
    pytest.param(b"server = ", id="no value"),
    pytest.param(b"\xff", id="not UTF-8"),
    pytest.param(b"[host]\na = 1", id="a host is no table"),
    pytest.param(b"host = 1", id="the hosts are no table"),
    pytest.param(b"a" * 10, id="only a word"),
    pytest.param(b"[" * 5000, id="endless brackets"),
    pytest.param(b'[host."https://a.test"]\n[host."https://a.test"]\n', id="a repeated host"),
    pytest.param(b'[host."https://a.test"]\ncapabilities = "pull"\n', id="a string for a list"),
    pytest.param(b"server = 5\n", id="a number for a string"),
    pytest.param(b'skip_verify = "true"\n', id="a string for a boolean"),
    pytest.param(b"client = 5\n", id="a number for a client certificate"),
]


@pytest.mark.parametrize("original", INVALID_FILES)
def test_the_error_for_an_invalid_original_names_the_file_and_the_fix(original: bytes) -> None:
    with pytest.raises(MirrorError, match=r"/certs/docker\.io/hosts\.toml .*fix or remove it"):
        _plan_bytes(original=original)


@pytest.mark.parametrize("original", INVALID_FILES)
def test_an_invalid_default_is_refused_too(original: bytes) -> None:
    """containerd may understand a `_default` that Rykte does not. A registry's new file would hide those settings."""
    with pytest.raises(MirrorError, match=f"{ORIGINAL_PATH} is invalid"):
        _plan_bytes(original=original, copied_from=DEFAULT)


def _file_with_dial_timeout(duration: str) -> bytes:
    return f'[host."{CACHE}"]\ndial_timeout = "{duration}"\n'.encode()


@pytest.mark.parametrize(
    "duration",
    ["0", "-0", ".5s", "1.s", "+1s", "-1h2.5m", "1\N{MICRO SIGN}s", "1\N{GREEK SMALL LETTER MU}s", ""],
)
def test_a_dial_timeout_may_be_empty_or_any_duration_of_go(duration: str) -> None:
    settings = _plan_settings(original=_file_with_dial_timeout(duration))

    assert settings["host"][CACHE] == {"dial_timeout": duration}


@pytest.mark.parametrize("duration", ["1", "00", "-", ".s", "s", "1s0", "1s-1s", "1d", "1 s", "1.2.3s"])
def test_a_dial_timeout_that_is_no_duration_of_go_is_refused_on_containerd_2(duration: str) -> None:
    with pytest.raises(MirrorError, match="has to be a duration"):
        _plan_bytes(mirrors=ONE_MIRROR_ON_CONTAINERD_2, original=_file_with_dial_timeout(duration))


def test_any_dial_timeout_may_stay_in_its_own_file_if_containerd_may_be_too_old_to_know_it() -> None:
    original = _file_with_dial_timeout("5")

    assert _plan_settings(original=original)["host"][CACHE] == {"dial_timeout": "5"}
    with pytest.raises(MirrorError, match="has to be a duration"):
        _plan_bytes(original=original, copied_from=DEFAULT)


@pytest.mark.parametrize("original", [b'server = "https://cache.test"\n', b'server = "cache.test/v2"\n'])
def test_a_custom_server_without_a_host_table_needs_containerd_2(original: bytes) -> None:
    """containerd 1 ignores a file without `[host]` and asks the registry, while containerd 2 asks the file's server.

    Rykte adds hosts, so on containerd 1 it would bring a server into use that has been ignored until now.
    """
    assert "server" in _plan_settings(mirrors=ONE_MIRROR_ON_CONTAINERD_2, original=original)

    with pytest.raises(MirrorError, match=r"add the line \[host\]"):
        _plan_bytes(mirrors=ONE_MIRROR, original=original)


@pytest.mark.parametrize(
    "original",
    [
        pytest.param(b'server = "https://cache.test"\n[host]\n', id="a host table"),
        pytest.param(b'server = "https://registry-1.docker.io/v2"\n', id="the server is the registry"),
    ],
)
@pytest.mark.parametrize("mirrors", [ONE_MIRROR, ONE_MIRROR_ON_CONTAINERD_2], ids=["unknown version", "containerd 2"])
def test_a_server_that_all_versions_of_containerd_ask_is_accepted(original: bytes, mirrors: Mirrors) -> None:
    assert "server" in _plan_settings(mirrors=mirrors, original=original)


def test_the_key_server_in_capitals_is_refused() -> None:
    """Only some versions of containerd read `Server`. A copy of the wrong server would bypass the operator's cache."""
    with pytest.raises(MirrorError, match="`Server`: write it in lower case"):
        _plan_bytes(mirrors=ONE_MIRROR_ON_CONTAINERD_2, original=b'Server = "https://cache.test"\n[host]\n')


# -- IPv6 --
# containerd 1 ignores a file with a header such as `[host."http://[fd00::1]:5000"]`, so it needs the same settings in
# another syntax. `Mirrors(containerd=…)` chooses the syntax for a mirror. That number is only the option
# `--containerd`, which may be wrong, so an IPv6 address of a registry needs the proof `is_surely_2`.

IPV6_MIRROR = "http://[fd00::1]:5000"


def _has_ipv6_in_a_table_name(text: bytes) -> bool:
    return any(line.startswith(b"[") and b"fd00" in line for line in text.splitlines())


@pytest.mark.parametrize(
    ("containerd", "has_ipv6_table"), [(1, False), (2, True)], ids=["containerd 1", "containerd 2"]
)
def test_an_ipv6_mirror_has_the_same_settings_for_both_versions(containerd: int, has_ipv6_table: bool) -> None:
    urls = (MIRROR, IPV6_MIRROR)
    mirrors = Mirrors(urls, containerd=containerd, header={"X A": "b", "Authorization": "Basic eA=="})
    original = f'ca = "x.crt"\n[header]\nX = "1"\n[host."{CACHE}"]\nca = "c.crt"\n'

    text = _plan_bytes(mirrors=mirrors, original=original.encode())

    assert _has_ipv6_in_a_table_name(text) == has_ipv6_table
    settings = _parse_toml(text)
    assert list(settings["host"]) == [*urls, CACHE, DOCKER_HUB_SERVER, LAST_ENTRY]
    assert settings["host"][MIRROR] == mirrors.host_options(MIRROR) | {"header": {**mirrors.header, **FOR_DOCKER_HUB}}
    assert settings["host"][IPV6_MIRROR] == mirrors.host_options(IPV6_MIRROR)
    assert settings["ca"] == "x.crt"
    assert settings["header"] == {"X": "1"}
    assert settings["host"][CACHE] == {"ca": "c.crt"}


@pytest.mark.parametrize("original", [None, b'[host."https://cache.test"]\n'], ids=["no original", "a cache"])
def test_both_versions_get_an_ipv6_mirrors_hosts_in_the_same_order(original: bytes | None) -> None:
    file_for_version_1 = _plan_bytes(mirrors=Mirrors((IPV6_MIRROR,), containerd=1, token="Bearer t"), original=original)
    file_for_version_2 = _plan_bytes(mirrors=Mirrors((IPV6_MIRROR,), containerd=2, token="Bearer t"), original=original)

    assert not _has_ipv6_in_a_table_name(file_for_version_1)
    assert b"/last/v2" in file_for_version_1
    assert list(_parse_toml(file_for_version_1)["host"]) == list(_parse_toml(file_for_version_2)["host"])


def test_an_ipv6_registry_gets_a_last_entry_only_if_containerd_is_surely_2() -> None:
    """A last entry needs a copy of the server, whose table would have the IPv6 address in its header."""
    registry = Registry.parse("[fd00::1]:5000")

    assert LAST_ENTRY in _plan_settings(registry, ONE_MIRROR_ON_CONTAINERD_2)["host"]
    assert LAST_ENTRY not in _plan_settings(registry, ONE_MIRROR)["host"]


# -- an air gap --
# With `--no-upstream` (`upstream=False`), containerd must ask nothing but the mirrors.


@pytest.mark.parametrize("registry", [DOCKER_HUB, Registry.parse(DEFAULT)], ids=["a registry", "the default"])
def test_in_an_air_gap_the_last_mirror_replaces_the_registry_as_server(registry: Registry) -> None:
    """containerd always asks the server in the end, so only another server keeps it away from the registry."""
    mirrors = Mirrors((MIRROR, CACHE), upstream=False, header={"X": "1"})

    settings = _plan_settings(registry, mirrors, original=b'ca = "x"\n[host."https://other.test"]\n')

    hosts = settings.pop("host")
    assert list(hosts) == [MIRROR, CACHE]
    assert settings == {"server": CACHE, **mirrors.host_options(CACHE)}


@pytest.mark.parametrize("name", ["localhost", "localhost:5000", "http://127.0.0.1:32000", "[::1]:5000"])
def test_an_air_gap_keeps_a_registry_on_localhost(name: str) -> None:
    """No mirror resolves the tags of such a registry, since each node has its own."""
    registry = Registry.parse(name)
    mirrors = Mirrors((MIRROR, CACHE), upstream=False)

    settings = _plan_settings(registry, mirrors, original=b'[host."http://own.test"]\n')

    assert settings.get("server") == registry.server, "containerd finds it by itself if no server is named"
    assert list(settings["host"]) == [MIRROR, CACHE, "http://own.test"]
    assert settings["host"][CACHE]["capabilities"] == ["pull"]
