"""Reads the profiles. A profile describes a node of one Kubernetes distribution, as far as images are concerned.

It has the distribution's files for containerd and the limits of its kubelet, from the sources that it names. It also
has the files for the registry `company.test:5443`, as this distribution configures a registry with a CA of its own.

If helm/distributions has a values file with the profile's name, the tests install the chart with it.
"""

from pathlib import Path
from typing import Literal

import msgspec


class NodeFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A file or directory of a node. In all these distributions, it belongs to root."""

    #: None for a directory. `$COMPANY_CA` stands for the certificate of the company's registry.
    text: str | None = None
    mode: int = 0o644
    #: If there are any, only pods of these types can read this directory.
    selinux_types: tuple[str, ...] = ()


class Profile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of one NAME.toml."""

    # For the table in docs/how-to/distributions.md:

    title: str
    #: URLs. The table links to the first.
    sources: tuple[str, ...]
    #: What users must set, in Markdown.
    setup: str
    #: The version of containerd that the distribution ships.
    containerd: str
    #: Whether `setup` has a step on the nodes. `files` shows a node after that step.
    needs_node_setup: bool = False
    #: The values that `setup` names beside the values file, by their paths.
    values: dict[str, object] = msgspec.field(default_factory=dict)
    #: The promises that Rykte can't keep here: a text for users, by the finding with which `helm test` reports it.
    limits: dict[str, str] = msgspec.field(default_factory=dict)

    # The node:

    #: The lab's containerd that is nearest to the distribution's, as a key of `lab.nodes.containerd.RELEASES`.
    release: str
    #: By their absolute paths.
    files: dict[str, NodeFile]
    #: The path of containerd's configuration, which is one of the `files`.
    config: str = "/etc/containerd/config.toml"
    #: Whether the node imports images at its start, as `Containerd.import_as_k3s` does.
    imports_archives: bool = False

    # The kubelet:

    #: It removes unused images if the disk is this full.
    image_gc_used_percent: int
    #: It evicts pods if less than this is free.
    eviction_free_percent: int
    #: 1 stands for `serializeImagePulls: true`.
    max_parallel_pulls: int | Literal["unlimited"]

    @property
    def discards_layers(self) -> bool:
        """Whether containerd deletes a layer's blob once it has unpacked the layer."""
        return any("discard_unpacked_layers = true" in (file.text or "") for file in self.files.values())


#: All profiles, by the names of their files.
PROFILES = {
    path.stem: msgspec.toml.decode(path.read_bytes(), type=Profile)
    for path in sorted(Path(__file__).parent.glob("*.toml"))
}
