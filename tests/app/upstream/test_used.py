"""Tests for the file in which the mirror lists the registries that its node uses.

`mirror add --watch` reads the list, and writes a hosts.toml for each. A registry is in use if the node has one of its
images, or if the mirror has had a request for it.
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


def _run_until_the_list_is_written(used: UsedRegistries) -> list[str]:
    used.store.listed.set()  # the store has read all of containerd's images
    used.start()
    file = used.exchange_dir / REGISTRIES_FILE
    wait_until(
        "the list of registries", lambda: list(used.exchange_dir.iterdir()), satisfies=lambda files: file in files
    )
    used.stop()
    return file.read_text().split()


def test_the_list_is_written_only_when_the_images_are_known_and_has_no_local_registries(tmp_path: Path) -> None:
    """An earlier, shorter list would remove the hosts.toml files from before the mirror's restart."""
    used = UsedRegistries(FakeStore(), tmp_path)
    used.store.listed.clear()

    used.start()
    used.record_use("requested.test")
    used.record_use("localhost:5000")
    gevent.idle()
    used.stop()
    assert load_registries(tmp_path) is None

    for name in "a.test/app:v1", f"b.test:5000/app@{IMAGE.digest}", "localhost/app:v1":
        used.store.put_image(name, IMAGE)
    assert _run_until_the_list_is_written(used) == ["a.test", "b.test:5000", "requested.test"]


def test_invented_registries_displace_neither_that_of_an_older_image_nor_that_of_a_later_request(
    tmp_path: Path,
) -> None:
    """With wildcard DNS, a tenant can pull real images from any number of registries."""
    used = UsedRegistries(FakeStore(), tmp_path)
    for number in range(2 * MAX_LEARNED):
        used.store.inventory.put_image(Image(f"a{number}.test/app:v1", IMAGE.target, updated_at=2.0, created_at=2.0))
        used.record_use(f"a{number}.test")
    used.store.inventory.put_image(Image("old.test/app:v1", IMAGE.target, updated_at=3.0, created_at=1.0))
    used.store.put_image("a0.test/other:v1", IMAGE)  # stores the content of all these images
    used.record_use("new.test")

    registries = _run_until_the_list_is_written(used)

    assert "old.test" in registries
    assert "new.test" in registries
    assert len(registries) <= MAX_LEARNED


def test_the_log_names_the_option_if_the_directory_is_not_writable(tmp_path: Path) -> None:
    used = UsedRegistries(FakeStore(), tmp_path / "missing")
    used.store.listed.set()

    with capture_logs() as lines:
        used.start()
        gevent.idle()
        used.stop()

    (line,) = lines
    assert "--exchange-dir" in line["event"]
