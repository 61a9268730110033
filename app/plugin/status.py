"""`rykte status`: are the nodes healthy, and how much traffic do they save?"""

from collections import Counter
from collections.abc import Iterator, Sequence

import click

from app.admin.documents import Gossip, NodeInfo, NodeList, NodeState, Status, Store
from app.admin.units import size, span
from app.doctor.diagnosis import join_names
from app.plugin.api import ApiClient
from app.plugin.findings import at_fault, by_name, early_pull_lines, headline, outage_lines
from app.plugin.options import asks_node, cluster_option
from app.plugin.outcome import EXIT_CODES, Exit, finish
from app.plugin.terminal import BLANK, Block, Cell, Column, Fields, Paragraph, Styled, Table
from app.plugin.wording import counted, missing_because, percent

#: The style of each state, and the exit code that it leads to.
_STATES = {
    NodeState.BLOCKED: ("bold red", Exit.FAULT),
    NodeState.MISSING: ("bold red", Exit.FAULT),
    NodeState.FAILED: ("bold red", Exit.FAULT),
    NodeState.UNREACHABLE: ("bold red", Exit.FAULT),
    NodeState.UNHEALTHY: ("bold red", Exit.FAULT),
    NodeState.WARNING: ("bold yellow", Exit.FAULT),
    NodeState.OTHER_VERSION: ("cyan", Exit.NO_ANSWER),
    NodeState.LEFT_OUT: ("cyan", Exit.NO_ANSWER),
    NodeState.PENDING: ("cyan", Exit.NO_ANSWER),
    NodeState.STARTING: ("cyan", Exit.OK),
    NodeState.STOPPING: ("cyan", Exit.OK),
    NodeState.HEALTHY: ("green", Exit.OK),
}
_SHARING = {"parents": "copies from", "children": "copied by", "waits_for": "waits for", "awaited_by": "awaited by"}
_COLUMNS = (
    Column("NODE", "name"),
    Column("STATE"),
    Column("ADDRESS", optional=2),
    Column("ZONE", optional=4),
    Column("VERSION", optional=1),
    Column("UPTIME", "number", optional=5),
    Column("FROM PEERS", "number"),
    Column("FROM REGISTRY", "number"),
    Column("TO PEERS", "number"),
    Column("FINDINGS", "name", optional=3),
)


@click.command(epilog=EXIT_CODES)
@cluster_option
@asks_node
def status(api: ApiClient, as_json: bool, cluster: bool) -> None:
    """Show whether the node is healthy, and how many of containerd's bytes came from peers instead of a registry.

    With --cluster, show one line for each node, the worst first. The bytes are those of the last day, also from
    before a restart of the mirrors. With a kubeconfig, a node whose mirror does not run is listed too, and so is one
    that the start-up taint blocks.
    """
    cluster = cluster or api.is_any_node
    nodes = api.all_nodes() if cluster else api.own_node()
    codes = {_STATES[each.state][1] for each in nodes.nodes}
    code = Exit.of(has_fault=Exit.FAULT in codes, is_incomplete=Exit.NO_ANSWER in codes)
    if cluster:
        finish(nodes, _cluster(nodes), code, as_json=as_json)
    own = api.get("/api/v1/status", Status)
    finish(own, _node(own, nodes), code if own.ready else Exit.FAULT, as_json=as_json)


def _cluster(nodes: NodeList) -> Iterator[Block]:
    yield Table(_COLUMNS, [_row(each, nodes.now_at) for each in nodes.nodes])
    yield BLANK
    counts = Counter(each.state for each in nodes.nodes)
    states = ", ".join(f"{counts[state]:,} {state}" for state in reversed(NodeState) if counts[state])
    running = sum(each.pulling for each in nodes.nodes)
    yield Fields(
        [
            ("nodes", states),
            ("pulls", f"{running:,} running: see `rykte pulls --cluster`" if running else None),
            *_traffic(nodes),
        ]
    )
    if counts[NodeState.PENDING]:
        yield from (BLANK, Paragraph(missing_because(NodeState.PENDING, counts[NodeState.PENDING]), "yellow"))
    yield from _problems(nodes, "`rykte doctor --cluster` names the fixes.")
    if nodes.early_nodes:
        yield from (BLANK, *early_pull_lines(nodes))


def _row(node: NodeInfo, now_at: float) -> list[Cell]:
    traffic = node.traffic
    sizes = [*map(size, (traffic.from_peers, traffic.from_registries, traffic.to_peers))] if traffic else [None] * 3
    uptime = None if node.started_at is None else span(now_at - node.started_at)
    findings = ",".join(dict.fromkeys(each.name for each in node.findings if not each.about))
    return [node.node, _state(node), node.host, node.zone, node.version, uptime, *sizes, findings]


def _state(node: NodeInfo) -> Styled:
    return Styled(node.state.value, _STATES[node.state][0])


def _traffic(nodes: NodeList) -> list[tuple[str, str | Styled]]:
    traffic, period = nodes.traffic, f"in the last {span(nodes.now_at - nodes.since_at)}"
    across = f", {size(traffic.across_zones)} of it from other zones" if traffic.across_zones else ""
    if traffic.zone_unknown and (across or any(node.zone for node in nodes.nodes)):
        across += f", {size(traffic.zone_unknown)} with an unknown zone"
    saved: str | Styled = f"nothing yet: containerd has pulled nothing {period}"
    if traffic.saved_share is not None:
        saved = Styled(f"{percent(traffic.saved_share)} of the bytes that were pulled {period}", "bold")
    missing = f"incomplete: {counted(nodes.incomplete_nodes, 'node')} may have pulled bytes that were not counted"
    return [
        ("from peers", size(traffic.from_peers) + across),
        ("from registry", size(traffic.from_registries)),
        ("to peers", size(traffic.to_peers)),
        ("saved", saved),
        ("", Styled(missing, "yellow") if nodes.incomplete_nodes else ""),
    ]


def _problems(nodes: NodeList, fix: str) -> Iterator[Block]:
    """Yield each problem once, with the nodes that have it. Yields nothing if there is none."""
    problems: dict[tuple[NodeState, str], list[str]] = {}
    for node in nodes.nodes:
        if node.problem:
            problems.setdefault((node.state, node.problem), []).append(node.node)
    findings = by_name((node.node, each) for node in nodes.nodes for each in node.findings)
    if problems or findings or nodes.outages:
        yield BLANK
    yield from outage_lines(nodes.outages)
    for (state, problem), names in problems.items():
        yield Paragraph(f"{state}: {join_names(names)}", _STATES[state][0])
        yield Paragraph(problem, indent=2)
    for found in findings:
        first = found[0][1]
        yield headline(first, at_fault(found))
        yield Paragraph(first.what if len(found) == 1 else first.meaning, indent=2)
    if findings:
        yield Paragraph(fix)


def _node(status: Status, nodes: NodeList) -> Iterator[Block]:
    members = ", ".join(f"{number:,} {state}" for state, number in status.members.items())
    yield Fields(
        [
            ("node", status.node),
            *(("state", _state(each)) for each in nodes.nodes),
            ("ready", None if status.ready else Styled(f"no: {status.reason or 'no reason given'}", "bold red")),
            ("doctor", "has not inspected the node yet" if status.findings is None else None),
            ("version", status.version),
            ("uptime", span(status.uptime_s)),
            *_traffic(nodes),
            ("last from peer", f"{span(nodes.now_at - status.from_peers_at)} ago" if status.from_peers_at else None),
            ("members", f"{members or 'none'}: see `rykte status --cluster`"),
            *((label, ", ".join(status.sharing.get(key, ()))) for key, label in _SHARING.items()),
            ("requests", f"{status.requests_running} running"),
            *_registries(status),
            *_store(status.store),
            ("access", "open to every client, see --open" if status.open else "by credential"),
            ("engine", status.engine),
            ("encryption", _encryption(status.gossip)),
            *((f"{name} at", address) for name, address in status.addresses.items()),
        ]
    )
    yield from _problems(nodes, "`rykte doctor` names the fixes.")


def _registries(status: Status) -> Iterator[tuple[str, str]]:
    for name, state in status.registries.items():
        error = status.registry_errors.get(name)
        yield "upstream", f"{name} is {state} ({error})" if error else f"{name} is {state}"


def _store(store: Store) -> Sequence[tuple[str, str | Styled | None]]:
    kept, incomplete, dropped = store.kept_bytes, store.incomplete_images, counted(store.dropped_layers, "layer")
    return [
        ("store", f"{store.kind}, {counted(store.images, 'image')}, {counted(store.keys, 'blob')}"),
        *(("problem", Styled(each, "bold red")) for each in (store.problem, store.files_problem) if each),
        ("damaged", f"{store.damaged}, not served: see the log of the node" if store.damaged else None),
        ("kept", f"{size(kept)} of layers that containerd would discard" if kept else None),
        ("dropped", f"{dropped}, to leave room on the disk: see `rykte doctor`" if store.dropped_layers else None),
        ("incomplete", f"{incomplete} of the images, since containerd has discarded layers" if incomplete else ""),
        ("verified", f"{store.verified.done} of {store.verified.total} blobs"),
    ]


def _encryption(gossip: Gossip | None) -> str:
    if gossip is None:
        return "the agent's"
    return f"on, {counted(gossip.keys, 'key')}" if gossip.encrypted else "off"
