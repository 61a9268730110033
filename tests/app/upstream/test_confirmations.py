"""Tests for the age of a tag's *confirmation*: the moment when the registry last resolved the tag to this digest.

In an outage, the image with the latest confirmation wins. The mirror saves each one in containerd's store. For a pull
that no mirror has seen, it guesses the time from the download of the manifest. An age of None means "never confirmed".
"""

from collections import UserDict
from dataclasses import replace

import pytest

from app.content.values import Image
from app.hosts.air_gaps import AirGaps
from app.oci.key import parse_image_name
from app.upstream.confirmations import Confirmations
from lab.fakes.permissive import make_air_gaps
from lab.fakes.store import FakeStore
from lab.images import build_image

NAME = "a.test:5000/app:stable"
TAG = parse_image_name(NAME)
IMAGE = build_image([b"layer"])
STORED_AT = 100.0
NOW = 1000.0
AGE_OF_MANIFEST_S = NOW - STORED_AT
#: containerd's record of the tag.
RECORD = Image(NAME, IMAGE.target, updated_at=NOW)
IMPORTED_RECORD = replace(RECORD, is_imported=True)
NO_AIR_GAP = make_air_gaps()
AIR_GAP = make_air_gaps("_default")


def _change_manifest(store: FakeStore, **fields: object) -> None:
    store.inventory.put_blob(IMAGE.digest, replace(store.contents[IMAGE.digest], **fields))


def _make_store(*, pulled_from: str | None) -> FakeStore:
    """Return a store that has had the image since `STORED_AT`, from this repository or from an import."""
    store = FakeStore()
    store.put_image(NAME, IMAGE)
    sources = {("a.test", pulled_from)} if pulled_from else set()
    _change_manifest(store, sources=frozenset(sources), committed_at=STORED_AT)
    return store


def _start_mirror(store: FakeStore, *, now: float = NOW, air_gaps: AirGaps = NO_AIR_GAP) -> Confirmations:
    return Confirmations(store, lambda: now, air_gaps)


@pytest.mark.parametrize("age_s", [30.0, None])
def test_a_restarted_mirror_knows_what_was_recorded_whatever_the_time_of_the_image_is(age_s: float | None) -> None:
    store = _make_store(pulled_from="app")
    _start_mirror(store).record_confirmation(TAG, IMAGE.digest, age_s)

    restarted = _start_mirror(store)

    assert restarted.age_s(TAG, RECORD) == age_s


@pytest.mark.parametrize(
    ("pulled_from", "tag_created_at", "age_s"),
    [
        pytest.param("app", 0.0, AGE_OF_MANIFEST_S, id="pulled under this name"),
        pytest.param(None, 0.0, None, id="imported"),
        pytest.param("other", 0.0, None, id="pulled from another repository"),
        pytest.param("app", 500.0, None, id="the tag was added later"),
    ],
)
def test_a_pull_that_no_mirror_has_seen_counts_from_its_download(
    pulled_from: str | None, tag_created_at: float, age_s: float | None
) -> None:
    confirmations = _start_mirror(_make_store(pulled_from=pulled_from))

    assert confirmations.age_s(TAG, replace(RECORD, created_at=tag_created_at)) == age_s


def test_an_import_is_no_confirmation_even_with_a_source_and_does_not_undo_an_earlier_one() -> None:
    """k3s labels its imports with a source, as if they had been pulled."""
    confirmations = _start_mirror(_make_store(pulled_from="app"))
    assert confirmations.age_s(TAG, IMPORTED_RECORD) is None

    confirmations.record_confirmation(TAG, IMAGE.digest, age_s=30.0)

    assert confirmations.age_s(TAG, IMPORTED_RECORD) == 30.0


def test_a_pull_by_digest_does_not_confirm_an_imported_tag_even_after_a_restart() -> None:
    store = _make_store(pulled_from=None)

    _start_mirror(store).settle_guess(IMAGE.digest)  # the mirror sees the pull begin
    _change_manifest(store, sources=frozenset({("a.test", "app")}))  # the pull gives the manifest a source

    assert _start_mirror(store).age_s(TAG, RECORD) is None


def test_an_old_tag_that_is_moved_to_a_pulled_image_by_hand_is_not_confirmed() -> None:
    """The moved tag has the image's oldest record, and so looks like the one that was pulled."""
    store = _make_store(pulled_from="app")
    _start_mirror(store).record_confirmation(parse_image_name("a.test:5000/app:v1"), IMAGE.digest, age_s=0.0)
    moved = replace(RECORD, name="a.test:5000/app:moved")

    restarted = _start_mirror(store)

    assert restarted.age_s(parse_image_name(moved.name), moved) is None
    assert restarted.age_s(TAG, RECORD) == AGE_OF_MANIFEST_S  # this tag was there before the confirmation


def test_a_pull_of_an_image_with_many_tags_reads_each_saved_time_twice_at_most() -> None:
    """Quadratic work would let the watchdog end the worker."""
    reads = []

    class CountingDict(UserDict[int, float]):
        def __getitem__(self, fingerprint: int) -> float:
            reads.append(fingerprint)
            return super().__getitem__(fingerprint)

    store = _make_store(pulled_from="app")
    for number in range(50):
        store.put_name(f"{NAME}-{number}", IMAGE.target)
    saved_times = CountingDict({tag.fingerprint: STORED_AT for tag in store.inventory.tags(IMAGE.digest)})
    _change_manifest(store, confirmations=saved_times)

    _start_mirror(store).settle_guess(IMAGE.digest)

    assert 0 < len(reads) <= 2 * len(saved_times)


@pytest.mark.parametrize(("clock_set_back_s", "age_s"), [(1.0, 0.0), (600.0, None)])
def test_a_confirmation_far_in_the_future_has_no_age(clock_set_back_s: float, age_s: float | None) -> None:
    """With the age 0, its image would win every outage."""
    store = _make_store(pulled_from="app")
    _start_mirror(store).record_confirmation(TAG, IMAGE.digest, age_s=0.0)

    restarted = _start_mirror(store, now=NOW - clock_set_back_s)

    assert restarted.age_s(TAG, RECORD) == age_s


@pytest.mark.parametrize(
    ("air_gaps", "age_s"), [(NO_AIR_GAP, None), (AIR_GAP, AGE_OF_MANIFEST_S)], ids=["registry", "air gap"]
)
def test_an_import_counts_from_its_arrival_only_in_an_air_gap(air_gaps: AirGaps, age_s: float | None) -> None:
    """With a registry, an import must never beat an image that the registry has confirmed."""
    confirmations = _start_mirror(_make_store(pulled_from=None), air_gaps=air_gaps)

    assert confirmations.age_s(TAG, IMPORTED_RECORD) == age_s


def test_a_copy_in_an_air_gap_keeps_the_arrival_of_its_source() -> None:
    """If the time of the copy counted, an old image without a date would beat a newer import."""
    confirmations = _start_mirror(_make_store(pulled_from="app"), air_gaps=AIR_GAP)

    confirmations.record_confirmation(TAG, IMAGE.digest, age_s=950.0)

    assert confirmations.age_s(TAG, RECORD) == 950.0
