"""Helm refuses values that can't work together, and names the fix."""

import re

import pytest

from lab.kubernetes.helm import refusal
from tests.typed_settings import MISTAKEN_LABEL_KEYS

pytestmark = pytest.mark.helm

REFUSED = {
    "no image": (
        {"image.repository": ""},
        r"image.repository is empty, .*--set image.repository=registry.example/rykte",
    ),
    "only the tag of an image": ({"image.repository": "", "image.tag": "v1"}, "image.repository is empty"),
    "only the digest of an image": (
        {"image.repository": "", "image.digest": f"sha256:{'0' * 64}"},
        "image.repository is empty",
    ),
    "a tag in the name of the image": (
        {"image.repository": "registry.example:5000/rykte:0.1.0"},
        r"image.repository registry.example:5000/rykte:0.1.0 must be only the image's name, .*set image.tag",
    ),
    "a list of directories": (
        {"containerd.hosts.certsDir": "/etc/containerd/certs.d:/etc/docker/certs.d"},
        "certsDir /etc/containerd/certs.d:/etc/docker/certs.d must be one directory",
    ),
    "Serf in the host's network": (
        {"access.kind": "hostNetwork", "gossip.engine": "serf", "gossip.serf.image.repository": "a.test/serf"},
        "serf can't be used with access.kind hostNetwork, .*set gossip.engine to swim",
    ),
    "a policy in the host's network": (
        {"access.kind": "hostNetwork", "networkPolicy.metricsFrom": [{"podSelector": {}}]},
        "metricsFrom has no effect with access.kind hostNetwork",
    ),
    "an update that replaces no pod": ({"updateStrategy.maxUnavailable": 0}, "maxUnavailable is 0"),
    "two ports with the same number": (
        {"ports.metrics": 7950},
        "ports.registry, ports.metrics and ports.gossip must differ",
    ),
    "a socket in a directory with others": (
        {"containerd.socket": "/run/containerd.sock"},
        "the directory of containerd.socket /run/containerd.sock can't be mounted",
    ),
    "no host that resolves tags": (
        {"resolveTags": False, "containerd.hosts.upstream": False},
        "containerd.hosts.upstream and resolveTags are both false",
    ),
    "immutable tags, but the mirrors resolve none": (
        {"resolveTags": False, "immutableTags": "."},
        "immutableTags has no effect if resolveTags is false",
    ),
    "a key and an existing Secret": (
        {"gossip.key": "AAAAAAAAAAAAAAAAAAAAAA==", "gossip.existingSecret": "mine"},
        "gossip.key and gossip.existingSecret are both set",
    ),
    "two keys on one line": ({"gossip.key": "BBBBBBBBBBBBBBBBBBBBBB==AAAAAAAAAAAAAAAAAAAAAA=="}, "gossip[./]key"),
    "an invalid name of a strict registry": (
        {"strictRegistries": ["reg.test", "reg.test/*"]},
        "strictRegistries has the invalid entry reg.test/\\*: write a registry or repository",
    ),
    "a strict registry with a tag": (
        {"strictRegistries": ["reg.test/app:1"]},
        "strictRegistries has the invalid entry",
    ),
    "a strict repository without its registry": ({"strictRegistries": ["acme/app"]}, "strictRegistries"),
    "a repository among the mirrored registries": (
        {"mirroredRegistries": ["reg.test/team"]},
        "mirroredRegistries has the invalid entry reg.test/team: write a host",
    ),
    "an additional mirror without a scheme": (
        {"containerd.hosts.additionalMirrors": ["cache.test/v2/hub"]},
        "additionalMirrors has the invalid entry cache.test/v2/hub: write a URL",
    ),
    **{
        f"a pool's label with {name}": ({"topology.poolLabels": [text]}, "write the key of one label")
        for name, text in MISTAKEN_LABEL_KEYS.items()
    },
    "a pool's label that nobody reads": (
        {"topology.poolLabels": ["group"], "topology.poolFromAPI": False},
        "topology.poolLabels has no effect",
    ),
    "a pool's label without watch-hosts": (
        {"topology.poolLabels": ["group"], "containerd.hosts.write": False},
        "topology.poolLabels has no effect",
    ),
    "a wildcard instead of a regular expression": ({"immutableTags": "*"}, "immutableTags has the invalid entry"),
    "a filter that begins with a wildcard": ({"registryFilters": ["*:latest"]}, "write a regular expression"),
    "serf without an image": ({"gossip.engine": "serf"}, "needs gossip.serf.image.repository"),
    "a dashboard without a Grafana": (
        {"grafanaDashboard.enabled": True, "grafanaDashboard.mode": "operator"},
        "grafanaDashboard.operator.instanceSelector",
    ),
    "an unknown value": ({"ports.registri": 7950}, "'registri' not allowed"),
    "a duration without a unit": ({"uninstall.timeout": 30}, "uninstall.timeout 30 is not a duration: write a number"),
    "a word as a duration": ({"upgrade.timeout": "soon"}, "upgrade.timeout soon is not a duration"),
    "a duration with an unknown unit": ({"uninstall.timeout": "20sec"}, "uninstall.timeout 20sec is not a duration"),
    "a rate with an unknown unit": (
        {"upload.rate": "100Mi"},
        "upload.rate 100Mi is not a number of bytes: .* such as 25MB",
    ),
    "a registry without a dot or port": ({"mirroredRegistries": ["default"]}, "invalid entry default: write a host"),
    "a value of the wrong type": ({"access.hostPort": "http"}, "hostPort"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_the_error_says_which_values_are_wrong(name):
    values, message = REFUSED[name]

    assert re.search(message, refusal(values))


@pytest.mark.parametrize(
    ("values", "fix"),
    [
        pytest.param({"access.kind": "nodePort"}, "access.kind=hostPort", id="a NodePort"),
        pytest.param({"updateStrategy.maxSurge": 1}, "updateStrategy.maxSurge=0", id="surge"),
        pytest.param({"containerd.hosts.mirrorURL": "http://a.test"}, "containerd.hosts.mirrorURL=", id="a proxy"),
        pytest.param(
            {"access.kind": "nodePort", "updateStrategy.maxSurge": "10%", "updateStrategy.maxUnavailable": 0},
            "access.kind=hostPort,updateStrategy.maxSurge=0",
            id="a NodePort with surge",
        ),
    ],
)
def test_a_removed_value_is_refused_with_its_replacements(values, fix):
    error = refusal(values)

    assert f"add --set {fix}. " in error
    assert re.search("set access.kind to hostNetwork. ports.gossip .* MetalLB", error)


@pytest.mark.parametrize("no_surge", [0, "0%"])
def test_the_defaults_of_removed_values_change_nothing(render, no_surge):
    """`helm upgrade --reuse-values` passes on the defaults of 0.1.0-rc.5."""
    old_defaults = {"access.nodePort": 30050, "containerd.hosts.mirrorURL": "", "updateStrategy.maxSurge": no_surge}

    assert render(old_defaults) == render()


def test_the_chart_works_without_optional_values():
    """Helm removes a value that is set to null."""
    removed = ("immutableTags", "gossip.key", "gossip.serf", "upload.rate", "serviceMonitor.interval")

    assert refusal({"serviceMonitor.enabled": True, **dict.fromkeys(removed)}) == ""
    assert refusal({"serviceMonitor": None}) == ""
