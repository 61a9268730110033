"""`rykte explain`."""

import json
from itertools import repeat

import msgspec
import pytest
from msgspec.structs import replace

from app.admin.documents import ExplainedPart, Explanation, FindingInfo, Holder
from app.oci.key import Digest
from tests.app.plugin.fake_mirror import CONFIG, INDEX, LAYER, Registry
from tests.app.plugin.node_api import NodeApi, run, words

_INDEX, _CONFIG, _LAYER = (str(Digest.of(each)) for each in (INDEX, CONFIG, LAYER))
_PARTS = [
    ExplainedPart(_CONFIG[:19], "config", 23, "peers", 9, ["n2", "n3", "n4", "n5"]),
    ExplainedPart(_LAYER[:19], "layer", 500_000, "registry", 0, []),
]
_HOLDERS = [Holder("n2", "10.0.0.2", "alive", True), Holder("n3", "10.0.0.3", "suspect", False)]
_TOLD = Explanation(
    "n1",
    "docker.io/library/redis:7",
    _INDEX,
    "The summary.",
    "registry",
    "it is up",
    _HOLDERS,
    None,
    _PARTS,
    0,
    23,
    500_000,
    [],
)


def test_explanation(node: NodeApi) -> None:
    """The command shows who resolves the tag, who has each layer, and how many bytes would come from the registry."""
    node.answers(_TOLD)
    result = run(node.url, "explain", "redis:7")
    assert (result.exit_code, node.asked) == (0, [("/api/v1/explain", "wait=12&image=redis%3A7")])
    assert words(result) == [
        "image docker.io/library/redis:7",
        f"digest {_INDEX}",
        "node n1",
        "tag the registry resolves it: it is up",
        "holders n2",
        "unconfirmed n3 (suspect)",
        "",
        "PART DIGEST SIZE FROM COPIES HOLDERS",
        f"config {_CONFIG[7:19]} 23 B peers 9 n2,n3,n4,+6",
        f"layer {_LAYER[7:19]} 500.0 kB registry 0 -",
        "",
        "on this node 0 B",
        "from peers 23 B",
        "from registry 500.0 kB",
        "",
        "The summary.",
    ]


def test_obstacle(node: NodeApi) -> None:
    """A fault that keeps containerd from the mirror is shown with its fix. The exit code is 1."""
    node.answers(replace(_TOLD, obstacles=[FindingInfo("hosts-missing", "none", "hosts", "error", "Bad.", "Add it.")]))
    result = run(node.url, "explain", "redis:7")
    assert (result.exit_code, words(result)[-3:]) == (1, ["error: hosts-missing: none", "Bad.", "Fix: Add it."])


def test_unknown_image(api: str) -> None:
    """If no node has the manifest, the command says that it can't know the layers, and that it can't measure."""
    result = run(api, "explain", "redis:7")
    assert (result.exit_code, "layers are unknown" in result.stdout) == (0, True)
    result = run(api, "explain", "redis:7", "--measure")
    assert (result.exit_code, "nothing to measure" in result.stderr) == (1, True)


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "127.0.0.1"])
def test_measure(node: NodeApi, api: str, registry: Registry, host: str) -> None:
    """`--measure` asks the node's registry port for the explained digest, without the layers that no node has."""
    del registry.content["1"], registry.content[_LAYER]
    status = msgspec.json.decode(run(api, "status", "--json").stdout)
    status["addresses"]["registry"] = f"{host}:{registry.url.rpartition(':')[2]}"
    node.documents["/api/v1/status"] = repeat(status)
    node.answers(_TOLD)
    result = run(node.url, "explain", "redis:1", "--measure")
    assert (result.exit_code, "The summary." in words(result)) == (0, True)
    assert words(result)[-1].startswith("The mirror delivered 1 blob, 23 B in ")
    assert registry.asked[0] == (f"/v2/library/redis/manifests/{_INDEX}", "ns=docker.io")
    report = json.loads(run(node.url, "explain", "redis:1", "--measure", "--json").stdout)
    assert (report["summary"], [each["digest"] for each in report["measured"]]) == ("The summary.", [_CONFIG])


def test_measure_from_another_machine(registry: Registry) -> None:
    """With `--mirror` and without `--api`, the command needs no API, as in `helm test`."""
    result = run("", "explain", "--measure", "redis:1", "--mirror", registry.url)
    assert (result.exit_code, "2 blobs, 500.0 kB" in result.stdout) == (0, True)
    assert run("", "explain", "--measure", "redis:2", "--mirror", registry.url).exit_code == 1


@pytest.mark.parametrize(
    ("arguments", "text"),
    [(["nginx:"], "such as redis:7"), ([_INDEX, "--measure"], "NAME@DIGEST"), (["a", "--no-layers"], "with --measure")],
)
def test_invalid_arguments(arguments: list[str], text: str) -> None:
    """Invalid arguments lead to exit code 2, and the error names the fix."""
    result = run("127.0.0.1:1", "explain", *arguments)
    assert (result.exit_code, text in result.stderr) == (2, True)


@pytest.mark.parametrize(
    ("source", "problem", "sum_line", "exit_code"),
    [("missing", "Import it.", "missing 500.0 kB", 1), ("cache", None, "from cache 500.0 kB", 0)],
)
def test_an_air_gap(node: NodeApi, source: str, problem: str | None, sum_line: str, exit_code: int) -> None:
    """No bytes are said to come from a registry, and an image that can't be pulled is a fault."""
    parts = [_PARTS[0], replace(_PARTS[1], source=source)]
    node.answers(replace(_TOLD, resolver="cluster", parts=parts, from_registry=0, is_air_gap=True, problem=problem))

    result = run(node.url, "explain", "redis:7")

    assert result.exit_code == exit_code
    assert sum_line in words(result)
    assert "registry" not in result.stdout
