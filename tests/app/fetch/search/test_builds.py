"""Tests for which image a tag stands for in an air gap, where no registry can say so.

There, operators import image archives on the nodes, so nodes may have different *builds* under one tag. The latest
import is no guide: a node that is set up again imports last month's archive. So `BuildChooser` reads each build's
manifest and config from a node that has it, and compares three things, in this order:

- The platform: a build for this node beats one that merely runs here too, and both beat any other.
- The date, which is `created` in the config.
- The *arrival*: when the build came to the cluster.

For example, an amd64 node finds Monday's build, Tuesday's build, and Wednesday's build for arm64. It takes Tuesday's.

`_image` and `_index` make a build with a given date. By default an image is for this node's platform, and a build has
arrived a minute ago. `_choose` lets a real chooser read the builds from one fake node that has them all.
"""

import time
from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from itertools import permutations
from typing import NamedTuple

import pytest
from gevent import socket

from app.fetch.search.builds import Build, BuildChooser, BuildUnknown
from app.fetch.search.tag_comparison import TagComparison
from app.oci.key import parse_image_name
from app.oci.platform import runnable_platforms
from app.peers.probe import Hit
from lab.fakes.peers import FakePeer, Request, serving, status
from lab.images import TestBlob, TestImage, build_image, build_index, build_manifest
from tests.app.fetch.relaying_node import relaying_node

TAG = parse_image_name("a.test/app:stable")
#: This node prefers the first platform, and can also run the second.
OWN_PLATFORM, COMPATIBLE_PLATFORM = runnable_platforms()
FOREIGN_PLATFORM = "linux/riscv64"
DAY_S = 86_400
NOW = datetime(2026, 6, 10, tzinfo=UTC).timestamp()
LAST_WEEK = "2026-06-03T00:00:00Z"
YESTERDAY = "2026-06-09T00:00:00.123456789Z"
NEXT_YEAR = "2027-06-10T00:00:00Z"
#: Reproducible builds all have this date.
NO_DATE = "1970-01-01T00:00:00Z"


class Offer(NamedTuple):
    """A build that some node has for the tag."""

    image: TestImage
    #: How long ago it came to the cluster. None if that node does not say.
    arrived_s_ago: float | None = 60


def _image(created: object, platform: str = OWN_PLATFORM, *, variant: str = "") -> TestImage:
    """Return an image with one layer. Two images of the same date and platform differ only if their `variant` does."""
    return build_image([f"layer {variant}".encode()], platform, created=created)


def _index(created: str, *platforms: str) -> TestImage:
    return build_index({platform: _image(created, platform) for platform in platforms})


def _finished_comparison(offers: Sequence[Offer]) -> TagComparison:
    """Return the chooser's input: the answers of all nodes that have the tag. The chooser sets its `leader`."""
    first_hit, *other_hits = (Hit(offer.image.target, offer.arrived_s_ago) for offer in offers)
    comparison = TagComparison(
        first_hit, holders=[], sampled_holders=[], peers_showing=lambda _digest: {}, now=time.monotonic()
    )
    for number, hit in enumerate(other_hits):
        comparison.record_answer(f"peer-{number}", hit, time.monotonic())
    return comparison


def _choose(
    offers: Sequence[Offer], *, missing: Collection[TestBlob] = (), failing: Collection[TestBlob] = ()
) -> tuple[TestImage, Build]:
    """Return the winning image and what the chooser has read of it, if the offers come in this order.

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
        build = BuildChooser(node.store, node.finder, wall_clock=lambda: NOW).choose_leader(TAG, comparison)
    (winner,) = (offer.image for offer in offers if offer.image.digest == comparison.leader.digest)
    return winner, build


def _assert_wins_in_either_order(winner: Offer, loser: Offer) -> None:
    for offers in permutations([winner, loser]):
        chosen, _ = _choose(offers)

        assert chosen is winner.image


# -- The platform counts first --


@pytest.mark.parametrize(
    "newer",
    [
        pytest.param(_image(YESTERDAY, FOREIGN_PLATFORM), id="foreign image"),
        pytest.param(_index(YESTERDAY, FOREIGN_PLATFORM), id="foreign index"),
        pytest.param(
            build_index({"": _image(YESTERDAY, FOREIGN_PLATFORM)}), id="foreign image in an index without platforms"
        ),
        pytest.param(_index(YESTERDAY, COMPATIBLE_PLATFORM), id="index for a compatible platform"),
    ],
)
def test_a_build_for_this_platform_beats_a_newer_build_for_another(newer: TestImage) -> None:
    _assert_wins_in_either_order(winner=Offer(_image(LAST_WEEK)), loser=Offer(newer))


def test_a_compatible_build_beats_a_newer_foreign_build() -> None:
    _assert_wins_in_either_order(
        winner=Offer(_image(LAST_WEEK, COMPATIBLE_PLATFORM)), loser=Offer(_image(YESTERDAY, FOREIGN_PLATFORM))
    )


@pytest.mark.parametrize(
    ("image", "platform"),
    [
        pytest.param(_image(YESTERDAY, FOREIGN_PLATFORM), None, id="foreign: no platform"),
        pytest.param(_index(YESTERDAY, FOREIGN_PLATFORM, COMPATIBLE_PLATFORM), COMPATIBLE_PLATFORM, id="compatible"),
        # The next three are not tied to any processor, so each node can use them.
        pytest.param(_image(YESTERDAY, platform=""), OWN_PLATFORM, id="an artifact without a platform"),
        pytest.param(_image(YESTERDAY, "wasip1/wasm"), OWN_PLATFORM, id="WebAssembly"),
        pytest.param(_image(YESTERDAY, "unknown/unknown"), OWN_PLATFORM, id="data for an image volume"),
        pytest.param(
            build_index({OWN_PLATFORM: _image(YESTERDAY, FOREIGN_PLATFORM)}),
            OWN_PLATFORM,
            id="the index overrules the config",
        ),
    ],
)
def test_a_build_has_a_platform_only_if_this_node_can_use_it(image: TestImage, platform: str | None) -> None:
    """If the winner has no platform, the pod's error tells the operator to import the image for this node's."""
    _, build = _choose([Offer(image)])

    assert build.platform == platform


def test_an_index_loses_if_its_manifest_for_this_platform_is_missing() -> None:
    """`ctr images import` without `--all-platforms` keeps the whole index, but only the importer's manifest."""
    older = _image(LAST_WEEK)
    newer = _index(YESTERDAY, OWN_PLATFORM, FOREIGN_PLATFORM)

    chosen, _ = _choose([Offer(newer), Offer(older)], missing=[newer.manifest])

    assert chosen is older


# -- Then the date counts, and then the arrival --


@pytest.mark.parametrize("arrived_s_ago", [pytest.param(3600, id="an hour ago"), pytest.param(None, id="unknown")])
def test_a_newer_build_beats_an_old_archive_that_was_just_imported(arrived_s_ago: float | None) -> None:
    _assert_wins_in_either_order(
        winner=Offer(_image(YESTERDAY), arrived_s_ago), loser=Offer(_image(LAST_WEEK), arrived_s_ago=5)
    )


def test_a_newer_index_that_includes_this_platform_beats_an_older_image() -> None:
    _assert_wins_in_either_order(
        winner=Offer(_index(YESTERDAY, FOREIGN_PLATFORM, OWN_PLATFORM)), loser=Offer(_image(LAST_WEEK))
    )


def test_a_date_in_the_future_is_replaced_by_the_arrival() -> None:
    """No build is younger than its arrival. Otherwise one wrong clock would keep the tag from all later builds."""
    _assert_wins_in_either_order(
        winner=Offer(_image(YESTERDAY)), loser=Offer(_image(NEXT_YEAR), arrived_s_ago=7 * DAY_S)
    )


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        pytest.param(
            Offer(_image(NO_DATE, variant="other"), arrived_s_ago=5),
            Offer(_image(NO_DATE), arrived_s_ago=3600),
            id="arrived after another build without a date",
        ),
        pytest.param(
            Offer(_image(NO_DATE), arrived_s_ago=5),
            Offer(_image(YESTERDAY), arrived_s_ago=3600),
            id="arrived after the date of the other build",
        ),
        pytest.param(
            Offer(_image(YESTERDAY)),
            Offer(_image(NO_DATE), arrived_s_ago=7 * DAY_S),
            id="arrived before the date of the other build",
        ),
    ],
)
def test_a_build_without_a_date_is_as_old_as_its_arrival(winner: Offer, loser: Offer) -> None:
    _assert_wins_in_either_order(winner, loser)


def test_the_later_arrival_wins_if_the_dates_are_equal() -> None:
    _assert_wins_in_either_order(
        winner=Offer(_image(LAST_WEEK, variant="other"), arrived_s_ago=5),
        loser=Offer(_image(LAST_WEEK), arrived_s_ago=3600),
    )


@pytest.mark.parametrize("created", ["", "yesterday", "0001-01-01T00:00:00Z", "99999-01-01T00:00:00Z", 7, [], None])
def test_a_build_with_an_invalid_date_is_usable_but_has_no_date(created: object) -> None:
    """Anybody may have made the image, so its config can hold any JSON value."""
    _, build = _choose([Offer(_image(created))])

    assert build.platform == OWN_PLATFORM
    assert build.built_at is None


# -- A build with missing or unreadable parts never makes the node run an older build --


def test_a_complete_copy_beats_a_later_incomplete_copy_of_the_same_build() -> None:
    """Two archives of one build have the same config, but may have their layers in different forms."""
    complete = _image(YESTERDAY)
    lost_layer = TestBlob(b"the layer without compression", complete.layers[0].media_type)
    manifest = build_manifest(complete.config, [lost_layer])
    blobs = {blob.digest: blob for blob in (manifest, complete.config, lost_layer)}
    incomplete = TestImage(
        top=manifest, manifests=(manifest,), configs=complete.configs, layers=(lost_layer,), blobs=blobs
    )

    chosen, _ = _choose([Offer(incomplete, arrived_s_ago=5), Offer(complete, arrived_s_ago=3600)], missing=[lost_layer])

    assert chosen is complete


def test_an_incomplete_build_still_beats_another_build_that_arrived_earlier() -> None:
    """The pull then fails, and says what to import. That is better than silently running the previous build."""
    earlier = Offer(_image(YESTERDAY), arrived_s_ago=3600)
    later = Offer(_image(YESTERDAY, variant="other"), arrived_s_ago=5)

    chosen, _ = _choose([later, earlier], missing=later.image.layers)

    assert chosen is later.image


@pytest.mark.parametrize("part", [pytest.param("top", id="index"), "manifest", "config"])
def test_nothing_is_chosen_if_a_build_cannot_be_read(part: str) -> None:
    """The unreadable build may be the newest, and a failed attempt is better than an old image."""
    newer = _index(YESTERDAY, OWN_PLATFORM)

    with pytest.raises(BuildUnknown):
        _choose([Offer(_image(LAST_WEEK)), Offer(newer)], failing=[getattr(newer, part)])


def test_a_lone_image_wins_even_if_it_cannot_be_read() -> None:
    """The node that has the image may only be busy, and there is no other build that could be newer."""
    lone = _image(YESTERDAY)

    chosen, build = _choose([Offer(lone)], failing=[lone.config])

    assert chosen == lone
    assert build == Build(OWN_PLATFORM)
