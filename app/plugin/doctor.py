"""`rykte doctor`: lets mirrors inspect themselves, and shows what they find."""

import os
import random
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import click
import msgspec
from msgspec.structs import replace

from app.access.access import FORWARDED_BY, Access
from app.access.key_file import KeyFileError, read_http_keys
from app.admin.documents import DiagnosisInfo, DiagnosisList, FindingInfo, NodeList, NodeState, Outage
from app.commands.serve import serve_option
from app.config.config import OPTIONS
from app.config.values import peer
from app.doctor.diagnosis import Diagnosis, Finding, Severity, Topic, join_names
from app.net.address import Address, host_port
from app.plugin.api import EXIT_CODES, ApiClient, ApiError, Exit, asks_node, cluster_option, finish, is_listening
from app.plugin.terminal import Block, Paragraph
from app.plugin.wording import (
    advice,
    at_fault,
    by_name,
    counted,
    early_pull_lines,
    headline,
    outage_lines,
    with_advice,
)
from app.registry.doctor import DOCTOR_PATH

#: Number of nodes to ask at the same time. If each takes half a second, 5,000 nodes take less than a minute.
_MAX_PARALLEL_DIAGNOSES = 64
#: Maximum number of nodes whose details are shown for one fault.
_SHOWN = 5
#: A DNS response has up to 64 KiB. With this many bytes of addresses, it probably has no room for further ones.
_FULL_BYTES = 65_000
#: How often `--daemonset` looks for the nodes that are still missing.
_RETRY_INTERVAL_S = 2.0
#: The finding for each state that follows from a Node or its pod.
_POD_FAULTS = {
    NodeState.BLOCKED: "node-blocked",
    NodeState.MISSING: "mirror-missing",
    NodeState.STARTING: "mirror-in-transition",
    NodeState.STOPPING: "mirror-in-transition",
}
#: Pulls can fail for reasons that the doctor does not inspect, such as a wrong tag or a full disk. Only the
#: pod's events show them all, since `rykte pulls` lists a pull only from its first download on.
_SEE_EVENTS = "; if a pull fails, see the pod's events"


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


def diagnose_by_name(
    name: str,
    count_nodes: Callable[[], int] | None,
    timeout_s: float,
    key_file: Path | None,
    *,
    as_json: bool,
    gossip_port: int | None = None,
) -> NoReturn:
    """Let the nodes behind HOST:PORT inspect themselves, and end the command.

    DNS servers cache the addresses, so after an install they may name only some of the nodes. If `count_nodes` says
    how many there are, the command waits for the others.
    """
    deadline = time.monotonic() + timeout_s
    responses: dict[Address, DiagnosisInfo] = {}
    while True:
        is_last = count_nodes is None or time.monotonic() > deadline
        try:
            responses = _diagnose_all(name, timeout_s, key_file, responses, gossip_port)
            wanted = count_nodes() if count_nodes else 0
        except ApiError:
            if is_last:
                raise
        else:
            all_seen = _each_node_once(list(responses.items()))
            responding = {each.node for each in all_seen if each.member}
            if is_last or (len(responding) >= wanted and all(map(_has_started, all_seen))):
                break
        time.sleep(min(_RETRY_INTERVAL_S, timeout_s))
    code = _exit_code(all_seen)
    text = list(_text_of_all(all_seen))
    if len(responding) < wanted:
        code = Exit.FAULT
        counts = f"the DaemonSet has {counted(wanted, 'node')}, but only {len(responding):,} responded"
        text[-1] = Paragraph(f"error: {counts}: `kubectl rykte status` names those without a mirror", "bold red")
    finish({"healthy": code is Exit.OK, "nodes": all_seen}, text, code, as_json=as_json)


def _has_started(seen: DiagnosisInfo) -> bool:
    return seen.member is not None and all(each.topic != Topic.NODE for each in seen.skipped)


def _node_count(daemonset: str) -> int:
    """Return the number of nodes that should have a mirror. Raises `ApiError`."""
    if sys.platform != "linux":
        raise click.UsageError("--daemonset works only in a pod: leave it out")
    # only now, since lightkube is installed only on Linux
    from app.kubernetes.api import KubernetesApi, KubernetesError, Resource, account_file, server_of

    try:
        found = KubernetesApi(server_of(os.environ)).get(Resource("daemonsets", daemonset, account_file("namespace")))
    except KubernetesError as error:
        raise ApiError(f"the number of nodes is unknown: {error}") from error
    if found is None:
        raise ApiError(f"this pod's namespace has no DaemonSet {daemonset!r}: is the chart installed?")
    return int(found.get("status", {}).get("desiredNumberScheduled", 0))


def _exit_code(all_seen: Sequence[DiagnosisInfo]) -> Exit:
    return Exit.of(
        has_fault=any(each.severity != Severity.NOTICE for seen in all_seen for each in seen.findings),
        is_incomplete=any(seen.skipped for seen in all_seen),
    )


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


def _unreachable(error: ApiError, found: Diagnosis) -> DiagnosisInfo:
    """Return the result for a node that does not respond, with what was found without it."""
    diagnosis = Diagnosis((Finding("node-unreachable", error.message), *found.findings), found.skipped)
    return DiagnosisInfo.of(diagnosis)


def _diagnose_all(
    name: str,
    timeout_s: float,
    key_file: Path | None,
    earlier: Mapping[Address, DiagnosisInfo],
    gossip_port: int | None,
) -> dict[Address, DiagnosisInfo]:
    """Ask the nodes behind HOST:PORT, unless `earlier` has their result. A silent node is named by its address."""
    try:
        access = Access(() if key_file is None else read_http_keys(key_file), time.time)
        host, port = peer(name)
        port = port or OPTIONS["--registry-addr"].default_value[1]
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except KeyFileError as error:
        raise click.UsageError(str(error)) from error
    except (OSError, ValueError) as error:
        kind = ApiError if isinstance(error, OSError) else click.UsageError
        raise kind(f"--nodes {name!r} leads to no node: {error}") from error
    addresses = sorted({(str(each[4][0]), int(each[4][1])) for each in found})
    record_bytes = Counter(28 if ":" in host else 16 for host, _ in addresses)
    if any(size * number > _FULL_BYTES for size, number in record_bytes.items()):
        missing = f"nodes may be missing: a DNS response has no room for more than {len(addresses)} addresses"
        click.echo(f"warning: {missing}. The metric rykte_doctor_findings has the faults of all nodes", err=True)

    def ask(address: Address) -> DiagnosisInfo:
        if address in earlier and _has_started(earlier[address]):
            return earlier[address]
        host = host_port(*address)
        signed = {"Authorization": access.sign("GET", host, DOCTOR_PATH, {}), FORWARDED_BY: "rykte-doctor"}
        try:
            return ApiClient(host, timeout_s).get(DOCTOR_PATH, DiagnosisInfo, signed)
        except ApiError as error:
            return replace(_unreachable(error, _taken_port(address[0], gossip_port)), node=address[0])

    with ThreadPoolExecutor(_MAX_PARALLEL_DIAGNOSES) as pool:
        return dict(zip(addresses, pool.map(ask, addresses), strict=True))


def _taken_port(host: str, port: int | None) -> Diagnosis:
    """Return a finding if a program listens on the gossip port of a node whose mirror does not respond."""
    if port is None or not is_listening((host, port)):
        return Diagnosis()
    return Diagnosis((Finding("port-taken", f"a program listens on {host_port(host, port)}"),))


def _each_node_once(responses: list[tuple[Address, DiagnosisInfo]]) -> list[DiagnosisInfo]:
    """Return one result for each mirror, although a pod can have an IPv4 and an IPv6 address.

    If mirrors respond only at addresses of one family, unreachable addresses of the other family are ignored.
    """
    responding = {":" in host for (host, _), seen in responses if seen.member}
    nodes = {
        seen.member or host: replace(seen, node=seen.node or host)
        for (host, _), seen in responses
        if seen.member or not responding or (":" in host) in responding
    }
    return list(nodes.values())


def _outages(nodes: Sequence[DiagnosisInfo]) -> Iterator[Block]:
    return outage_lines(Outage.merge((each.outages, each.unreachable) for each in nodes))


def _text(seen: DiagnosisInfo) -> Iterator[Block]:
    yield from (outages := list(_outages([seen])))
    yield from with_advice(seen.findings)
    yield from (Paragraph(f"not inspected: {each.topic}: {each.reason}") for each in seen.skipped)
    if not seen.findings:
        healthy = Paragraph(f"the mirror is healthy{_SEE_EVENTS}", "green")
        yield Paragraph(f"nothing {'else' if outages else 'wrong'} was found") if seen.skipped else healthy


def _text_of_all(nodes: Sequence[DiagnosisInfo]) -> Iterator[Block]:
    """Yield the report. It shows each fault once, with the nodes that have it."""
    yield from _outages(nodes)
    for found in by_name((str(seen.node), each) for seen in nodes for each in seen.findings):
        first = found[0][1]
        yield headline(first, at_fault(found))
        yield from (Paragraph(f"{node}: {each.what}", indent=2) for node, each in found[:_SHOWN])
        yield from advice(first)
    yield from _skipped_topics(nodes)
    is_healthy = not any(seen.findings or seen.skipped for seen in nodes)
    healthy = f", the mirrors are healthy{_SEE_EVENTS}"
    inspected = sum(all(each.name not in _POD_FAULTS.values() for each in seen.findings) for seen in nodes)
    yield Paragraph(f"{counted(inspected, 'node')} inspected{healthy if is_healthy else ''}")


def _skipped_topics(nodes: Sequence[DiagnosisInfo]) -> Iterator[Block]:
    """Yield each skipped topic once, with its nodes and the first node's reason."""
    skipped = [(str(seen.node), each) for seen in nodes for each in seen.skipped]
    for topic in dict.fromkeys(each.topic for _, each in skipped):
        blind = [(node, each.reason) for node, each in skipped if each.topic == topic]
        yield Paragraph(f"not inspected: {topic}: {join_names([node for node, _ in blind])}: {blind[0][1]}")
