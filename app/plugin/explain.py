"""`rykte explain`: would this image come from peers, and if not, why?"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn
from urllib.parse import urlsplit

import click
import msgspec

from app.admin.documents import ExplainedPart, Explanation, Status
from app.admin.units import duration, rate, size
from app.commands.serve import serve_option
from app.doctor.diagnosis import join_names
from app.net.address import host_port
from app.oci.key import ALGORITHMS, Digest, InvalidName, Key, parse_typed_name
from app.plugin.api import ApiClient, InvalidQuestion
from app.plugin.findings import with_advice
from app.plugin.options import asks_node, cluster_option
from app.plugin.outcome import EXIT_CODES, Exit, finish
from app.plugin.terminal import BLANK, Block, Cell, Column, Fields, Paragraph, Styled, Table, Terminal
from app.plugin.wording import PEERS, REGISTRY, counted, short_digest, some

if TYPE_CHECKING:
    from app.plugin.measure import Download

_PARTS = (
    Column("PART"),
    Column("DIGEST"),
    Column("SIZE", "number"),
    Column("FROM"),
    Column("COPIES", "number"),
    Column("HOLDERS", "name"),
)
_DOWNLOADS = (Column("MEASURED"), *(Column(title, "number") for title in ("SIZE", "WAIT", "TOOK", "RATE")))
_SOURCE_STYLES = {"peers": PEERS, "registry": REGISTRY}


@click.command(epilog=EXIT_CODES)
@click.argument("image")
@click.option("--measure", is_flag=True, help="Also download what the mirror can deliver, verify it, and keep nothing.")
@click.option(
    "--mirror",
    metavar="URL",
    help="Measure at this registry address, not at that of the node. Without --api, the command then only measures, so"
    " it works from any machine.",
)
@click.option("--layers/--no-layers", default=True, help="Whether to measure the layers, or only the config.")
@serve_option("--key-file", type=click.Path(path_type=Path))
@cluster_option
@partial(asks_node, timeout_s=30.0)
def explain(
    api: ApiClient,
    as_json: bool,
    cluster: bool,
    image: str,
    measure: bool,
    mirror: str | None,
    layers: bool,
    key_file: Path | None,
) -> None:
    """Show where the layers of IMAGE would come from if the node pulled it now, and why.

    IMAGE may be short: `redis:7` means docker.io/library/redis:7. It may also be a digest.
    With --cluster, the answer is for a node that has nothing of the image.
    """
    key = _parse(image, measure=measure)
    if not measure:
        if mirror or not layers:
            raise click.UsageError("--mirror and --no-layers have an effect only with --measure: add it")
        cluster = cluster or api.is_any_node
        told = api.collect("/api/v1/explain", Explanation, cluster=cluster, image=image)
        finish(told, _text(told, cluster=cluster), _exit_code(told), as_json=as_json)
    if not mirror and api.tunnel:
        command = f"{api.tunnel.exec_command()} explain {image} --measure{'' if layers else ' --no-layers'}"
        raise InvalidQuestion(f"--measure needs the mirror's key, so it runs only in its pod: {command}")
    _measure(api, key, image, mirror, key_file, layers=layers, as_json=as_json)


def _measure(
    api: ApiClient, key: Key, image: str, mirror: str | None, key_file: Path | None, *, layers: bool, as_json: bool
) -> NoReturn:
    """Explain the image, and download what the mirror can deliver. With only a `mirror`, download all of it."""
    from app.plugin.measure import DownloadFailed, download  # only now, since it loads parts of the server

    run = partial(download, timeout_s=api.timeout_s, key_file=key_file, layers=layers)
    if mirror and api.address is None:
        downloads = run(key, mirror)
        finish({"image": str(key), "measured": downloads}, _measured(downloads), Exit.OK, as_json=as_json)
    told = api.get("/api/v1/explain", Explanation, image=image)
    if not as_json:
        Terminal().show([*_text(told), BLANK])  # now, since the download may take minutes, or fail
    digest = Digest.parse_or_none(told.digest or "")
    if told.parts is None or digest is None:
        raise DownloadFailed(f"there is nothing to measure, since no node gives the manifest of {key}")
    # By its digest, because the mirror leaves most tags to the registry.
    lacking = [each.digest for each in told.parts if each.source == "registry"]
    downloads = run(replace(key, reference=digest), mirror or _registry_address(api), left_out=lacking)
    report = {**msgspec.to_builtins(told), "measured": downloads}
    finish(report, _measured(downloads), _exit_code(told), as_json=as_json)


def _parse(image: str, *, measure: bool) -> Key:
    if measure and image.partition(":")[0] in ALGORITHMS:
        raise click.UsageError("--measure needs the name of the image too: give NAME@DIGEST")
    try:
        return parse_typed_name(image)
    except InvalidName as error:
        raise click.UsageError(str(error)) from error


def _exit_code(told: Explanation) -> Exit:
    """An image that has to come from its registry is not a fault. A containerd that can't use its mirror is one."""
    return Exit.of(has_fault=told.obstacles)


def _registry_address(api: ApiClient) -> str:
    """Return the address of the node's registry port. If it listens at all addresses, that of `--api` is used."""
    host, _, port = api.get("/api/v1/status", Status).addresses.get("registry", "").rpartition(":")
    if host in ("", "0.0.0.0", "[::]") and port.isdecimal():  # noqa: S104 - compared, not bound
        return host_port(urlsplit(api.base).hostname or "", int(port))
    return f"{host}:{port}"


def _text(told: Explanation, *, cluster: bool = False) -> Iterator[Block]:
    confirmed = [each.node for each in told.holders if each.confirmed]
    others = [f"{each.node} ({each.state})" for each in told.holders if not each.confirmed]
    yield Fields(
        [
            ("image", told.image),
            ("digest", told.digest),
            ("node", "any that lacks the image" if cluster else told.node),
            ("tag", told.resolver and f"the {told.resolver} resolves it: {told.resolver_text}"),
            ("holders", join_names(confirmed) or "none"),
            ("unconfirmed", join_names(others)),
            ("hidden", told.hidden),
        ]
    )
    if told.parts:
        yield from (BLANK, Table(_PARTS, [_part(each) for each in told.parts]), BLANK)
        sums = (("on this node", told.local), ("from peers", told.from_peers), ("from registry", told.from_registry))
        yield Fields([(label, size(count or 0)) for label, count in (sums[1:] if cluster else sums)])
    is_good = told.parts is not None and not told.from_registry and not told.obstacles
    yield from (BLANK, Paragraph(told.summary, f"bold {PEERS if is_good else REGISTRY}"))
    if told.obstacles:
        yield from (BLANK, *with_advice(told.obstacles))


def _part(part: ExplainedPart) -> list[Cell]:
    source, holders = Styled(part.source, _SOURCE_STYLES.get(part.source, "")), some(part.holders, 3, part.copies)
    return [part.kind, short_digest(part.digest), size(part.size), source, f"{part.copies:,}", holders]


def _measured(downloads: Sequence["Download"]) -> Iterator[Block]:
    if not downloads:
        yield Paragraph("Nothing was measured, since no node has a part of the image.")
        return
    rows = [
        [short_digest(each.digest), size(each.size), *map(duration, (each.wait_s, each.seconds)), _rate([each])]
        for each in downloads
    ]
    yield from (Table(_DOWNLOADS, rows), BLANK)
    total, seconds = sum(each.size for each in downloads), sum(each.seconds for each in downloads)
    text = f"{counted(len(downloads), 'blob')}, {size(total)} in {duration(seconds)} at {_rate(downloads) or '0 B/s'}"
    yield Paragraph(f"The mirror delivered {text}. Every digest is right.", "bold")


def _rate(downloads: Sequence["Download"]) -> str | None:
    return rate(sum(each.size for each in downloads) / max(1e-6, sum(each.seconds for each in downloads)))
