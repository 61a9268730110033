"""The configuration as a whole: defaults, derived values, and all mistakes at once."""

import pickle
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from app.config.config import OPTIONS, Config
from app.config.option import ConfigError
from lab.docs.options import page


def _config(
    environ: Mapping[str, str] | None = None, route: str | None = "10.0.0.7", **given: str | list[str]
) -> Config:
    given = {"open": "true", **given}
    return Config.from_options(given, environ, host_name=lambda: "node-7", route_address=lambda **_: route)


def _mistakes(environ: Mapping[str, str] | None = None, route: str | None = "10.0.0.7", **given: str) -> Sequence[str]:
    with pytest.raises(ConfigError) as refused:
        _config(environ, route, **given)
    assert str(refused.value) == "\n".join(refused.value.mistakes)
    return refused.value.mistakes


def test_documented_defaults() -> None:
    """The defaults have their documented values."""
    config = _config()
    assert (config.node_name, config.zone) == ("node-7", "")
    assert config.registry_addr == ("0.0.0.0", 7950)
    assert config.metrics_addr == ("0.0.0.0", 7951)
    assert config.gossip_addr == ("0.0.0.0", 7946)
    assert config.advertise_addr == "10.0.0.7"
    assert (config.store, config.layout_path) == ("containerd", None)
    assert config.containerd_socket == Path("/run/containerd/containerd.sock")
    assert (config.containerd_namespace, config.containerd_content_path) == ("k8s.io", None)
    assert (config.engine, config.bootstrap) == ("swim", "none")
    assert config.resolve_tags
    assert config.immutable_tags.search("docker.io/library/nginx:1.27") is None
    assert (config.default_registry, config.mirrored_registries, config.registry_filters) == ("docker.io", (), ())
    assert config.log_level == "info"


@pytest.mark.parametrize(
    ("program", "port"),
    [
        ("docker-registry", 5000),
        ("a second registry", 5001),
        ("Prometheus and Cockpit", 9090),
        ("node-exporter", 9100),
        ("the kubelet", 10250),
    ],
)
def test_default_ports_are_rarely_used_by_others(program: str, port: int) -> None:
    """The default ports are not those of other programs that often run on a node."""
    config = _config()
    assert port not in (config.registry_addr[1], config.metrics_addr[1]), program


def test_settings_survive_pickling() -> None:
    """A configuration can be pickled."""
    config = _config(registry_filter=["^a/", "b$"], layout_path="/l", store="layout")
    assert pickle.loads(pickle.dumps(config)) == config


def test_environment_variables() -> None:
    """Each option can be set by its variable. Lists are separated by white space."""
    config = _config({"RYKTE_REGISTRY_ADDR": "127.0.0.1:6000", "RYKTE_MIRRORED_REGISTRY": "docker.io ghcr.io"})
    assert config.registry_addr == ("127.0.0.1", 6000)
    assert config.mirrored_registries == ("docker.io", "ghcr.io")


def test_gossip_host_is_advertised() -> None:
    """The host of `--gossip-addr` is advertised, whatever the default route is."""
    assert _config(gossip_addr="127.0.0.5:7946").advertise_addr == "127.0.0.5"


@pytest.mark.parametrize(
    ("gossip_addr", "advertised"), [("[::]:7946", "fd00::7"), ("0.0.0.0:7946", "10.0.0.7"), (":7946", "10.0.0.7")]
)
def test_gossip_wildcard_chooses_the_family(gossip_addr: str, advertised: str) -> None:
    """A machine with routes of both families advertises the address at which its gossip listens."""

    def route_address(*, same_family_as: str | None = None) -> str:
        return "fd00::7" if ":" in (same_family_as or "") else "10.0.0.7"

    config = Config.from_options({"open": "true", "gossip_addr": gossip_addr}, route_address=route_address)
    assert config.advertise_addr == advertised


def test_wildcard_address_for_ipv6() -> None:
    """If an IPv6 address is advertised, an empty host means `::`."""
    config = _config(route="fd00::7")
    assert config.registry_addr == ("::", 7950)
    assert config.gossip_addr == ("::", 7946)


def test_peers_without_a_port() -> None:
    """Peers without a port get the node's own gossip port."""
    config = _config(bootstrap="static", bootstrap_peers="a.test,b.test:1", gossip_addr=":7000")
    assert config.bootstrap_peers == (("a.test", 7000), ("b.test", 1))


def test_all_mistakes_are_reported_together() -> None:
    """One error lists all mistakes."""
    mistakes = _mistakes({"RYKTE_ZONE": "a b"}, registry_addr="5000", herd="20", engine="raft", store="layout")
    assert mistakes == (
        "--registry-addr '5000' has no port: write :7950 for all interfaces, 127.0.0.1:7950 or [::1]:7950",
        "--zone 'a b' (from the variable RYKTE_ZONE) is not a name:"
        " write at most 63 letters, digits, dots, dashes and underscores",
        "--engine 'raft' is not a choice here: write swim or serf",
        "--herd '20' is neither yes nor no: write true or false",
        "--store layout needs --layout-path DIR",
    )


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"store": "layout"}, "--store layout needs --layout-path"),
        ({"layout_path": "/l"}, "--layout-path has no effect without --store layout"),
        (
            {"store": "layout", "layout_path": "/l", "containerd_content_path": "/c"},
            "--containerd-content-path has no effect without --store containerd",
        ),
        ({"bootstrap": "static"}, "--bootstrap static needs --bootstrap-peers"),
        ({"bootstrap": "static", "bootstrap_peers": ", "}, "--bootstrap static needs --bootstrap-peers"),
        ({"bootstrap_peers": "a"}, "--bootstrap-peers has no effect without --bootstrap static"),
        ({"bootstrap": "dns"}, "--bootstrap dns needs --bootstrap-dns-name"),
        ({"bootstrap_dns_name": "a"}, "--bootstrap-dns-name has no effect without --bootstrap dns"),
        ({"bootstrap": "lease"}, "--bootstrap lease needs --bootstrap-lease-name"),
        ({"bootstrap_lease_name": "a"}, "--bootstrap-lease-name has no effect without --bootstrap lease"),
        ({"bootstrap": "lease", "bootstrap_lease_name": "A"}, "--bootstrap-lease-name 'A' is not a name in Kubernetes"),
        ({"metrics_addr": ":7950"}, "--registry-addr and --metrics-addr are both 0.0.0.0:7950"),
        ({"metrics_addr": "127.0.0.1:7950"}, "--registry-addr and --metrics-addr are both 127.0.0.1:7950"),
        ({"gossip_addr": ":7951"}, "--metrics-addr and --gossip-addr are both 0.0.0.0:7951"),
        ({"gossip_addr": ":7950"}, "--registry-addr and --gossip-addr are both 0.0.0.0:7950"),
        (
            {"gossip_addr": "10.0.0.1:7946", "advertise_addr": "fd00::1"},
            "--advertise-addr fd00::1 is IPv6 and --gossip-addr 10.0.0.1:7946 is IPv4",
        ),
        ({"engine": "raft"}, "--engine 'raft' is not a choice here: write swim or serf"),
        ({"open": "false"}, "--key-file is not given: make a key with `rykte keygen > FILE`"),
        ({"gossip_addr": "[::]:7946", "advertise_addr": "10.0.0.1"}, "(`:7946` takes the advertised one's)"),
        (
            {"bootstrap": "static", "bootstrap_peers": "[fd00::1],fd00::2", "advertise_addr": "10.0.0.1"},
            "--bootstrap-peers are all IPv6 and --advertise-addr 10.0.0.1 is IPv4: give",
        ),
        (
            {"bootstrap": "static", "bootstrap_peers": "10.0.0.2", "advertise_addr": "fd00::1"},
            "--bootstrap-peers are all IPv4 and --advertise-addr fd00::1 is IPv6: give",
        ),
        ({"serf_rpc_addr": ":7373"}, "--serf-rpc-addr ':7373' has no host: write 127.0.0.1:7373"),
        ({"serf_rpc_addr": "127.0.0.1:1"}, "--serf-rpc-addr has no effect without --engine serf"),
        ({"serf_rpc_auth_file": "/f"}, "--serf-rpc-auth-file has no effect without --engine serf"),
    ],
)
def test_contradicting_options(given: dict[str, str], words: str) -> None:
    """Each contradiction between options is one line that names the flag and the fix."""
    mistakes = _mistakes(None, "10.0.0.7", **given)
    assert len(mistakes) == 1
    assert words in mistakes[0]


def test_use_of_the_keys() -> None:
    """The keys encrypt the gossip unless a Serf agent does that."""
    assert _config(open="false", key_file="/k").encrypts_gossip
    assert not _config(open="false", key_file="/k", engine="serf").encrypts_gossip
    assert not _config().encrypts_gossip


def test_same_port_on_two_addresses() -> None:
    """Two ports may have the same number on different addresses."""
    config = _config(registry_addr="127.0.0.2:5000", metrics_addr="127.0.0.3:5000")
    assert config.registry_addr[1] == config.metrics_addr[1]


@pytest.mark.parametrize("peers", ["10.0.0.2,fd00::2", "peers.test,fd00::2", "peers.test"])
def test_peers_of_both_families_may_be_named(peers: str) -> None:
    """The list of peers may have names, and both IPv4 and IPv6 addresses."""
    assert _config(bootstrap="static", bootstrap_peers=peers, advertise_addr="10.0.0.1").bootstrap_peers


def test_no_default_route() -> None:
    """Without a default route, `--advertise-addr` is required, and the error says what to give."""
    (mistake,) = _mistakes(route=None)
    assert "--advertise-addr is not given" in mistake
    assert "127.0.0.1" in mistake
    assert _config(route=None, advertise_addr="127.0.0.1").advertise_addr == "127.0.0.1"


def test_host_name_is_no_valid_node_name() -> None:
    """If the host name is no valid node name, the error says where the value comes from."""
    with pytest.raises(
        ConfigError, match=r"the host name 'a b', which is the default of --node-name, .*: give --node-name"
    ):
        Config.from_options({"open": "true"}, host_name=lambda: "a b", route_address=lambda **_: "10.0.0.1")


def test_one_mistake_causes_no_further_errors() -> None:
    """An invalid option does not cause further mistakes in rules that depend on it."""
    assert len(_mistakes(gossip_addr="x", route=None)) == 1


def test_options_for_the_admission() -> None:
    """`admission()` returns the rules that the options set."""
    admission = _config(mirrored_registry=["docker.io"], registry_filter=["/secret/"], resolve_tags="false").admission()
    assert admission.admits_repository("docker.io", "library/nginx")
    assert not admission.admits_repository("ghcr.io", "library/nginx")
    assert not admission.admits_repository("docker.io", "a/secret/b")
    assert not admission.resolve_tags


def test_bad_immutable_tags_are_refused() -> None:
    """An expression for `--immutable-tags` is refused if it is invalid or has no effect."""
    (mistake,) = _mistakes(immutable_tags="v[0-9")
    assert "--immutable-tags 'v[0-9' is not a regular expression" in mistake
    (mistake,) = _mistakes(immutable_tags=":v", resolve_tags="false")
    assert "--immutable-tags has no effect without --resolve-tags true" in mistake
    assert not _config(immutable_tags="", resolve_tags="false").resolve_tags


def test_every_option_has_a_help_text() -> None:
    """Each option has a flag, a metavar and a description in whole sentences."""
    for each in OPTIONS.values():
        assert each.flag.startswith("--")
        assert each.metavar, each.flag
        assert each.description.endswith("."), each.flag


def test_options_page_is_up_to_date() -> None:
    """docs/reference/options.md is up to date. If not, run `python -m lab.docs.options > docs/reference/options.md`."""
    assert (Path(__file__).parents[3] / "docs/reference/options.md").read_text() == page()
