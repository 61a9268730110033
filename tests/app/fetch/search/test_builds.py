"""Tests for which image a tag stands for in an air gap, where no registry can say so.

Operators import archives, so nodes may have different *builds* under one tag. `BuildChooser` reads their manifests and
configs from the holders, and takes the newest build that runs on this node. If the builds' own dates don't decide, the
one that came to the cluster last wins. Here, one fake peer has all the images.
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


class Held(NamedTuple):
    """An image that some node has for the tag."""

    image: TestImage
    #: How long ago it came to the cluster. None if its holder does not say.
    arrived_s_ago: float | None = 60


def _image(created: object, platform: str = OWN_PLATFORM, content: str = "") -> TestImage:
    return build_image([f"layer {content}".encode()], platform, created=created)


def _index(created: str, *platforms: str) -> TestImage:
    return build_index({platform: _image(created, platform) for platform in platforms})


def _choose(
    images: Sequence[Held], missing: Collection[TestBlob] = (), failing: Collection[TestBlob] = ()
) -> tuple[TestImage, Build]:
    """Return the winner and what was read of it, if the holders of these images respond in this order.

    The peer responds 404 for the `missing` blobs, and 500 for the `failing` ones.
    """
    blobs = {str(digest): blob for held in images for digest, blob in held.image.blobs.items()}

    def serve(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        path = request.target.partition("?")[0]
        blob = blobs[path.rpartition("/")[2]]
        if blob in missing:
            return status(404)(peer, connection, request)
        if blob in failing:
            return status(500)(peer, connection, request)
        return serving(blob.content)(peer, connection, request)

    first_hit, *other_hits = (Hit(held.image.target, held.arrived_s_ago) for held in images)
    comparison = TagComparison(first_hit, [], [], lambda _digest: {}, time.monotonic())
    for number, hit in enumerate(other_hits):
        comparison.record_answer(f"peer-{number}", hit, time.monotonic())

    with relaying_node(serve) as node:
        build = BuildChooser(node.store, node.finder, lambda: NOW).choose_leader(TAG, comparison)
    (winner,) = (held.image for held in images if held.image.digest == comparison.leader.digest)
    return winner, build


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        pytest.param(
            Held(_image(YESTERDAY), arrived_s_ago=3600),
            Held(_image(LAST_WEEK), arrived_s_ago=5),
            id="an old archive is imported again",
        ),
        pytest.param(
            Held(_image(YESTERDAY), arrived_s_ago=None),
            Held(_image(LAST_WEEK), arrived_s_ago=5),
            id="the holder gives no arrival",
        ),
        pytest.param(
            Held(_index(YESTERDAY, FOREIGN_PLATFORM, OWN_PLATFORM)), Held(_image(LAST_WEEK)), id="a newer index"
        ),
        pytest.param(Held(_image(LAST_WEEK)), Held(_image(YESTERDAY, FOREIGN_PLATFORM)), id="a newer foreign image"),
        pytest.param(Held(_image(LAST_WEEK)), Held(_index(YESTERDAY, FOREIGN_PLATFORM)), id="a newer foreign index"),
        pytest.param(
            Held(_image(LAST_WEEK)),
            Held(build_index({"": _image(YESTERDAY, FOREIGN_PLATFORM)})),
            id="a newer foreign image in an index that names no platform",
        ),
        pytest.param(
            Held(_image(LAST_WEEK)), Held(_index(YESTERDAY, COMPATIBLE_PLATFORM)), id="a newer one that only also runs"
        ),
        pytest.param(
            Held(_image(LAST_WEEK, COMPATIBLE_PLATFORM)),
            Held(_image(YESTERDAY, FOREIGN_PLATFORM)),
            id="one that also runs",
        ),
        pytest.param(
            Held(_image(YESTERDAY)), Held(_image(NEXT_YEAR), arrived_s_ago=7 * DAY_S), id="a date in the future"
        ),
        pytest.param(
            Held(_image(NO_DATE, content="b"), arrived_s_ago=5),
            Held(_image(NO_DATE), arrived_s_ago=3600),
            id="reproducible builds",
        ),
        pytest.param(
            Held(_image(NO_DATE), arrived_s_ago=5),
            Held(_image(YESTERDAY), arrived_s_ago=3600),
            id="a reproducible build follows",
        ),
        pytest.param(
            Held(_image(YESTERDAY)),
            Held(_image(NO_DATE), arrived_s_ago=7 * DAY_S),
            id="a reproducible build is replaced",
        ),
        pytest.param(
            Held(_image(LAST_WEEK, content="b"), arrived_s_ago=5),
            Held(_image(LAST_WEEK), arrived_s_ago=3600),
            id="equal dates",
        ),
    ],
)
def test_the_newest_build_for_this_platform_wins_whichever_holder_responds_first(winner: Held, loser: Held) -> None:
    for images in permutations([winner, loser]):
        chosen, _ = _choose(images)

        assert chosen is winner.image


@pytest.mark.parametrize(
    ("held", "platform"),
    [
        pytest.param(_image(YESTERDAY, FOREIGN_PLATFORM), None, id="foreign"),
        pytest.param(_index(YESTERDAY, FOREIGN_PLATFORM, COMPATIBLE_PLATFORM), COMPATIBLE_PLATFORM, id="also runs"),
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
def test_a_build_has_a_platform_only_if_this_node_can_use_it(held: TestImage, platform: str | None) -> None:
    """If the build has none, the pod is told to import the image for its node's platform."""
    _, build = _choose([Held(held)])

    assert build.platform == platform


def test_an_index_loses_if_nobody_has_imported_its_manifest_for_this_platform() -> None:
    """`ctr images import` without `--all-platforms` keeps the whole index, but only the importer's manifest."""
    older = _image(LAST_WEEK)
    newer = _index(YESTERDAY, OWN_PLATFORM, FOREIGN_PLATFORM)

    chosen, _ = _choose([Held(newer), Held(older)], missing=[newer.manifest])

    assert chosen is older


def test_a_complete_copy_of_the_same_build_wins() -> None:
    """The later archive has the same config, but layers in another form, and no node has one of these any more."""
    complete = _image(YESTERDAY)
    other_layer = TestBlob(b"the layer without compression", complete.layers[0].media_type)
    manifest = build_manifest(complete.config, [other_layer])
    blobs = {blob.digest: blob for blob in (manifest, complete.config, other_layer)}
    incomplete = TestImage(manifest, (manifest,), complete.configs, (other_layer,), blobs)

    chosen, _ = _choose([Held(incomplete, arrived_s_ago=5), Held(complete, arrived_s_ago=3600)], missing=[other_layer])

    assert chosen is complete


def test_an_incomplete_build_still_beats_an_older_one() -> None:
    """The pull then fails, and says what to import. That is better than an old image, even of the same date."""
    newer = _image(YESTERDAY, content="b")

    chosen, _ = _choose(
        [Held(newer, arrived_s_ago=5), Held(_image(YESTERDAY), arrived_s_ago=3600)], missing=newer.layers
    )

    assert chosen is newer


@pytest.mark.parametrize("created", ["", "yesterday", "0001-01-01T00:00:00Z", "99999-01-01T00:00:00Z", 7, [], None])
def test_an_invalid_date_is_no_date(created: object) -> None:
    """The image may come from anybody."""
    _, build = _choose([Held(_image(created))])

    assert build.platform == OWN_PLATFORM
    assert build.built_at is None


@pytest.mark.parametrize("part", ["top", "manifest", "config"])
def test_nothing_is_chosen_if_a_build_cannot_be_read(part: str) -> None:
    """The unreadable build may be the newest, and a failed attempt is better than an old image."""
    newer = _index(YESTERDAY, OWN_PLATFORM)

    with pytest.raises(BuildUnknown):
        _choose([Held(_image(LAST_WEEK)), Held(newer)], failing=[getattr(newer, part)])


def test_a_lone_image_wins_even_if_it_cannot_be_read() -> None:
    """Its holder may only be busy, and there is no other image that it could be mistaken for."""
    lone = _image(YESTERDAY)

    chosen, build = _choose([Held(lone)], failing=[lone.config])

    assert chosen == lone
    assert build == Build(OWN_PLATFORM)
