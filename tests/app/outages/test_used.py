"""Tests for the file in which the mirror (Rykte on this node) lists the registries that the node uses.

If a registry fails, containerd should come back to the mirror. For that, a hosts.toml must list the mirror again behind
the registry, so each registry needs a file of its own.
`rykte mirror add --watch` writes these files, and reads the mirror's list from a directory that both share, the
*exchange directory*.

A registry is in use if the node has one of its images, or if the mirror has had a request for it (`record_use`). The
list has at most `MAX_LINES` lines. Most go to the registries of the oldest images, and the rest to the latest
requests.
"""

from pathlib import Path

import gevent
import pytest
from structlog.testing import capture_logs

from app.content.values import Image
from app.hosts.exchange import MAX_LEARNED as MAX_LINES
from app.hosts.exchange import REGISTRIES_FILE, load_registries
from app.outages import used as used_module
from app.outages.used import UsedRegistries
from lab.fakes.store import FakeStore
from lab.images import build_image
from lab.waiting import wait_until

IMAGE = build_image([b"layer"])


def _run_until_the_list_is_written(used: UsedRegistries) -> list[str]:
    used.store.listed.set()  # the store has read all of containerd's images
    used.start()
    file = used.exchange_dir / REGISTRIES_FILE
    wait_until("the list of registries is written", file.exists)
    used.stop()
    return file.read_text().split()


def _record_requests_during_startup(used: UsedRegistries, *, requested: list[str]) -> None:
    used.store.listed.clear()  # the store is still reading containerd's images
    used.start()
    for registry in requested:
        used.record_use(registry)
    gevent.idle()
    used.stop()


def test_no_list_is_written_before_the_images_are_known(tmp_path: Path) -> None:
    """After a restart of the mirror, an incomplete list would remove hosts.toml files that are still needed."""
    used = UsedRegistries(FakeStore(), tmp_path)

    _record_requests_during_startup(used, requested=["requested.test", "localhost:5000"])

    assert load_registries(tmp_path) is None


def test_the_list_has_the_registries_of_images_and_requests_except_localhost(tmp_path: Path) -> None:
    """`localhost` may be a different registry on each node, so other nodes can't stand in for it."""
    used = UsedRegistries(FakeStore(), tmp_path)
    _record_requests_during_startup(used, requested=["requested.test", "localhost:5000"])
    for name in "a.test/app:v1", f"b.test:5000/app@{IMAGE.digest}", "localhost/app:v1":
        used.store.put_image(name, IMAGE)

    registries = _run_until_the_list_is_written(used)

    assert registries == ["a.test", "b.test:5000", "requested.test"]


def test_a_new_registry_joins_a_list_that_was_written_already(tmp_path: Path) -> None:
    used = UsedRegistries(FakeStore(), tmp_path)
    used.record_use("a.test")
    _run_until_the_list_is_written(used)
    (tmp_path / REGISTRIES_FILE).unlink()  # to see when the next one is written

    used.record_use("b.test")

    assert _run_until_the_list_is_written(used) == ["a.test", "b.test"]


def _add_image_name(used: UsedRegistries, name: str, *, created_at: float, updated_at: float) -> None:
    used.store.inventory.put_image(Image(name, IMAGE.target, updated_at=updated_at, created_at=created_at))


def test_a_full_list_keeps_the_oldest_image_and_the_latest_request(
    tmp_path: Path,
) -> None:
    """A pod can pull from `a0.test`, `a1.test` and so on without end, and must not push out other pods' registries."""
    used = UsedRegistries(FakeStore(), tmp_path)
    for number in range(2 * MAX_LINES):
        _add_image_name(used, f"a{number}.test/app:v1", created_at=2.0, updated_at=2.0)
        used.record_use(f"a{number}.test")
    # This image is the oldest by its first pull, which counts, although it was pulled again after all others.
    _add_image_name(used, "old.test/app:v1", created_at=1.0, updated_at=3.0)
    used.store.put_image("a0.test/other:v1", IMAGE)  # adds the blobs to which all these names point
    used.record_use("new.test")

    registries = _run_until_the_list_is_written(used)

    assert "old.test" in registries
    assert "new.test" in registries
    assert len(registries) <= MAX_LINES


def test_the_log_names_the_option_if_the_directory_is_not_writable(tmp_path: Path) -> None:
    used = UsedRegistries(FakeStore(), tmp_path / "missing")
    used.store.listed.set()

    with capture_logs() as lines:
        used.start()
        gevent.idle()
        used.stop()

    (line,) = lines
    assert "--exchange-dir" in line["event"]


def test_a_deleted_list_is_written_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(used_module, "_LIST_INTERVAL_S", 0.001)
    monkeypatch.setattr(used_module, "_COMPARE_INTERVAL_S", 0.001)
    used = UsedRegistries(FakeStore(), tmp_path)
    used.record_use("a.test")
    used.store.listed.set()
    used.start()
    wait_until("the list is written", (tmp_path / REGISTRIES_FILE).exists)

    (tmp_path / REGISTRIES_FILE).unlink()

    wait_until("the list is back", lambda: load_registries(tmp_path) == ["a.test"])
    used.stop()
