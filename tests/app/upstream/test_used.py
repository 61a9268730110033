"""Tests for the file in which the mirror (Rykte on this node) lists the registries that the node uses.

Each registry needs a hosts.toml of its own, so that containerd comes back to the mirror after that registry has failed.
`rykte mirror add --watch` writes these files, and reads the mirror's list from a directory that both share, the
*exchange directory*.

A registry is in use if the node has one of its images, or if the mirror has had a request for it (`record_use`). The
list has at most `MAX_LEARNED` lines. Most go to the registries of the oldest images, and the rest to the latest
requests.
"""

from pathlib import Path

import gevent
from structlog.testing import capture_logs

from app.content.values import Image
from app.hosts.exchange import MAX_LEARNED, REGISTRIES_FILE, load_registries
from app.upstream.used import UsedRegistries
from lab.fakes.store import FakeStore
from lab.images import build_image
from lab.waiting import wait_until

IMAGE = build_image([b"layer"])


def _run_until_the_list_is_written(lister: UsedRegistries) -> list[str]:
    lister.store.listed.set()  # the store has read all of containerd's images
    lister.start()
    file = lister.exchange_dir / REGISTRIES_FILE
    wait_until(
        "the list of registries", lambda: list(lister.exchange_dir.iterdir()), satisfies=lambda files: file in files
    )
    lister.stop()
    return file.read_text().split()


def _run_before_the_images_are_known(lister: UsedRegistries, *, requested: list[str]) -> None:
    lister.store.listed.clear()  # the store is still reading containerd's images
    lister.start()
    for registry in requested:
        lister.record_use(registry)
    gevent.idle()
    lister.stop()


def test_no_list_is_written_before_the_images_are_known(tmp_path: Path) -> None:
    """After a restart of the mirror, an incomplete list would remove hosts.toml files that are still needed."""
    lister = UsedRegistries(FakeStore(), tmp_path)

    _run_before_the_images_are_known(lister, requested=["requested.test", "localhost:5000"])

    assert load_registries(tmp_path) is None


def test_the_list_has_the_registries_of_images_and_requests_except_localhost(tmp_path: Path) -> None:
    lister = UsedRegistries(FakeStore(), tmp_path)
    _run_before_the_images_are_known(lister, requested=["requested.test", "localhost:5000"])
    for name in "a.test/app:v1", f"b.test:5000/app@{IMAGE.digest}", "localhost/app:v1":
        lister.store.put_image(name, IMAGE)

    registries = _run_until_the_list_is_written(lister)

    assert registries == ["a.test", "b.test:5000", "requested.test"]


def _add_image_name(lister: UsedRegistries, name: str, *, created_at: float, updated_at: float) -> None:
    lister.store.inventory.put_image(Image(name, IMAGE.target, updated_at=updated_at, created_at=created_at))


def test_a_full_list_keeps_the_oldest_image_and_the_latest_request(
    tmp_path: Path,
) -> None:
    """With wildcard DNS, a pod can pull real images from any number of registries, and must not displace others."""
    lister = UsedRegistries(FakeStore(), tmp_path)
    for number in range(2 * MAX_LEARNED):
        _add_image_name(lister, f"a{number}.test/app:v1", created_at=2.0, updated_at=2.0)
        lister.record_use(f"a{number}.test")
    # This image is the oldest by its first pull, which counts, although it was pulled again after all others.
    _add_image_name(lister, "old.test/app:v1", created_at=1.0, updated_at=3.0)
    lister.store.put_image("a0.test/other:v1", IMAGE)  # adds the blobs to which all these names point
    lister.record_use("new.test")

    registries = _run_until_the_list_is_written(lister)

    assert "old.test" in registries
    assert "new.test" in registries
    assert len(registries) <= MAX_LEARNED


def test_the_log_names_the_option_if_the_directory_is_not_writable(tmp_path: Path) -> None:
    lister = UsedRegistries(FakeStore(), tmp_path / "missing")
    lister.store.listed.set()

    with capture_logs() as lines:
        lister.start()
        gevent.idle()
        lister.stop()

    (line,) = lines
    assert "--exchange-dir" in line["event"]
