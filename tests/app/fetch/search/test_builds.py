"""What a tag means in an air gap. A fake peer has the images, and the real finder reads them from there."""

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
from lab.fakes.peers import FakePeer, Request, good, status
from lab.images import TestBlob, TestImage, build_image, build_index, build_manifest
from tests.app.fetch.clients import relay

TAG = parse_image_name("a.test/app:stable")
OWN, ALSO_RUNS = runnable_platforms()
FOREIGN = "linux/riscv64"
DAY_S = 86_400
NOW = datetime(2026, 6, 10, tzinfo=UTC).timestamp()
LAST_WEEK, YESTERDAY, NEXT_YEAR = "2026-06-03T00:00:00Z", "2026-06-09T00:00:00.123456789Z", "2027-06-10T00:00:00Z"
NO_DATE = "1970-01-01T00:00:00Z"


class Held(NamedTuple):
    """An image that some node has for the tag."""

    image: TestImage
    #: How long ago it came to the cluster. None if its holder does not say.
    arrived_s_ago: float | None = 60


def image(created: object, platform: str = OWN, content: str = "") -> TestImage:
    return build_image([f"layer {content}".encode()], platform, created=created)


def index(created: str, *platforms: str) -> TestImage:
    return build_index({platform: image(created, platform) for platform in platforms})


def choose(
    images: Sequence[Held], missing: Collection[TestBlob] = (), failing: Collection[TestBlob] = ()
) -> tuple[TestImage, Build]:
    """Return the winner if the holders respond in this order. The peer lacks or fails to send some blobs."""
    blobs = {str(digest): blob for held in images for digest, blob in held.image.blobs.items()}

    def serve(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        blob = blobs[request.target.partition("?")[0].rpartition("/")[2]]
        respond = status(404) if blob in missing else status(500) if blob in failing else good(blob.content)
        return respond(peer, connection, request)

    first_hit, *other_hits = (Hit(held.image.target, held.arrived_s_ago) for held in images)
    comparison = TagComparison(first_hit, [], [], lambda _digest: {}, time.monotonic())
    for number, hit in enumerate(other_hits):
        comparison.record_answer(f"peer-{number}", hit, time.monotonic())

    with relay(serve) as bench:
        build = BuildChooser(bench.store, bench.finder, lambda: NOW).choose_leader(TAG, comparison)
    (winner,) = (held.image for held in images if held.image.digest == comparison.leader.digest)
    return winner, build


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        pytest.param(Held(image(YESTERDAY), 3600), Held(image(LAST_WEEK), 5), id="an old archive is imported again"),
        pytest.param(Held(image(YESTERDAY), None), Held(image(LAST_WEEK), 5), id="the holder gives no arrival"),
        pytest.param(Held(index(YESTERDAY, FOREIGN, OWN)), Held(image(LAST_WEEK)), id="a newer index"),
        pytest.param(Held(image(LAST_WEEK)), Held(image(YESTERDAY, FOREIGN)), id="a newer foreign image"),
        pytest.param(Held(image(LAST_WEEK)), Held(index(YESTERDAY, FOREIGN)), id="a newer foreign index"),
        pytest.param(
            Held(image(LAST_WEEK)),
            Held(build_index({"": image(YESTERDAY, FOREIGN)})),
            id="a newer foreign image in an index that names no platform",
        ),
        pytest.param(Held(image(LAST_WEEK)), Held(index(YESTERDAY, ALSO_RUNS)), id="a newer one that only also runs"),
        pytest.param(Held(image(LAST_WEEK, ALSO_RUNS)), Held(image(YESTERDAY, FOREIGN)), id="one that also runs"),
        pytest.param(Held(image(YESTERDAY)), Held(image(NEXT_YEAR), 7 * DAY_S), id="a date in the future"),
        pytest.param(Held(image(NO_DATE, content="b"), 5), Held(image(NO_DATE), 3600), id="reproducible builds"),
        pytest.param(Held(image(NO_DATE), 5), Held(image(YESTERDAY), 3600), id="a reproducible build follows"),
        pytest.param(Held(image(YESTERDAY)), Held(image(NO_DATE), 7 * DAY_S), id="a reproducible build is replaced"),
        pytest.param(Held(image(LAST_WEEK, content="b"), 5), Held(image(LAST_WEEK), 3600), id="equal dates"),
    ],
)
def test_the_newest_build_for_this_platform_wins(winner: Held, loser: Held) -> None:
    """It does not matter which holder responds first."""
    for images in permutations([winner, loser]):
        chosen, _ = choose(images)

        assert chosen is winner.image


@pytest.mark.parametrize(
    ("held", "platform"),
    [
        pytest.param(image(YESTERDAY, FOREIGN), None, id="foreign"),
        pytest.param(index(YESTERDAY, FOREIGN, ALSO_RUNS), ALSO_RUNS, id="also runs"),
        pytest.param(image(YESTERDAY, platform=""), OWN, id="an artifact without a platform"),
        pytest.param(image(YESTERDAY, "wasip1/wasm"), OWN, id="WebAssembly"),
        pytest.param(image(YESTERDAY, "unknown/unknown"), OWN, id="data for an image volume"),
        pytest.param(build_index({OWN: image(YESTERDAY, FOREIGN)}), OWN, id="the index overrules the config"),
    ],
)
def test_the_platform_of_a_lone_image(held: TestImage, platform: str | None) -> None:
    """Without a platform, the pod is told to import the image for its node."""
    _, build = choose([Held(held)])

    assert build.platform == platform


def test_an_index_lacks_a_platform_that_nobody_has_imported() -> None:
    """`ctr images import` without `--all-platforms` keeps the whole index, but only the importer's manifest."""
    older = image(LAST_WEEK)
    newer = index(YESTERDAY, OWN, FOREIGN)

    chosen, _ = choose([Held(newer), Held(older)], missing=[newer.manifest])

    assert chosen is older


def test_a_complete_copy_of_the_same_build_wins() -> None:
    """The later archive has the same config, but layers in another form, and no node has one of these any more."""
    complete = image(YESTERDAY)
    other_layer = TestBlob(b"the layer without compression", complete.layers[0].media_type)
    manifest = build_manifest(complete.config, [other_layer])
    blobs = {blob.digest: blob for blob in (manifest, complete.config, other_layer)}
    incomplete = TestImage(manifest, (manifest,), complete.configs, (other_layer,), blobs)

    chosen, _ = choose([Held(incomplete, 5), Held(complete, 3600)], missing=[other_layer])

    assert chosen is complete


def test_an_incomplete_build_still_beats_an_older_one() -> None:
    """The pull then fails, and says what to import. That is better than an old image, even of the same date."""
    newer = image(YESTERDAY, content="b")

    chosen, _ = choose([Held(newer, 5), Held(image(YESTERDAY), 3600)], missing=newer.layers)

    assert chosen is newer


@pytest.mark.parametrize("created", ["", "yesterday", "0001-01-01T00:00:00Z", "99999-01-01T00:00:00Z", 7, [], None])
def test_an_invalid_date_is_no_date(created: object) -> None:
    """The image may come from anybody."""
    _, build = choose([Held(image(created))])

    assert (build.platform, build.built_at) == (OWN, None)


@pytest.mark.parametrize("part", ["top", "manifest", "config"])
def test_no_choice_if_a_build_cannot_be_read(part: str) -> None:
    """It may be the newest, and a failed attempt is better than an old image."""
    newer = index(YESTERDAY, OWN)

    with pytest.raises(BuildUnknown):
        choose([Held(image(LAST_WEEK)), Held(newer)], failing=[getattr(newer, part)])


def test_a_lone_image_need_not_be_read() -> None:
    """Its holder may only be busy, and there is no other image that it could be mistaken for."""
    lone = image(YESTERDAY)

    assert choose([Held(lone)], failing=[lone.config]) == (lone, Build(OWN))
