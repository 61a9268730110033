"""`rykte pulls`: what is being pulled now, and why was a pull slow?"""

import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

import click
from msgspec.structs import replace

from app.admin.analysis.causes import registry_or_other_hosts
from app.admin.analysis.rollouts import end_of, start_of
from app.admin.documents import Cause, ImageList, NodeList, PartInfo, PullInfo, PullList, RolloutInfo
from app.admin.units import duration, rate, size, span
from app.oci.key import Digest, InvalidName, parse_typed_name
from app.plugin.api import EXIT_CODES, ApiClient, ApiError, Exit, asks_node, cluster_option, finish, json_text
from app.plugin.terminal import (
    BLANK,
    Block,
    Bullet,
    Cell,
    Column,
    Fields,
    Line,
    Paragraph,
    Styled,
    Table,
    Terminal,
    printable,
)
from app.plugin.waterfall import Axis, Step, legend, part_steps, pull_steps, tag_step, unpacking_step
from app.plugin.wording import PEERS, REGISTRY, counted, missing_reports, percent, short_digest, short_name, some

#: Time between two requests of `--watch`. The node caches the reports of its peers for as long.
_WATCH_INTERVAL_S = 0.5
#: Number of finished pulls on a terminal. A pipe gets all that the node sends.
_LATEST = 10
#: A search looks at this many pulls: all that the API gives.
_MAX_SEARCHED = 100_000
_ID = re.compile("[0-9a-f]{8}")
_UNLISTED = "A pull is listed only once its mirror sees a download. `kubectl describe pod` shows earlier errors."
_BAR_WIDTH = 12
_STATE_STYLES = {"failed": "bold red", "running": "cyan", "unpacking": "cyan", "waiting": "dim", "present": "dim"}

_WHICH = (Column("ID"), Column("NODE", "name"), Column("IMAGE", "name"))
_RUNNING = (
    *_WHICH,
    Column("", "bar"),
    Column("DONE", "number"),
    Column("SIZE", "number", optional=1),
    Column("RATE", "number"),
    Column("FROM", "name"),
    Column("LEFT", "number"),
)
_FINISHED = (
    *_WHICH,
    Column("RESULT"),
    Column("SIZE", "number"),
    Column("TOOK", "number"),
    Column("UNPACKING", "number", optional=3),
    Column("SAVED", "number", optional=1),
    Column("AGO", "number", optional=2),
)


@click.command(epilog=EXIT_CODES)
@click.argument("what", metavar="[ID|IMAGE|pod/NAME]", required=False)
@click.option("--watch", "-w", is_flag=True, help="Keep the view up to date, until Ctrl-C or the end of the pull ID.")
@click.option(
    "--rollout", is_flag=True, help="Show the rollout that the pull ID belongs to, or the latest one of IMAGE."
)
@cluster_option
@asks_node
def pulls(api: ApiClient, as_json: bool, cluster: bool, watch: bool, rollout: bool, what: str | None) -> None:
    """Show the running pulls of the node, and below them the latest finished ones.

    With ID, show why that pull was slow or failed, and each layer on a time axis. The pull may be of any node.

    With IMAGE, such as `shop/web` or `redis:7`, show the pulls of that image on all nodes, or on --node.

    With pod/NAME, show why that pod's containers wait, and the pulls of its images on its node. -n is then the pod's
    namespace. If you need -n for the mirrors, write pod/NAMESPACE/NAME.
    """
    if rollout:
        _show_rollout(api, what, watch=watch, as_json=as_json)
    images = _images_of(what, api) if what and not _ID.fullmatch(what) else []
    cluster = cluster or api.is_any_node or bool(images and not api.tunnel)

    def ask() -> PullInfo | PullList:
        if images:
            return _search(api, images, cluster=cluster, may_be_empty=watch)
        if what:
            return api.collect(f"/api/v1/pulls/{what}", PullInfo, cluster=False)
        return api.collect("/api/v1/pulls", PullList, cluster=cluster)

    terminal = Terminal()
    text = partial(_text, cluster=cluster, latest=_LATEST if terminal.is_interactive else None)
    if not watch:
        answer = ask()
        finish(answer, text(answer), _exit_code(answer), as_json=as_json)
    with suppress(KeyboardInterrupt):
        if terminal.is_interactive and not as_json:
            last = _redraw(_poll(ask), text, terminal)
        else:
            last = _append(_poll(ask), (lambda each: click.echo(json_text(each))) if as_json else _printer(cluster))
        raise click.exceptions.Exit(_exit_code(last).value)


def _exit_code(answer: PullInfo | PullList) -> Exit:
    if isinstance(answer, PullInfo):
        return Exit.of(has_fault=answer.state == "failed")
    return Exit.of(is_incomplete=answer.unknown_nodes)


# -- IMAGE and pod/NAME --


def _images_of(what: str, api: ApiClient) -> list[str]:
    """Return the names to search for. For a pod, `api` then leads to its node."""
    kind, _, pod = what.partition("/")
    try:
        if kind not in ("pod", "pods", "po") or not pod:
            parse_typed_name(what)
            return [what]
        if api.tunnel is None:
            raise click.UsageError(f"{what} needs a kubeconfig: use `kubectl rykte` without --api, or give the image")
        return [parse_typed_name(each).image_name for each in api.tunnel.select_pod(pod)]
    except InvalidName as error:
        raise click.UsageError(str(error)) from error


def _search(api: ApiClient, images: list[str], *, cluster: bool, may_be_empty: bool) -> PullList:
    known = api.collect("/api/v1/pulls", PullList, cluster=cluster, limit=str(_MAX_SEARCHED))
    running, finished = (
        [pull for pull in listed if any(_is_of(pull.image, pull.digest, each) for each in images)]
        for listed in (known.running, known.finished)
    )
    if not (running or finished or may_be_empty or known.unknown_nodes):
        where = "in the cluster" if cluster else f"on {printable(known.node)}"
        why = "The mirrors keep only their latest pulls: `rykte images` shows which nodes have an image."
        if not cluster:
            why = printable(" ".join(_unseen_pulls(api, images)))
        raise ApiError(f"no recent pull of {', '.join(images)} is known {where}. {why} {_UNLISTED}")
    return replace(known, running=running, running_total=len(running), finished=finished)


def _unseen_pulls(api: ApiClient, images: list[str]) -> Iterator[str]:
    """Yield what containerd knows about images of which the node's mirror has no pull."""
    held = api.collect("/api/v1/images", ImageList, cluster=False).images
    own = api.collect("/api/v1/nodes", NodeList, cluster=False)
    started_at = own.nodes[0].started_at or 0
    has_early_pull = False
    for image in dict.fromkeys(images):
        found = [each for each in held if any(_is_of(name, each.digest, image) for name in each.names)]
        stored_at = max((each.stored_at or 0 for each in found), default=0)
        name = short_name(image)
        if not found:
            yield f"The node does not have {name}."
        elif not stored_at:
            yield f"The node has {name}."
        elif stored_at < started_at:
            has_early_pull = True
            yield f"The node began to download {name} {span(started_at - stored_at)} before its mirror started."
        else:
            yield f"The node began to download {name} {span(own.now_at - stored_at)} ago."
    if has_early_pull:
        yield "To let the pods of a new node wait for its mirror, see docs/how-to/autoscaled-clusters.md"


def _is_of(name: str, digest: str | None, image: str) -> bool:
    """Return whether a full name and its digest mean `image`, which may lack its tag, registry and first folders."""
    key = parse_typed_name(image)
    if isinstance(key.reference, Digest):
        return str(key.reference) in (digest, name.partition("@")[2])
    if ":" in image.rpartition("/")[2]:
        return name == key.image_name or name.endswith(f"/{image}")
    repository = re.sub("[:@][^/]*$", "", name)
    return repository == f"{key.registry}/{key.repository}" or repository.endswith(f"/{image}")


# -- --watch --

#: The latest answer, and the error of the latest request if that has failed.
_Update = tuple[PullInfo | PullList, str | None]


def _poll(ask: Callable[[], PullInfo | PullList]) -> Iterator[_Update]:
    """Ask again and again, until a single pull has ended. Only the first request can raise `ApiError`."""
    answer, problem = ask(), None
    while True:
        yield answer, problem
        if isinstance(answer, PullInfo) and answer.is_over:
            return
        time.sleep(_WATCH_INTERVAL_S)
        try:
            answer, problem = ask(), None
        except ApiError as error:
            problem = f"Out of date, trying again: {error.message}"


def _redraw(
    updates: Iterable[_Update], text: Callable[[PullInfo | PullList], Iterable[Block]], terminal: Terminal
) -> PullInfo | PullList:
    """Show each answer in the place of the one before. Returns the last one."""
    with terminal.live() as show:
        for answer, problem in updates:
            show([*([Paragraph(problem, "bold red"), BLANK] if problem else []), *text(answer)])
    return answer


def _append(updates: Iterable[_Update], show: Callable[[PullInfo | PullList], None]) -> PullInfo | PullList:
    """Show each answer below the one before, and each new problem on stderr. Returns the last answer."""
    known = None
    for answer, problem in updates:
        if problem is None:
            show(answer)
        elif problem != known:
            click.echo(problem, err=True)
        known = problem
    return answer


def _printer(cluster: bool) -> Callable[[PullInfo | PullList], None]:
    """Return a function that prints the running pulls, and each finished pull once."""
    terminal = Terminal()
    printed: set[str] | None = None

    def show(answer: PullInfo | PullList) -> None:
        nonlocal printed
        if isinstance(answer, PullList):
            before = printed
            printed = {each.id for each in answer.finished}
            answer = replace(answer, finished=[each for each in answer.finished if each.id not in (before or ())])
            if before is not None and not (answer.running or answer.finished):
                return
        terminal.show([*_text(answer, cluster=cluster, latest=None), BLANK])

    return show


# -- the list --


def _text(answer: PullInfo | PullList, *, cluster: bool, latest: int | None) -> Iterator[Block]:
    if isinstance(answer, PullInfo):
        yield from _story(answer)
        return
    where = "in the cluster" if cluster else f"on {answer.node}"
    running = counted(answer.running_total, "pull") if answer.running_total else "No pull"
    shown = ""
    if answer.running_total > len(answer.running):
        shown = f", of which the oldest {len(answer.running)} are shown"
    yield Paragraph(f"{running} running {where}{shown}.{'' if cluster else ' --cluster shows all nodes.'}")
    yield from missing_reports(answer)
    if answer.running:
        yield from (BLANK, _table(_RUNNING, [_running(each) for each in answer.running], cluster))
    if answer.finished:
        yield from (
            BLANK,
            Paragraph("Finished, the latest first. `rykte pulls ID` shows where the time went."),
            BLANK,
        )
        yield _table(_FINISHED, [_finished(each, answer.now_at) for each in answer.finished[:latest]], cluster)
    if problems := dict.fromkeys((each.image, each.problem) for each in answer.finished[:latest] if each.problem):
        yield from (BLANK, *(Paragraph(f"{short_name(image)}: {problem}", REGISTRY) for image, problem in problems))


def _table(columns: Sequence[Column], rows: list[list[Cell]], cluster: bool) -> Table:
    """Return a table of pulls. That of one node has no column for the node."""
    return Table(columns, rows) if cluster else Table([columns[0], *columns[2:]], [[row[0], *row[2:]] for row in rows])


def _running(pull: PullInfo) -> list[Cell]:
    done = percent(pull.received / pull.size) if pull.size else None
    total = size(pull.size) if pull.size else None
    moving = [each for each in pull.parts if each.state == "running"]
    peers = [name for each in moving if each.source == "peers" for name in each.peers[-1:] or ["peers"]]
    source = _sources(peers, registry=any(each.source == "registry" for each in moving), shown=1)
    remaining = None if pull.remaining_s is None else span(pull.remaining_s + 0.999)
    remaining = pull.state if pull.state == "unpacking" else remaining
    return [
        pull.id,
        pull.node,
        short_name(pull.image),
        _bar(pull),
        done,
        total,
        rate(pull.bytes_per_s),
        source,
        remaining,
    ]


def _finished(pull: PullInfo, now_at: float) -> list[Cell]:
    moved = pull.from_peers + pull.from_registry
    style = REGISTRY if pull.from_registry else PEERS
    saved = Styled(percent(pull.from_peers / moved), style) if moved else None
    ago = span(now_at - pull.began_at - pull.seconds)
    times = _optional(pull.took_s), _optional(pull.unpacking_s)
    return [pull.id, pull.node, short_name(pull.image), _result(pull), size(pull.size), *times, saved, ago]


def _result(pull: PullInfo) -> Styled:
    return Styled(pull.state, _STATE_STYLES.get(pull.state, ""))


def _bar(pull: PullInfo) -> Line:
    """Return a bar that has the bytes from peers and from the registry in their colours."""
    filled = min(_BAR_WIDTH, _BAR_WIDTH * pull.received // pull.size) if pull.size else 0
    registry = round(filled * pull.from_registry / max(1, pull.from_peers + pull.from_registry))
    rest = Styled("─" * (_BAR_WIDTH - filled), "dim")
    return [Styled("━" * (filled - registry), PEERS), Styled("━" * registry, REGISTRY), rest]


def _sources(peers: Sequence[str], *, registry: bool, shown: int) -> Line:
    names = some(list(dict.fromkeys(peers)), shown)
    line = [Styled(names, PEERS)]
    if names and registry:
        line.append(Styled(","))
    if registry:
        line.append(Styled("registry", REGISTRY))
    return line


# -- one pull --


def _story(pull: PullInfo) -> Iterator[Block]:
    if pull.problem:
        failed = Styled(f"failed: {pull.problem}", _STATE_STYLES["failed"])
        yield Fields([("image", pull.image), ("node", pull.node), ("state", failed)])
        return
    state = f"{pull.state}, but the mirror has seen only a part of it"
    if pull.took_s is not None:
        steps = {"tag": pull.resolving_s, "download": pull.seconds, "unpacking": pull.unpacking_s}
        shares = ", ".join(f"{name} {duration(seconds)}" for name, seconds in steps.items() if seconds)
        state = f"{pull.state} after {duration(pull.took_s)} ({shares})"
    if pull.state == "running":
        remaining = "" if pull.remaining_s is None else f", {span(pull.remaining_s + 0.999)} left"
        state = f"running for {duration(pull.seconds)}{remaining}"
    speed = f", at {rate(pull.bytes_per_s)}" if pull.bytes_per_s else ""
    from_registry = size(pull.from_registry)
    if pull.other_hosts:
        from_registry += f", from the {registry_or_other_hosts([pull])}"
    yield Fields(
        [
            ("image", pull.image),
            ("digest", pull.digest),
            ("node", pull.node),
            ("state", Styled(state, _result(pull).style)),
            ("received", f"{size(pull.received)} of {size(pull.size)}{speed}"),
            ("peers", size(pull.from_peers)),
            ("registry", from_registry),
        ]
    )
    if pull.cause:
        yield from _cause(pull.cause)
    if pull.parts:
        yield from (BLANK, _waterfall(pull), legend([pull]))
    else:
        yield from (BLANK, Paragraph("The node's report had no room for the parts of this pull."))
    yield from _reasons(pull)


def _cause(cause: Cause) -> Iterator[Block]:
    yield from (BLANK, Paragraph(cause.headline, "bold"))
    yield from map(Bullet, cause.evidence)
    if cause.hint:
        yield Paragraph(f"Hint: {cause.hint}", indent=2)


def _reasons(pull: PullInfo) -> Iterator[Block]:
    reasons = Counter(each.fallback_text for each in pull.parts if each.kind == "layer" and each.fallback_text)
    for why, layers in reasons.items():
        yield from (BLANK, Paragraph(f"{counted(layers, 'layer')} fell back to the registry: {why}.", REGISTRY))


def _waterfall(pull: PullInfo) -> Table:
    axis = Axis(start_of(pull), end_of(pull))
    columns = (
        Column("PART"),
        Column("DIGEST", optional=4),
        Column("SIZE", "number"),
        Column("STATE", optional=3),
        Column("FROM", "name"),
        axis.column,
        Column("WAIT", "number", optional=2),
        Column("RATE", "number", optional=1),
    )

    def row(name: str, step: Step) -> list[list[Cell]]:
        return [[name, *[None] * 4, axis.draw([step]), None, None]] if step[2] > step[1] else []

    parts = [_part(each, axis.draw(part_steps(pull, each))) for each in pull.parts]
    return Table(columns, [*row("tag", tag_step(pull)), *parts, *row("unpacking", unpacking_step(pull))])


def _part(part: PartInfo, timeline: Line) -> list[Cell]:
    state = percent(part.received / part.size) if part.state == "running" and part.size else part.state
    return [
        part.kind,
        short_digest(part.digest),
        size(part.size) if part.size else None,
        Styled(state, _STATE_STYLES.get(part.state, "")),
        _sources(part.peers, registry=bool(part.from_registry) or part.source == "registry", shown=3),
        timeline,
        _optional(part.wait_s),
        rate(part.bytes_per_s) if part.kind == "layer" else None,
    ]


# -- --rollout --


def _latest_pull_id(api: ApiClient, images: list[str]) -> str:
    """Return the ID of the pull of these images that began last. After `--node` or a pod, only that node counts."""
    cluster = api.is_any_node or not api.tunnel
    known = _search(api, images, cluster=cluster, may_be_empty=False)
    latest = max([*known.running, *known.finished], key=start_of, default=None)
    if latest is None:
        missing = counted(known.unknown_nodes, "node")
        raise ApiError(f"no recent pull of {', '.join(images)} is known, but this leaves out {missing}.")
    return latest.id


def _show_rollout(api: ApiClient, what: str | None, *, watch: bool, as_json: bool) -> NoReturn:
    if watch or not what:
        raise click.UsageError("--rollout needs an image or the ID of a pull, and can't be used with --watch")

    pull_id = what if _ID.fullmatch(what) else _latest_pull_id(api, _images_of(what, api))
    rollout = api.collect(f"/api/v1/rollouts/{pull_id}", RolloutInfo, cluster=False)
    found = rollout.pulls
    axis = Axis(min(map(start_of, found)), max(map(end_of, found)))
    columns = (
        *_WHICH[:2],
        axis.column,
        Column("TOOK", "number"),
        Column("REGISTRY", "number"),
        Column("STATE", optional=1),
    )
    rows: list[list[Cell]] = [
        [it.id, it.node, axis.draw(pull_steps(it)), _optional(it.took_s), size(it.from_registry), _result(it)]
        for it in found
    ]
    title = Paragraph(f"{counted(len(found), 'pull')} of {short_name(max(each.image for each in found))}.")
    text: list[Block] = [title, Paragraph(rollout.summary)]
    if rollout.cause:
        text += _cause(rollout.cause)
    text += [BLANK, Table(columns, rows), legend(found)]
    finish(rollout, text, Exit.of(is_incomplete=len(rollout.incomplete)), as_json=as_json)


def _optional(seconds: float | None) -> str | None:
    return None if seconds is None else duration(seconds)
