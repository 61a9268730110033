"""`rykte doctor`: lets mirrors inspect themselves, and shows what they find."""

import random
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec

from app.access.access import Access
from app.admin.documents import DiagnosisInfo, DiagnosisList, FindingInfo, NodeList
from app.commands.serve import serve_option
from app.config.config import OPTIONS
from app.doctor.diagnosis import Finding
from app.plugin.api import ApiClient, ApiError
from app.plugin.doctor.by_dns import (
    _node_count,
    diagnose_by_name,
)
from app.plugin.doctor.report import (
    _POD_FAULTS,
    _exit_code,
    _text,
    _text_of_all,
    _unreachable,
)
from app.plugin.findings import early_pull_lines
from app.plugin.options import asks_node, cluster_option
from app.plugin.outcome import EXIT_CODES, Exit, finish


def _place(flag: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    # click must not refuse an unreadable file: the diagnosis reports it
    return serve_option(flag, type=click.Path(path_type=Path, readable=False), default=OPTIONS[flag].default)


@click.command(epilog=EXIT_CODES)
@cluster_option
@partial(asks_node, timeout_s=60.0)
@click.option(
    "--nodes",
    metavar="HOST:PORT",
    help="Let all nodes with this name inspect themselves. It is usually that of a headless Service; PORT is the"
    " registry port.",
)
@click.option(
    "--daemonset",
    metavar="NAME",
    help="With --nodes, in a pod: wait up to --timeout for all nodes of this DaemonSet, and fail if one is missing.",
)
@click.option(
    "--gossip-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="With --nodes: if a mirror does not respond, check whether another program has this port.",
)
@_place("--key-file")
@serve_option("--containerd-namespace", default=OPTIONS["--containerd-namespace"].default)
@_place("--containerd-socket")
@_place("--containerd-config")
@_place("--certs-dir")
@_place("--docker-socket")
def doctor(
    api: ApiClient,
    as_json: bool,
    cluster: bool,
    nodes: str | None,
    daemonset: str | None,
    gossip_port: int | None,
    key_file: Path | None,
    **places: Any,
) -> None:
    """Look for known faults around the mirror of this node, or of all nodes, and name the fixes.

    The mirror inspects itself. If it does not respond, this command inspects the containerd that the options describe.
    A registry that is down is named first. It is no fault of a mirror, so it does not change the exit code.
    """
    if daemonset and nodes is None:
        raise click.UsageError("--daemonset has an effect only with --nodes: add it")
    if nodes is None and not (cluster or api.is_any_node):
        seen, responds = _diagnose(api, places)
        if api.tunnel:
            (seen,) = _with_pods([seen], api.own_node())
        code = _exit_code([seen]) if responds else Exit.NO_ANSWER
        finish({"healthy": code is Exit.OK, **msgspec.to_builtins(seen)}, _text(seen), code, as_json=as_json)
    if nodes is not None:
        count_nodes = partial(_node_count, daemonset) if daemonset else None
        diagnose_by_name(nodes, count_nodes, api.timeout_s, key_file, as_json=as_json, gossip_port=gossip_port)
    listed = api.all_nodes()
    all_seen = _with_pods(api.collect("/api/v1/doctors", DiagnosisList, cluster=True).nodes, listed)
    code = _exit_code(all_seen)
    document = {"healthy": code is Exit.OK, "nodes": all_seen, "early_nodes": listed.early_nodes}
    finish(document, [*early_pull_lines(listed), *_text_of_all(all_seen)], code, as_json=as_json)


def _with_pods(all_seen: Sequence[DiagnosisInfo], listed: NodeList) -> list[DiagnosisInfo]:
    """Return the results of the listed nodes. Where Kubernetes has decided a node's state, that takes their place."""
    by_pod = {
        each.node: DiagnosisInfo([FindingInfo.of(Finding(_POD_FAULTS[each.state], each.problem or ""))], [], each.node)
        for each in listed.nodes
        if each.state in _POD_FAULTS
    }
    others = {each.node for each in listed.nodes} - by_pod.keys()
    return [*(each for each in all_seen if each.node in others), *by_pod.values()]


def _diagnose(api: ApiClient, places: dict[str, Any]) -> tuple[DiagnosisInfo, bool]:
    """Let the node inspect itself, and return whether it has. If it does not respond, inspect containerd from here."""
    try:
        return api.get("/api/v1/doctor", DiagnosisInfo), True
    except ApiError as error:
        if api.tunnel or sys.platform != "linux":
            raise
        from app.doctor.inspection import NodePaths, diagnose  # only now, since it loads gRPC

        found = diagnose(NodePaths(**places), Access((), time.time), random.Random())  # noqa: S311 - for test pulls, no secrets
        return _unreachable(error, found), False
