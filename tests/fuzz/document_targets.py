"""The fuzz targets for JSON documents and key files, each with its seeds. `targets.py` explains these terms."""

from contextlib import suppress
from typing import Any

import msgspec

from app.access.key_file import parse_keys
from app.admin.analysis import image_list, node_list, pull_list
from app.admin.documents import Document, Sample, to_json
from app.admin.reporting import own_images, reports
from app.admin.reporting.bounds import read_document
from app.admin.reporting.collector import ReportEntry, ReportRequest
from app.content.layout import parse_index
from app.content.values import Descriptor
from app.content.walk import MalformedManifest, to_manifest, walk
from app.deadline.aggregator import RateAggregator
from app.deadline.messages import RateReport, RegistryRate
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
    walk(Descriptor(digest, 1, ""), manifests.get)

    with suppress(MalformedManifest):
        parse_index(data)
    with suppress(ValueError):
        parse_keys(data.decode("utf-8", "replace"))


FILE_SEEDS = [build_image([b"a"]).manifest.content, SECRETS[0].hex().encode(), b"{}"]


# -- Small messages between mirrors -------------------------------------------

_LAYER = Digest.of(b"layer")
#: An example of each message: about shared downloads, about a registry's speed, and the request for a report.
PEER_MESSAGES = (
    ParentRequest(_LAYER, "n1", 1, "n2", ("n3",), "n4", 10, 2000, registry="docker.io"),
    Report(_LAYER, "n1", 5, 10, upstream=True, received=2, complete=False, ended=False),
    ReplaceRoot(_LAYER, "n1", "n2"),
    RootQuery(_LAYER),
    UseRegistry(),
    UseParent("n1"),
    AskAgain("n1", 10),
    RootLost("n1"),
    CurrentRoot("n1"),
    ReportReply(waiting=("n1",)),
    RootQueryReply(is_pulled=True, size=10),
    RateReport("n1", "docker.io", 1, 10_000_000, 1000, known=RegistryRate(5, 9)),
    RegistryRate(5, 9, 2, 500),
    ReportRequest("a" * 64, 5),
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
            assert message.expected_rate > 0


PEER_MESSAGE_SEEDS = [message.to_json() for message in PEER_MESSAGES]


# -- Reports ------------------------------------------------------------------
#
# For a command such as `rykte status --cluster`, a mirror collects a *report* from each peer, and merges them.

_NOW = 1000.0
_MAX_LISTED = 10
_PULL = msgspec.structs.replace(fake_pull("n1", "a.test/app:1", 0.5, layers=1), began_at=_NOW - 10)
REPORTS = (
    reports.StateReport("1", 5.0, samples=[Sample(995, 1, 2)], outages=["a.test"], running=[_PULL], finished=[_PULL]),
    own_images.ImagesReport("linux/amd64", [held_image("a.test/app:1")]),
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
    report_type = own_images.ImagesReport if b'"platform"' in data else reports.StateReport
    try:
        report = read_document(data, report_type)
    except (ValueError, RecursionError):
        return

    entries = [ReportEntry(fake_mirror(number).member, report) for number in range(2)]
    if isinstance(report, own_images.ImagesReport):
        responses = _merge_images_reports(entries)
    else:
        responses = _merge_state_reports(entries, pull_ids=[pull.id for pull in (*report.running, *report.finished)])

    for response in responses:
        assert msgspec.json.decode(to_json(response), type=type(response)) == response


REPORT_SEEDS = [to_json(report) for report in REPORTS]
