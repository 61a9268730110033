"""The fake store passes the tests of the real ones, with and without file descriptors."""

from collections.abc import Iterator

import pytest

from app.content.values import Descriptor
from app.oci.key import Digest
from lab.fakes.store import FakeStore
from tests.contracts.content_store import ContentStoreSuite


class FakeHarness:
    """A harness for the fake store, which the tests change directly."""

    def __init__(self, *, has_files: bool) -> None:
        self.store = FakeStore(has_files=has_files)

    def put_blob(self, content: bytes) -> Digest:
        return self.store.put_blob(content, sources=())

    def drop_blob(self, digest: Digest) -> None:
        self.store.drop_blob(digest)

    def put_name(self, name: str, target: Descriptor) -> None:
        self.store.put_name(name, target)

    def drop_name(self, name: str) -> None:
        self.store.drop_image(name)

    def skipped(self) -> int:
        return len(self.store.inventory.skipped)


class TestFakeStore(ContentStoreSuite):
    """Applies the tests of all stores to the fake store."""

    @pytest.fixture(params=[True, False], ids=["files", "no-files"])
    def harness(self, request: pytest.FixtureRequest) -> Iterator[FakeHarness]:
        harness = FakeHarness(has_files=request.param)
        yield harness
        harness.store.stop()
