"""Tests for which image the cluster gives for a name that a peer has too, and when it gives none.

The node has `OLD_IMAGE` under `TAG`, never confirmed. Its only peer has one image, under every name. The comparison of
the two is real, and `tests/app/fetch/search` shows how the mirror gets the peers' responses.
"""

from dataclasses import dataclass, replace

import pytest

from app.content.values import TagEvent
from app.fetch.search.tag_comparison import TagComparison
from app.oci.key import Key
from app.oci.platform import own_platform
from app.peers.probe import Hit
from app.source import Content, Kind, Query, TagState, TagTerms
from gossip.membership import Member, MemberState
from lab.fakes.clock import FakeClock
from lab.images import TestImage, build_index
from tests.app.names.resolving_node import (
    ALL_TAGS,
    HOLDERS_CONFIRMATION_AGE_S,
    NEW_IMAGE,
    OLD_IMAGE,
    TAG,
    TAG_ON_NO_NODE,
    MakeNode,
    ResolvingNode,
    TagOutcome,
    content_at_holder,
)

PEER = Member("peer-1", "192.0.2.1", 7946, MemberState.ALIVE)
#: The tag has moved on this long ago, which is after the peer's confirmation.
OUTDATED_S = 20.0


@dataclass
class FakeHolder:
    """Stands in for the search among peers, and for the download of a manifest."""

    image: TestImage
    outdated_s: float | None = None
    #: Whether it still sends the manifest after it has responded in the comparison.
    delivers: bool = True

    name = "peer"
    clock = FakeClock()

    def find(self, _query: Query) -> Content | None:
        content = replace(content_at_holder(self.image), holder=PEER.name, tag_state=TagState(self.outdated_s))
        return replace(content, age_s=HOLDERS_CONFIRMATION_AGE_S) if self.delivers else None

    def find_at(self, query: Query, _leader: object, _holders: object) -> Content | None:
        return self.find(query)

    def compare_tag(self, _query: Query, first_hit: Hit, first_holder: str, terms: TagTerms) -> TagComparison:
        now = self.clock()
        comparison = TagComparison(
            first_hit,
            [PEER],
            [PEER],
            lambda _: {},
            now,
            first_holder=first_holder,
            heeds_marks=not terms.accepts_outdated,
        )
        hit = Hit(self.image.target, HOLDERS_CONFIRMATION_AGE_S, tag_state=TagState(self.outdated_s))
        comparison.record_answer(PEER.name, hit, now)
        return comparison


def _node_with(make_node: MakeNode, holder: FakeHolder, **options: object) -> ResolvingNode:
    node = make_node(peers=holder, finder=holder, **options)
    holder.clock = node.clock
    return node


def _pull_in_outage(node: ResolvingNode) -> TagOutcome:
    node.upstream.begin_outage(found_by_pull_of=TAG)
    return node.pull_with_registry_error()


@pytest.mark.parametrize("delivers", [True, False], ids=["the peer delivers", "the peer has gone"])
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(TAG, id="a tag for which the node has an older image"),
        pytest.param(TAG_ON_NO_NODE, id="a tag that the node lacks"),
        pytest.param(replace(TAG, reference=NEW_IMAGE.digest), id="a digest"),
    ],
)
def test_a_name_gets_the_peers_later_image_or_none(make_node: MakeNode, name: Key, delivers: bool) -> None:
    node = _node_with(make_node, FakeHolder(NEW_IMAGE, delivers=delivers))

    chosen = node.names.resolver.images.choose(Query(Kind.MANIFEST, name))

    assert (chosen and chosen.digest) == (NEW_IMAGE.digest if delivers else None)


def test_an_immutable_tag_that_no_node_delivers_is_left_to_the_registry(make_node: MakeNode) -> None:
    node = make_node(immutable=ALL_TAGS)

    assert node.begin_pull(TAG_ON_NO_NODE) is TagOutcome.LEFT_TO_REGISTRY
    assert node.last_decline.reason == "no holder"


# -- the tag has moved, and no running mirror has its new image --


def test_an_outdated_image_is_refused_in_an_outage(make_node: MakeNode) -> None:
    node = _node_with(make_node, FakeHolder(OLD_IMAGE, OUTDATED_S))

    assert _pull_in_outage(node) is TagOutcome.LEFT_TO_REGISTRY
    assert node.last_decline.reason == "old image"


def test_a_stale_tag_gets_the_outdated_image_together_with_its_mark(make_node: MakeNode) -> None:
    """Without the mark, this node would offer the copy to its peers as a current image."""
    node = _node_with(make_node, FakeHolder(NEW_IMAGE, OUTDATED_S), stale=ALL_TAGS)

    assert _pull_in_outage(node) is TagOutcome.RESOLVED_IN_OUTAGE
    assert node.names.confirmations.time_of(TagEvent.OUTDATED, TAG, NEW_IMAGE.digest) == node.clock.now - OUTDATED_S


# -- platforms --


@pytest.mark.parametrize(
    ("platform", "outcome"),
    [
        pytest.param(own_platform(), TagOutcome.RESOLVED_AS_IMMUTABLE, id="this node's"),
        pytest.param("plan9/mips", TagOutcome.LEFT_TO_REGISTRY, id="another"),
    ],
)
def test_an_immutable_tag_goes_to_the_registry_if_the_peers_index_lacks_the_platform(
    make_node: MakeNode, platform: str, outcome: TagOutcome
) -> None:
    """A build may have added the platform to the tag since."""
    node = _node_with(make_node, FakeHolder(build_index({platform: NEW_IMAGE})), immutable=ALL_TAGS)

    assert node.begin_pull(TAG_ON_NO_NODE) is outcome


def test_an_air_gap_never_refuses_the_nodes_own_image_for_its_platform(make_node: MakeNode) -> None:
    node = make_node(immutable=ALL_TAGS, is_air_gap=True)
    node.store.put_image(TAG.image_name, build_index({"plan9/mips": NEW_IMAGE}))

    assert node.begin_pull() is TagOutcome.RESOLVED_AS_IMMUTABLE
