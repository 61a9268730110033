"""Tests for which image a tag stands for in an air gap, where no registry can say so.

There, operators import image archives on the nodes, so nodes may have different *builds* under one tag. `choose_leader`
reads each build's manifest and config from a node that has it. The platform decides first, and then the latest import,
whose time the pulled *copies* have too. The tag is refused if a running importer has another build for that platform.

`_image` and `_index` make a build, by default for this node's platform. `_choose` lets a real chooser read the builds
from one fake node that has them all. The first offer is this node's own, `node-x`, and the others are of `peer-1` and
so on.
"""

import time
from collections.abc import Collection, Sequence
from itertools import permutations
from typing import NamedTuple

import pytest
from gevent import socket

from app.content.builds import Build
from app.fetch.search.reader import ImageReader
from app.fetch.search.tag_comparison import TagComparison
from app.names.builds import choose_leader
from app.oci.key import parse_image_name
from app.oci.platform import runnable_platforms
from app.peers.probe import Hit
from app.source import NO_TAG_STATE, BuildUnknown, TagRefusal, TagState
from gossip.membership import Member, MemberState
from lab.fakes.peers import FakePeer, Request, serving, status
from lab.images import TestBlob, TestImage, build_image, build_index, build_manifest
from tests.app.fetch.relaying_node import relaying_node

TAG = parse_image_name("a.test/app:stable")
#: This node prefers the first platform, and can also run the second.
OWN_PLATFORM, COMPATIBLE_PLATFORM = runnable_platforms()
FOREIGN_PLATFORM = "linux/riscv64"


class Offer(NamedTuple):
    """A build that some node has for the tag. By default it is a copy."""

    image: TestImage
    #: How long ago it was imported, here or on the node from which it came. None if that node does not say.
    age_s: float | None = 60
    state: TagState = NO_TAG_STATE


IMPORT = TagState(is_import=True)


def _image(version: str, platform: str = OWN_PLATFORM, created: str = "2026-06-03T00:00:00Z") -> TestImage:
    return build_image([f"layer {version}".encode()], platform, created=created)


def _index(version: str, *platforms: str) -> TestImage:
    return build_index({platform: _image(version, platform) for platform in platforms})


OLD = _image("old")
NEW = _image("new")


def _finished_comparison(offers: Sequence[Offer]) -> TagComparison:
    """Return the chooser's input: the answers of all nodes that have the tag. The chooser sets its `leader`."""
    own_hit, *other_hits = (Hit(offer.image.target, offer.age_s, tag_state=offer.state) for offer in offers)
    peers = [Member(f"peer-{number}", "10.0.0.1", 1, MemberState.ALIVE, {}) for number in range(1, len(offers))]
    comparison = TagComparison(own_hit, peers, peers, peers_showing=lambda _digest: {}, now=time.monotonic())
    for peer, hit in zip(peers, other_hits, strict=True):
        comparison.record_answer(peer.name, hit, time.monotonic())
    return comparison


def _choose(
    offers: Sequence[Offer], *, missing: Collection[TestBlob] = (), failing: Collection[TestBlob] = ()
) -> tuple[TestImage, tuple[Build, TagRefusal | None]]:
    """Return the winning image and what the chooser says about it, if the offers come in this order.

    The fake node responds 404 for the `missing` blobs, and 500 for the `failing` ones.
    """
    blobs = {str(digest): blob for offer in offers for digest, blob in offer.image.blobs.items()}

    def serve(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        path = request.target.partition("?")[0]
        blob = blobs[path.rpartition("/")[2]]
        if blob in missing:
            return status(404)(peer, connection, request)
        if blob in failing:
            return status(500)(peer, connection, request)
        return serving(blob.content)(peer, connection, request)

    comparison = _finished_comparison(offers)
    with relaying_node(serve) as node:
        choice = choose_leader(ImageReader(node.store, node.finder), TAG, comparison)
    winner = next(offer.image for offer in offers if offer.image.digest == comparison.leader.digest)
    return winner, choice


def _assert_wins_in_either_order(winner: Offer, loser: Offer) -> None:
    for offers in permutations([winner, loser]):
        chosen, (_, refusal) = _choose(offers)

        assert chosen is winner.image
        assert refusal is None


# -- The platform counts first --


@pytest.mark.parametrize(
    "newer",
    [
        pytest.param(_image("new", FOREIGN_PLATFORM), id="foreign image"),
        pytest.param(_index("new", FOREIGN_PLATFORM), id="foreign index"),
        pytest.param(
            build_index({"": _image("new", FOREIGN_PLATFORM)}), id="foreign image in an index without platforms"
        ),
        pytest.param(_index("new", COMPATIBLE_PLATFORM), id="index for a compatible platform"),
    ],
)
def test_a_build_for_this_platform_beats_a_newer_build_for_another(newer: TestImage) -> None:
    _assert_wins_in_either_order(winner=Offer(_image("old")), loser=Offer(newer, age_s=5))


def test_a_build_of_known_age_beats_one_of_unknown_age_for_the_same_platform() -> None:
    _assert_wins_in_either_order(winner=Offer(OLD), loser=Offer(NEW, age_s=None))


def test_a_compatible_build_beats_a_newer_foreign_build() -> None:
    _assert_wins_in_either_order(
        winner=Offer(_image("old", COMPATIBLE_PLATFORM)), loser=Offer(_image("new", FOREIGN_PLATFORM), age_s=5)
    )


@pytest.mark.parametrize(
    ("image", "platform"),
    [
        pytest.param(_image("new", FOREIGN_PLATFORM), None, id="foreign: no platform"),
        pytest.param(_index("new", FOREIGN_PLATFORM, COMPATIBLE_PLATFORM), COMPATIBLE_PLATFORM, id="compatible"),
        # The next three are not tied to any processor, so each node can use them.
        pytest.param(_image("new", platform=""), OWN_PLATFORM, id="an artifact without a platform"),
        pytest.param(_image("new", "wasip1/wasm"), OWN_PLATFORM, id="WebAssembly"),
        pytest.param(_image("new", "unknown/unknown"), OWN_PLATFORM, id="data for an image volume"),
        pytest.param(
            build_index({OWN_PLATFORM: _image("new", FOREIGN_PLATFORM)}),
            OWN_PLATFORM,
            id="the index overrules the config",
        ),
    ],
)
def test_a_build_has_a_platform_only_if_this_node_can_use_it(image: TestImage, platform: str | None) -> None:
    """If the winner has no platform, the pod's error tells the operator to import the image for this node's."""
    _, (build, _) = _choose([Offer(image)])

    assert build.platform == platform


def test_an_index_loses_if_its_manifest_for_this_platform_is_missing() -> None:
    """`ctr images import` without `--all-platforms` keeps the whole index, but only the importer's manifest."""
    older = _image("old")
    newer = _index("new", OWN_PLATFORM, FOREIGN_PLATFORM)

    chosen, _ = _choose([Offer(newer, age_s=5), Offer(older)], missing=[newer.manifest])

    assert chosen is older


# -- Then the latest import wins --


@pytest.mark.parametrize("created", ["1970-01-01T00:00:00Z", "2020-01-01T00:00:00Z", "2099-01-01T00:00:00Z"])
def test_the_latest_import_beats_an_earlier_copy_whatever_its_date(created: str) -> None:
    _assert_wins_in_either_order(winner=Offer(_image("new", created=created), 5, IMPORT), loser=Offer(OLD, 3600))


def test_among_copies_that_of_the_latest_import_wins() -> None:
    _assert_wins_in_either_order(winner=Offer(NEW, 5), loser=Offer(OLD, 3600, TagState(outdated_s=5)))


def test_a_later_index_that_includes_this_platform_beats_an_earlier_image() -> None:
    _assert_wins_in_either_order(winner=Offer(_index("new", FOREIGN_PLATFORM, OWN_PLATFORM), 5), loser=Offer(OLD))


# -- Refusals --


def test_importers_with_different_builds_are_named() -> None:
    _, (_, refusal) = _choose(
        [Offer(OLD, 3600, IMPORT), Offer(NEW, 5, IMPORT), Offer(OLD, 3600), Offer(NEW, 9, IMPORT)]
    )

    assert str(refusal) == (
        f"nodes differ on this tag (node-x has {OLD.config.digest.hex[:12]},"
        f" peer-1 and peer-3 have {NEW.config.digest.hex[:12]}); import the build that you want on each of these"
    )


def test_an_importer_of_an_earlier_build_also_contradicts_a_copy() -> None:
    _, (_, refusal) = _choose([Offer(NEW, 5), Offer(OLD, 3600, IMPORT)])

    assert f"(node-x has {NEW.config.digest.hex[:12]}, peer-1 has {OLD.config.digest.hex[:12]})" in refusal.cause


def test_a_refusal_names_only_a_few_of_many_importers() -> None:
    _, (_, refusal) = _choose([Offer(NEW, 5, IMPORT), *[Offer(OLD, 3600, IMPORT)] * 9])

    assert "peer-1 and peer-2 and peer-3 and peer-4 and 5 more have" in refusal.cause


def test_an_importer_for_another_platform_does_not_differ() -> None:
    foreign = Offer(_image("new", FOREIGN_PLATFORM), 5, IMPORT)

    _assert_wins_in_either_order(winner=Offer(OLD, 3600, IMPORT), loser=foreign)


def test_importers_of_one_config_do_not_differ() -> None:
    _, (_, refusal) = _choose([Offer(NEW, 5, IMPORT), Offer(build_index({OWN_PLATFORM: NEW}), 3600, IMPORT)])

    assert refusal is None


def test_an_importer_keeps_its_own_digest_of_the_winning_build() -> None:
    chosen, _ = _choose([Offer(NEW, 3600, IMPORT), Offer(build_index({OWN_PLATFORM: NEW}), 5, IMPORT)])

    assert chosen is NEW


@pytest.mark.parametrize("others", [[], [Offer(OLD, 9000)]], ids=["alone", "beside an earlier build"])
def test_a_build_is_refused_if_a_later_import_is_gone(others: list[Offer]) -> None:
    _, (_, refusal) = _choose([Offer(NEW, 3600, TagState(outdated_s=5)), *others])

    assert "another build was imported later" in refusal.cause


# -- A build with missing or unreadable parts never makes the node run an older build --


def test_a_complete_copy_beats_a_later_incomplete_copy_of_the_same_build() -> None:
    """Two archives of one build have the same config, but may have their layers in different forms."""
    complete = _image("new")
    lost_layer = TestBlob(b"the layer without compression", complete.layers[0].media_type)
    manifest = build_manifest(complete.config, [lost_layer])
    blobs = {blob.digest: blob for blob in (manifest, complete.config, lost_layer)}
    incomplete = TestImage(
        top=manifest, manifests=(manifest,), configs=complete.configs, layers=(lost_layer,), blobs=blobs
    )

    chosen, _ = _choose([Offer(incomplete, age_s=5), Offer(complete, age_s=3600)], missing=[lost_layer])

    assert chosen is complete


def test_an_incomplete_build_still_beats_another_build_that_was_imported_earlier() -> None:
    """The pull then fails, and says what to import. That is better than silently running the previous build."""
    earlier = Offer(_image("new"), age_s=3600)
    later = Offer(_image("other"), age_s=5)

    chosen, _ = _choose([later, earlier], missing=later.image.layers)

    assert chosen is later.image


@pytest.mark.parametrize("part", [pytest.param("top", id="index"), "manifest"])
def test_nothing_is_chosen_if_a_build_cannot_be_read(part: str) -> None:
    """The unreadable build may be the right one, and a failed attempt is better than an old image."""
    newer = _index("new", OWN_PLATFORM)

    with pytest.raises(BuildUnknown):
        _choose([Offer(_image("old")), Offer(newer)], failing=[getattr(newer, part)])


def test_a_lone_image_wins_even_if_it_cannot_be_read() -> None:
    """The node that has the image may only be busy, and there is no other build that could be newer."""
    lone = _image("new")

    chosen, (build, _) = _choose([Offer(lone)], failing=[lone.config])

    assert chosen == lone
    assert build == Build(OWN_PLATFORM)


def test_nothing_is_chosen_if_the_config_that_tells_a_builds_platform_cannot_be_read() -> None:
    with pytest.raises(BuildUnknown):
        _choose([Offer(OLD), Offer(NEW)], failing=[NEW.config])


def test_a_lone_native_image_is_not_read() -> None:
    """Its holder has said that it is for this platform, so the pull costs it no further request."""
    requests: list[Request] = []

    def record_request(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        requests.append(request)
        return status(404)(peer, connection, request)

    comparison = _finished_comparison([Offer(NEW, state=TagState(is_import=True, is_native=True))])
    with relaying_node(record_request) as node:
        choice = choose_leader(ImageReader(node.store, node.finder), TAG, comparison)

    assert choice == (Build(OWN_PLATFORM), None)
    assert not requests
