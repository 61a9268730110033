"""The chart's values match the options of `rykte serve`."""

import json
from typing import Any

import pytest
import yaml

from app.config.config import OPTIONS, Config
from app.config.option import Option
from lab.docs.chart_readme import at
from tests.chart.conftest import CHART, Render, only
from tests.chart.matrix import NODE_PORT, SERF

#: For each option: the chart's value, an example that is not the default, and the text that the program then gets.
VALUES: dict[str, tuple[str, Any, str]] = {
    "--registry-addr": ("ports.registry", 5001, ":5001"),
    "--metrics-addr": ("ports.metrics", 9091, ":9091"),
    "--gossip-addr": ("ports.gossip", 7947, ":7947"),
    "--node-labels-from-api": ("topology.fromAPI", True, "true"),
    "--containerd-socket": ("containerd.socket", "/run/k3s/containerd.sock", "/run/k3s/containerd.sock"),
    "--containerd-content-path": ("containerd.contentPath", "/data/content", "/data/content"),
    "--containerd-config": ("containerd.configFile", "/srv/containerd/config.toml", "/srv/containerd/config.toml"),
    "--certs-dir": ("containerd.hosts.certsDir", "/srv/certs.d", "/srv/certs.d"),
    "--engine": ("gossip.engine", "serf", "serf"),
    "--bootstrap": ("bootstrap.kind", "lease", "lease"),
    "--bootstrap-dns-name": ("bootstrap.dnsName", "a.example.", "a.example."),
    "--open": ("access.open", True, "true"),
    "--resolve-tags": ("resolveTags", False, "false"),
    "--immutable-tags": ("immutableTags", ":v", ":v"),
    "--stale-tags": ("staleTags", ":v", ":v"),
    "--check-with-secret": ("checkWithSecret", False, "false"),
    "--mirrored-registry": ("mirroredRegistries", ["docker.io", "https://reg.test"], "docker.io https://reg.test"),
    "--registry-filter": ("registryFilters", ["^a\\.b/$", "c"], "^a\\.b/$ c"),
    "--strict-registry": ("strictRegistries", ["*", "reg.test:5000/team"], "* reg.test:5000/team"),
    "--min-free-disk": ("containerd.minFreeDisk", 0, "0"),
    "--keep-layers": ("containerd.keepLayers", False, "false"),
    "--max-slowdown": ("maxSlowdown", 1.5, "1.5"),
    "--upload-rate": ("upload.rate", "50MB", "50MB"),
    "--log-level": ("log.level", "debug", "debug"),
}
#: Options without a value in the chart, and the reasons.
WITHOUT_VALUE = {
    "--node-name": "the chart sets it to the name of the pod's node",
    "--advertise-addr": "the chart sets it to the pod's address",
    "--zone": "the chart sets it to the label of the pod's node",
    "--containerd-namespace": "the kubelet always uses k8s.io",
    "--default-registry": "containerd names the registry in each request",
    "--herd": "it is seldom needed, and `extraEnv` can set it",
    "--store": "pods serve the node's containerd",
    "--docker-socket": "Kubernetes does not pull through Docker",
    "--bootstrap-lease-name": "the Lease has the name of the release, as in the Role",
    "--serf-rpc-addr": "the agent in the sidecar listens at the default address",
    "--serf-rpc-auth-file": "only this pod can reach the agent's RPC",
    "--exchange-dir": "the chart sets it if it writes hosts.toml",
    "--key-file": "the chart mounts the Secret with the keys",
}
#: Options whose default in the chart is different, and the reasons.
OTHER_DEFAULT = {
    "--bootstrap": "the chart has a headless Service for DNS",
    "--bootstrap-dns-name": "the chart has a headless Service for DNS",
    "--containerd-content-path": "the chart must know which directory to mount",
    "--certs-dir": "the chart must know which directory to mount",
}
NEEDED_BESIDE = {"--engine": SERF}
DEFAULTS = yaml.safe_load((CHART / "values.yaml").read_text())
SCHEMA = json.loads((CHART / "values.schema.json").read_text())


def variables(render: Render, values: dict[str, Any]) -> dict[str, str | None]:
    """Return the mirror's environment. Variables that the kubelet fills in are None."""
    container = only(render(values), "DaemonSet")["spec"]["template"]["spec"]["containers"][0]
    return {each["name"]: each.get("value") for each in container["env"]}


def is_useless_in_a_pod(option: Option) -> bool:
    """Return whether the option only works with a choice that the chart does not offer, such as `--store layout`."""
    flag, _, choice = (option.only_with or option.needed_by).partition(" ")
    return bool(choice) and choice not in (schema_at(VALUES[flag][0]).get("enum", [choice]) if flag in VALUES else ())


def test_every_option_has_a_value_or_a_reason():
    """Each option has a value, or a reason why there is none."""
    assert not VALUES.keys() & WITHOUT_VALUE.keys()
    left_out = OPTIONS.keys() - VALUES.keys() - WITHOUT_VALUE.keys()
    assert [flag for flag in sorted(left_out) if not is_useless_in_a_pod(OPTIONS[flag])] == []


@pytest.mark.parametrize("flag", VALUES)
def test_a_value_reaches_the_program(render, flag):
    """A value in the chart sets the variable of its option, and the program can read it."""
    path, value, text = VALUES[flag]
    found = variables(render, {**NEEDED_BESIDE.get(flag, {}), path: value})
    assert found[OPTIONS[flag].variable] == text
    for part in text.split() if OPTIONS[flag].repeatable else [text]:
        OPTIONS[flag].parse(part)


@pytest.mark.parametrize("flag", sorted(VALUES.keys() - OTHER_DEFAULT.keys()))
def test_defaults_are_the_same(render, flag):
    """The chart and the program have the same defaults."""
    option = OPTIONS[flag]
    text = variables(render, {}).get(option.variable) or None
    if text is None:
        assert not option.default
    else:
        assert option.parse(text) == option.parse(option.default)


@pytest.mark.parametrize("kind", SCHEMA["properties"]["access"]["properties"]["kind"]["enum"])
@pytest.mark.parametrize(
    ("values", "asking_kinds"),
    [
        ({}, ("hostPort", "hostNetwork")),
        ({"checkWithSecret": False}, ()),
        ({"containerd.hosts.mirrorURL": "http://127.0.0.1:8000"}, ()),
    ],
)
def test_a_secret_stays_on_its_node(render, kind, values, asking_kinds):
    """A mirror asks for no pull secret if that is turned off, or if a NodePort or a proxy could pass the secret on."""
    access = NODE_PORT if kind == "nodePort" else {"access.kind": kind}
    found = variables(render, access | values)
    assert found["RYKTE_CHECK_WITH_SECRET"] == ("true" if kind in asking_kinds else "false")


def test_default_host_port_is_not_5000():
    """The default hostPort is not 5000. Many nodes have their own registry there, and would lose its connections."""
    assert DEFAULTS["access"]["hostPort"] == OPTIONS["--registry-addr"].default_value[1]
    assert DEFAULTS["access"]["hostPort"] not in (80, 443, 5000, 5001)


def test_all_variables_are_known(render):
    """All variables in the chart belong to options or commands."""
    for values in ({}, SERF):
        assert variables(render, values).keys() <= {each.variable for each in OPTIONS.values()} | {"RYKTE_API"}


def test_complete_environment_is_accepted(render):
    """The program accepts the complete rendered environment."""
    for values in ({}, SERF, {"bootstrap.kind": "lease"}):
        environ = {name: text or "" for name, text in variables(render, values).items()}
        Config.from_options({}, environ | {"RYKTE_NODE_NAME": "n1", "RYKTE_ADVERTISE_ADDR": "10.0.0.7"})


def test_variables_in_values_are_escaped(render):
    """`$(NAME)` in a value is escaped, because the kubelet would replace it."""
    assert variables(render, {"immutableTags": "a$(HOME)"})["RYKTE_IMMUTABLE_TAGS"] == "a$$(HOME)"


def test_numbers_and_removed_values(render):
    """A large number is written with all digits. The variable of a removed value is empty, which counts as unset."""
    found = variables(render, {"upload.rate": 25_000_000, "log.level": None})
    assert (found["RYKTE_UPLOAD_RATE"], found["RYKTE_LOG_LEVEL"]) == ("25000000", "")


def test_an_option_without_a_value(render):
    """The example of `extraEnv` sets its option."""
    found = variables(render, {"extraEnv": [{"name": "RYKTE_HERD", "value": "false"}]})
    environ = {name: text or "" for name, text in found.items()}
    assert not Config.from_options({"node_name": "n1", "advertise_addr": "10.0.0.7"}, environ).herd


def test_all_tags_are_fixed_without_upstream(render):
    """If containerd may not ask the registry, all tags are immutable, unless `immutableTags` is set."""
    closed = {"containerd.hosts.upstream": False}
    assert variables(render, closed)["RYKTE_IMMUTABLE_TAGS"] == "."
    assert variables(render, {**closed, "immutableTags": ":v"})["RYKTE_IMMUTABLE_TAGS"] == ":v"


def schema_at(path: str) -> dict[str, Any]:
    """Return the schema of a value, with references resolved."""
    found = SCHEMA
    for name in path.split("."):
        found = found["properties"][name]
    return SCHEMA["$defs"][found["$ref"].rpartition("/")[2]] if "$ref" in found else found


def test_choices_in_the_schema_are_accepted():
    """The program accepts each word that the schema offers."""
    offered = {flag: schema_at(path).get("enum", []) for flag, (path, *_) in VALUES.items()}
    assert {"--engine", "--bootstrap", "--log-level"} <= {flag for flag, words in offered.items() if words}
    for flag, words in offered.items():
        for word in words:
            OPTIONS[flag].parse(word)


def test_numbers_in_the_schema_are_accepted():
    """The program accepts the smallest and the largest number that the schema allows."""
    numbers = {flag: schema_at(path) for flag, (path, value, text) in VALUES.items() if text == str(value)}
    limited = {flag: found for flag, found in numbers.items() if "maximum" in found}
    assert {"--upload-rate", "--min-free-disk"} == limited.keys()
    for flag, found in limited.items():
        for number in (found["minimum"], found["maximum"]):
            OPTIONS[flag].parse(str(number))


def test_the_schema_has_every_value():
    """The schema has the same keys as values.yaml, so it accepts all values and finds mistyped ones."""

    def compare(schema: Any, value: Any, path: str) -> None:
        if schema.get("additionalProperties") is False:
            assert schema["properties"].keys() == value.keys(), path
            for key, inner in value.items():
                compare(schema["properties"][key], inner, f"{path}.{key}")

    assert SCHEMA["additionalProperties"] is False
    compare(SCHEMA, DEFAULTS, "")
    assert at(DEFAULTS, ["containerd", "hosts", "write"]) is True
