"""Reads the profiles. Each has a distribution's settings for images and registries, from the sources that it names.

A profile also has the files for the registry `company.test:5443`, as this distribution configures a registry with a CA
of its own. If helm/distributions has a values file of the same name, the chart gets it.
"""

from pathlib import Path
from typing import Literal

import msgspec


class NodeFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A file of a node, or a directory if it has no text. In all these distributions, it belongs to root."""

    text: str | None = None  # `$COMPANY_CA` stands for the certificate
    mode: int = 0o644
    selinux_types: tuple[str, ...] = ()  # if any, only pods of these types can read this directory


class Profile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One kind of node."""

    title: str
    sources: tuple[str, ...]  # the docs link to the first one
    setup: str  # what users must set, in Markdown
    containerd: str  # the distribution's version
    release: str  # the nearest one that the lab has
    image_gc_used_percent: int  # the kubelet removes unused images if the disk is this full
    eviction_free_percent: int  # it evicts pods if less is free
    max_parallel_pulls: int | Literal["unlimited"]  # 1 stands for the kubelet's `serializeImagePulls: true`
    files: dict[str, NodeFile]
    config: str = "/etc/containerd/config.toml"
    needs_node_setup: bool = False  # `files` shows the node after this setup
    imports_archives: bool = False  # at its start, the node imports images as `Containerd.import_as_k3s` does
    limits: dict[str, str] = msgspec.field(default_factory=dict)  # broken promises, by the finding of `helm test`

    @property
    def discards_layers(self) -> bool:
        return any("discard_unpacked_layers = true" in (file.text or "") for file in self.files.values())


PROFILES = {
    path.stem: msgspec.toml.decode(path.read_bytes(), type=Profile)
    for path in sorted(Path(__file__).parent.glob("*.toml"))
}
