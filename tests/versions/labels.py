"""Reads the labels in which mirrors of any release keep their state in containerd."""

import re

from lab.nodes.node import Node
from lab.waiting import wait_until


def own_labels(node: Node, *digests: str) -> set[str]:
    """Return the labels that mirrors have put on this content (default: all), with their values."""
    listing = node.containerd.ctr("content", "list", *(f"digest=={digest}" for digest in digests))
    return set(re.findall(r"[\w./]*rykte\.[^,\s]+", listing))


def wait_for_new_confirmation(node: Node, labels_before: set[str]) -> None:
    wait_until(
        f"{node.name} has saved the confirmation of the tag",
        lambda: own_labels(node) - labels_before,
        satisfies=lambda labels: any(label.startswith("rykte.confirmed.") for label in labels),
    )
