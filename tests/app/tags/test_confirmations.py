"""Tests for `Confirmations`, which knows when the registry last resolved a tag to the digest that this node has.

While a registry is down, nodes may have different images for `app:stable`, and the image with the latest confirmation
wins. An age of None means "never confirmed", as for an imported image.

The mirror saves each confirmation in containerd's store, where it survives a restart. For an image that was pulled
while no mirror ran, it *guesses* that the confirmation is the download of the manifest. It trusts that guess only if
the tag is the image's first name, and if the manifest has the tag's repository as a *source*: a label that containerd
sets in a pull.

In all tests, the store has had `IMAGE` under `TAG` since `STORED_AT`, and the clock stands at `NOW`. So an age of
`AGE_OF_MANIFEST_S` shows that the mirror has used the manifest's time.
"""

from collections import UserDict
from dataclasses import replace

import pytest

from app.content.values import Image, TagEvent
from app.hosts.air_gaps import AirGaps
from app.oci.key import parse_image_name
from app.source import TagState
from app.tags.confirmations import Confirmations
from lab.fakes.permissive import make_air_gaps
from lab.fakes.store import FakeStore
from lab.images import build_image

NAME = "a.test:5000/app:stable"
TAG = parse_image_name(NAME)
IMAGE = build_image([b"layer"])
STORED_AT = 100.0
NOW = 1000.0
AGE_OF_MANIFEST_S = NOW - STORED_AT
#: containerd's record of the tag. Its `created_at` is 0, as in the store, so the tag is the image's first name.
RECORD = Image(NAME, IMAGE.target, updated_at=NOW)
IMPORTED_RECORD = replace(RECORD, is_imported=True)
NO_AIR_GAP = make_air_gaps()
AIR_GAP = make_air_gaps("_default")


def _change_manifest(store: FakeStore, **fields: object) -> None:
    store.inventory.put_blob(IMAGE.digest, replace(store.contents[IMAGE.digest], **fields))


def _make_store(*, pulled_from: str | None, stored_at: float | None = STORED_AT) -> FakeStore:
    """Return a store that has had the image since `stored_at`, from this repository or from an import."""
    store = FakeStore()
    store.put_image(NAME, IMAGE)
    sources = {("a.test", pulled_from)} if pulled_from else set()
    _change_manifest(store, sources=frozenset(sources), committed_at=stored_at)
    return store


def _start_mirror(store: FakeStore, *, now: float = NOW, air_gaps: AirGaps = NO_AIR_GAP) -> Confirmations:
    return Confirmations(store, lambda: now, air_gaps)


# -- recorded confirmations --


@pytest.mark.parametrize("age_s", [30.0, None], ids=["confirmed 30 s ago", "never confirmed"])
def test_a_recorded_confirmation_survives_a_restart_and_beats_the_guess(age_s: float | None) -> None:
    store = _make_store(pulled_from="app")
    _start_mirror(store).record_confirmation(TAG, IMAGE.digest, age_s)

    restarted = _start_mirror(store)

    assert restarted.age_s(TAG, RECORD) == age_s


# -- the guess: only a pull of this very tag may count as a confirmation --


@pytest.mark.parametrize(
    ("pulled_from", "tag_created_at", "age_s"),
    [
        pytest.param("app", RECORD.created_at, AGE_OF_MANIFEST_S, id="pulled under this name"),
        pytest.param(None, RECORD.created_at, None, id="imported"),
        pytest.param("other", RECORD.created_at, None, id="pulled from another repository"),
        pytest.param("app", RECORD.created_at + 500, None, id="the tag was added later"),
    ],
)
def test_a_pull_that_no_mirror_has_seen_counts_from_its_download(
    pulled_from: str | None, tag_created_at: float, age_s: float | None
) -> None:
    confirmations = _start_mirror(_make_store(pulled_from=pulled_from))

    assert confirmations.age_s(TAG, replace(RECORD, created_at=tag_created_at)) == age_s


def test_an_import_does_not_change_whether_a_tag_is_confirmed() -> None:
    """k3s labels its imports with a source, as if they had been pulled, so the store here has a source too."""
    confirmations = _start_mirror(_make_store(pulled_from="app"))
    assert confirmations.age_s(TAG, IMPORTED_RECORD) is None

    confirmations.record_confirmation(TAG, IMAGE.digest, age_s=30.0)

    assert confirmations.age_s(TAG, IMPORTED_RECORD) == 30.0


def test_a_pull_by_digest_does_not_confirm_an_imported_tag() -> None:
    """The pull makes the manifest look downloaded, although the registry has never named it for this tag.

    So the mirror saves its guess ("never") before the pull changes the store, and a restarted mirror finds that.
    """
    store = _make_store(pulled_from=None)

    _start_mirror(store).settle_guess(IMAGE.digest)  # the mirror sees the pull begin
    _change_manifest(store, sources=frozenset({("a.test", "app")}))  # the pull gives the manifest a source

    assert _start_mirror(store).age_s(TAG, RECORD) is None


@pytest.mark.parametrize(
    ("has_seen_pull", "age_s"),
    [
        pytest.param(True, None, id="it came through the mirror without a confirmation"),
        pytest.param(False, AGE_OF_MANIFEST_S, id="the mirror has not seen its pull"),
    ],
)
def test_a_new_image_gets_the_guess_only_if_its_pull_has_bypassed_the_mirror(
    has_seen_pull: bool, age_s: float | None
) -> None:
    store = _make_store(pulled_from="app")
    store.drop_image(NAME)
    confirmations = _start_mirror(store)
    if has_seen_pull:
        confirmations.settle_guess(IMAGE.digest)

    store.put_name(NAME, IMAGE.target)
    assert confirmations.age_s(TAG, RECORD) == age_s
    confirmations.save(TAG, IMAGE.digest)

    assert _start_mirror(store).age_s(TAG, RECORD) == age_s


def test_there_is_no_guess_if_the_time_of_the_download_is_unknown() -> None:
    store = _make_store(pulled_from="app", stored_at=None)

    assert _start_mirror(store).age_s(TAG, RECORD) is None


def test_a_tag_moved_to_a_pulled_image_by_hand_is_not_confirmed() -> None:
    """A moved tag keeps its old creation time, and so looks like the first name of the pulled image."""
    store = _make_store(pulled_from="app")
    _start_mirror(store).record_confirmation(parse_image_name("a.test:5000/app:v1"), IMAGE.digest, age_s=0.0)
    moved = replace(RECORD, name="a.test:5000/app:moved")

    restarted = _start_mirror(store)

    assert restarted.age_s(parse_image_name(moved.name), moved) is None
    assert restarted.age_s(TAG, RECORD) == AGE_OF_MANIFEST_S  # the guess for `TAG` was saved before `v1` came


def test_settling_the_guess_takes_linear_time_in_the_number_of_tags() -> None:
    """An image can have thousands of tags. Quadratic work would block the mirror until its watchdog ends it."""
    reads = []

    class CountingDict(UserDict[object, float]):
        def __getitem__(self, key: object) -> float:
            reads.append(key)
            return super().__getitem__(key)

    store = _make_store(pulled_from="app")
    for number in range(50):
        store.put_name(f"{NAME}-{number}", IMAGE.target)
    saved_times = CountingDict(
        {(TagEvent.CONFIRMED, tag.fingerprint): STORED_AT for tag in store.inventory.tags(IMAGE.digest)}
    )
    _change_manifest(store, tag_times=saved_times)

    _start_mirror(store).settle_guess(IMAGE.digest)

    assert 0 < len(reads) <= 2 * len(saved_times)


# -- a clock that was set back --


@pytest.mark.parametrize(
    ("clock_set_back_s", "age_s"),
    [pytest.param(1.0, 0.0, id="a small error is tolerated"), pytest.param(600.0, None, id="far in the future")],
)
def test_a_confirmation_far_in_the_future_has_no_age(clock_set_back_s: float, age_s: float | None) -> None:
    """If such a confirmation counted as brand new, its image would win every outage."""
    store = _make_store(pulled_from="app")
    _start_mirror(store).record_confirmation(TAG, IMAGE.digest, age_s=0.0)

    restarted = _start_mirror(store, now=NOW - clock_set_back_s)

    assert restarted.age_s(TAG, RECORD) == age_s


# -- marks --


def test_a_mark_survives_a_restart_and_leaves_the_guess_alone() -> None:
    store = _make_store(pulled_from="app")
    _start_mirror(store).record_time(TagEvent.OUTDATED, TAG, IMAGE.digest, NOW - 30)

    restarted = _start_mirror(store)

    assert restarted.state(TAG, RECORD) == TagState(outdated_s=30)
    assert restarted.age_s(TAG, RECORD) == AGE_OF_MANIFEST_S


def test_a_deleted_mark_stays_deleted_after_a_restart() -> None:
    store = _make_store(pulled_from="app")
    _start_mirror(store).record_time(TagEvent.OUTDATED, TAG, IMAGE.digest, NOW - 30)
    _start_mirror(store).record_time(TagEvent.OUTDATED, TAG, IMAGE.digest, None)

    assert _start_mirror(store).state(TAG, RECORD) == TagState()


def test_an_image_is_no_longer_superseded_when_an_earlier_version_has_deleted_its_mark() -> None:
    store = _make_store(pulled_from="app")
    for event in TagEvent.OUTDATED, TagEvent.SUPERSEDED:
        _start_mirror(store).record_time(event, TAG, IMAGE.digest, NOW - 30)
    assert _start_mirror(store).is_superseded(TAG, RECORD)

    store.save_tag_time(TagEvent.OUTDATED, TAG.fingerprint, IMAGE.digest, None)

    assert not _start_mirror(store).is_superseded(TAG, RECORD)


def test_erasing_a_time_leaves_that_of_the_images_other_tag() -> None:
    other_tag = parse_image_name("a.test:5000/app:v1")
    confirmations = _start_mirror(_make_store(pulled_from="app"))
    for tag in TAG, other_tag:
        confirmations.record_time(TagEvent.UNCONFIRMED, tag, IMAGE.digest, NOW)

    confirmations.erase_time(TagEvent.UNCONFIRMED, TAG.fingerprint, IMAGE.digest)

    assert confirmations.time_of(TagEvent.UNCONFIRMED, TAG, IMAGE.digest) is None
    assert confirmations.time_of(TagEvent.UNCONFIRMED, other_tag, IMAGE.digest) == NOW


# -- air gaps: without any registry, an import counts as a confirmation --


@pytest.mark.parametrize("is_from_archive", [True, False], ids=["from an archive", "tagged by hand"])
@pytest.mark.parametrize(("air_gaps", "age_s"), [(NO_AIR_GAP, None), (AIR_GAP, 20)], ids=["registry", "air gap"])
def test_an_import_is_a_confirmation_only_in_an_air_gap(
    air_gaps: AirGaps, age_s: float | None, is_from_archive: bool
) -> None:
    """With a registry, an import must never beat an image that the registry has confirmed."""
    confirmations = _start_mirror(_make_store(pulled_from=None), air_gaps=air_gaps)
    record = replace(RECORD, is_imported=is_from_archive, updated_at=NOW - 20)

    assert confirmations.age_s(TAG, record) == age_s
    assert confirmations.state(TAG, record).is_import is (air_gaps is AIR_GAP)


@pytest.mark.parametrize(
    ("saved_at", "imported_at"),
    [
        pytest.param(STORED_AT + 0.004, STORED_AT, id="an import that a pod has pulled"),
        pytest.param(STORED_AT - 0.2, None, id="a copy, made right after the import"),
        pytest.param(STORED_AT + 300, None, id="pulled again from the registry that the cluster once had"),
    ],
)
def test_the_labels_of_an_earlier_version_show_which_tags_were_imported(
    saved_at: float, imported_at: float | None
) -> None:
    """That version has saved only a confirmation: the time at which the image's importer had stored the manifest."""
    store = _make_store(pulled_from="app")
    store.save_tag_time(TagEvent.CONFIRMED, TAG.fingerprint, IMAGE.digest, saved_at)

    assert _start_mirror(store, air_gaps=AIR_GAP).imported_at(TAG, RECORD) == imported_at


def test_the_label_of_an_earlier_version_shows_no_import_if_the_time_of_the_manifest_is_unknown() -> None:
    store = _make_store(pulled_from="app", stored_at=None)
    store.save_tag_time(TagEvent.CONFIRMED, TAG.fingerprint, IMAGE.digest, STORED_AT)

    assert _start_mirror(store, air_gaps=AIR_GAP).imported_at(TAG, RECORD) is None


def test_a_pull_that_no_mirror_has_seen_is_no_import() -> None:
    confirmations = _start_mirror(_make_store(pulled_from="app"), air_gaps=AIR_GAP)
    assert confirmations.imported_at(TAG, RECORD) is None

    confirmations.settle_guess(IMAGE.digest)  # as at a pull by digest

    assert confirmations.imported_at(TAG, RECORD) is None


def test_a_copy_in_an_air_gap_keeps_the_age_of_the_original() -> None:
    """If the time of copying counted, a fresh copy of an old image would beat a newer import."""
    confirmations = _start_mirror(_make_store(pulled_from="app"), air_gaps=AIR_GAP)
    age_of_original_s = AGE_OF_MANIFEST_S + 50  # another node had the image before this one

    confirmations.record_confirmation(TAG, IMAGE.digest, age_s=age_of_original_s)

    assert confirmations.age_s(TAG, RECORD) == age_of_original_s
