"""Fuzz targets for JSON documents and key files.

A *target* passes any bytes to a decoder, and raises an exception only if it finds a bug. Its *seeds* are valid inputs.

A mirror reads files, and exchanges JSON with its peers. A document can be valid and still break the code that uses it,
for example by a zero that becomes a divisor. So these targets also pass what they have decoded on to that code.
"""

from contextlib import suppress
from typing import Any

import msgspec

from app.access.key_file import parse_keys
from app.admin.analysis import air_gap_faults, image_list, node_list, pull_list
from app.admin.documents import Document, Sample, to_json
from app.admin.reporting import own_copies, own_images, reports
from app.admin.reporting.bounds import read_document
from app.admin.reporting.collector import ReportEntry, ReportRequest
from app.content.layout import parse_index
from app.content.values import Descriptor
from app.content.walk import MalformedManifest, to_manifest, walk
from app.deadline.aggregator import RateAggregator
from app.deadline.messages import RateReport, RegistryRate
from app.grants.claims import ClaimQuery, ClaimReply
from app.herd.coordinator import Coordinator
from app.herd.messages import (
    Advice,
    AskAgain,
    CurrentRoot,
    ParentRequest,
    ReplaceRoot,
    Report,
    ReportReply,
    RootLost,
    RootQuery,
    RootQueryReply,
    ToCoordinator,
    UseParent,
    UseRegistry,
)
from app.oci.key import Digest
from app.peers.messages import BadMessage, parse_message
from lab.fakes.admin import fake_mirror, fake_pull, held_image
from lab.images import build_image
from tests.gossip.wire.encryption import SECRETS

# -- Files of the node --------------------------------------------------------


def fuzz_files(data: bytes) -> None:
    """Parse the input as a manifest, as the index of an OCI layout, and as a key file."""
    digest = Digest.of(b"target")
    manifests = {digest: to_manifest(data)}
    walk(Descriptor(digest, size=1, media_type=""), manifests.get)  # lists the blobs that the manifest refers to

    with suppress(MalformedManifest):
        parse_index(data)
    with suppress(ValueError):
        parse_keys(data.decode("utf-8", "replace"))


FILE_SEEDS = [build_image([b"a"]).manifest.content, SECRETS[0].hex().encode(), b"{}"]


# -- Small messages between mirrors -------------------------------------------
#
# Mirrors that need the same layer at once share one download, and a *coordinator* tells each where to get the bytes.
# Mirrors also tell an *aggregator* how fast a registry is. Any mirror can have these two roles.

_LAYER = Digest.of(b"layer")
#: A valid example of each message. The values are arbitrary.
PEER_MESSAGES = (
    # Requests about a shared download
    ParentRequest(
        _LAYER,
        node="n1",
        offset=1,
        root="n2",
        avoid=("n3",),
        holder="n4",
        total=10,
        long_poll_ms=2000,
        repository="docker.io/library/redis",
    ),
    Report(_LAYER, node="n1", offset=5, total=10, upstream=True, received=2, complete=False, ended=False),
    ReplaceRoot(_LAYER, node="n1", lost="n2"),
    RootQuery(_LAYER),
    # Their replies
    UseRegistry(),
    UseParent(node="n1"),
    AskAgain(root="n1", total=10),
    RootLost(root="n1"),
    CurrentRoot(root="n1"),
    ReportReply(waiting=("n1",)),
    RootQueryReply(is_pulled=True, size=10),
    # A registry's speed, and the aggregator's reply
    RateReport("n1", "docker.io", sample=1, received=10_000_000, sample_ms=1000, known=RegistryRate(alone=5, shared=9)),
    RegistryRate(alone=5, shared=9, nodes=2, pause_ms=500),
    # The question for a grant, and the holder's reply
    ClaimQuery(macs=("a" * 64,)),
    ClaimReply(macs=("a" * 64,)),
    # The request for a report of the next section
    ReportRequest(known="a" * 64, max_finished=5),
)
_AnyPeerMessage = (
    ToCoordinator
    | RootQuery
    | Advice
    | CurrentRoot
    | ReportReply
    | RootQueryReply
    | RateReport
    | RegistryRate
    | ClaimQuery
    | ClaimReply
    | ReportRequest
)


def _stopped_clock() -> float:
    return 0.0


def _new_coordinator() -> Coordinator:
    return Coordinator(_stopped_clock, lambda _node: "")


def fuzz_peer_message(data: bytes) -> None:
    """Decode a message of another mirror. A valid one must survive another encoding, and the code that uses it."""
    try:
        message = parse_message(data, _AnyPeerMessage)
    except BadMessage:
        return
    assert parse_message(message.to_json(), type(message)) == message

    match message:
        case ParentRequest():
            _new_coordinator().decide(message)
        case Report():
            _new_coordinator().report(message)
        case RateReport():
            reply = RateAggregator(_stopped_clock).reply_to(message)
            parse_message(reply.to_json(), RegistryRate)
        case RegistryRate():
            assert message.expected_rate > 0  # so that the time for a download can be computed


PEER_MESSAGE_SEEDS = [message.to_json() for message in PEER_MESSAGES]


# -- Reports ------------------------------------------------------------------
#
# For a command such as `rykte status --cluster`, a mirror collects a *report* from each peer, and merges them into
# one response. A `StateReport` has a node's traffic and pulls, an `ImagesReport` its images, and a `DoctorReport`
# its faults and its copies of the tags in an air gap.

_NOW = 1000.0
_MAX_LISTED = 10
_PULL = msgspec.structs.replace(fake_pull("n1", "a.test/app:1", share=0.5, layers=1), began_at=_NOW - 10)
REPORTS = (
    reports.StateReport(
        version="1",
        started_at=5.0,
        samples=[Sample(at=995, from_peers=1, from_registries=2)],
        outages=["a.test"],
        running=[_PULL],
        finished=[_PULL],
    ),
    own_images.ImagesReport("linux/amd64", [held_image("a.test/app:1")]),
    own_copies.DoctorReport(
        findings=[],
        skipped=[],
        air_gap=own_copies.CopyList(
            "linux/amd64",
            [own_copies.TagCopy("a.test/app:1", "linux/amd64", "a" * 12, is_import=True, is_pinned_and_whole=False)],
        ),
    ),
)


def _merge_images_reports(entries: list[ReportEntry[Any]]) -> list[Document]:
    return [image_list.list_images(entries, lambda _blob: True, search="", only_last_copies=False, limit=_MAX_LISTED)]


def _merge_state_reports(entries: list[ReportEntry[Any]], pull_ids: list[str]) -> list[Document]:
    responses = [node_list.list_nodes(entries, _NOW, is_cluster=True), pull_list.list_pulls(entries, _NOW, _MAX_LISTED)]
    for pull_id in pull_ids:
        responses += [pull_list.find_pull(entries, pull_id), pull_list.find_rollout(entries, pull_id)]
    return [response for response in responses if response is not None]


def fuzz_report(data: bytes) -> None:
    """Decode a report, and merge it as if two peers had sent it. The commands must be able to decode the responses."""
    # A real mirror knows which type it has requested. Here, the fields must tell.
    types_by_field = {b'"findings"': own_copies.DoctorReport, b'"platform"': own_images.ImagesReport}
    report_type = next((each for field, each in types_by_field.items() if field in data), reports.StateReport)
    try:
        report = read_document(data, report_type)
    except ValueError, RecursionError:
        return

    entries = [ReportEntry(fake_mirror(number).member, report) for number in range(2)]
    if isinstance(report, own_images.ImagesReport):
        responses = _merge_images_reports(entries)
    elif isinstance(report, own_copies.DoctorReport):
        responses = [report.diagnosis(), air_gap_faults.diagnose_air_gap(entries)]
    else:
        responses = _merge_state_reports(entries, pull_ids=[pull.id for pull in (*report.running, *report.finished)])

    for response in responses:
        assert msgspec.json.decode(to_json(response), type=type(response)) == response


REPORT_SEEDS = [to_json(report) for report in REPORTS]
