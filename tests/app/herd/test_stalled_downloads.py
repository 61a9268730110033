"""Tests for when a node gives up a *silent* download, one that gets no bytes (`follower.py`).

In a rollout, other nodes wait for a download as long as this node reports it, which is as long as it is in
`node.reporter.downloads`. They also wait for the layers that this node *promises* to download later.

containerd runs three downloads at once, so a silent download may only be waiting for its turn. It is given up if the
whole node receives nothing: for `NODE_STALL_TIMEOUT_S` (15 s) if the blob is large or a known layer, and otherwise for
`METADATA_STALL_TIMEOUT_S` (5 s). One that has already got bytes also ends after 60 s of its own silence.

The test plays containerd with real files and a fake clock. `node.file` is an empty download of `CONTENT`, and
`create_file` adds another. `begin_pull` shows the node an image's layers, `request` shows it containerd's request for a
blob, and `track_registry_download` begins the reports.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from app.herd.settings import (
    METADATA_STALL_TIMEOUT_S,
    NODE_STALL_TIMEOUT_S,
)
from lab.images import build_image
from tests.app.herd.growing_file import GrowingFile
from tests.app.herd.reporting_node import CONTENT, DIGEST, MB, ReportingNode, let_reporter_look_at, let_reporter_run

#: A second large blob, for the download that stays silent.
OTHER_CONTENT = CONTENT[: 2 * MB]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ReportingNode]:
    node = ReportingNode(tmp_path)
    yield node
    node.stop()


def _receive_bytes(node: ReportingNode, count: int) -> None:
    """Let `node.file` grow, and let the node count these bytes as progress of the pull that has requested them."""
    node.file.grow(count)
    node.pulls.update()


def _stay_silent(node: ReportingNode, file: GrowingFile, *, for_s: float) -> None:
    """Let time pass without a byte, and then let the reporter decide whether it gives this download up."""
    node.clock.now += for_s
    let_reporter_look_at(file)


def test_other_layers_stay_promised_while_one_layer_grows_for_minutes(node: ReportingNode) -> None:
    image = build_image([CONTENT, OTHER_CONTENT, b"not requested yet"])
    node.begin_pull(image)
    waiting = node.create_file(OTHER_CONTENT)
    node.request(DIGEST)
    node.track_registry_download(DIGEST)
    node.track_registry_download(waiting.digest)

    for _ in range(20):  # 140 s, in steps well below `NODE_STALL_TIMEOUT_S`
        node.clock.now += 7
        _receive_bytes(node, 1000)
        let_reporter_look_at(node.file)
        let_reporter_look_at(waiting)

    assert waiting.digest in node.reporter.downloads
    assert node.promises(image.layers[2].digest)


def test_a_silent_download_ends_when_the_whole_node_has_stalled(node: ReportingNode) -> None:
    image = build_image([OTHER_CONTENT, b"next layer"])
    next_layer = image.layers[1].digest
    node.begin_pull(image)
    silent = node.create_file(OTHER_CONTENT)
    node.track_registry_download(silent.digest)
    node.track_registry_download(DIGEST)

    # Just before the timeout, the other download grows, and so the timeout begins again.
    _stay_silent(node, silent, for_s=NODE_STALL_TIMEOUT_S - 1)
    node.file.grow(MB)
    let_reporter_look_at(silent)

    # So the download outlasts almost another whole timeout.
    _stay_silent(node, silent, for_s=NODE_STALL_TIMEOUT_S - 1)
    assert silent.digest in node.reporter.downloads
    assert node.promises(next_layer)

    # One second after the new timeout, the node gives up the download and the rest of its image.
    _stay_silent(node, silent, for_s=2)
    assert silent.digest not in node.reporter.downloads
    assert not node.promises(next_layer)


def test_a_silent_download_lasts_while_the_node_gets_an_unreported_layer(node: ReportingNode) -> None:
    waiting = node.create_file(b"new layer")
    node.track_registry_download(waiting.digest)
    node.request(DIGEST)

    # `node.file` grows, but is not reported. One step is shorter than the timeout, and two are longer, so only the last
    # step, which brings no bytes, ends the waiting download.
    for copied_bytes in 1000, 1000, 1000, 1000, 0:
        assert waiting.digest in node.reporter.downloads
        _receive_bytes(node, copied_bytes)
        _stay_silent(node, waiting, for_s=0.8 * METADATA_STALL_TIMEOUT_S)

    assert node.skip_to_report_of_end().digest == waiting.digest


def test_the_end_of_a_silent_download_does_not_restart_the_timeout(node: ReportingNode) -> None:
    first = node.create_file(b"one")
    second = node.create_file(b"two")
    node.track_registry_download(first.digest)
    node.track_registry_download(second.digest)
    let_reporter_run()

    node.clock.now += NODE_STALL_TIMEOUT_S + 1
    first.path.touch()  # wakes the reporter for this file only
    node.skip_to_report_of_end()

    node.clock.now += 1  # far less than a new timeout
    second.path.touch()
    node.skip_to_report_of_end()

    assert not node.reporter.downloads
