"""When a tag counts as confirmed."""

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
TAG, IMAGE = parse_image_name(NAME), build_image([b"layer"])
NOW, PULLED_AT = 1000.0, 100.0
NO_AIR_GAP = make_air_gaps()


def store_with(source: str) -> FakeStore:
    store = FakeStore()
    store.put_image(NAME, IMAGE)
    sources = frozenset({("a.test", source)} if source else ())
    store.inventory.put_blob(
        IMAGE.digest, replace(store.contents[IMAGE.digest], sources=sources, committed_at=PULLED_AT)
    )
    return store


@pytest.mark.parametrize(("age_s", "expected"), [(30.0, 30.0), (None, None)])
def test_a_restart(age_s: float | None, expected: float | None) -> None:
    """A new mirror knows what the one before has recorded, whatever has happened to the image's record."""
    store = store_with("app")
    Confirmations(store, lambda: NOW, NO_AIR_GAP).record_confirmation(TAG, IMAGE.digest, age_s)
    assert (
        Confirmations(store, lambda: NOW, NO_AIR_GAP).age_s(TAG, Image(NAME, IMAGE.target, updated_at=NOW)) == expected
    )


@pytest.mark.parametrize(
    ("source", "created_at", "age_s"),
    [("app", 0.0, NOW - PULLED_AT), ("", 0.0, None), ("other", 0.0, None), ("app", 500.0, None)],
)
def test_without_a_record(source: str, created_at: float, age_s: float | None) -> None:
    """A pull that no mirror saw counts from its download. An import, or a name that was added later, never counts."""
    image = Image(NAME, IMAGE.target, updated_at=NOW, created_at=created_at)
    assert Confirmations(store_with(source), lambda: NOW, NO_AIR_GAP).age_s(TAG, image) == age_s


def test_an_import_with_a_source() -> None:
    """An import is no confirmation even with k3s's source labels, and does not undo that of an earlier pull."""
    confirmations = Confirmations(store_with("app"), lambda: NOW, NO_AIR_GAP)
    imported = Image(NAME, IMAGE.target, NOW, is_imported=True)
    assert confirmations.age_s(TAG, imported) is None
    confirmations.record_confirmation(TAG, IMAGE.digest, 30.0)
    assert confirmations.age_s(TAG, imported) == 30.0


def test_a_pull_by_digest() -> None:
    """It gives an imported manifest a source, but does not confirm the tag, not even after a restart."""
    store = store_with("")
    Confirmations(store, lambda: NOW, NO_AIR_GAP).settle_guess(IMAGE.digest)
    store.inventory.put_blob(
        IMAGE.digest, replace(store.contents[IMAGE.digest], sources=frozenset({("a.test", "app")}))
    )
    assert Confirmations(store, lambda: NOW, NO_AIR_GAP).age_s(TAG, Image(NAME, IMAGE.target, NOW)) is None


def test_an_old_tag_that_is_moved_by_hand() -> None:
    """Its record is the image's oldest, but the image was pulled under another tag. Earlier tags keep their time."""
    store, other = store_with("app"), parse_image_name("a.test:5000/app:v1")
    Confirmations(store, lambda: NOW, NO_AIR_GAP).record_confirmation(other, IMAGE.digest, 0.0)
    restarted, moved = Confirmations(store, lambda: NOW, NO_AIR_GAP), Image("a.test:5000/app:moved", IMAGE.target, NOW)
    assert restarted.age_s(parse_image_name(moved.name), moved) is None
    assert restarted.age_s(TAG, Image(NAME, IMAGE.target, NOW)) == NOW - PULLED_AT


def test_an_image_with_many_tags() -> None:
    """A pull reads each saved time twice at most. Quadratic work would let the watchdog end the worker."""
    store, reads = store_with("app"), []

    class Counted(UserDict[int, float]):
        def __getitem__(self, fingerprint: int) -> float:
            reads.append(fingerprint)
            return super().__getitem__(fingerprint)

    for number in range(50):
        store.put_name(f"{NAME}-{number}", IMAGE.target)
    saved = Counted({tag.fingerprint: PULLED_AT for tag in store.inventory.tags(IMAGE.digest)})
    store.inventory.put_blob(IMAGE.digest, replace(store.contents[IMAGE.digest], confirmations=saved))
    Confirmations(store, lambda: NOW, NO_AIR_GAP).settle_guess(IMAGE.digest)
    assert 0 < len(reads) <= 2 * len(saved)


@pytest.mark.parametrize(("back_s", "age_s"), [(1.0, 0.0), (600.0, None)])
def test_a_clock_that_is_set_back(back_s: float, age_s: float | None) -> None:
    """A confirmation far in the future has no age. With the age 0, its image would win every outage."""
    store = store_with("app")
    Confirmations(store, lambda: NOW, NO_AIR_GAP).record_confirmation(TAG, IMAGE.digest, 0.0)
    assert Confirmations(store, lambda: NOW - back_s, NO_AIR_GAP).age_s(TAG, Image(NAME, IMAGE.target, NOW)) == age_s


@pytest.mark.parametrize(("air_gaps", "age_s"), [(NO_AIR_GAP, None), (make_air_gaps("_default"), NOW - PULLED_AT)])
def test_an_import_counts_from_its_arrival_only_in_an_air_gap(air_gaps: AirGaps, age_s: float | None) -> None:
    """With a registry, an import must never beat an image that the registry has confirmed."""
    imported = Image(NAME, IMAGE.target, updated_at=NOW, is_imported=True)

    assert Confirmations(store_with(""), lambda: NOW, air_gaps).age_s(TAG, imported) == age_s


def test_a_copy_in_an_air_gap_keeps_the_arrival_of_its_source() -> None:
    """Otherwise a copy of an old image without a date would beat a newer import."""
    confirmations = Confirmations(store_with("app"), lambda: NOW, make_air_gaps("_default"))

    confirmations.record_confirmation(TAG, IMAGE.digest, age_s=950.0)

    assert confirmations.age_s(TAG, Image(NAME, IMAGE.target, updated_at=NOW)) == 950.0
