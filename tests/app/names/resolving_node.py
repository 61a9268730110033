"""A node whose mirror has the real rule for names, while the test plays containerd and the registry.

containerd asks the hosts of its hosts.toml in order, and the mirror is listed twice. So in one *attempt* of the kubelet
to pull an image, the request for the tag takes this way, until some host gives a digest:

    the mirror (Entry.PLAIN)  ->  the registry  ->  the mirror again (Entry.LAST)

At `LAST`, the mirror knows that the registry gave no digest, but not why. So it makes a registry check, whose result
the test chooses with `node.upstream.result`.

containerd adds the manifest to an attempt's lease when it has the digest. The mirror watches the leases to learn how
far each attempt has come.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from enum import Enum
from itertools import count
from typing import Any

import gevent
import pytest

from app.admin.analysis.prediction import PullPredictor
from app.content.values import Image, PullSecret
from app.names.decision import TagAction
from app.names.recorder import RESOLVER_BY_ACTION
from app.names.resolver import DeclinedName, ResolvedName
from app.oci.entry import Entry
from app.oci.key import Key, parse_image_name
from app.source import (
    Body,
    ChosenImage,
    Client,
    Content,
    FoundContent,
    Kind,
    Query,
    SourceGone,
    Span,
)
from lab.fakes.store import FakeStore
from lab.fakes.upstream import MIRROR_ADDRESS, NO_TAG, FakeUpstream, make_names
from lab.images import TestImage, build_image

NAME = "docker.io/library/nginx:main"
TAG = parse_image_name(NAME)
TAG_ON_NO_NODE = parse_image_name("docker.io/library/nginx:new")
#: The node has the old image under `TAG`.
OLD_IMAGE = build_image([b"one"])
NEW_IMAGE = build_image([b"two"])
#: The cluster takes a digest from a *holder*, a node that has the image. The holder got it from the registry this many
#: seconds ago.
HOLDERS_CONFIRMATION_AGE_S = 50.0
#: The kubelet's first pause between two attempts.
RETRY_PAUSE_S = 10.0
#: A pattern for `immutable` and `stale`.
ALL_TAGS = "."


def _refuse_to_send(_span: Span) -> Body:
    raise SourceGone("these tests download nothing")


def content_at_holder(image: TestImage) -> Content:
    """Return the image's manifest or index, as the search among peers finds it."""
    return Content(image.target, open=_refuse_to_send, manifest=image.top.content)


class TagOutcome(Enum):
    """What the mirror does with a request for a tag. The values are those of `TagResolution.resolver`."""

    #: The mirror declines the request, so the pod gets the registry's image or its error.
    LEFT_TO_REGISTRY = "registry"

    # The mirror responds with a digest that some node of the cluster has.
    RESOLVED_IN_OUTAGE = "outage"
    RESOLVED_AS_IMMUTABLE = "immutable"  # because of `--immutable-tags`
    RESOLVED_AS_STALE = "stale"  # because of `--stale-tags`, or for an immutable tag whose image is incomplete


@dataclass
class Pod:
    """Gives the mirror its pull secret on request, as containerd does for a pod."""

    password: str
    #: The address at which containerd has reached the mirror.
    mirror_address: str = MIRROR_ADDRESS
    #: Whether the secret is too long for the mirror, for example.
    is_unreadable: bool = False
    was_asked: bool = False
    has_logged_in_before: bool = False

    def ask_for_secret(self) -> PullSecret:
        self.was_asked = True
        return PullSecret(f"id of {self.password}", "user", self.password, is_unreadable=self.is_unreadable)


#: The `Pod.password` of a pod that has no pull secret.
NO_PASSWORD = ""


class ResolvingNode:
    """A node that has had `OLD_IMAGE` under `TAG` for long, with no confirmation by the registry.

    Its pods need grants only with `shared_prefixes=()`. Most tests are about other rules, and so open all registries.
    """

    def __init__(
        self, *, immutable: str = NO_TAG, stale: str = NO_TAG, is_air_gap: bool = False, **rule_options: Any
    ) -> None:
        self.upstream = FakeUpstream(is_air_gap=is_air_gap)
        self.clock = self.upstream.clock
        self.store = FakeStore()
        self.store.put_image(NAME, OLD_IMAGE)
        before_any_pull = self.clock.now - 99
        manifest = replace(self.store.contents[OLD_IMAGE.digest], committed_at=before_any_pull)
        self.store.inventory.put_blob(OLD_IMAGE.digest, manifest)

        self.names = make_names(self.store, immutable=immutable, stale=stale, upstream=self.upstream, **rule_options)
        self.pulls = self.names.pulls
        self.grants = self.names.resolver.grants
        self.last_decline: DeclinedName | None = None
        self._lease_numbers = count()
        self._brief_leases: list[str] = []
        self._stored_record: Image | None = None

    def stop(self) -> None:
        self.names.watcher.stop()
        self.names.withdrawals.stop()
        self.upstream.stop()

    def create_lease(self, *images: TestImage, keeps_running: bool = False) -> None:
        """Create a pull's lease, which holds these manifests. It ends in `pass_time`, unless it `keeps_running`."""
        # The fake store keeps containerd's leases in its field `pulls`.
        lease = f"lease {next(self._lease_numbers)}"
        self.store.pulls[lease] = self.clock.now, {image.digest for image in images}
        if not keeps_running:
            self._brief_leases.append(lease)

    def end_all_pulls(self) -> None:
        self.store.pulls.clear()

    def _add_to_latest_lease(self, image: TestImage) -> None:
        _created_at, digests = list(self.store.pulls.values())[-1]
        digests.add(image.digest)

    def _record_request(self, query: Query) -> None:
        self.pulls.record_request(query)
        self.names.record_request(query)

    def request_tag(self, tag: Key = TAG, entry: Entry = Entry.LAST, pod: Pod | None = None) -> TagOutcome:
        """Send one request for the tag to one of the mirror's entries in hosts.toml."""
        query = Query(Kind.MANIFEST, tag, begins_pull=True, entry=entry)
        self._record_request(query)

        resolver = self.names.resolver
        request = resolver.request_of(query, pod)
        result = resolver.resolve(request)
        if isinstance(result, DeclinedName):
            self.last_decline = result
            self.names.record_refusal(request, result)
            self.names.record_decline(query)
            return TagOutcome.LEFT_TO_REGISTRY

        from_holder = replace(result.image, age_s=HOLDERS_CONFIRMATION_AGE_S)
        self.names.record_resolution(tag, replace(result, image=from_holder))
        return TagOutcome(RESOLVER_BY_ACTION[result.action])

    def record_resolution(self, name: Key, action: TagAction, content: Content) -> None:
        """Tell the mirror that the cluster has resolved the name to this manifest or index of a peer."""
        image = ChosenImage(FoundContent("peer", content), self.clock.now, HOLDERS_CONFIRMATION_AGE_S)
        self.names.record_resolution(name, ResolvedName(action, image))

    def is_predicted_to_resolve(self, name: Key = TAG) -> bool:
        """Return whether `rykte explain` would say that the cluster resolves the next pull, outside of an outage."""
        resolver = self.names.resolver
        image = resolver.images.choose(Query(Kind.MANIFEST, name))
        return isinstance(PullPredictor(resolver, name, image).resolve(is_down=False), ResolvedName)

    def begin_pull(self, tag: Key = TAG, *, keeps_running: bool = False) -> TagOutcome:
        """Create a lease, and send the pull's first request, which comes to the mirror before the registry."""
        self.create_lease(keeps_running=keeps_running)
        return self.request_tag(tag, Entry.PLAIN)

    def pull_with_registry_error(
        self, tag: Key = TAG, *, keeps_running: bool = False, pod: Pod | None = None
    ) -> TagOutcome:
        """Begin a pull. If the mirror leaves it to the registry, it gets an error there, and comes back."""
        outcome = self.begin_pull(tag, keeps_running=keeps_running)
        if outcome is not TagOutcome.LEFT_TO_REGISTRY:
            return outcome
        return self.request_tag(tag, Entry.LAST, pod)

    def begin_slow_pull(self, tag: Key, image: TestImage | None = None, *, run_for_s: float) -> None:
        """Begin a pull that keeps running, and let time pass. With an image, the pull requests its manifest."""
        self.clock.now += 1  # so that this pull begins after all earlier steps
        self.begin_pull(tag, keeps_running=True)
        if image:
            self._add_to_latest_lease(image)
            self.request_manifest(image)
        self.pass_time(run_for_s)

    def request_manifest(self, image: TestImage) -> Query:
        """Request the manifest by its digest. The latest lease then holds it, unless another one does."""
        if not any(image.digest in digests for _created_at, digests in self.store.pulls.values()):
            self._add_to_latest_lease(image)

        key = replace(TAG, reference=image.digest)
        query = Query(Kind.MANIFEST, key, download_start=0, client=Client(acts_like_containerd=True))
        self._record_request(query)
        self.pulls.poll_leases()
        return query

    def request_missing_manifest(self, image: TestImage) -> None:
        """Request the manifest by its digest, and let no node deliver it."""
        self.names.record_decline(self.request_manifest(image))

    def mark_manifest_as_downloading(self, image: TestImage) -> None:
        """containerd locks a blob while one pull downloads it. Other pulls then wait, and don't request it."""
        self.store.locked = {image.digest}

    def store_pulled_image(self, image: TestImage, *, by_oldest_pull: bool = False) -> None:
        """Let the latest pull store the image. It first leases and labels the manifest, even if the node has that."""
        if leases := list(self.store.pulls.values()):
            _created_at, digests = leases[0 if by_oldest_pull else -1]
            digests.add(image.digest)

        if manifest := self.store.contents.get(image.digest):
            labelled = replace(manifest, sources=frozenset({(TAG.registry, TAG.repository)}))
            self.store.inventory.put_blob(image.digest, labelled)
        self._store_tag(image, is_imported=False)

    def import_image(self, image: TestImage, *, has_import_annotation: bool = False) -> None:
        """Import the image under `TAG`. Its record looks like that of a pull, unless an annotation marks it."""
        self._store_tag(image, is_imported=has_import_annotation)

    def store_record(self, name: Key, record: Image) -> None:
        """Put an image's record into the store, and tell the mirror."""
        self.store.inventory.put_image(record)
        self.store.report_changes()
        self.pulls.record_image(name, record)
        self.names.record_image(name, record)

    def _store_tag(self, image: TestImage, *, is_imported: bool) -> None:
        record = Image(NAME, image.target, self.clock.now, is_imported=is_imported)
        self.pulls.record_image(TAG, record)
        self.names.record_image(TAG, record)
        self._stored_record = record

    def confirmation_age_s(self) -> float | None:
        """Return how long ago, as the mirror thinks, the registry resolved `TAG` to the image stored last."""
        assert self._stored_record is not None, "call `store_pulled_image` or `import_image` first"
        return self.names.confirmations.age_s(TAG, self._stored_record)

    def wait_until_kubelet_retries(self) -> None:
        self.pass_time(RETRY_PAUSE_S)

    def let_all_pulls_run(self, *, for_s: float) -> None:
        """Only advance the clock. Unlike `pass_time`, this ends no pull."""
        self.clock.now += for_s

    def pass_time(self, seconds: float) -> None:
        """End each pull unless it `keeps_running`, advance the clock, and let the watcher make its checks."""
        while self._brief_leases:
            self.store.pulls.pop(self._brief_leases.pop(), None)
        self.pulls.poll_leases()

        self.clock.now += seconds
        self.pulls.poll_leases()
        self.names.watcher.update()
        gevent.idle()


#: The type of the fixture `make_node`.
MakeNode = Callable[..., ResolvingNode]


@pytest.fixture
def make_node() -> Iterator[MakeNode]:
    """Yield a function that makes a `ResolvingNode` with the given options. The node is stopped after the test."""
    with ExitStack() as stack:

        def make(**options: Any) -> ResolvingNode:
            node = ResolvingNode(**options)
            stack.callback(node.stop)
            return node

        yield make
