"""A node with the real `UnconfirmedTags`, while the test plays containerd, the resolver and the news."""

from dataclasses import replace

from app.content.values import Image, RunningContainer, Sandbox, TagEvent
from app.oci.key import Key, parse_image_name
from app.tags.confirmations import Confirmations
from app.tags.unconfirmed import UnconfirmedTags
from app.telemetry.metrics import Metrics
from lab.fakes.clock import FakeClock
from lab.fakes.permissive import make_air_gaps
from lab.fakes.store import FakeStore
from lab.images import TestImage, build_image

TAG = parse_image_name("reg.test/app:main")
OLD = build_image([b"old"])
NEW = build_image([b"new"])
HOUR_S = 3600.0


class OutageNode:
    """Each action takes a second. Those of the mirror end with a review, as its background task would make one."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.clock.now = 1e9
        self.store = FakeStore()
        self.store.listed.set()
        self.restart()

    def restart(self) -> None:
        self.metrics = Metrics()
        self.confirmations = Confirmations(self.store, self.clock, make_air_gaps())
        self.tags = UnconfirmedTags(self.confirmations, self.metrics)

    def pass_time(self, seconds: float = 1) -> None:
        self.clock.now += seconds
        self.tags.review()

    # -- containerd --

    def set_name(self, name: Key, image: TestImage, **flags: bool) -> None:
        self.clock.now += 1
        for blob in image.blobs.values():
            if blob.digest not in self.store.contents:
                self.store.put_blob(blob.content, sources=(), committed_at=self.clock())

        created_at = self.store.resolve(name).created_at if self.has(name) else self.clock()
        self.store.inventory.put_image(Image(name.image_name, image.target, self.clock(), created_at, **flags))
        self.store.report_changes()
        self.confirmations.save(name, image.digest)

    def _store_as_cri(self, name: Key, image: TestImage, **flags: bool) -> None:
        self.set_name(name, image, **flags)
        self.set_name(replace(name, reference=image.digest), image)

    def run_pod(self, pod: str, image: TestImage, *, asks_for: Key | None = TAG) -> None:
        container = RunningContainer(f"id-of-{pod}", image.config.digest, asks_for)
        self.store.pods.append(Sandbox(0.0, True, frozenset({container.image}), pod, (container,)))

    def has(self, name: Key = TAG) -> bool:
        return any(image.name == name.image_name for image in self.store.inventory.images())

    def has_label(self, tag: Key = TAG, image: TestImage = OLD) -> bool:
        return (TagEvent.UNCONFIRMED, tag.fingerprint) in self.store.contents[image.digest].tag_times

    # -- the mirror --

    def resolve_in_outage(self, name: Key = TAG, image: TestImage = OLD) -> None:
        self.clock.now += 1
        self.confirmations.record_confirmation(name, image.digest, age_s=HOUR_S)
        self.tags.record_resolution(name, image.digest)

    def pull_in_outage(self, name: Key = TAG, image: TestImage = OLD, **flags: bool) -> None:
        self.resolve_in_outage(name, image)
        self._store_as_cri(name, image, **flags)
        self.pass_time()

    def pull_from_registry(self, image: TestImage) -> None:
        self._store_as_cri(TAG, image)
        self.confirmations.record_confirmation(TAG, image.digest, age_s=0)
        self.pass_time()

    def hear_that_a_peer_has_requested_a_new_image(self) -> None:
        self.clock.now += 1
        self.confirmations.record_time(TagEvent.OUTDATED, TAG, OLD.digest, self.clock())
        self.pass_time()

    def hear_that_a_peer_has_stored_a_new_image(self) -> None:
        self.clock.now += 1
        for event in TagEvent.OUTDATED, TagEvent.SUPERSEDED:
            self.confirmations.record_time(event, TAG, OLD.digest, self.clock())
        self.pass_time()
