"""Snapshots of certs.d, the directory with containerd's hosts.toml files.

The container `watch-hosts` of a mirror's pod adds the mirror to these files. An uninstall must restore them exactly,
and may leave only the CA's certificate.
"""

from typing import NamedTuple

from app.hosts.files import LOCK_FILE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.node import Node
from lab.kubernetes.release import NAMESPACE_PATH
from lab.waiting import wait_until, wait_until_equal
from tests.file_snapshots import CA_FILE


class Entry(NamedTuple):
    """A file, or a directory with an empty content."""

    mode: int
    content: bytes


#: All entries below one node's certs.d, by their relative path.
CertsDir = dict[str, Entry]
#: The same for each node, by its name.
CertsDirs = dict[str, CertsDir]


def read_certs_dir(node: Node) -> CertsDir:
    def read_entries() -> CertsDir:
        entries = {}
        for path in sorted(node.certs_dir.rglob("*")):
            content = path.read_bytes() if path.is_file() else b""
            entries[str(path.relative_to(node.certs_dir))] = Entry(path.stat().st_mode, content)
        return entries

    # The lock file exists while `watch-hosts` changes the directory. If the file stays, the test fails.
    return wait_until(
        f"nobody is changing certs.d on {node.name}", read_entries, satisfies=lambda entries: LOCK_FILE not in entries
    )


def read_certs_dirs(cluster: Cluster) -> CertsDirs:
    return {name: read_certs_dir(node) for name, node in cluster.nodes.items()}


def read_restored_certs_dir(node: Node) -> CertsDir:
    """Return the entries that must be as before the install once the mirror is gone: all but the CA's certificate."""
    return {path: entry for path, entry in read_certs_dir(node).items() if path != CA_FILE}


def read_restored_certs_dirs(cluster: Cluster) -> CertsDirs:
    return {name: read_restored_certs_dir(node) for name, node in cluster.nodes.items()}


def wait_for_hosts_toml(node: Node, registry: str, timeout_s: float = 30) -> None:
    """Wait until `watch-hosts` has noticed that the node uses this registry, and has written a file for it."""
    wait_until(
        f"{node.name} has a hosts.toml for {registry}",
        lambda: [file.parent.name for file in node.certs_dir.glob("*/hosts.toml")],
        satisfies=lambda registries: registry in registries,
        timeout_s=timeout_s,
    )


def assert_uninstall_left_nothing(cluster: Cluster, original_certs_dirs: CertsDirs) -> None:
    """Check that certs.d is restored, and that the release's namespace has no Secret and no pod."""

    def names_of(resource: str) -> list[str]:
        return [item["metadata"]["name"] for item in cluster.api.items(f"{NAMESPACE_PATH}/{resource}")]

    assert read_restored_certs_dirs(cluster) == original_certs_dirs
    assert names_of("secrets") == []
    wait_until_equal("the pods in the release's namespace", lambda: names_of("pods"), [], timeout_s=60)
