"""The content of the hosts.toml files."""

import tomllib
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.access.access import bearer_header
from app.hosts.mirrors import Mirrors, parse_mirror
from app.hosts.plan import MirrorError, OriginalSettings, hosts_toml
from app.hosts.registries import DEFAULT, Registry, later_directories
from app.hosts.schema import OPTIONS, WRITTEN_BY_RYKTE, hosts_with_tables
from app.oci.key import DOCTOR_REGISTRY

_URL = "http://127.0.0.1:5000"
_LAST = f"{_URL}/last/v2"
_COPY = "https://registry-1.docker.io"
_MIRRORS = Mirrors((_URL,))
_HUB = Registry.parse("https://docker.io")


def _parsed(registry: Registry = _HUB, mirrors: Mirrors = _MIRRORS, **existing: Any) -> dict[str, Any]:
    return tomllib.loads(hosts_toml(registry, mirrors, OriginalSettings(**existing)).decode())


def test_the_file_for_docker_hub() -> None:
    """The whole file for Docker Hub: the mirror, the host of the registry's API, and the mirror again."""
    table = {"capabilities": ["pull", "resolve"], "dial_timeout": "200ms", WRITTEN_BY_RYKTE: True}
    assert _parsed().keys() == {WRITTEN_BY_RYKTE, "host"}
    assert list(_parsed()["host"].items()) == [(_URL, table), (_COPY, table | {"dial_timeout": "7s"}), (_LAST, table)]


def test_default_has_no_server() -> None:
    """The file for `_default` has no `server`, so each registry itself is asked last."""
    assert "server" not in _parsed(Registry.parse(DEFAULT))


def test_the_operators_server_gets_no_token() -> None:
    """The doctor's registry has the mirror as its server, but a `server` in the operator's `_default` replaces that."""
    token = bearer_header(b"key")
    registry = Registry(DOCTOR_REGISTRY, server=_URL)
    mirrors = Mirrors((_URL,), token=token)
    assert _parsed(registry, mirrors)["header"] == {"Authorization": token}

    document = _parsed(registry, mirrors, content=b'server = "https://cache.test"\n[host]\n', copied_from=DEFAULT)
    assert document.keys() == {WRITTEN_BY_RYKTE, "server", "host"}
    assert document["server"] == "https://cache.test"
    assert document["host"][_URL]["header"] == {"Authorization": token}


@pytest.mark.parametrize(
    ("text", "host", "server"),
    [
        ("https://docker.io", "docker.io", "https://registry-1.docker.io"),
        ("docker.io", "docker.io", "https://registry-1.docker.io"),
        ("index.docker.io", "docker.io", "https://registry-1.docker.io"),
        ("https://ghcr.io/", "ghcr.io", "https://ghcr.io"),
        ("http://Reg.Test:5000", "Reg.Test:5000", "http://Reg.Test:5000"),
        ("reg.test:5000", "reg.test:5000", "https://reg.test:5000"),
        ("https://[fd00::1]:5000", "[fd00::1]:5000", "https://[fd00::1]:5000"),
        ("localhost:5000", "localhost:5000", None),
        ("127.0.0.1:5000", "127.0.0.1:5000", None),
        ("https://localhost:5000", "localhost:5000", "https://localhost:5000"),
        ("http://short", "short", "http://short"),
        ("_default", "_default", None),
    ],
)
def test_registries(text: str, host: str, server: str | None) -> None:
    """A host without a scheme means https, except on localhost, where containerd decides. Capital letters are kept."""
    assert Registry.parse(text) == Registry(host, server)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "no host"),
        ("https://", "no host"),
        ("../etc", "no host|after the host"),
        ("https://a/../b", "after the host"),
        ("https://user:pw@a", "no host"),
        ("ftp://a", "scheme ftp"),
        ("https://a?b", "after the host"),
        ("https://a:99999", "no host"),
        ("*", "no host"),
        ("https://a b", "no host"),
        ("a.test/b", "host and port alone"),
        ("default", "or _default for all"),
    ],
)
def test_invalid_registry(text: str, words: str) -> None:
    """An invalid registry is refused before it becomes a path."""
    with pytest.raises(ValueError, match=words):
        Registry.parse(text)


@pytest.mark.parametrize(
    ("name", "host"),
    [
        ("docker.io", "docker.io"),
        ("reg.test:5000", "reg.test:5000"),
        ("reg.test_5000_", "reg.test:5000"),
        ("Reg.Test", "Reg.Test"),
        ("[::1]_80_", "[::1]:80"),
        ("_default", None),
        ("_backup", None),
        (".rykte-checks", None),
        ("lost+found", None),
        ("docker.io~", None),
    ],
)
def test_registry_of_a_directory(name: str, host: str | None) -> None:
    """The name of a directory contains its registry. Directories of other programs have no registry."""
    assert Registry.of_directory(name) == (None if host is None else Registry(host, None))


def test_directories_in_the_order_of_containerd() -> None:
    """containerd first looks for the directory name with underscores. Rykte creates the name without them."""
    assert Registry.parse("reg.test:5000").directories == ("reg.test_5000_", "reg.test:5000")
    assert Registry.parse("https://[::1]:80").directories == ("[::1]_80_", "[::1]:80")
    assert _HUB.directories == ("docker.io",)


@pytest.mark.parametrize(
    "text",
    [
        "127.0.0.1:5000",
        "http://",
        "unix:///a",
        "http://a?b=c",
        "http://a/../b",
        "http://a true",
        "http://a {skip_verify = }",
        'http://a {skip_verify = "yes"}',
        "http://a {skip = true}",
        'http://a {capabilities = ["delete"]}',
        'http://a {dial_timeout = "2"}',
        "http://a {client = [[1, 2]]}",
    ],
)
def test_invalid_mirror(text: str) -> None:
    """A mirror is refused if containerd would ignore a hosts.toml file that contains it."""
    with pytest.raises(ValueError, match=r"write|has to be"):
        parse_mirror(text)


@pytest.mark.parametrize(
    ("text", "url", "options"),
    [
        ("https://harbor.test/v2/hub", "https://harbor.test/v2/hub", {"override_path": True}),
        ("https://gitlab.test/v2/g/dependency_proxy/containers/", None, {"override_path": True}),
        ("https://artifactory.test/artifactory/api/docker/hub", None, {}),
        ("https://cache.test/v2", "https://cache.test/v2", {}),
        ("https://a.test/v2/hub {override_path = false}", "https://a.test/v2/hub", {"override_path": False}),
        ('https://a.test {ca = "/a.crt", client = [["/b.crt", "/b.key"]]}', "https://a.test", None),
        ('https://a.test {header = {Authorization = "Basic eA=="}, skip_verify = true}', "https://a.test", None),
        ('https://a.test {capabilities = ["pull"], dial_timeout = "1m30s"}', "https://a.test", None),
    ],
)
def test_mirror_with_a_path_and_options(text: str, url: str | None, options: dict[str, Any] | None) -> None:
    """A mirror may have a path and options. If the path is below /v2, containerd must not add /v2 again."""
    found = parse_mirror(text)
    assert found[0] == (url or text.rstrip("/"))
    if options is None:
        options = tomllib.loads(f"a = {text.partition(' ')[2]}")["a"]
    assert found[1] == options
    entry = _parsed(mirrors=Mirrors((found[0],), options=dict([found])))["host"][found[0]]
    assert entry == {"capabilities": ["pull", "resolve"], "dial_timeout": "200ms", **options, WRITTEN_BY_RYKTE: True}


def test_ipv4_address_in_brackets() -> None:
    """An IPv4 address may have brackets, since a template can't tell IPv4 from IPv6."""
    assert [parse_mirror(f"http://[{host}]:5000")[0] for host in ("10.0.0.7", "fd00::7")] == [
        "http://10.0.0.7:5000",
        "http://[fd00::7]:5000",
    ]
    with pytest.raises(ValueError, match="no host"):
        parse_mirror("http://[node-1]:5000")


def test_mirrors_keep_their_order() -> None:
    """The mirrors keep their order."""
    urls = ("http://b.test:1", "http://a.test:1", "http://c.test:1")
    assert tuple(_parsed(mirrors=Mirrors(urls))["host"]) == (*urls, _COPY, f"{urls[0]}/last/v2")


def test_no_resolve_tags() -> None:
    """With `resolve_tags=False`, containerd asks the mirror only for digests."""
    entry = _parsed(mirrors=Mirrors((_URL,), resolve_tags=False, dial_timeout="1s"))["host"][_URL]
    assert entry == {"capabilities": ["pull"], "dial_timeout": "1s", WRITTEN_BY_RYKTE: True}


@pytest.mark.parametrize(
    ("options", "upstream", "capabilities"),
    [
        ("", True, ["pull"]),
        (" {skip_verify = true}", True, ["pull"]),
        (' {capabilities = ["pull", "resolve"]}', True, ["pull", "resolve"]),
        ("", False, ["pull"]),
        (' {capabilities = ["pull", "resolve"]}', False, ["pull", "resolve"]),
    ],
)
def test_further_mirrors_serve_digests_only(options: str, upstream: bool, capabilities: list[str]) -> None:
    """Only the first mirror resolves tags, unless the options of another one allow it."""
    url, given = parse_mirror(f"https://harbor.test/v2/hub{options}")
    mirrors = Mirrors((_URL, url), upstream=upstream, options={url: given})
    hosts = _parsed(Registry.parse("private.test"), mirrors)["host"]
    assert hosts[_URL]["capabilities"] == ["pull", "resolve"]
    assert hosts[url]["capabilities"] == capabilities


@pytest.mark.parametrize("text", ["0", "-0", ".5s", "1.s", "+1s", "-1h2.5m", "1\u00b5s", "1\u03bcs", ""])
def test_durations_that_containerd_accepts(text: str) -> None:
    """The operator's `dial_timeout` may have any form of Go's `time.ParseDuration`, or be empty."""
    content = f'[host."https://cache.test"]\ndial_timeout = "{text}"\n'.encode()
    assert _parsed(content=content)["host"]["https://cache.test"] == {"dial_timeout": text}


@pytest.mark.parametrize("text", ["1", "00", "-", ".s", "s", "1s0", "1s-1s", "1d", "1 s", "1.2.3s"])
def test_durations_that_containerd_rejects(text: str) -> None:
    """containerd ignores a file with such a `dial_timeout`, so we must not copy it."""
    with pytest.raises(MirrorError, match="has to be a duration"):
        _parsed(content=f'[host."https://cache.test"]\ndial_timeout = "{text}"\n'.encode())


def test_headers() -> None:
    """A header is part of the mirror's entry."""
    entry = _parsed(mirrors=Mirrors((_URL,), header={"Authorization": "Basic eA=="}))["host"][_URL]
    assert entry["header"] == {"Authorization": "Basic eA=="}


def test_only_the_first_mirror_gets_the_token() -> None:
    """Only the first mirror gets the token. It replaces an `Authorization` header in upper or lower case."""
    second = "https://cache.test"
    mirrors = Mirrors((_URL, second), token="Bearer t", header={"authorization": "Basic eA==", "X-A": "b"})
    document = _parsed(Registry.parse("reg.test"), mirrors, path="p", content=b'[host."https://old.test"]\n')
    assert [table.get("header") for table in document["host"].values()] == [
        {"X-A": "b", "Authorization": "Bearer t"},
        {"authorization": "Basic eA==", "X-A": "b"},
        None,
        None,  # the first entry
        {"X-A": "b", "Authorization": "Bearer t"},
    ]
    assert "header" not in document


@pytest.mark.parametrize("upstream", [True, False])
def test_mirror_as_server_gets_the_token(upstream: bool) -> None:
    """If the mirror is also the `server`, it gets the token there, too."""
    mirrors = Mirrors((_URL,), token="Bearer t", upstream=upstream)
    document = _parsed(Registry("rykte.invalid", _URL), mirrors)
    assert (document["server"], document["header"]) == (_URL, {"Authorization": "Bearer t"})


def test_existing_hosts_stay_behind_the_mirror() -> None:
    """Existing hosts stay behind the mirror, with all their settings. The server stays last."""
    old = b"""server = "https://private.test"
skip_verify = true
[host."https://z.test"]
  ca = "z.crt"
[host."http://a.test"]
  capabilities = ["pull"]
  [host."http://a.test".header]
    X = ["1"]
"""
    new = _parsed(path="p", content=old)
    assert list(new["host"]) == [_URL, "https://z.test", "http://a.test", "https://private.test", _LAST]
    assert new["host"]["https://z.test"] == {"ca": "z.crt"}
    assert new["host"]["http://a.test"] == {"capabilities": ["pull"], "header": {"X": ["1"]}}
    assert (new["server"], new["skip_verify"]) == ("https://private.test", True)


def test_existing_host_is_a_mirror() -> None:
    """If a mirror is already in the file, it moves to the front and keeps its other settings."""
    old = b'[host."https://a.test"]\n[host."http://127.0.0.1:5000"]\nca = "x.crt"\ncapabilities = ["push"]\n'
    new = _parsed(path="p", content=old)
    assert list(new["host"]) == [_URL, "https://a.test", _COPY, _LAST]
    assert new["host"][_URL] == {"ca": "x.crt", **_MIRRORS.host_options(_URL)}


def test_certificates_in_the_directory() -> None:
    """The new hosts.toml names the certificate files in its directory, in alphabetical order.

    A client certificate without a `.key` file contains its key.
    """
    new = _parsed(certificate_files=("ca.crt", "client.cert", "client.key", "client-2.cert", "b.crt", "README"))
    assert new["ca"] == ["b.crt", "ca.crt"]
    assert new["client"] == [["client-2.cert", "client-2.cert"], ["client.cert", "client.key"]]


def test_relative_paths_of_the_default() -> None:
    """Relative paths from `_default` are adapted to the new directory. Absolute ones stay."""
    old = b'ca = "r.crt"\n[host."https://a.test"]\nca = ["a.crt", "/abs.crt"]\n'
    old += b'client = [["c.crt", ""], ["k/d.crt", "d.key"]]\n'
    new = _parsed(path="p", content=old, copied_from=DEFAULT)
    assert new["ca"] == "../_default/r.crt"
    assert new["host"]["https://a.test"] == {
        "ca": ["../_default/a.crt", "/abs.crt"],
        "client": [["../_default/c.crt", ""], ["../_default/k/d.crt", "../_default/d.key"]],
    }


_BROKEN = (
    b"server = ",
    b"\xff",
    b"[host]\na = 1",
    b"host = 1",
    b"a" * 10,
    b"[" * 5000,
    b'[host."https://a.test"]\n[host."https://a.test"]\n',
    b'[host."https://a.test"]\ncapabilities = "pull"\n',
    b"server = 5\n",
    b'skip_verify = "true"\n',
)


@pytest.mark.parametrize("content", _BROKEN)
def test_unusable_file(content: bytes) -> None:
    """The error for an invalid hosts.toml names the file."""
    with pytest.raises(MirrorError, match=r"/certs/docker\.io/hosts\.toml .*fix or remove it"):
        hosts_toml(_HUB, _MIRRORS, OriginalSettings("/certs/docker.io/hosts.toml", content))


@pytest.mark.parametrize("content", _BROKEN)
def test_invalid_default(content: bytes) -> None:
    """If the file in `_default` is invalid for us, no registry's file hides it: containerd may be able to read it."""
    with pytest.raises(MirrorError, match="p is invalid"):
        _parsed(path="p", content=content, copied_from=DEFAULT)


@pytest.mark.parametrize(
    ("content", "is_ambiguous"),
    [
        (b'server = "https://cache.test"\n', True),
        (b'server = "cache.test/v2"\n', True),
        (b'server = "https://cache.test"\n[host]\n', False),
        (b'server = "https://registry-1.docker.io/v2"\n', False),
    ],
)
def test_file_without_a_host_table(content: bytes, is_ambiguous: bool) -> None:
    """A file with which containerd 1.x and 2.x ask different hosts is refused, unless the version is known."""
    assert "server" in _parsed(mirrors=Mirrors((_URL,), is_surely_2=True), content=content)
    with pytest.raises(MirrorError, match=r"add the line \[host\]") if is_ambiguous else nullcontext():
        _parsed(content=content)


@pytest.mark.parametrize(
    ("config_path", "certs_dir", "later"),
    [
        (None, "/etc/containerd/certs.d", ["/etc/docker/certs.d"]),
        (None, "/a", []),
        ("/a", "/a", []),
        ("/a:/b/::/c:/b", "/b", ["/c"]),
        ("/a:/b", "/c", []),
    ],
)
def test_later_directories(config_path: str | None, certs_dir: str, later: list[str]) -> None:
    """Only the directories that follow ours in `config_path` can be hidden by our files."""
    assert later_directories(config_path, Path(certs_dir)) == [Path(each) for each in later]


_SETTINGS = st.recursive(
    st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.text(st.characters(exclude_categories=["Cs"]), max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("ab.\" '", max_size=3), inner, max_size=3),
    max_leaves=6,
)

_TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
#: Options that containerd ignores, such as those of k3s.
_UNKNOWN = st.text(max_size=4).filter(lambda name: name not in OPTIONS)


@given(
    st.fixed_dictionaries(
        {}, optional={"server": _TEXT, "ca": st.lists(_TEXT), "skip_verify": st.booleans(), "x": _SETTINGS}
    ),
    st.dictionaries(st.sampled_from([_URL, "https://a.test", "b"]), st.dictionaries(_UNKNOWN, _SETTINGS)),
)
def test_all_settings_are_kept(root: dict[str, Any], hosts: dict[str, dict[str, Any]]) -> None:
    """All existing settings are kept. If the file already has the mirrors, nothing changes."""
    import tomli_w

    try:
        old = tomli_w.dumps({**root, "host": hosts}).encode()
    except UnicodeEncodeError:
        return  # a lone surrogate can't be in a file
    new = hosts_toml(_HUB, _MIRRORS, OriginalSettings("p", old))
    parsed = tomllib.loads(new.decode())
    assert next(iter(parsed["host"])) == _URL
    assert {key: parsed[key] for key in root} == root
    assert {url: parsed["host"][url] for url in hosts if url != _URL} == {u: t for u, t in hosts.items() if u != _URL}
    assert hosts_toml(_HUB, _MIRRORS, OriginalSettings("p", new)) == new


@pytest.mark.parametrize("text", ['"https://a.test" = {}', '"https://a.test".ca = "x"', '"http://[::2]".ca = "x"'])
def test_a_host_without_a_table_gets_none(text: str) -> None:
    """containerd 2 skips it, and must go on doing so. It may be the server, so there is no last entry either."""
    content = f'[host."https://first.test"]\n[host]\n{text}\n[host."https://last.test"]\n'.encode()
    new = hosts_toml(_HUB, _MIRRORS, OriginalSettings("p", content))
    first, own, last = tomllib.loads(content.decode())["host"]
    order = [own, first, last] if "{" in text else [first, own, last]  # containerd 1.x asks an inline host first
    assert list(tomllib.loads(new.decode())["host"]) == [_URL, *order]
    assert hosts_with_tables(new) == {_URL, "https://first.test", "https://last.test"}


def test_a_further_mirror_that_is_the_operators_host() -> None:
    """It keeps its options, and so still resolves tags."""
    content = b'[host."https://cache.test"]\nca = "x"\n'
    hosts = _parsed(mirrors=Mirrors((_URL, "https://cache.test")), content=content)["host"]
    assert hosts["https://cache.test"] == {"ca": "x"}


def test_a_server_in_capitals() -> None:
    """The file is refused, since a copy of the wrong server would bypass the operator's cache."""
    with pytest.raises(MirrorError, match="`Server`: write it in lower case"):
        _parsed(mirrors=Mirrors((_URL,), is_surely_2=True), content=b'Server = "https://cache.test"\n[host]\n')


@pytest.mark.parametrize("containerd", [1, 2])
def test_ipv6_address(containerd: int) -> None:
    """The files for containerd 1 and 2 mean the same. For containerd 1, no table name has an IPv6 address."""
    urls = ("http://127.0.0.1:1", "http://[fd00::1]:5000")
    mirrors = Mirrors(urls, containerd=containerd, header={"X A": "b", "Authorization": "Basic eA=="})
    content = b'ca = "x.crt"\n[header]\nX = "1"\n[host."https://cache.test"]\nca = "c.crt"\n'
    text = hosts_toml(_HUB, mirrors, OriginalSettings("x", content)).decode()
    parsed = tomllib.loads(text)
    assert list(parsed["host"]) == [*urls, "https://cache.test", "https://registry-1.docker.io", f"{urls[0]}/last/v2"]
    assert all(parsed["host"][url] == mirrors.host_options(url) for url in urls)
    assert (parsed["ca"], parsed["header"], parsed["host"]["https://cache.test"]) == (
        "x.crt",
        {"X": "1"},
        {"ca": "c.crt"},
    )
    in_table_names = any(line.startswith("[") and "fd00" in line for line in text.splitlines())
    assert in_table_names == (containerd == 2)


def test_no_upstream() -> None:
    """With `upstream=False`, the file has only the mirrors, and the last one is the server."""
    mirrors = Mirrors((_URL, "https://cache.test"), upstream=False, header={"X": "1"})
    for registry in (_HUB, Registry.parse(DEFAULT)):
        parsed = _parsed(registry, mirrors, path="x", content=b'ca = "x"\n[host."https://other.test"]\n')
        assert list(parsed.pop("host")) == [_URL, "https://cache.test"]
        assert parsed == {"server": "https://cache.test", **mirrors.host_options("https://cache.test")}


@pytest.mark.parametrize("registry", ["localhost", "localhost:5000", "http://127.0.0.1:32000", "[::1]:5000"])
def test_no_upstream_with_a_local_registry(registry: str) -> None:
    """With `upstream=False`, a registry on localhost is still asked, since no mirror resolves its tags."""
    own = Registry.parse(registry)
    mirrors = Mirrors((_URL, "https://cache.test"), upstream=False)
    old = b'[host."http://own.test"]\n'
    parsed = _parsed(own, mirrors, path="x", content=old)
    assert parsed.get("server") == own.server, "containerd finds it by itself if no server is named"
    assert list(parsed["host"]) == [_URL, "https://cache.test", "http://own.test"]
    assert parsed["host"]["https://cache.test"]["capabilities"] == ["pull"]


@pytest.mark.parametrize("header", ["Authorization = {!r}", "authorization = [{!r}]"])
def test_the_mirrors_of_other_nodes_are_replaced(header: str) -> None:
    """A host with a token of Rykte is left out, even if the key has changed since. Hosts with other tokens stay."""
    tokens = {"http://10.0.0.1:7950": bearer_header(b"old"), "https://cache.test": f"Bearer {'0' * 64}"}
    content = "".join(f'[host."{url}".header]\n{header.format(token)}\n' for url, token in tokens.items())
    mirrors = Mirrors((_URL,), token=bearer_header(b"new"))
    assert list(_parsed(mirrors=mirrors, content=content.encode())["host"]) == [
        _URL,
        "https://cache.test",
        _COPY,
        _LAST,
    ]


def test_both_entries_of_another_mirror_are_replaced() -> None:
    """The boot recipe names a peer twice. Only the copy of the server between these entries stays."""
    boot = hosts_toml(_HUB, Mirrors(("http://10.0.0.1:7950",), token=bearer_header(b"old")), OriginalSettings())
    assert list(_parsed(content=boot)["host"]) == [_URL, _COPY, _LAST]


@pytest.mark.parametrize("content", [None, b'[host."https://cache.test"]\n'])
def test_ipv6_entries_for_containerd_1(content: bytes | None) -> None:
    """All entries are dotted keys, and have the same order as those for containerd 2."""
    mirrors = [Mirrors(("http://[fd00::1]:5000",), containerd=each, token="Bearer t") for each in (1, 2)]
    old, new = (hosts_toml(_HUB, each, OriginalSettings("x", content)).decode() for each in mirrors)
    assert not any(line.startswith("[") and "fd00" in line for line in old.splitlines())
    assert list(tomllib.loads(old)["host"]) == list(tomllib.loads(new)["host"])
    assert "/last/v2" in old


@pytest.mark.parametrize("registry", ["localhost:5000", "rykte.invalid"])
def test_registries_with_a_single_entry(registry: str) -> None:
    """The cluster resolves no tag of localhost or of the doctor's test image, so they need no last entry."""
    assert list(_parsed(Registry.parse(registry))["host"]) == [_URL]


@pytest.mark.parametrize("is_surely_2", [False, True])
def test_a_registry_with_an_ipv6_address(is_surely_2: bool) -> None:
    """It is wrapped only for containerd 2, since version 1 would ignore a file with such a host."""
    hosts = _parsed(Registry.parse("[fd00::1]:5000"), Mirrors((_URL,), is_surely_2=is_surely_2))["host"]
    assert (_LAST in hosts) is is_surely_2
