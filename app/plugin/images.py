"""`rykte images`: which images are where, and which would be lost with one node?"""

from collections.abc import Iterator

import click

from app.admin.documents import ImageInfo, ImageList
from app.admin.units import size
from app.plugin.api import ApiClient
from app.plugin.options import asks_node, cluster_option
from app.plugin.outcome import EXIT_CODES, Exit, finish
from app.plugin.terminal import BLANK, Block, Cell, Column, Paragraph, Styled, Table
from app.plugin.wording import counted, missing_reports, short_digest, short_name, some

_COLUMNS = (
    Column("IMAGE", "name"),
    Column("DIGEST", optional=4),
    Column("PLATFORM", optional=5),
    Column("SIZE", "number"),
    Column("COPIES", "number"),
    Column("INCOMPLETE", "number", optional=3),
    Column("ZONES", "name", optional=1),
    Column("NODES", "name", optional=2),
)
_COPIES_STYLES = {0: "bold red", 1: "bold yellow"}
#: Number of nodes and of zones that a line names.
_NAMED = 3


@click.command(epilog=EXIT_CODES)
@click.argument("name", required=False)
@cluster_option
@click.option("--last-copies", is_flag=True, help="Show only images that one node alone has. Implies --cluster.")
@asks_node
def images(api: ApiClient, as_json: bool, cluster: bool, last_copies: bool, name: str | None) -> None:
    """List the images of the node. With --cluster, list those of all nodes, and count the complete copies.

    NAME selects images: by a name such as `redis:7`, or by a part of a name or digest.
    """
    cluster = cluster or last_copies or api.is_any_node
    found = api.collect(
        "/api/v1/images", ImageList, cluster=cluster, q=name, last_copies="true" if last_copies else None
    )
    text = _text(found, name, cluster=cluster, last_copies=last_copies)
    finish(found, text, Exit.of(is_incomplete=found.unknown_nodes), as_json=as_json)


def _text(found: ImageList, name: str | None, *, cluster: bool, last_copies: bool) -> Iterator[Block]:
    if found.images:
        rows = [row for each in found.images for row in _rows(each)]
        yield Table(_COLUMNS, rows) if cluster else _of_one_node(rows)
        yield BLANK
    summary = counted(found.total, "image") + (f" with {name!r}" if name else "")
    # The nodes whose reports are missing may have further images, and further copies of these.
    fate = "may be lost with one node" if found.unknown_nodes else "would be lost with one node"
    where = "on the nodes that are included" if found.unknown_nodes else "in the cluster"
    if last_copies:
        yield Paragraph(f"{summary} {fate}.")
    elif cluster:
        lost = f" {found.last_copies:,} {fate}: see --last-copies." if found.last_copies else ""
        yield Paragraph(f"{summary} {where}.{lost}")
    else:
        yield Paragraph(f"{summary} on {found.node}. --cluster shows those of all nodes.")
    if found.total > len(found.images):
        yield Paragraph(f"Only the first {len(found.images):,} are shown: give a part of a name.", "yellow")
    yield from missing_reports(found)


def _rows(image: ImageInfo) -> Iterator[list[Cell]]:
    """Yield a row for each tag, so that `grep` finds them all. A name with a digest counts only if there is no tag."""
    tags = [each for each in image.names if "@" not in each]
    for name in tags or image.names or [""]:
        yield [
            short_name(name),
            short_digest(image.digest),
            ",".join(image.platforms),
            size(image.size),
            Styled(f"{image.copies:,}", _COPIES_STYLES.get(image.copies, "")),
            f"{image.incomplete:,}" if image.incomplete else None,
            some(image.zones, _NAMED),
            some(image.nodes, _NAMED, image.copies),
        ]


def _of_one_node(rows: list[list[Cell]]) -> Table:
    """Return the table without the columns that count nodes."""
    incomplete = Styled("incomplete", "bold yellow")
    return Table((*_COLUMNS[:4], Column("LAYERS")), [[*row[:4], incomplete if row[5] else "complete"] for row in rows])
