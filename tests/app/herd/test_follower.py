"""Tests for how a node notices that containerd has given a download up.

In a rollout, other nodes wait for this node's download of a blob, and copy its growing file. containerd does not say
when a download fails, so the node follows the file. If the download can't go on, the node sends a report that says
`ended` to the blob's *coordinator*, which then finds another source for the waiting nodes.

The test plays containerd with real files and a fake clock. At first `node.file` is an empty download of `CONTENT`.
`node.track_registry_download` begins the reports about it, and `node.next_report` waits for the next one.
`node.awaiting_registry` has the reported downloads that still wait for their first byte.

`test_stalled_downloads.py` has the downloads that merely get no bytes.
"""

from collections.abc import Iterator
from pathlib import Path

import gevent
import pytest

from app.herd.messages import Report
from app.herd.settings import (
    PROGRESS_TTL_S,
)
from app.oci.key import Digest
from tests.app.herd.reporting_node import CONTENT, DIGEST, ReportingNode


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ReportingNode]:
    node = ReportingNode(tmp_path)
    yield node
    node.stop()


def test_a_deleted_file_is_reported_at_once(node: ReportingNode) -> None:
    node.track_registry_download(DIGEST)
    node.next_report()

    node.file.delete()

    assert node.next_report().ended


def test_a_withdrawn_wait_for_a_blob_is_reported_as_ended(node: ReportingNode) -> None:
    """A node withdraws if containerd no longer wants a blob whose download has not begun."""
    node.reporter.withdraw(Digest.of(b"other"), "registry.example/app")

    report = node.next_report()
    assert report.ended
    assert report.repository == "registry.example/app"


def test_a_cancelled_download_is_reported_as_ended(node: ReportingNode) -> None:
    node.track_registry_download(DIGEST)
    node.next_report()

    node.file.cancel()

    assert node.skip_to_report_of_end().digest == DIGEST
    assert not node.awaiting_registry


def test_a_download_is_reported_as_ended_if_containerd_is_gone(node: ReportingNode) -> None:
    node.track_registry_download(DIGEST)

    node.store.problem = "containerd is gone"

    assert node.skip_to_report_of_end().digest == DIGEST
    assert not node.awaiting_registry


def test_a_download_whose_file_never_appears_is_reported_as_ended(node: ReportingNode) -> None:
    without_file = Digest.of(b"other")
    node.track_registry_download(without_file)
    gevent.idle()  # the node begins to wait for the file

    node.clock.now += PROGRESS_TTL_S

    assert node.skip_to_report_of_end().digest == without_file
    assert not node.awaiting_registry


def test_a_download_that_restarts_while_its_end_is_reported_is_tracked_again(node: ReportingNode) -> None:
    def begin_again(report: Report) -> None:
        if report.ended and not node.file.path.exists():
            node.create_file(CONTENT)
            node.track_registry_download(DIGEST)

    node.coordinator.on_report = begin_again
    node.track_registry_download(DIGEST)
    node.next_report()

    node.file.delete()

    assert node.next_report().ended
    assert not node.next_report().ended
    assert DIGEST in node.reporter.downloads
