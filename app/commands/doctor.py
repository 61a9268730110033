"""`rykte doctor`: lets mirrors examine themselves, and shows what they find."""

import random
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec
from msgspec.structs import replace

from app.access.access import FORWARDED_BY, Access
from app.access.key_file import KeyFileError, read_http_keys
from app.admin.documents import ExaminationInfo, ExaminationList, Outage
from app.commands.api import EXIT_CODES, ApiClient, ApiError, Exit, asks_node, cluster_option, finish
from app.commands.serve import serve_option
from app.commands.terminal import Block, Paragraph
from app.commands.wording import advice, at_fault, by_check, counted, headline, outage_lines, with_advice
from app.config.config import OPTIONS
from app.config.values import peer
from app.doctor.diagnosis import Diagnosis, Finding, Severity, join_names
from app.net.address import Address, host_port
from app.registry.probes import EXAMINATION

#: Number of nodes to ask at the same time. If each takes half a second, 5,000 nodes take less than a minute.
_MAX_PARALLEL_EXAMINATIONS = 64
#: Maximum number of nodes whose details are shown for one fault.
_SHOWN = 5
#: A DNS response has up to 64 KiB. With this many bytes of addresses, it probably has no room for further ones.
_FULL_BYTES = 65_000
#: Pulls can fail for reasons that the doctor does not examine, such as a certificate or a full disk.
_SEE_PULLS = "; for failed pulls, see `rykte pulls`"


def _place(flag: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    # click must not refuse an unreadable file: the examination reports it
    return serve_option(flag, type=click.Path(path_type=Path, readable=False), default=OPTIONS[flag].default)


@click.command(epilog=EXIT_CODES)
@cluster_option
@partial(asks_node, timeout_s=60.0)
@click.option(
    "--nodes",
    metavar="HOST:PORT",
    help="Let all nodes with this name examine themselves. It is usually that of a headless Service; PORT is the"
    " registry port.",
)
@_place("--key-file")
@serve_option("--containerd-namespace", default=OPTIONS["--containerd-namespace"].default)
@_place("--containerd-socket")
@_place("--containerd-config")
@_place("--certs-dir")
@_place("--docker-socket")
def doctor(
    api: ApiClient, as_json: bool, cluster: bool, nodes: str | None, key_file: Path | None, **places: Any
) -> None:
    """Look for known faults around the mirror of this node, or of all nodes, and name the remedies.

    The mirror examines itself. If it does not respond, this command examines the containerd that the options describe.
    A registry that is down is named first. It is no fault of a mirror, so it does not change the exit code.
    """
    if nodes is None and not (cluster or api.is_any_node):
        seen, responds = _examine(api, places)
        code = _exit_code([seen]) if responds else Exit.NO_ANSWER
        finish({"healthy": code is Exit.OK, **msgspec.to_builtins(seen)}, _text(seen), code, as_json=as_json)
    if nodes is None:
        all_seen = api.collect("/api/v1/doctors", ExaminationList, cluster=True).nodes
    else:
        all_seen = _examine_all(nodes, api.timeout_s, key_file)
    code = _exit_code(all_seen)
    finish({"healthy": code is Exit.OK, "nodes": all_seen}, _text_of_all(all_seen), code, as_json=as_json)


def _exit_code(all_seen: Sequence[ExaminationInfo]) -> Exit:
    return Exit.of(
        has_fault=any(each.severity != Severity.NOTICE for seen in all_seen for each in seen.findings),
        is_incomplete=any(seen.unchecked for seen in all_seen),
    )


def _examine(api: ApiClient, places: dict[str, Any]) -> tuple[ExaminationInfo, bool]:
    """Let the node examine itself, and return whether it has. If it does not respond, examine containerd from here."""
    try:
        return api.get("/api/v1/doctor", ExaminationInfo), True
    except ApiError as error:
        if api.tunnel or sys.platform != "linux":
            raise
        from app.doctor.examination import NodePaths, examine  # only now, since it loads gRPC

        found = examine(NodePaths(**places), Access((), time.time), random.Random())  # noqa: S311 - for test pulls, no secrets
        return _unreachable(error, found), False


def _unreachable(error: ApiError, found: Diagnosis) -> ExaminationInfo:
    """Return the examination of a node that does not respond, with what was found without it."""
    diagnosis = Diagnosis((Finding("node-unreachable", error.message), *found.findings), found.unchecked)
    return msgspec.convert(msgspec.to_builtins(diagnosis.to_json()), ExaminationInfo)


def _examine_all(name: str, timeout_s: float, key_file: Path | None) -> list[ExaminationInfo]:
    """Let the nodes behind HOST:PORT examine themselves. A node that does not respond is named by its address."""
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

    def ask(address: Address) -> ExaminationInfo:
        host = host_port(*address)
        signed = {"Authorization": access.sign("GET", host, EXAMINATION, {}), FORWARDED_BY: "rykte-doctor"}
        try:
            return ApiClient(host, timeout_s).get(EXAMINATION, ExaminationInfo, signed)
        except ApiError as error:
            return replace(_unreachable(error, Diagnosis()), node=address[0])

    with ThreadPoolExecutor(_MAX_PARALLEL_EXAMINATIONS) as pool:
        return _each_node_once(list(zip(addresses, pool.map(ask, addresses), strict=True)))


def _each_node_once(responses: list[tuple[Address, ExaminationInfo]]) -> list[ExaminationInfo]:
    """Return one examination for each mirror, although a pod can have an IPv4 and an IPv6 address.

    If mirrors respond only at addresses of one family, unreachable addresses of the other family are ignored.
    """
    responding = {":" in host for (host, _), seen in responses if seen.member}
    nodes = {
        seen.member or host: replace(seen, node=seen.node or host)
        for (host, _), seen in responses
        if seen.member or not responding or (":" in host) in responding
    }
    return list(nodes.values())


def _outages(nodes: Sequence[ExaminationInfo]) -> Iterator[Block]:
    if outages := Outage.merge((each.outages, each.unreachable) for each in nodes):
        yield from outage_lines(outages)
        yield Paragraph("The affected nodes get its images only from peers, and the tags may be outdated.", indent=2)
        yield Paragraph("Remedy: Check the registry, and the network between it and the nodes.", indent=2)


def _text(seen: ExaminationInfo) -> Iterator[Block]:
    yield from (outages := list(_outages([seen])))
    yield from with_advice(seen.findings)
    yield from (Paragraph(f"not checked: {each.topic}: {each.reason}") for each in seen.unchecked)
    if not seen.findings:
        healthy = Paragraph(f"the mirror is healthy{_SEE_PULLS}", "green")
        yield Paragraph(f"nothing {'else' if outages else 'wrong'} was found") if seen.unchecked else healthy


def _text_of_all(nodes: Sequence[ExaminationInfo]) -> Iterator[Block]:
    """Yield the report. It shows each fault once, with the nodes that have it."""
    yield from _outages(nodes)
    for found in by_check((str(seen.node), each) for seen in nodes for each in seen.findings):
        first = found[0][1]
        yield headline(first, at_fault(found))
        yield from (Paragraph(f"{node}: {each.what}", indent=2) for node, each in found[:_SHOWN])
        yield from advice(first)
    for topic in dict.fromkeys(each.topic for seen in nodes for each in seen.unchecked):
        blind = [(str(seen.node), each.reason) for seen in nodes for each in seen.unchecked if each.topic == topic]
        yield Paragraph(f"not checked: {topic}: {join_names([node for node, _ in blind])}: {blind[0][1]}")
    is_healthy = not any(seen.findings or seen.unchecked for seen in nodes)
    healthy = f", the mirrors are healthy{_SEE_PULLS}"
    yield Paragraph(f"{counted(len(nodes), 'node')} examined{healthy if is_healthy else ''}")
