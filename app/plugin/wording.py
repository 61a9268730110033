"""How the commands write shares, names and findings, and in which colours."""

import re
from collections.abc import Iterator, Sequence

from app.admin.documents import ImageList, NodeState, PullList
from app.plugin.terminal import Block, Bullet, Paragraph

PEERS = "bright_blue"  # the style of bytes from peers
REGISTRY = "yellow"  # the style of bytes from a registry
#: What `parse_typed_name` adds to a name. A first folder with a dot stays, since it would look like a registry.
_DOCKER_HUB = re.compile(r"^docker\.io/(library/(?=[^/]+$)|(?=[^/.]+/))")
_LONG_DIGEST = re.compile(r"(sha\d+:[0-9a-f]{12})[0-9a-f]+")
#: Why the report of a node is missing although it may be healthy, and what to do.
_MISSING_REASONS = {
    NodeState.PENDING: "no report has arrived yet. Try again, or give a longer --timeout.",
    NodeState.LEFT_OUT: "the mirror has no room for more reports. You can still ask each node by --node or --api.",
}


def percent(share: float) -> str:
    """Return a share from 0 to 1, rounded down, so that `100%` means all."""
    return f"{int(min(share, 1) * 100 + 1e-9)}%"


def counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def some(names: Sequence[str], shown: int, total: int = 0) -> str:
    """Return the first names, and the number of the others: `n1,n2,+5`. `total` counts if the list is incomplete."""
    more = max(total, len(names)) - len(names[:shown])
    return ",".join([*names[:shown], *([f"+{more}"] if more else [])])


def short_name(image: str) -> str:
    """Return the name of an image as people type it, with 12 digits of its digest."""
    return _LONG_DIGEST.sub(r"\1", _DOCKER_HUB.sub("", image))


def short_digest(digest: str) -> str:
    return digest.rpartition(":")[2][:12]


def missing_reports(answer: ImageList | PullList) -> Iterator[Block]:
    """Yield a warning if the answer lacks the reports of some nodes, with the reasons."""
    if answer.unknown_nodes:
        yield Paragraph(f"This leaves out {counted(answer.unknown_nodes, 'node')}.", "yellow")
        yield from (Bullet(missing_because(state, count)) for state, count in sorted(answer.unknown_states.items()))


def missing_because(state: NodeState, count: int) -> str:
    """Return why the reports of this many nodes are missing, and what to do."""
    reason = _MISSING_REASONS.get(state, "see `rykte status --cluster`.")
    return f"{counted(count, 'node')} {'is' if count == 1 else 'are'} {state}: {reason}"
