"""Waits until mirrors have learned which node has some content.

A *holder* is a node that has a blob, a manifest or a tag. Its mirror tells the others by gossip, which takes a moment.
A test that pulls too early gets the image from the registry, and not from the holder:

    first.pull("team/app:v1")
    wait_until_served("team/app:v1", *image.digests, holder=first, at=second)
    second.pull("team/app:v1")

If the registry is then going to fail, the image also needs a *grant*, which says who may have it. A pull earns that
just after its end, so call `wait_until_granted` first.

In each function, `at` is the node whose mirror is asked, or several nodes.
"""

from collections.abc import Iterable
from functools import partial

from app.content.containerd.records import tag_label
from app.content.values import TagEvent
from app.oci.key import parse_image_name
from lab.nodes.node import Node
from lab.nodes.upstream import REGISTRY
from lab.waiting import DEFAULT_TIMEOUT_S, wait_until

_CONFIRMATION_TIMEOUT_S = 20


def wait_until_known(
    *references: str, holder: Node, at: Node | Iterable[Node], timeout_s: float = DEFAULT_TIMEOUT_S
) -> None:
    """Wait until the mirrors list the holder for each reference, which is a digest or an image's full name."""
    nodes = _as_list(at)
    for reference in references:
        wait_until(
            f"each of these mirrors lists {holder.name} as a holder of {reference}",
            partial(_holders_by_mirror, nodes, reference),
            satisfies=lambda by_mirror: all(holder.name in holders for holders in by_mirror.values()),
            timeout_s=timeout_s,
        )


def wait_until_forgotten(
    reference: str, *, holder: Node, at: Node | Iterable[Node], timeout_s: float = DEFAULT_TIMEOUT_S
) -> None:
    """Wait until none of the mirrors lists the holder for this digest or full name."""
    wait_until(
        f"none of these mirrors lists {holder.name} as a holder of {reference}",
        partial(_holders_by_mirror, _as_list(at), reference),
        satisfies=lambda by_mirror: all(holder.name not in holders for holders in by_mirror.values()),
        timeout_s=timeout_s,
    )


def wait_until_served(
    tag: str, *digests: str, holder: Node, at: Node | Iterable[Node], registry: str = REGISTRY
) -> None:
    """Wait until the holder confirms `repository:tag` when the mirrors ask it, and is known to have the digests.

    To be known as a tag's holder is not enough: a busy node can advertise a tag before it has noticed the image's
    config, and does not resolve the tag until then.
    """
    name = f"{registry}/{tag}"
    for node in _as_list(at):
        wait_until(
            f"{holder.name} confirms {name} to {node.name}",
            partial(_holder_entries, node, name),
            satisfies=lambda holders: any(entry["node"] == holder.name and entry["confirmed"] for entry in holders),
            timeout_s=_CONFIRMATION_TIMEOUT_S,
        )
        wait_until_known(*digests, holder=holder, at=node)


def wait_until_granted(digest: str, *, holder: Node | Iterable[Node]) -> None:
    """Wait until the holder, or one of several, has a grant for the image. Its mirror announces that at once."""
    holders = _as_list(holder)
    wait_until(
        f"one of these nodes has a grant for {digest}",
        lambda: {node.name: node.grant_count(digest) for node in holders},
        satisfies=lambda counts: any(counts.values()),
    )


def wait_until_marked(holder: Node, name: str, *, is_marked: bool = True) -> None:
    """Wait until the holder has saved that the tag with this full name has moved on, or has deleted that again."""
    label = tag_label(TagEvent.OUTDATED, parse_image_name(name).fingerprint)
    wait_until(
        f"the image {name} on {holder.name} has {'a' if is_marked else 'no'} mark",
        lambda: holder.containerd.ctr("content", "ls", f"digest=={_target_of(holder, name)}"),
        satisfies=lambda listing: (label in listing) is is_marked,
    )


def _target_of(holder: Node, name: str) -> str:
    _header, row = holder.containerd.ctr("images", "ls", f"name=={name}").splitlines()
    return row.split()[2]


def _as_list(nodes: Node | Iterable[Node]) -> list[Node]:
    return [nodes] if isinstance(nodes, Node) else list(nodes)


def _holders_by_mirror(nodes: list[Node], reference: str) -> dict[str, set[str]]:
    return {node.name: node.rykte.holders(reference) for node in nodes}


def _holder_entries(node: Node, name: str) -> list[dict[str, object]]:
    return list(node.rykte.api(f"explain?image={name}")["holders"])
