"""Which registries the mirror lists for `mirror add --watch`."""

from pathlib import Path

import gevent
from structlog.testing import capture_logs

from app.content.values import Image
from app.hosts.exchange import MAX_LEARNED, REGISTRIES_FILE, load_registries
from app.upstream.used import UsedRegistries
from lab.fakes.store import FakeStore
from lab.images import build_image

IMAGE = build_image([b"layer"])


def list_once(used: UsedRegistries) -> list[str]:
    used.store.listed.set()
    used.start()
    file = used.exchange_dir / REGISTRIES_FILE
    with gevent.Timeout(30):
        while not file.exists():
            gevent.idle()
    used.stop()
    return file.read_text().split()


def test_nothing_is_listed_before_the_images_are_known(tmp_path: Path) -> None:
    """A shorter list would remove the files from before a restart. Local registries are never listed."""
    used = UsedRegistries(FakeStore(), tmp_path)
    used.store.listed.clear()
    used.start()
    for name in "requested.test", "localhost:5000":
        used.record_use(name)
    gevent.idle()
    used.stop()
    assert load_registries(tmp_path) is None
    for name in "a.test/app:v1", f"b.test:5000/app@{IMAGE.digest}", "localhost/app:v1":
        used.store.put_image(name, IMAGE)
    assert list_once(used) == ["a.test", "b.test:5000", "requested.test"]


def test_invented_images_displace_no_real_one(tmp_path: Path) -> None:
    """With wildcard DNS, a tenant displaces neither the registry of an older image nor that of a later request."""
    used = UsedRegistries(FakeStore(), tmp_path)
    for number in range(2 * MAX_LEARNED):
        used.store.inventory.put_image(Image(f"a{number}.test/app:v1", IMAGE.target, 2.0, created_at=2.0))
        used.record_use(f"a{number}.test")
    used.store.inventory.put_image(Image("old.test/app:v1", IMAGE.target, 3.0, created_at=1.0))
    used.store.put_image("a0.test/other:v1", IMAGE)  # stores the content of all these images
    used.record_use("new.test")
    names = list_once(used)
    assert {"old.test", "new.test"} <= set(names)
    assert len(names) <= MAX_LEARNED


def test_a_directory_that_is_not_writable(tmp_path: Path) -> None:
    """The log names the option."""
    used = UsedRegistries(FakeStore(), tmp_path / "missing")
    used.store.listed.set()
    with capture_logs() as lines:
        used.start()
        gevent.idle()
        used.stop()
    assert ["--exchange-dir" in line["event"] for line in lines] == [True]
