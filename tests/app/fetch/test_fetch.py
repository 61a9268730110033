"""Tests for which requests wait for another node's download, and for what they log when that wait ends.

When many nodes pull a new image at once, no node is a holder yet. So that they don't all go to the registry, each
node's mirror asks a coordinator for a parent. If that fails, the request falls back. Operators learn the reason from
one log line.

`relaying_node_with_herd` yields a mirror that shares downloads, with one fake holder for each argument, and without any
coordinator. `plan/` has the tests of the rules for the wait, and `bodies/` those of the transfer.
"""

import gc
import weakref
from dataclasses import replace

from structlog.testing import capture_logs

from app.fetch.fetch import Fetch
from app.fetch.recorder import FetchRecorder
from app.oci.key import Digest
from app.peers.cells import MAX_CELL_NODES
from app.pulls.record import Part
from app.source import Kind
from gossip.membership import Member, MemberState
from lab.fakes.peers import query_for, serving, status
from tests.app.fetch.behaviours import at_first
from tests.app.fetch.clients import Received, receive
from tests.app.fetch.relaying_node import relaying_node_with_herd

CONTENT = b"layer" * 1000
END_OF_WAIT_LINE = {
    "event": "stopped waiting for a shared download",
    "log_level": "info",
    "digest": str(Digest.of(CONTENT)),
}


def _node_that_shares_downloads(name: str) -> Member:
    return Member(name, "127.0.0.1", 7946, MemberState.ALIVE, tags={"http": "7950", "herd": "1"})


def test_a_request_that_falls_back_logs_why_its_wait_has_ended() -> None:
    download = replace(query_for(CONTENT), download_start=0)  # a GET of the whole blob

    with relaying_node_with_herd() as node, capture_logs() as lines:
        found = node.source.find(download)

    assert found is None
    assert lines == [END_OF_WAIT_LINE | {"reason": "no_coordinator", "fell_back": True}]


def test_a_wait_that_ends_again_and_again_is_logged_only_once() -> None:
    """Each of the holder's three refusals begins a wait, which ends as soon as the holder may be asked again."""
    busy_holder = at_first(status(503), times=3, then=serving(CONTENT))

    with relaying_node_with_herd(busy_holder) as node, capture_logs() as lines:
        assert receive(node.open(CONTENT)) == Received(CONTENT, error=None)

    assert lines == [END_OF_WAIT_LINE | {"reason": "holder_available", "fell_back": False}]


def test_a_request_that_is_closed_during_its_wait_leaves_nothing_in_memory() -> None:
    download = replace(query_for(CONTENT), download_start=0)

    with relaying_node_with_herd() as node:
        services = node.source.services
        link = node.source.herd.link_for(download)
        fetch = Fetch(services, download, link, FetchRecorder(services, None, Part()))
        link.ask(offset=0, long_poll_s=0.0, avoid=(), failed=(), holder="", total=0)  # begins the wait
        weak_link = weakref.ref(link)

        fetch.close()
        del fetch, link
        gc.collect()

        assert weak_link() is None


def test_a_head_request_may_wait_for_a_shared_manifest_but_not_for_a_blob() -> None:
    """A wait ends when its body is closed. A HEAD request for a blob opens no body, so its wait would never end."""
    # HEAD requests wait only in a cluster that is large enough to be divided into groups of nodes, called cells. That
    # takes more nodes than two full cells have. And even there, only the first request of a pull waits.
    names = [f"n{number}" for number in range(3 * MAX_CELL_NODES)]
    head_of_manifest = replace(query_for(CONTENT, Kind.MANIFEST), begins_pull=True)
    head_of_blob = query_for(CONTENT, Kind.BLOB)

    with relaying_node_with_herd() as node:
        node.directory.members = [_node_that_shares_downloads(name) for name in names]

        # A request can only wait through a link to its coordinator.
        assert node.source.herd.link_for(head_of_manifest)
        assert not node.source.herd.link_for(head_of_blob)
