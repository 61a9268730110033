"""Changes the keys of a lab's running mirrors. They share one key file, and each notices a change on its own."""

from collections.abc import Sequence
from functools import partial

from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until


def change_keys(lab: Lab, *keys: str, at: Sequence[Node] = ()) -> None:
    """Write the key file, and wait until the mirrors of the nodes `at` (default: all that run) have read it."""
    nodes = at or [node for node in lab.nodes.values() if node.rykte.process.is_running()]
    changes_before = {node: _count_logged_changes(node) for node in nodes}

    lab.key_file.write_text("\n".join(keys))

    for node, before in changes_before.items():
        wait_until(
            f"{node.name} has logged more than {before} changes of the keys",
            partial(_count_logged_changes, node),
            satisfies=lambda changes, before=before: changes > before,
        )


def _count_logged_changes(node: Node) -> int:
    return node.rykte.process.log.read_text().count("the keys have changed")
