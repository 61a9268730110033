"""A cluster with two node pools, set up as the chart does it, in which an owner's pods pull private images.

The owner's pod runs on `holder`. Other pods then try to get the same image on `node`, which is in the same pool, or on
`outsider`, which is in another. The tests play the kubelet, and so write its records themselves.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_granted, wait_until_served
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.integration.chart_nodes import chart_lab, routes_file, try_pull
from tests.integration.scripted import HOST, ScriptedRegistry

POOLS = {"holder": "usual", "node": "usual", "outsider": "other"}
#: A registry needs a hosts.toml of its own on each node, or the first attempt in an outage would fail for every pod.
_PORTS = range(7000, 7040)


class OwnersCluster:
    """The nodes of a `chart_lab` with the names in `POOLS`."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.holder, self.node, self.outsider = (lab.nodes[name] for name in POOLS)
        self._unused_ports: Iterator[int] = iter(_PORTS)

    def new_registry(self) -> ScriptedRegistry:
        """Return a registry that is not started, and of whose state no mirror knows anything."""
        return ScriptedRegistry(self.lab, port=next(self._unused_ports))

    def install(self, pools: Mapping[str, str] = POOLS) -> None:
        """Start `watch-hosts` and the mirror on each node."""
        registries = [f"--registry={HOST}:{port}" for port in _PORTS]
        for node in self.lab.nodes.values():
            _records_directory(node).mkdir(parents=True, exist_ok=True)
            node.rykte.start_watch_hosts(
                *registries, f"--kubelet-dir={_kubelet_directory(node)}", pool=pools[node.name]
            )
        for node in self.lab.nodes.values():
            wait_until(f"watch-hosts has written the files of {node.name}", routes_file(node).exists, timeout_s=30)
        self.lab.start_mirrors()

    def hold(self, name: str, image: Image, login: str = LOGIN) -> None:
        """Let the holder pull the image, and wait until the pull has earned its grant, and the others know of it."""
        outcome = try_pull(self.holder, name, login)
        assert outcome.ok, outcome
        wait_until_granted(self.holder.digest_of(name), holder=self.holder)
        self.wait_until_shared(name, image)

    def wait_until_shared(self, name: str, image: Image) -> None:
        """Wait until the other nodes know that the holder has the tag and all of the image."""
        registry, _, tag = name.partition("/")
        parts = [by_digest(name, digest) for digest in image.digests]
        wait_until_served(tag, *parts, holder=self.holder, at=[self.node, self.outsider], registry=registry)

    def write_record(self, name: str, image: Image, *, secrets: Sequence[str] = ()) -> None:
        """Write the holder's kubelet's record of a pull with these secrets. Without any, all pods may use the image."""
        users = {
            "kubernetesSecrets": [{"credentialHash": _kubelets_hash(secret)} for secret in secrets] or None,
            "nodePodsAccessible": not secrets,
        }
        record = {
            "kind": "ImagePulledRecord",
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "imageRef": image.config.digest,
            "credentialMapping": {name.removesuffix(":main"): users},
        }
        draft = _kubelet_directory(self.holder) / "record.tmp"
        draft.write_text(json.dumps(record))
        draft.rename(_records_directory(self.holder) / f"sha256-{_sha256(image.config.digest)}")


@contextmanager
def installed_cluster(release: Release) -> Iterator[OwnersCluster]:
    """Yield a cluster whose containerds and mirrors run."""
    with chart_lab(release, list(POOLS)) as lab:
        owners = OwnersCluster(lab)
        lab.start_containerds()
        owners.install()
        yield owners

        for node in lab.nodes.values():
            node.rykte.watch_hosts.kill()  # a stop would restore each of the many files


def by_digest(name: str, digest: str) -> str:
    """Return the name with this digest in place of the tag `main`."""
    return f"{name.removesuffix(':main')}@{digest}"


def wait_until_open(name: str, *, to: str, at: Node) -> None:
    """Wait until `rykte explain` says that the pods of `everybody` or of the node's `pool` could pull in an outage."""
    wait_until(
        f"{name} is open to {to} at {at.name}",
        partial(explain_outage, at, name),
        satisfies=lambda outage: outage["pods"] == to,
        timeout_s=20,
    )


def wait_until_some_secret_is_granted(name: str, *, holder: Node) -> None:
    """Like `wait_until_granted`, but also for a grant that comes from a record, and so has no label."""
    wait_until(
        f"{holder.name} has the grant of a secret for {name}",
        partial(explain_outage, holder, name),
        satisfies=lambda outage: outage["advice"].startswith("Some pull secret has a grant."),
        timeout_s=20,
    )


def explain_outage(node: Node, name: str) -> dict[str, str]:
    return dict(node.rykte.api(f"explain?image={name}")["outage"])


def _kubelet_directory(node: Node) -> Path:
    return node.containerd.config.with_name("kubelet")


def _records_directory(node: Node) -> Path:
    return _kubelet_directory(node) / "image_manager/pulled"


def _kubelets_hash(secret: str) -> str:
    username, password = secret.split(":")
    return _sha256(f'{{"username":"{username}","password":"{password}"}}')


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
