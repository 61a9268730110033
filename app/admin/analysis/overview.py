"""Merges the reports of one node or of all nodes into the responses of the API. The first entry is the own node."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from app.admin.analysis.causes import cause_of, explain_failure
from app.admin.analysis.rollouts import describe_rollout, group_rollouts, rollout_of, start_of
from app.admin.documents import (
    MAX_NUMBER,
    DiagnosisInfo,
    DiagnosisList,
    FindingInfo,
    ImageInfo,
    ImageList,
    NodeInfo,
    NodeList,
    NodeState,
    Outage,
    PullInfo,
    PullList,
    RolloutInfo,
    Sample,
    SkippedTopic,
    Traffic,
)
from app.admin.reporting.collector import NodeReport
from app.admin.reporting.new_nodes import early_nodes
from app.admin.reporting.pull_history import Totals, counted_since
from app.admin.reporting.reports import TRAFFIC_INTERVAL_S, TRAFFIC_TTL_S, HeldImage, ImagesReport, StateReport
from app.background import in_turns
from app.doctor.diagnosis import Finding, Severity, Topic, join_names
from app.oci.key import InvalidName, parse_typed_name
from app.peers.tags import node_name, zone

_RANKS = {state: rank for rank, state in enumerate(NodeState)}
#: Maximum number of holders that the list of images names for each image.
_NAMED_NODES = 8
#: Maximum number of failed pulls in an explanation. Other nodes write these texts, and could make it huge.
_MAX_PROBLEMS = 8
#: Maximum number of findings that one report can add to other nodes. Each is copied, so a forged report could otherwise
#: fill the memory. A real doctor inspects only 16 peers.
_MAX_BLAMES = 100


def nodes_of(collected: Sequence[NodeReport[StateReport]], now: float, *, is_cluster: bool) -> NodeList:
    """Return the list of nodes. With `is_cluster`, its sums include the nodes that are gone."""
    reports = [each.report for each in collected if each.report is not None]
    ended = _ended_runs(collected, is_cluster)
    earlier: defaultdict[str, list[Traffic]] = defaultdict(list)
    for run in ended.values():
        earlier[run.node].append(run.traffic)
    runs: list[StateReport | Totals] = [*reports, *ended.values()]
    findings = _findings_by_node(collected)
    nodes = (_node(each, findings[each], earlier[node_name(each.member)]) for each in collected)
    arrivals = {node_name(it.member): it.report.arrival for it in collected if it.report and it.report.arrival}
    first_start_at = min(each.started_at for each in runs)
    return NodeList(
        node=node_name(collected[0].member),
        now_at=round(now, 3),
        nodes=sorted(nodes, key=lambda node: (_RANKS[node.state], node.node, node.host)),
        traffic=Traffic.sum(each.traffic for each in runs),
        outages=outages_of(collected),
        history=_history(reports, now),
        history_s=TRAFFIC_TTL_S,
        step_s=TRAFFIC_INTERVAL_S,
        since_at=max(counted_since(now), first_start_at),
        incomplete_nodes=len(_incomplete(collected, ended.values())),
        early_nodes=early_nodes(arrivals, first_start_at),
    )


def outages_of(collected: Sequence[NodeReport[StateReport]]) -> list[Outage]:
    return Outage.merge((each.report.outages, each.report.unreachable) for each in collected if each.report)


def failures_of(collected: Sequence[NodeReport[StateReport]], image: str, since_at: float) -> Iterator[str]:
    """Yield a text for each reason why the last pull of this image has failed on a node."""
    pulls = (pull for pull in _pulls(collected) if pull.image == image and pull.began_at + pull.seconds >= since_at)
    nodes: defaultdict[str, list[str]] = defaultdict(list)
    for node, pull in {each.node: each for each in sorted(pulls, key=lambda each: each.began_at)}.items():
        if pull.state == "failed":
            nodes[_why_failed(pull)].append(node)
    for why, names in sorted(nodes.items())[:_MAX_PROBLEMS]:
        yield f"The last pull on {join_names(names)} failed. {why}"


def _why_failed(pull: PullInfo) -> str:
    if pull.problem:
        return f"It {pull.problem}."
    if found := explain_failure(pull):
        return " ".join([*found.evidence, found.hint or ""])
    return "It broke off or was cancelled, see `rykte pulls`."


def _ended_runs(collected: Sequence[NodeReport[StateReport]], is_cluster: bool) -> dict[str, Totals]:
    """Return the latest sums of the mirrors that have ended, by their names in the gossip.

    A mirror that still sends a report is left out, or its bytes would count twice.
    """
    own = node_name(collected[0].member)
    reporting = {each.member.name for each in collected if each.report}
    found: dict[str, Totals] = {}
    for run in in_turns((run for each in collected if each.report for run in each.report.earlier), 1000):
        if run.member not in reporting and (is_cluster or run.node == own):
            found[run.member] = max(found.get(run.member, run), run, key=lambda each: each.saved_at)
    return found


def _incomplete(collected: Sequence[NodeReport[StateReport]], ended: Iterable[Totals]) -> set[str]:
    """Return the nodes on which containerd has pulled, or may be pulling, while no mirror counted the bytes.

    A node whose mirror is gone is one of them until the gossip forgets it. Then it is no longer part of the cluster.
    """
    reports = {node_name(each.member): each.report for each in collected}
    found = {node for node, report in reports.items() if report is None}
    runs: defaultdict[str, list[Totals]] = defaultdict(list)
    for run in sorted(ended, key=lambda each: each.started_at):
        runs[run.node].append(run)
        if run.was_pulling or (run.is_listed and run.node not in reports):
            found.add(run.node)
    # A restarted mirror may find a pull that came after its predecessor last saved its history. Nobody counted that
    # pull, so the node's totals are incomplete.
    for node, its_runs in runs.items():
        next_runs = [*its_runs[1:], reports.get(node)]
        if any(after and after.found_pull_at > run.saved_at for run, after in zip(its_runs, next_runs, strict=True)):
            found.add(node)
    return found


def _findings_by_node(collected: Sequence[NodeReport[StateReport]]) -> dict[NodeReport[StateReport], list[FindingInfo]]:
    """Give each finding to the nodes that it is about. A node gets a fault once, however many others report it.

    Without this, a healthy node would be shown as unhealthy because its doctor found a broken peer. A finding about
    no listed node stays with its reporter. A notice about other nodes is dropped: their own state says the same, and
    is more recent.
    """
    named = {node_name(entry.member): entry for entry in collected}
    reported = [(entry, each) for entry in collected if entry.report for each in entry.report.findings]
    found: defaultdict[NodeReport[StateReport], list[FindingInfo]] = defaultdict(list)
    blames: Counter[NodeReport[StateReport]] = Counter()
    for reporter, each in in_turns(sorted(reported, key=lambda pair: bool(pair[1].about))):
        if each.about and each.severity == Severity.NOTICE:
            continue
        blamed = [named[name] for name in each.about if name in named][: _MAX_BLAMES - blames[reporter]]
        blames[reporter] += len(blamed)
        if not blamed:
            found[reporter].append(each)
        for entry in blamed:
            if all(known.name != each.name or known.about for known in found[entry]):
                what = f"{node_name(reporter.member)} reports: {each.what}"
                found[entry].append(replace(each, what=what, about=[]))
    return found


def _node(entry: NodeReport[StateReport], findings: list[FindingInfo], earlier: list[Traffic]) -> NodeInfo:
    member = entry.member
    report = entry.report
    if report is None:
        traffic = Traffic.sum(earlier) if earlier else None
        return NodeInfo(node_name(member), member.host, zone(member), entry.state, entry.problem, traffic=traffic)
    severities = {each.severity for each in findings if not each.about}
    if report.not_ready or Severity.ERROR in severities:
        state = NodeState.UNHEALTHY
    elif Severity.WARNING in severities:
        state = NodeState.WARNING
    else:
        state = NodeState.HEALTHY
    return NodeInfo(
        node=node_name(member),
        host=member.host,
        zone=zone(member),
        state=state,
        problem=report.not_ready and f"not ready: {report.not_ready}",
        version=report.version,
        started_at=report.started_at,
        traffic=Traffic.sum([report.traffic, *earlier]),
        pulling=len(report.running),
        findings=findings,
    )


def _history(reports: Sequence[StateReport], now: float) -> list[Sample]:
    peers: Counter[int] = Counter()
    registries: Counter[int] = Counter()
    for report in in_turns(reports):
        for sample in report.history:
            if now - TRAFFIC_TTL_S < sample.at <= now + TRAFFIC_INTERVAL_S:
                at = sample.at - sample.at % TRAFFIC_INTERVAL_S
                peers[at] += sample.from_peers
                registries[at] += sample.from_registries
    return [Sample(at, min(peers[at], MAX_NUMBER), min(registries[at], MAX_NUMBER)) for at in sorted(peers)]


def diagnoses_of(collected: Sequence[NodeReport[DiagnosisInfo]]) -> DiagnosisList:
    def result(entry: NodeReport[DiagnosisInfo]) -> DiagnosisInfo:
        reason = entry.problem or "its response has not arrived yet: give a longer --timeout"
        found = entry.report or DiagnosisInfo([], [SkippedTopic(Topic.NODE, reason)])
        if entry.state in (NodeState.FAILED, NodeState.UNREACHABLE):
            found = DiagnosisInfo([FindingInfo.of(Finding("node-unreachable", reason))], [])
        return replace(found, node=node_name(entry.member), member=entry.member.name)

    return DiagnosisList(sorted(map(result, collected), key=lambda each: each.node or ""))


def pulls_of(collected: Sequence[NodeReport[StateReport]], now: float, limit: int) -> PullList:
    """Return the list of pulls, in which each names its rollout."""
    pulls = list(_pulls(collected))
    # Group the pulls beyond the limit too. Otherwise the list could split a rollout that `find_rollout` finds as one.
    rollout_ids = _rollout_ids(pulls)

    def listed(ordered: list[PullInfo]) -> list[PullInfo]:
        return [replace(pull, rollout=rollout_ids[pull.node, pull.id]) for pull in ordered[:limit]]

    running = sorted((pull for pull in pulls if not pull.is_over), key=lambda pull: pull.began_at)
    finished = (pull for pull in pulls if pull.is_over)
    latest = sorted(finished, key=lambda pull: pull.began_at + pull.seconds, reverse=True)
    own = node_name(collected[0].member)
    unknown = unknown_states(collected)
    return PullList(own, round(now, 3), listed(running), len(running), listed(latest), unknown.total(), dict(unknown))


def find_pull(collected: Sequence[NodeReport[StateReport]], pull_id: str) -> PullInfo | None:
    """Return a pull with its cause and its rollout."""
    pulls = list(_pulls(collected))
    pull = next((each for each in pulls if each.id == pull_id), None)
    if pull is None:
        return None
    return replace(pull, cause=cause_of(pull, pulls), rollout=_rollout_ids(pulls)[pull.node, pull.id])


def _rollout_ids(pulls: Sequence[PullInfo]) -> dict[tuple[str, str], str]:
    """Return the id of each pull's rollout, by the pull's node and id. An id alone could be forged by another node."""
    return {(pull.node, pull.id): rollout[0].id for rollout in group_rollouts(pulls) for pull in rollout}


def find_rollout(collected: Sequence[NodeReport[StateReport]], pull_id: str) -> RolloutInfo | None:
    """Return the rollout that a pull belongs to."""
    pulls = list(_pulls(collected))
    if not (found := rollout_of(pull_id, pulls)):
        return None
    began_at = min(map(start_of, found))
    watching = {node_name(each.member) for each in collected if each.report and each.report.started_at < began_at}
    unwatched = _incomplete(collected, _ended_runs(collected, True).values()) - watching
    # A report has only a node's latest pulls. If a sender reports only later ones, its pull of this image may have been
    # cut off. It may have been the root, and the rollout would then seem to have cost the registry nothing.
    senders = {name for each in found for part in each.parts for name in part.peers} - {each.node for each in found}
    only_later = {each.node for each in pulls} - {each.node for each in pulls if each.began_at < began_at}
    return describe_rollout(found, pulls, unwatched | (senders & only_later))


def _pulls(collected: Sequence[NodeReport[StateReport]]) -> Iterator[PullInfo]:
    for entry in collected:
        if entry.report is not None:
            node = node_name(entry.member)  # ignore the name in the pull, or a node could forge another's pulls
            for pull in (*entry.report.running, *entry.report.finished):
                yield pull if pull.node == node else replace(pull, node=node)


class _Reporter(NamedTuple):
    """A node that has reported its images."""

    node: str
    zone: str
    platform: str


#: What the nodes say about one image.
_Copies = list[tuple[_Reporter, HeldImage]]


def images_of(collected: Sequence[NodeReport[ImagesReport]], search: str, only_last: bool, limit: int) -> ImageList:
    """Return the list of images. With `only_last`, it has only those with one copy.

    `search` is a part of a name or digest, or a name as people type it.
    """
    texts = {search.strip().lower()}
    with suppress(InvalidName):
        texts.add(parse_typed_name(search.strip()).image_name.lower())
    found = [
        copies
        for (digest, _), copies in in_turns(_copies_by_image(collected).items())
        if any(text in name.lower() for name in (digest, *_names(copies)) for text in texts)
    ]
    last = [copies for copies in in_turns(found) if sum(held.is_complete for _, held in copies) == 1]
    chosen = last if only_last else found
    # Keep only the documents that are shown. If each node has images of its own, all of them would fill the memory.
    images = map(_image, in_turns(chosen))
    shown = heapq.nsmallest(limit, images, key=lambda image: (image.names, image.digest, image.platforms))
    unknown = unknown_states(collected)
    return ImageList(node_name(collected[0].member), shown, len(chosen), len(last), unknown.total(), dict(unknown))


def _copies_by_image(collected: Sequence[NodeReport[ImagesReport]]) -> dict[tuple[str, str], _Copies]:
    """Return the images by their digest and that of their manifest, since a copy for another platform is no use."""
    found: defaultdict[tuple[str, str], _Copies] = defaultdict(list)
    for entry in in_turns(collected, 20):
        if entry.report is not None:
            reporter = _Reporter(node_name(entry.member), zone(entry.member), entry.report.platform)
            for key, held in {(each.digest, each.manifest): each for each in entry.report.images}.items():
                found[key].append((reporter, held))
    return found


def _names(copies: _Copies) -> set[str]:
    return {name for _, held in copies for name in held.names}


def _image(copies: _Copies) -> ImageInfo:
    complete = [reporter for reporter, held in copies if held.is_complete]
    return ImageInfo(
        names=sorted(_names(copies)),
        digest=copies[0][1].digest,
        platforms=sorted({reporter.platform for reporter, _ in copies}),
        size=next((held.size for _, held in copies if held.size), 0),
        copies=len(complete),
        incomplete=len(copies) - len(complete),
        nodes=sorted(each.node for each in complete)[:_NAMED_NODES],
        zones=sorted({each.zone for each in complete} - {""}),
        stored_at=min((held.stored_at for _, held in copies if held.stored_at is not None), default=None),
    )


def unknown_states(collected: Sequence[NodeReport[Any]]) -> Counter[NodeState]:
    """Count the nodes whose report is missing, by their state."""
    return Counter(each.state for each in collected if each.report is None)
