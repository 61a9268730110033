"""`rykte images`: which images are where, and which would be lost with one node?"""

from collections.abc import Iterator, Sequence

import click

from app.admin.documents import ImageInfo, ImageList
from app.admin.units import format_size
from app.plugin.api import ApiClient
from app.plugin.options import api_options, cluster_option, json_option
from app.plugin.outcome import EXIT_CODES_HELP, ExitCode, print_and_exit
from app.plugin.terminal import BLANK, Block, Cell, Column, Paragraph, Styled, Table
from app.plugin.wording import counted, first_names, missing_reports_warning, short_digest, short_name

_IMAGE_COLUMNS = (
    Column("IMAGE", "name"),
    Column("DIGEST", drop_rank=4),
    Column("PLATFORM", drop_rank=5),
    Column("SIZE", "number"),
)
_NODE_COLUMNS = (*_IMAGE_COLUMNS, Column("LAYERS"), Column("PINNED", drop_rank=1))
_CLUSTER_COLUMNS = (
    *_IMAGE_COLUMNS,
    Column("COPIES", "number"),
    Column("INCOMPLETE", "number", drop_rank=3),
    Column("ZONES", "name", drop_rank=1),
    Column("NODES", "name", drop_rank=2),
    Column("PINNED", "name", drop_rank=3),
)
#: An image stands out if no node has all its layers, or only one.
_STYLES_BY_COPIES = {0: "bold red", 1: "bold yellow"}
_MAX_NAMES_IN_CELL = 3


@click.command(epilog=EXIT_CODES_HELP)
@click.argument("name", required=False)
@cluster_option
@click.option(
    "--last-copies", is_flag=True, help="Show only names that at most one node serves completely. Implies --cluster."
)
@json_option
@api_options()
def images(api: ApiClient, as_json: bool, cluster: bool, last_copies: bool, name: str | None) -> None:
    """List the images of the node. With --cluster, list those of all nodes, and count the complete copies.

    NAME selects images: by a name such as `redis:7`, by a part of a name, or by six or more digits of a digest.
    A node counts only for its own tags and repositories, so the names of one image can have different COPIES.
    PINNED says where a pin keeps the kubelet from deleting the image.
    """
    cluster = cluster or last_copies or api.targets_whole_cluster
    image_list = api.collect(
        "/api/v1/images", ImageList, cluster=cluster, q=name, last_copies="true" if last_copies else None
    )
    image_list = api.without_deleted_nodes(image_list)

    blocks = _image_list_blocks(image_list, name, cluster=cluster, last_copies=last_copies)
    code = ExitCode.of(is_incomplete=bool(image_list.unknown_nodes))
    print_and_exit(image_list, blocks, code, as_json=as_json)


def _image_list_blocks(image_list: ImageList, name: str | None, *, cluster: bool, last_copies: bool) -> Iterator[Block]:
    if image_list.images:
        yield _cluster_table(image_list.images) if cluster else _node_table(image_list.images)
        yield BLANK

    # Above a warning about lost images, "0 images would be lost" would read like a denial.
    has_only_images_without_copy = last_copies and image_list.total and not image_list.last_copies
    if not has_only_images_without_copy:
        yield Paragraph(_summary_sentence(image_list, name, cluster=cluster, last_copies=last_copies))
    if cluster:
        yield from _warnings_about_images_without_copy(image_list)
    if image_list.total > len(image_list.images):
        yield Paragraph(f"Only the first {len(image_list.images):,} are shown: give a part of a name.", "yellow")
    yield from missing_reports_warning(image_list)


def _summary_sentence(image_list: ImageList, name: str | None, *, cluster: bool, last_copies: bool) -> str:
    matches = counted(image_list.last_copies if last_copies else image_list.total, "image")
    if name:
        matches += f" with {name!r}"
    if not cluster:
        return f"{matches} on {image_list.node}. --cluster shows those of all nodes."

    # The nodes whose reports are missing may have further images, and further copies of these. So we claim less.
    if image_list.unknown_nodes:
        where = "on the nodes that are included"
        at_risk = "may be lost with one node"
    else:
        where = "in the cluster"
        at_risk = "would be lost with one node"

    if last_copies and image_list.found != 0:  # after a typo, "0 images would be lost" would falsely reassure
        return f"{matches} {at_risk}."
    if image_list.last_copies:
        return f"{matches} {where}. {image_list.last_copies:,} {at_risk}: see --last-copies."
    return f"{matches} {where}."


def _warnings_about_images_without_copy(image_list: ImageList) -> Iterator[Paragraph]:
    if image_list.lost:
        verb = "is" if image_list.lost == 1 else "are"
        yield Paragraph(
            f"{counted(image_list.lost, 'image')} {verb} lost: no node offers some layer, so other nodes need a"
            " registry or a new import. `rykte explain IMAGE` shows the layer.",
            "bold red",
        )
    if image_list.incomplete:
        verb = "has" if image_list.incomplete == 1 else "have"
        yield Paragraph(
            f"{counted(image_list.incomplete, 'image')} {verb} no complete copy, and may depend on one node.", "yellow"
        )


def _node_table(listed_images: Sequence[ImageInfo]) -> Table:
    rows = []
    for image in listed_images:
        layers = Styled("incomplete", "bold yellow") if image.incomplete else "complete"
        pinned = "yes" if image.pinned else None
        rows += [[*_image_cells(image, name), layers, pinned] for name in _row_names(image)]
    return Table(_NODE_COLUMNS, rows)


def _cluster_table(listed_images: Sequence[ImageInfo]) -> Table:
    rows = []
    for image in listed_images:
        rows += [[*_image_cells(image, name), *_copies_cells(image)] for name in _row_names(image)]
    return Table(_CLUSTER_COLUMNS, rows)


def _row_names(image: ImageInfo) -> list[str]:
    """Return a name for each row of the image. Each tag and repository gets a row, so that `grep` finds them all."""
    tagged_repositories = {name.rpartition(":")[0] for name in image.names if "@" not in name}
    names = [name for name in image.names if name.partition("@")[0] not in tagged_repositories]
    return names or [""]


def _image_cells(image: ImageInfo, name: str) -> list[Cell]:
    return [short_name(name), short_digest(image.digest), ",".join(image.platforms), format_size(image.size)]


def _copies_count_cell(image: ImageInfo) -> Cell:
    if image.excluded and not image.copies:
        return "excluded"
    return Styled("lost" if image.lost else f"{image.copies:,}", _STYLES_BY_COPIES.get(image.copies, ""))


def _copies_cells(image: ImageInfo) -> list[Cell]:
    return [
        _copies_count_cell(image),
        f"{image.incomplete:,}" if image.incomplete else None,
        first_names(image.zones, limit=_MAX_NAMES_IN_CELL),
        first_names(image.nodes, limit=_MAX_NAMES_IN_CELL, total=image.copies),
        first_names(image.pinned_nodes, limit=_MAX_NAMES_IN_CELL, total=image.pinned),
    ]
