"""What `rykte pulls` says in an air gap, from the real records of pulls."""

import dataclasses
import time
from itertools import repeat

import pytest
from msgspec.structs import replace

from app.admin.analysis.causes import cause_of
from app.admin.analysis.rollouts import describe_rollout
from app.admin.documents import Explanation, PullInfo, PullList
from app.hosts.registries import DEFAULT
from lab.fakes.admin import FakeFleet
from lab.fakes.permissive import make_air_gaps
from tests.app.plugin.node_api import NodeApi, run, words
from tests.app.pulls.air_gap import CACHE, FAILURES, cached_layer, from_peers, lost_layer, running_at_cache


def _all_views(node: NodeApi, pull: PullInfo) -> str:
    """Return the texts of the list, the pull and its rollout, after checking that they blame no registry."""
    running, finished = ([], [pull]) if pull.is_over else ([pull], [])
    views = [
        (PullList("n1", 1000, running, len(running), finished, 0), []),
        (replace(pull, cause=cause_of(pull, [pull])), [pull.id]),
        (describe_rollout([pull], [pull], ()), [pull.id, "--rollout"]),
    ]
    lines = []
    for document, arguments in views:
        node.answers(document)
        lines += words(run(node.url, "pulls", *arguments))

    text = " ".join(lines)
    assert "registry" not in text.lower().replace("registry.test", "").replace("an air gap has no registry", "")
    return text


@pytest.mark.parametrize("caches", [(), (CACHE,)])
@pytest.mark.parametrize("failure", FAILURES)
def test_a_failed_pull(node: NodeApi, failure: str, caches: tuple[str, ...]) -> None:
    """The texts say what is missing and that it has to be imported, and don't hide a cache."""
    make_pull, what_is_missing = FAILURES[failure]

    text = _all_views(node, make_pull(caches))

    assert what_is_missing in text
    assert "import the image" in text.lower()
    assert (CACHE in text and "failed too" in text) if caches else "cache" not in text


def test_a_layer_that_peers_have_failed_to_send(node: NodeApi) -> None:
    """The image is in the cluster, so the first advice is not another import."""
    assert "Check the nodes that have the image" in _all_views(node, lost_layer((), has_holder=True))


def test_a_pull_from_peers(node: NodeApi) -> None:
    """A rollout does not count the copies of a registry."""
    assert "only peers send the image" in _all_views(node, from_peers())


def test_pulls_from_a_cache(node: NodeApi) -> None:
    """Bytes that peers have not sent are those of the cache."""
    assert f"The cache {CACHE} sent" in _all_views(node, cached_layer())
    assert "fell back to the cache" in _all_views(node, running_at_cache())


def test_a_tag_that_never_got_a_digest(node: NodeApi) -> None:
    """Such a pull is in no list, so the error says why the image can't be pulled."""
    problem = "No node delivers this tag."
    explanation = Explanation("n1", "r.test/app:2", None, problem, None, None, [], None, None, None, None, None, [])
    node.answers(PullList("n1", 1000, [], 0, [], 0))
    node.documents["/api/v1/explain"] = repeat(replace(explanation, is_air_gap=True, problem=problem))

    assert f"r.test/app:2 can't be pulled now. {problem}" in run(node.url, "pulls", "r.test/app:2").stderr
    assert problem not in run(node.url, "pulls", "r.test/app").stderr


def test_explain_does_not_repeat_a_failed_pull(fleet: FakeFleet, api: str) -> None:
    """The reason why the image can't be pulled now takes the place of the failures that it has caused."""
    failed = replace(lost_layer(()), image="r.test/app:1", began_at=time.time())
    fleet.mirrors[0].state = replace(fleet.mirrors[0].state, finished=[failed])
    explainer = fleet.api.explainer
    assert "The last pull on" in run(api, "explain", failed.image).stdout

    explainer.node = dataclasses.replace(explainer.node, air_gaps=make_air_gaps(DEFAULT))
    result = run(api, "explain", failed.image)

    assert result.exit_code == 1
    assert "The last pull on" not in result.stdout
