"""With real containerds, `kubectl rykte doctor` names exactly the pods whose pulls then fail in an outage.

A fake kubectl has the pods and their secrets, and the test pulls for them as a kubelet would.
"""

import json
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from app.plugin.pre_pull.pod_status import PullStatus, Stage
from lab.nodes.containerd import Release
from lab.nodes.image import Image
from lab.nodes.port_forward import forwarded
from lab.nodes.rykte import METRICS_PORT
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until_equal
from tests.app.plugin.fake_kubectl import FakeKubectl, mirror_pod, run_plugin
from tests.app.plugin.starts.objects import pod, pod_spec, pull_secret
from tests.integration.chart_nodes import is_containerd_1, try_pull
from tests.integration.owners_cluster import OwnersCluster, installed_cluster
from tests.integration.scripted import ScriptedRegistry

#: By the name of their Secret. The registry accepts both, but only the first has ever pulled.
LOGINS = {"steady": LOGIN, "rotated": f"{LOGIN}-new"}


@pytest.fixture
def owners(release: Release) -> Iterator[OwnersCluster]:
    with installed_cluster(release) as owners:
        yield owners


@pytest.fixture
def kubectl(owners: OwnersCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeKubectl]:
    """It reaches only the mirror of `node`, which has no images."""
    fake = FakeKubectl(tmp_path)
    fake.set_nodes()
    fake.set_pods(mirror_pod(0, bound_node=owners.node.name))
    fake.set_token(owners.node.rykte.token.removeprefix("Bearer "))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with forwarded(owners.node.namespace, METRICS_PORT) as url:
        fake.forward_ports_to(urlsplit(url).netloc)
        yield fake


def push_derived(registry: ScriptedRegistry, repository: str, base: Image) -> tuple[str, Image]:
    image = Image((*base.layers, *Image.of(repository, 1000).layers))
    for blob in (image.config, *image.layers):
        registry.push_blob(repository, blob)
    return registry.push_manifest(repository, image.manifest), image


def ask_doctor() -> dict[str, str]:
    """Return the fault of each pod that would not start, by the pod's name."""
    diagnosis = json.loads(run_plugin("doctor", "--json").stdout)["workloads"]["diagnosis"]
    assert diagnosis["skipped"] == []
    return {each["what"].split()[0].removeprefix("pod/shop/"): each["name"] for each in diagnosis["findings"]}


def test_the_doctor_names_exactly_the_pods_that_then_fail(
    release: Release, owners: OwnersCluster, kubectl: FakeKubectl
) -> None:
    holder = owners.holder
    with owners.new_registry() as registry:
        registry.tokens[LOGINS["rotated"]] = "member"
        images = {name: registry.push(name) for name in ("public", "private", "private-torn", "private-mended")}
        images["derived"] = push_derived(registry, "private-derived", base=images["public"][1])
        for name, image in images.values():
            owners.hold(name, image)
        names = {repository: name for repository, (name, _) in images.items()}
        names["unused"], _ = registry.push("unused")

        # The holder loses a layer of two images, as if it had discarded it. One of them then gets the doctor's fix.
        for repository in ("private-torn", "private-mended"):
            holder.containerd.ctr("content", "rm", images[repository][1].layers[0].digest)
        holder.containerd.ctr("content", "fetch", "--skip-verify", "--user", LOGIN, names["private-mended"])

        pods = {
            "public": (names["public"], "rotated"),
            "steady": (names["private"], "steady"),
            "derived": (names["derived"], "steady"),
            "mended": (names["private-mended"], "steady"),
            "rotated": (names["private"], "rotated"),
            "no-secret": (names["private"], ""),
            "torn": (names["private-torn"], "steady"),
            "unused": (names["unused"], ""),
        }
        for secret, login in LOGINS.items():
            username, password = login.split(":")
            kubectl.put("Secret", pull_secret(secret, {registry.name: {"username": username, "password": password}}))
        specs = {name: pod_spec(image, secrets=[secret]) for name, (image, secret) in pods.items()}
        kubectl.set_list("unfinished-pods", *(pod(name, spec, node=holder.name) for name, spec in specs.items()))

        predicted = {
            "rotated": "secret-without-grant",
            "no-secret": "pool-without-grant",
            "torn": "layers-on-no-node",
            "unused": "image-on-no-node",
        }
        # The holder has pulled with a secret, and containerd 1.x can't check whether it has needed that.
        if is_containerd_1(release):
            predicted["public"] = "secret-without-grant"
        wait_until_equal("the doctor's findings", ask_doctor, predicted, timeout_s=60)
        refusal = try_pull(holder, names["private"], f"{LOGIN}-wrong")

        # The derived image comes first, so that the node does not have its base yet.
        registry.login_faults[""] = 503
        pull = partial(try_pull, owners.node)
        in_order = sorted(pods.items(), key=lambda item: item[0] != "derived")
        outcomes = {name: pull(image, LOGINS.get(secret, "")) for name, (image, secret) in in_order}

    assert {name for name, outcome in outcomes.items() if not outcome.ok} == predicted.keys(), outcomes

    # A pre-pull tells these two errors apart, to decide whether it may do without the registry's approval.
    assert PullStatus(Stage.FAILED, outcomes["rotated"].message).lacks_registry
    assert not PullStatus(Stage.FAILED, refusal.message).lacks_registry
