"""Tests that a pull whose name the cluster has refused is listed as failed only if it does fail.

After the mirror's refusal, containerd tries its next host, which may resolve the name. The pull's lease lives until the
last host has failed, or the pull has succeeded.
"""

from dataclasses import replace

import pytest

from app.hosts.registries import DEFAULT
from app.pulls.record import PullState
from app.pulls.settings import ABANDONED_TIMEOUT_S
from lab.fakes.permissive import make_air_gaps
from tests.app.pulls.pulling_node import IMAGE, TAG, PullingNode

in_outage_and_air_gap = pytest.mark.parametrize("air_gaps", [(), (DEFAULT,)], ids=["outage", "air gap"])


def _refuse(node: PullingNode, lease: str | None) -> None:
    node.resolve(TAG, lease)
    node.pulls.record_refusal(TAG, replace(TAG, reference=IMAGE.top.digest), "was refused")


def _listed_states(node: PullingNode) -> list[PullState]:
    return [pull.state for pull in node.pulls.finished]


def test_a_refused_pull_fails_when_its_lease_ends(node: PullingNode) -> None:
    _refuse(node, lease="own")
    node.pass_time(30)
    assert _listed_states(node) == []

    node.end_lease("own")
    node.pass_time(1)

    assert _listed_states(node) == [PullState.FAILED]
    assert node.pulls.finished[0].problem == "was refused"
    assert not node.pulls.needs_poll


@in_outage_and_air_gap
def test_a_refused_pull_that_gets_a_stored_image_has_not_failed(air_gaps: tuple[str, ...]) -> None:
    node = PullingNode(air_gaps=make_air_gaps(*air_gaps))
    _refuse(node, lease="own")

    node.store_image()
    node.end_lease("own")
    node.pass_time(1)

    assert _listed_states(node) == []
    assert node.metric("rykte_pulls_total", outcome="failed", fell_back="no") == 0


@in_outage_and_air_gap
def test_a_refused_pull_that_goes_on_to_download_has_one_record(air_gaps: tuple[str, ...]) -> None:
    node = PullingNode(air_gaps=make_air_gaps(*air_gaps))
    _refuse(node, lease="own")

    node.add_to_lease("own", IMAGE.top.digest)
    node.begin_pull()
    node.store_image()
    node.pass_time(1)

    assert _listed_states(node) == [PullState.DONE]


def test_a_refusal_without_a_lease_counts_at_once(node: PullingNode) -> None:
    _refuse(node, lease=None)

    assert _listed_states(node) == [PullState.FAILED]


def test_a_refused_pull_whose_lease_is_left_behind_fails_in_the_end(node: PullingNode) -> None:
    _refuse(node, lease="of a killed client")

    node.clock.now += ABANDONED_TIMEOUT_S
    node.pass_time(1)

    assert _listed_states(node) == [PullState.FAILED]
    assert not node.pulls.needs_poll
