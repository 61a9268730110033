"""Tests for which requests wait for a shared download, and for what they log when that wait ends.

If no holder can send the content now, a request asks a *coordinator* for a *parent*: a node that is downloading the
content too. `plan/` has the tests of the rules for this wait, and `bodies/` those of the transfer.
"""

from dataclasses import replace

from structlog.testing import capture_logs

from app.oci.key import Digest
from app.peers.cells import MAX_CELL_NODES
from app.source import Kind
from gossip.membership import Member, MemberState
from lab.fakes.peers import query_for, serving, status
from tests.app.fetch.behaviours import at_first
from tests.app.fetch.clients import receive
from tests.app.fetch.relaying_node import relaying_node_with_herd

CONTENT = b"layer" * 1000
END_OF_WAIT_LINE = {
    "event": "stopped waiting for a shared download",
    "log_level": "info",
    "digest": str(Digest.of(CONTENT)),
}


def test_a_request_that_falls_back_logs_the_rule_that_has_ended_its_wait() -> None:
    download = replace(query_for(CONTENT), download_start=0)

    with relaying_node_with_herd() as node, capture_logs() as lines:
        found = node.source.find(download)

    assert found is None
    assert lines == [END_OF_WAIT_LINE | {"reason": "no_coordinator", "fell_back": True}]


def test_a_wait_that_ends_again_and_again_is_logged_only_once() -> None:
    """After each refusal of a busy holder, the request waits until it may try the holder again."""
    busy_holder = at_first(status(503), times=3, then=serving(CONTENT))

    with relaying_node_with_herd(busy_holder) as node, capture_logs() as lines:
        assert receive(node.open(CONTENT)) == (CONTENT, None)

    assert lines == [END_OF_WAIT_LINE | {"reason": "holder_available", "fell_back": False}]


def test_in_a_large_cluster_a_head_request_joins_a_herd_only_for_a_manifest() -> None:
    """A HEAD request for a blob opens no body. Nothing would end its wait, and the mirror would keep it for ever."""
    # Only a cluster that is divided into cells lets HEAD requests wait at all, and that takes over two cells' nodes.
    names = [f"n{number}" for number in range(3 * MAX_CELL_NODES)]
    head_of_manifest = replace(query_for(CONTENT, Kind.MANIFEST), begins_pull=True)
    head_of_blob = replace(query_for(CONTENT, Kind.BLOB), begins_pull=True)

    with relaying_node_with_herd() as node:
        node.directory.members = [Member(name, "127.0.0.1", 7946, MemberState.ALIVE, {"herd": "1"}) for name in names]

        assert node.source.herd.link_for(head_of_manifest)
        assert not node.source.herd.link_for(head_of_blob)
