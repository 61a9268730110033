"""Tests for how a slow node stops sharing its download, so that it does not delay the nodes that depend on it.

In a rollout, one node, the image's *root*, downloads from the registry, and its *children* copy the growing files. Each
node reports its downloads to a *coordinator*, which sends other nodes to it. A node that steps down reports its
download as `ended`, and drops it from `node.reporter.downloads`, although containerd goes on.

The node under test is "n1". The test plays containerd with a fake clock, and `node.file` is an empty download of
`CONTENT`. `node.track_registry_download` begins the reports about it, and so does `node.track_copy` for a download
from another node, the *parent*.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from app.herd.members import CELL_GATE_LEVELS, Level
from app.herd.messages import ReportReply
from lab.images import build_image
from tests.app.herd.reporting_node import CONTENT, DIGEST, MB, ReportingNode, let_reporter_look_at, let_reporter_run


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ReportingNode]:
    node = ReportingNode(tmp_path)
    yield node
    node.stop()


# -- slow roots --
# A slow root would delay all nodes, so it hands its role over to a child. Only an image's first root does so: if the
# next one is slow too, the registry is probably the cause. A root *promises* the layers that it is going to download,
# so that other nodes wait for them.

TWO_LAYERS = build_image([CONTENT, b"next layer"])


def _download_slowly_as_root(node: ReportingNode, *, is_first_root: bool, has_child: bool) -> str:
    """Download the first of `TWO_LAYERS` until its first report. Return the image's root after that."""
    pull = node.begin_pull(TWO_LAYERS)
    node.roots.set_root(pull, "n1", is_first=is_first_root)
    node.paces.record_registry_download(pull, is_slow=True)
    if has_child:
        node.reporter.children.append(("n2", DIGEST))
    node.track_registry_download(DIGEST)
    node.next_report()
    return node.roots.root_of(pull)


def test_a_slow_first_root_hands_over_to_its_child(node: ReportingNode) -> None:
    root = _download_slowly_as_root(node, is_first_root=True, has_child=True)

    assert root == "n2"
    assert not node.promises(TWO_LAYERS.layers[1].digest)
    assert node.next_report().ended

    node.track_copy(DIGEST, parent="n2")  # the slow node must not pass this copy on either
    assert node.next_report().ended


@pytest.mark.parametrize(
    ("is_first_root", "has_child"),
    [pytest.param(False, True, id="not the first root"), pytest.param(True, False, id="no child")],
)
def test_a_slow_root_stays_unless_first_and_with_a_child(
    node: ReportingNode, is_first_root: bool, has_child: bool
) -> None:
    root = _download_slowly_as_root(node, is_first_root=is_first_root, has_child=has_child)

    assert root == "n1"
    assert node.promises(TWO_LAYERS.layers[1].digest)


# -- slow gates --
# A large cluster is divided into groups of nodes, the *cells*, each with coordinators of its own. One node, the *gate*,
# brings a blob into its cell. `levels` says which coordinators get a download's reports, and a gate reports to both.


FAR_BEHIND = ReportReply(is_far_behind=True)
KEEPS_UP = ReportReply(is_far_behind=False)


@pytest.mark.parametrize(
    ("levels", "replies", "is_still_shared"),
    [
        pytest.param(CELL_GATE_LEVELS, [FAR_BEHIND] * 2, False, id="a gate, twice in a row"),
        pytest.param(CELL_GATE_LEVELS, [FAR_BEHIND, KEEPS_UP] * 2, True, id="a gate, now and then"),
        pytest.param(Level.CELL, [FAR_BEHIND] * 3, True, id="a node in a cell"),
        pytest.param(Level.CLUSTER, [FAR_BEHIND] * 3, True, id="a node in a cluster without cells"),
    ],
)
def test_only_a_gate_far_behind_twice_in_a_row_stops_sharing(
    node: ReportingNode, levels: Level, replies: list[ReportReply], is_still_shared: bool
) -> None:
    """A whole cell gets only its gate's speed. The coordinator's reply says if a node is far behind its parent."""
    node.file.grow(MB)
    node.track_copy(DIGEST, parent="n2", levels=levels)
    let_reporter_run()

    for reply in *replies, KEEPS_UP, KEEPS_UP:  # the last two rounds give the node time to act
        node.coordinator.reply = reply
        node.clock.now += 2  # the next report is due
        node.file.grow(1000)
        let_reporter_look_at(node.file)

    assert (DIGEST in node.reporter.downloads) is is_still_shared
