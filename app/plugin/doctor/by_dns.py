"""`rykte doctor --nodes`: asks each mirror directly for its diagnosis.

Unlike `--cluster`, this does not depend on the gossip, so it also reaches a mirror that has failed to join the others.
It uses the registry port, which demands TLS with the mirrors' key.

The addresses come from a DNS name, such as that of the mirrors' headless Service. But DNS may name only some mirrors:
its servers cache old addresses, kube-dns knows 1,000 pods of a Service, and a response has room for about 4,000. So
`helm test` adds `--daemonset`. We then get the pods and the number of nodes from Kubernetes, and repeat the requests
until that many nodes have responded.
"""

import socket
import time
from collections.abc import Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NoReturn

import click
from msgspec.structs import replace

from app.access.headers import FORWARDED_BY
from app.access.key_file import KeyFileError, read_http_keys
from app.admin.documents import DiagnosisInfo
from app.config.config import OPTIONS
from app.config.values import peer as parse_host_and_port
from app.doctor.diagnosis import Diagnosis, Finding, Severity, Topic, join_names
from app.net.address import Address, host_port
from app.plugin.api import ApiClient, ApiError, is_listening
from app.plugin.doctor.daemon_set import DaemonSetReader
from app.plugin.doctor.report import cluster_findings, cluster_report, exit_code, unreachable_diagnosis
from app.plugin.outcome import ExitCode, print_and_exit
from app.plugin.terminal import Paragraph
from app.plugin.wording import counted
from app.registry.doctor import DOCTOR_PATH

#: If each diagnosis takes half a second, 5,000 nodes take less than a minute.
_MAX_PARALLEL_DIAGNOSES = 64
_RETRY_INTERVAL_S = 2.0
#: From this many addresses on, DNS may have left out others. An Endpoints object, which kube-dns reads, holds no more.
_MIN_ADDRESSES_TO_WARN = 1_000


@dataclass
class MirrorsByDns:
    """The mirrors behind one DNS name, which may list only some of them. So the caller chooses the addresses to ask.

    It remembers their diagnoses, so that a retry asks only those that need it.
    """

    #: `HOST:PORT` as the user gave it.
    name: str
    timeout_s: float
    key_file: Path | None = None
    gossip_port: int | None = None
    _diagnoses: dict[Address, DiagnosisInfo] = field(default_factory=dict, init=False)

    def look_up_addresses(self) -> set[str]:
        """Return the IP addresses that DNS names now. Raises `ApiError` if the lookup fails."""
        return {ip_address for ip_address, _port in self._resolve_name()}

    def diagnose(self, nodes_by_ip: Mapping[str, str]) -> list[DiagnosisInfo]:
        """Ask these IP addresses, and return a diagnosis for each mirror. A silent one gets the given node's name."""
        _host, port = self._parse_name()
        addresses = [(ip_address, port) for ip_address in sorted(nodes_by_ip)]

        with ThreadPoolExecutor(_MAX_PARALLEL_DIAGNOSES) as pool:
            diagnoses = pool.map(partial(self._diagnose_address, self._read_keys()), addresses)
            self._diagnoses = dict(zip(addresses, diagnoses, strict=True))
        return _one_for_each_mirror(_without_silent_family(self._diagnoses), nodes_by_ip)

    def _read_keys(self) -> Sequence[bytes]:
        try:
            return () if self.key_file is None else read_http_keys(self.key_file)
        except KeyFileError as error:
            raise click.UsageError(str(error)) from error

    def _parse_name(self) -> Address:
        _, default_port = OPTIONS["--registry-addr"].default_value
        try:
            host, port = parse_host_and_port(self.name)
        except ValueError as error:
            raise click.UsageError(f"--nodes {self.name!r} leads to no node: {error}") from error
        return host, port or default_port

    def _resolve_name(self) -> list[Address]:
        try:
            records = socket.getaddrinfo(*self._parse_name(), type=socket.SOCK_STREAM)
        except OSError as error:
            raise ApiError(f"--nodes {self.name!r} leads to no node: {error}") from error
        except UnicodeError as error:  # the name is malformed, so a retry would not help
            raise click.UsageError(f"--nodes {self.name!r} leads to no node: {error}") from error

        addresses = {(str(socket_address[0]), int(socket_address[1])) for *_, socket_address in records}
        return sorted(addresses)

    def _diagnose_address(self, keys: Sequence[bytes], address: Address) -> DiagnosisInfo:
        earlier = self._diagnoses.get(address)
        if earlier is not None and _has_started(earlier):
            return earlier

        ip_address, port = address
        client = ApiClient(host_port(ip_address, port), self.timeout_s, peer_keys=keys)
        try:
            return client.get(DOCTOR_PATH, DiagnosisInfo, {FORWARDED_BY: "rykte-doctor"})
        except ApiError as error:
            return unreachable_diagnosis(error, self._inspect_gossip_port(ip_address))

    def _inspect_gossip_port(self, ip_address: str) -> Diagnosis:
        """Look for one reason why a mirror may be silent: another program has taken its gossip port."""
        if self.gossip_port is None or not is_listening((ip_address, self.gossip_port)):
            return Diagnosis()
        finding = Finding("port-taken", f"a program listens on {host_port(ip_address, self.gossip_port)}")
        return Diagnosis((finding,))


def diagnose_once(mirrors: MirrorsByDns, *, as_json: bool) -> NoReturn:
    """Report on the mirrors that DNS names now, and end the command."""
    addresses = mirrors.look_up_addresses()
    if len(addresses) >= _MIN_ADDRESSES_TO_WARN:
        problem = f"nodes may be missing: DNS names {len(addresses):,} addresses, and may leave out further ones"
        click.echo(f"warning: {problem}. `rykte doctor --cluster` and `helm test` have no such limit", err=True)

    # We don't learn the name of a silent node, so its address stands in.
    diagnoses = mirrors.diagnose({address: address for address in addresses})
    _report_and_exit(diagnoses, expected_count=0, as_json=as_json)


def diagnose_daemon_set(mirrors: MirrorsByDns, daemon_set: DaemonSetReader, *, as_json: bool) -> NoReturn:
    """Wait until all nodes have a mirror that has started, or until the timeout. Then report, and end the command."""
    deadline = time.monotonic() + mirrors.timeout_s
    retry_interval_s = min(_RETRY_INTERVAL_S, mirrors.timeout_s)
    while True:
        is_last_attempt = time.monotonic() > deadline
        try:
            expected_count = daemon_set.count_nodes()
            addresses_by_node = daemon_set.list_pod_addresses()
        except ApiError:
            if is_last_attempt:
                raise
        else:
            nodes_by_ip = {ip: node for node, addresses in addresses_by_node.items() for ip in addresses}
            diagnoses = mirrors.diagnose(nodes_by_ip)
            have_all_responded = _count_responding_nodes(diagnoses) >= expected_count
            have_all_started = all(_has_started(diagnosis) for diagnosis in diagnoses)
            if is_last_attempt or (have_all_responded and have_all_started):
                break
        time.sleep(retry_interval_s)

    # The next command of `helm test` pulls from a mirror by the DNS name. Right after an install or an upgrade, it
    # would fail if a cache still had no addresses, or those of the old pods.
    while time.monotonic() < deadline and not _names_only_current_pods(mirrors, nodes_by_ip.keys()):
        time.sleep(retry_interval_s)

    silent_nodes = addresses_by_node.keys() - {diagnosis.node for diagnosis in diagnoses if diagnosis.member}
    _report_and_exit(diagnoses, expected_count=expected_count, silent_nodes=list(silent_nodes), as_json=as_json)


def _names_only_current_pods(mirrors: MirrorsByDns, pod_addresses: Set[str]) -> bool:
    try:
        return mirrors.look_up_addresses() <= pod_addresses
    except ApiError:
        return False


def _report_and_exit(
    diagnoses: Sequence[DiagnosisInfo], *, expected_count: int, silent_nodes: Sequence[str] = (), as_json: bool
) -> NoReturn:
    """Print the report. It is a fault if fewer than `expected_count` nodes have responded."""
    diagnoses = [_excuse_past_faults(diagnosis) for diagnosis in diagnoses]
    responding_count = _count_responding_nodes(diagnoses)
    if responding_count >= expected_count:
        # Refused pulls are no fault of the release, and its rollback would restart all mirrors in an outage.
        code = exit_code([replace(diagnosis, refused=[]) for diagnosis in diagnoses])
        blocks = list(cluster_report(diagnoses))
    else:
        # The error takes the place of the report's last line, which might call the mirrors healthy.
        code = ExitCode.FAULT
        counts = f"the DaemonSet has {counted(expected_count, 'node')}, but only {responding_count:,} responded"
        if silent_nodes:
            advice = f"`kubectl rykte doctor` shows the state of the pods on {join_names(silent_nodes)}"
        else:
            advice = "`kubectl rykte status` names those without a mirror"
        blocks = [*cluster_findings(diagnoses), Paragraph(f"error: {counts}: {advice}", "bold red")]
    print_and_exit({"healthy": code is ExitCode.OK, "nodes": diagnoses}, blocks, code, as_json=as_json)


def _excuse_past_faults(diagnosis: DiagnosisInfo) -> DiagnosisInfo:
    """Make notices of the warnings that the mirror has restarted, and that an outage has left an old image.

    They last for an hour and for a day. Tools such as Flux roll a release back if its test fails, which mends neither.
    """
    past_faults = "mirror-restarts", "image-outdated"
    findings = [
        replace(finding, severity=Severity.NOTICE) if finding.name in past_faults else finding
        for finding in diagnosis.findings
    ]
    return replace(diagnosis, findings=findings)


def _count_responding_nodes(diagnoses: Sequence[DiagnosisInfo]) -> int:
    """Count the nodes whose mirror has named itself as a member of the gossip. Two mirrors on one node count once."""
    return len({diagnosis.node for diagnosis in diagnoses if diagnosis.member})


def _has_started(diagnosis: DiagnosisInfo) -> bool:
    # A new mirror that is not ready yet reports no fault for that, but lists the topic `node` as not inspected.
    is_starting = any(skipped.topic == Topic.NODE for skipped in diagnosis.skipped)
    return diagnosis.member is not None and not is_starting


def _without_silent_family(diagnoses: Mapping[Address, DiagnosisInfo]) -> Mapping[Address, DiagnosisInfo]:
    """If mirrors respond only at IPv4 or only at IPv6 addresses, drop the other family, whose silence is no fault."""
    working_families = {_address_family(ip) for (ip, _port), diagnosis in diagnoses.items() if diagnosis.member}
    if not working_families:
        return diagnoses
    return {
        (ip, port): diagnosis for (ip, port), diagnosis in diagnoses.items() if _address_family(ip) in working_families
    }


def _one_for_each_mirror(
    diagnoses: Mapping[Address, DiagnosisInfo], nodes_by_ip: Mapping[str, str]
) -> list[DiagnosisInfo]:
    """Return one diagnosis for each mirror, although its pod can have an IPv4 and an IPv6 address."""
    by_mirror = {}
    for (ip, _port), diagnosis in diagnoses.items():
        node = diagnosis.node or nodes_by_ip[ip]
        by_mirror[diagnosis.member or node] = replace(diagnosis, node=node)
    return list(by_mirror.values())


def _address_family(ip_address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip_address else socket.AF_INET
