"""`rykte doctor --nodes`."""

import os
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NoReturn

import click
from msgspec.structs import replace

from app.access.access import FORWARDED_BY, Access
from app.access.key_file import KeyFileError, read_http_keys
from app.admin.documents import DiagnosisInfo
from app.config.config import OPTIONS
from app.config.values import peer
from app.doctor.diagnosis import Diagnosis, Finding, Topic
from app.net.address import Address, host_port
from app.plugin.api import ApiClient, ApiError, is_listening
from app.plugin.doctor.report import (
    _exit_code,
    _text_of_all,
    _unreachable,
)
from app.plugin.outcome import Exit, finish
from app.plugin.terminal import Paragraph
from app.plugin.wording import counted
from app.registry.doctor import DOCTOR_PATH

#: Number of nodes to ask at the same time. If each takes half a second, 5,000 nodes take less than a minute.
_MAX_PARALLEL_DIAGNOSES = 64
#: A DNS response has up to 64 KiB. With this many bytes of addresses, it probably has no room for further ones.
_FULL_BYTES = 65_000
#: How often `--daemonset` looks for the nodes that are still missing.
_RETRY_INTERVAL_S = 2.0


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
