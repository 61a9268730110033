"""Tests for what `rykte pulls` and `explain` say in an *air gap*, where containerd may not ask any registry.

There, an image comes from peers, from a cache of the operator, or not at all. So no text may blame a registry. The
pulls in these tests are real records of the mirror, from the stories in `tests/app/pulls/air_gap.py`.
"""

import dataclasses
import time
from collections.abc import Callable
from itertools import repeat

import pytest
from msgspec.structs import replace

from app.admin.analysis.causes import cause_of
from app.admin.analysis.rollouts import describe_rollout
from app.admin.documents import Explanation, PullInfo, PullList
from app.hosts.registries import DEFAULT
from app.plugin.outcome import ExitCode
from lab.fakes.admin import FakeFleet
from lab.fakes.permissive import make_air_gaps
from tests.app.plugin.node_api import StubApi, output_lines, run
from tests.app.pulls.air_gap import CACHE, FAILURES, cached_layer, from_peers, lost_layer, running_at_cache


def _list_of(*pulls: PullInfo) -> PullList:
    running = [pull for pull in pulls if not pull.is_over]
    finished = [pull for pull in pulls if pull.is_over]
    return PullList("n1", now_at=1000, running=running, running_total=len(running), finished=finished, unknown_nodes=0)


def _text_of_all_views(stub_api: StubApi, pull: PullInfo) -> str:
    """Return what the list, the detailed view and the rollout say about a pull, as one line."""
    stub_api.respond_with(_list_of(pull))
    lines = output_lines(run(stub_api.url, "pulls"))

    stub_api.respond_with(replace(pull, cause=cause_of(pull, [pull])))
    lines += output_lines(run(stub_api.url, "pulls", pull.id))

    stub_api.respond_with(describe_rollout([pull], [pull], ()))
    lines += output_lines(run(stub_api.url, "pulls", pull.id, "--rollout"))
    return " ".join(lines)


def _assert_blames_no_registry(text: str) -> None:
    """The word may occur only in the image's name, and in the sentence that there is no registry."""
    assert "registry" not in text.lower().replace("registry.test", "").replace("an air gap has no registry", "")


@pytest.mark.parametrize("failure", FAILURES)
def test_a_failed_pull_says_what_is_missing_and_advises_an_import(stub_api: StubApi, failure: str) -> None:
    make_pull, what_is_missing = FAILURES[failure]
    no_caches = ()

    text = _text_of_all_views(stub_api, make_pull(no_caches))

    assert what_is_missing in text
    assert "import the image" in text.lower()
    assert "cache" not in text
    _assert_blames_no_registry(text)


@pytest.mark.parametrize("failure", FAILURES)
def test_a_failed_pull_with_a_cache_says_that_the_cache_has_failed_too(stub_api: StubApi, failure: str) -> None:
    make_pull, what_is_missing = FAILURES[failure]

    text = _text_of_all_views(stub_api, make_pull((CACHE,)))

    assert what_is_missing in text
    assert "import the image" in text.lower()
    assert CACHE in text
    assert "failed too" in text
    _assert_blames_no_registry(text)


@pytest.mark.parametrize(
    ("make_pull", "expected_text"),
    [
        pytest.param(
            lambda: lost_layer((), has_holder=True),
            "Check the nodes that have the image",
            id="peers have the layer but failed to send it",
        ),
        pytest.param(from_peers, "only peers send the image", id="all from peers"),
        pytest.param(cached_layer, f"The cache {CACHE} sent", id="a layer from the cache"),
        pytest.param(running_at_cache, "fell back to the cache", id="still downloading from the cache"),
    ],
)
def test_the_texts_name_the_real_senders(
    stub_api: StubApi, make_pull: Callable[[], PullInfo], expected_text: str
) -> None:
    text = _text_of_all_views(stub_api, make_pull())

    assert expected_text in text
    _assert_blames_no_registry(text)


def test_for_a_tag_that_no_node_has_the_error_says_why_it_can_not_be_pulled(stub_api: StubApi) -> None:
    """Such a pull never gets a digest, and so is in no list. The command asks for an explanation instead."""
    problem = "No node delivers this tag."
    explanation = Explanation(
        node="n1",
        image="r.test/app:2",
        digest=None,
        summary=problem,
        resolver=None,
        resolver_text=None,
        holders=[],
        hidden=None,
        parts=None,
        local=None,
        from_peers=None,
        from_registry=None,
        obstacles=[],
        is_air_gap=True,
        problem=problem,
    )
    stub_api.respond_with(_list_of())
    stub_api.documents["/api/v1/explain"] = repeat(explanation)

    with_tag = run(stub_api.url, "pulls", "r.test/app:2")
    without_tag = run(stub_api.url, "pulls", "r.test/app")

    assert f"r.test/app:2 can't be pulled now. {problem}" in with_tag.stderr
    assert problem not in without_tag.stderr


def test_explain_does_not_repeat_a_failed_pull(fleet: FakeFleet, api: str) -> None:
    """The reason why the image can't be pulled now takes the place of the failures that it has caused."""
    failed = replace(lost_layer(()), image="r.test/app:1", began_at=time.time())
    fleet.mirrors[0].state = replace(fleet.mirrors[0].state, finished=[failed])
    assert "The last pull on" in run(api, "explain", failed.image).stdout, "outside an air gap, it is shown"

    explainer = fleet.api.explainer
    explainer.node = dataclasses.replace(explainer.node, air_gaps=make_air_gaps(DEFAULT))
    result = run(api, "explain", failed.image)

    assert result.exit_code == ExitCode.FAULT
    assert "The last pull on" not in result.stdout
