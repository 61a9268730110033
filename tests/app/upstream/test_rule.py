"""Whether the registry or the cluster resolves a tag, and which changes of a record confirm a tag."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import count
from math import inf
from typing import Any

import gevent
import pytest
from structlog.testing import capture_logs

from app.content.values import Image, PullSecret
from app.oci.entry import Entry
from app.oci.key import Key, parse_image_name
from app.source import Client, HolderCounts, Kind, Query
from app.upstream.decision import MAX_WAIT_S
from app.upstream.result import CheckResult
from app.upstream.rule import RESOLVER_BY_ACTION
from lab.fakes.store import FakeStore
from lab.fakes.upstream import MIRROR_ADDRESS, NO_TAG, FakeUpstream, make_tag_rule
from lab.images import TestImage, build_image

NAME = "docker.io/library/nginx:main"
TAG, UNHELD = parse_image_name(NAME), parse_image_name("docker.io/library/nginx:new")
OLD, NEW = build_image([b"one"]), build_image([b"two"])
BY_DIGEST = replace(TAG, reference=OLD.digest)


@dataclass
class Pod:
    """The `SecretSource` of a pull. An empty password stands for a pod without a secret."""

    password: str
    mirror_address: str = MIRROR_ADDRESS
    is_asked: bool = False

    def ask_for_secret(self) -> PullSecret:
        self.is_asked = True
        return PullSecret(f"id of {self.password}", "user", self.password)


class Bench:
    """The tag rule of a node that has had `OLD` under the tag for long, with no confirmation."""

    def __init__(self, immutable: str = NO_TAG, stale: str = NO_TAG, is_air_gap: bool = False, **more: Any) -> None:
        self.upstream, self.store = FakeUpstream(is_air_gap=is_air_gap), FakeStore()
        self.clock = self.upstream.clock
        self.store.put_image(NAME, OLD)
        self.store.inventory.put_blob(
            OLD.digest, replace(self.store.contents[OLD.digest], committed_at=self.clock.now - 99)
        )
        self.rule = make_tag_rule(self.store, immutable=immutable, stale=stale, upstream=self.upstream, **more)
        self.pulls = self.rule.pulls
        self._numbers = count()

    def begin(self, tag: Key = TAG, lease: str | None = None) -> str:
        """Request the tag before the registry. Without the id of a lease that stays, the attempt ends in `wait`."""
        number = next(self._numbers)
        self.store.pulls[lease or f"brief {number}"] = self.clock.now, set()
        return self.arrive(tag, Entry.PLAIN)

    def arrive(self, tag: Key = TAG, entry: Entry = Entry.LAST, pod: Pod | None = None) -> str:
        """Request the tag at an entry, and return who resolves it."""
        query = Query(Kind.MANIFEST, tag, begins_pull=True, entry=entry)
        self.pulls.record_request(query)
        self.rule.record_request(query)
        action, _ = self.rule.choose(query, pod)
        if action not in RESOLVER_BY_ACTION:
            self.rule.record_decline(query)
        else:
            self.rule.record_resolution(tag, action, OLD.digest, 50.0, HolderCounts())
        return RESOLVER_BY_ACTION.get(action, "registry")

    def attempt(self, tag: Key = TAG, lease: str | None = None, pod: Pod | None = None) -> str:
        """Make an attempt that gets no digest from the registry."""
        resolver = self.begin(tag, lease)
        return self.arrive(tag, pod=pod) if resolver == "registry" else resolver

    def wait(self, seconds: float = 10.0) -> None:
        self.store.pulls = {name: each for name, each in self.store.pulls.items() if "brief" not in name}
        self.pulls.poll_leases()
        self.clock.now += seconds
        self.pulls.poll_leases()
        self.rule.watcher.update()
        gevent.idle()

    def begin_slow_pull(self, tag: Key, *leased: TestImage) -> None:
        """Begin a pull whose lease stays, and wait for 10 s."""
        self.clock.now += 1
        self.begin(tag, lease := str(self.clock.now))
        self.store.pulls[lease][1].update(each.digest for each in leased)
        for each in leased:
            self.download(each)
        self.wait()

    def download(self, image: TestImage) -> Query:
        """Request the manifest. The latest lease lists it, unless another one does."""
        if not any(image.digest in digests for _, digests in self.store.pulls.values()):
            next(reversed(self.store.pulls.values()))[1].add(image.digest)
        query = Query(
            Kind.MANIFEST,
            replace(TAG, reference=image.digest),
            download_start=0,
            client=Client(acts_like_containerd=True),
        )
        self.pulls.record_request(query)
        self.rule.record_request(query)
        self.pulls.poll_leases()
        return query

    def record(self, image: TestImage, *, is_imported: bool = False) -> float | None:
        """Let containerd store the tag, and return the age of its confirmation."""
        self.pulls.record_image(TAG, record := Image(NAME, image.target, self.clock.now, is_imported=is_imported))
        self.rule.record_image(TAG, record)
        return self.rule.confirmations.age_s(TAG, record)


Make = Callable[..., Bench]


@pytest.fixture
def make() -> Iterator[Make]:
    benches: list[Bench] = []
    yield lambda *args, **more: benches.append(Bench(*args, **more)) or benches[-1]
    for each in benches:
        each.rule.watcher.stop()
        each.upstream.stop()


@pytest.mark.parametrize(
    ("immutable", "choice"), [(".", "immutable"), ("nginx:m", "immutable"), ("v[0-9]", "registry")]
)
def test_immutable_tags(make: Make, immutable: str, choice: str) -> None:
    """The cluster resolves immutable tags, and the registry all others, even if this node has them."""
    bench = make(immutable)
    assert bench.rule.predict(TAG, has_holder=True)[0] is (choice == "immutable")
    assert bench.arrive(entry=Entry.PLAIN) == choice
    assert bench.upstream.checked == []


def test_an_unwatched_pull_counts(make: Make) -> None:
    """Its image shows that the registry is up, although the watcher does not know the pull."""
    bench = make()
    bench.store.pulls["lease"] = bench.clock.now, {NEW.digest}
    bench.pulls.record_request(Query(Kind.MANIFEST, TAG, begins_pull=True))
    bench.wait()
    assert bench.upstream.registries.summary() == {}
    bench.record(NEW)
    assert bench.upstream.registries.summary() == {TAG.registry: "up"}


def test_an_expired_certificate(make: Make) -> None:
    """It is an outage like a 5xx, and has a name. An unknown CA is none."""
    for result, route in (CheckResult.EXPIRED, "outage"), (CheckResult.UNTRUSTED, "registry"):
        bench = make()
        bench.upstream.go_down(UNHELD)
        bench.upstream.result, bench.upstream.error = result, "x509"
        assert bench.attempt() == route
        assert bench.upstream.registries.errors() == ({"docker.io": "x509"} if route == "outage" else {})
        report = bench.upstream.registries.last_report(BY_DIGEST)  # this name has had no check of its own
        assert (report and report.error) == ("x509" if route == "outage" else None)


def test_an_outage(make: Make) -> None:
    """While the registry is down, the cluster resolves the tags that it has. That is logged."""
    bench = make()
    bench.upstream.go_down(UNHELD)
    with capture_logs() as lines:
        assert [bench.attempt(tag) for tag in (TAG, UNHELD)] == ["outage", "registry"]
    assert [line["confirmed_s_ago"] for line in lines] == [50]


@pytest.mark.parametrize("result", [CheckResult.DENIES, CheckResult.LIMITS, CheckResult.LACKS, CheckResult.UNKNOWN])
@pytest.mark.parametrize(("stale", "second"), [(NO_TAG, "registry"), ("nginx", "stale")])
def test_stale_tags(make: Make, result: CheckResult, stale: str, second: str) -> None:
    """After an attempt without a digest, the cluster resolves the next one, and only that, if the tag may fall back."""
    bench, choices = make(stale=stale), []
    bench.upstream.result = result
    for _ in range(3):
        predicted, _ = bench.rule.predict(TAG, has_holder=True)
        choices.append(bench.attempt())
        assert predicted is (choices[-1] == "stale")
        bench.wait()
    assert choices == ["registry", second, "registry"]


@pytest.mark.parametrize(
    ("refusal", "sign"),
    [
        *((CheckResult.DENIES, each) for each in ("download", "record", "none")),
        (CheckResult.LACKS, "download"),
        (CheckResult.LACKS, "record"),
    ],
)
def test_a_stale_tag_follows_the_registry(make: Make, refusal: CheckResult, sign: str) -> None:
    """A pod's second secret works, so the tag stays with the registry. A build or a rejected image leaves no sign."""
    bench = make(stale=".")
    bench.upstream.result = refusal
    for _ in range(3):
        assert bench.attempt(pod=Pod("wrong")) == "registry"
        bench.wait(0.1)
        bench.begin()
        if sign != "none":
            bench.download(NEW) if sign == "download" else bench.record(OLD)
        bench.wait()


def test_no_fallback_while_the_earlier_attempt_runs(make: Make) -> None:
    """After a connection that was too slow for the server's copy, containerd asks the server, and may succeed."""
    bench, choices = make(stale="."), []
    bench.upstream.result = CheckResult.DENIES
    bench.upstream.logins["right"] = CheckResult.WORKS
    for lease in "first", "second":
        choices.append(bench.attempt(lease=lease, pod=Pod("right")))
        bench.wait()
    assert choices == ["registry"] * 2


def test_no_fallback_beside_a_download(make: Make) -> None:
    """While a pull with the right secret downloads the new image, a pod with a wrong one does not get the old one."""
    bench = make(stale=".")
    bench.upstream.result = CheckResult.DENIES
    bench.begin_slow_pull(TAG, NEW)
    for _ in range(3):
        assert bench.attempt(pod=Pod("wrong")) == "registry"
        bench.wait()


@pytest.mark.parametrize(
    ("password", "pause_s", "choice"),
    [("same", 8, "stale"), ("same", 7, "registry"), ("same", 360, "registry"), ("other", 8, "registry")],
)
def test_which_failure_is_an_earlier_attempt(make: Make, password: str, pause_s: float, choice: str) -> None:
    """Neither that of a replica is one, nor an old one, nor one with another secret."""
    bench = make(stale=".")
    bench.upstream.result = CheckResult.LIMITS
    bench.attempt(pod=Pod("same"))
    bench.wait(pause_s)
    assert bench.attempt(pod=Pod(password)) == choice


@pytest.mark.parametrize("entry", [Entry.PLAIN, Entry.SINGLE, Entry.LAST])
@pytest.mark.parametrize("result", [each for each in CheckResult if not each.is_failure])
def test_the_tag_is_checked_in_an_outage(make: Make, result: CheckResult, entry: Entry) -> None:
    """Even in an outage, a tag stays with the registry unless its own check fails."""
    bench = make()
    bench.upstream.go_down(UNHELD)
    bench.upstream.result = result
    assert bench.arrive(entry=entry) == "registry"


@pytest.mark.parametrize("refusal", [CheckResult.DENIES, CheckResult.LACKS, CheckResult.LIMITS])
def test_an_outage_behind_the_login(make: Make, refusal: CheckResult) -> None:
    """Only the pod whose secret gets through to the failure gets the image."""
    bench = make()
    bench.upstream.result = refusal
    bench.upstream.logins["right"] = CheckResult.SILENT
    assert [bench.attempt(pod=Pod(each)) for each in ("right", "wrong", "")] == ["outage", "registry", "registry"]
    assert bench.upstream.registries.summary() == {"docker.io": "down"}


@pytest.mark.parametrize(
    ("options", "address", "entry", "tag"),
    [
        ({"checks_with_secret": False}, MIRROR_ADDRESS, Entry.LAST, TAG),
        ({}, "10.0.0.2:7950", Entry.LAST, TAG),
        ({}, "", Entry.LAST, TAG),
        ({}, MIRROR_ADDRESS, Entry.PLAIN, TAG),
        ({}, MIRROR_ADDRESS, Entry.SINGLE, TAG),
        ({}, MIRROR_ADDRESS, Entry.LAST, UNHELD),
    ],
)
def test_when_the_mirror_does_not_ask(
    make: Make, options: dict[str, Any], address: str, entry: Entry, tag: Key
) -> None:
    """It asks for no secret that is forbidden, unsafe or useless, although the registry demands one."""
    bench, pod = make(**options), Pod("right", address)
    bench.upstream.result = CheckResult.DENIES
    assert (bench.arrive(tag, entry, pod), pod.is_asked) == ("registry", False)


@pytest.mark.parametrize(
    ("password", "address", "second"),
    [("wrong", MIRROR_ADDRESS, "registry"), ("", MIRROR_ADDRESS, "stale"), ("wrong", "", "stale")],
)
def test_a_stale_tag_behind_a_login(make: Make, password: str, address: str, second: str) -> None:
    """A refused secret stays refused. A pod that the mirror can't ask counts as one without a secret."""
    bench = make(stale=".")
    bench.upstream.result = CheckResult.DENIES
    for choice in "registry", second:
        assert bench.attempt(pod=Pod(password, address)) == choice
        bench.wait()


def test_the_wait_is_limited(make: Make) -> None:
    """If the time is up before the failures prove an outage, the request goes to the registry."""

    class SlowPod(Pod):
        def ask_for_secret(self) -> PullSecret:
            bench.clock.now += MAX_WAIT_S
            return super().ask_for_secret()

    bench = make()
    bench.upstream.result = CheckResult.DENIES
    bench.upstream.logins["right"] = CheckResult.FAILS
    assert (bench.attempt(pod=SlowPod("right")), bench.upstream.passwords) == ("registry", ["right"])


@pytest.mark.parametrize(("entry", "second"), [(Entry.PLAIN, "registry"), (Entry.LAST, "stale")])
def test_only_an_entry_behind_the_registry_shows_a_failure(make: Make, entry: Entry, second: str) -> None:
    """A request before the registry never makes a tag fall back, however its pull ends."""
    bench, choices = make(stale="."), []
    bench.upstream.result = CheckResult.LIMITS
    for _ in range(2):
        bench.store.pulls["brief"] = bench.clock.now, set()
        choices.append(bench.arrive(entry=entry))
        bench.wait()
        bench.store.pulls.clear()
    assert choices == ["registry", second]


def test_the_first_attempt_in_an_outage(make: Make) -> None:
    """The request waits until the checks have proved the outage. One for a tag that no node has does not wait."""
    bench = make()
    bench.upstream.result = CheckResult.SILENT
    assert (bench.attempt(UNHELD), bench.upstream.checked) == ("registry", [])
    assert bench.attempt() == "outage"


@pytest.mark.parametrize("stale", [NO_TAG, "."])
def test_a_single_error(make: Make, stale: str) -> None:
    """If the tag's own check gets a digest, the attempt goes on to the registry, whatever earlier ones have met."""
    bench = make(stale=stale)
    for result in CheckResult.LIMITS, CheckResult.WORKS, CheckResult.WORKS:
        bench.upstream.result = result
        assert bench.attempt() == "registry"
        bench.wait()


def test_an_immutable_tag_that_leads_nowhere(make: Make) -> None:
    """If no node has what an immutable tag has led to, the registry is asked first for a while."""
    bench = make(".")
    bench.upstream.result = CheckResult.LACKS
    assert bench.attempt() == "immutable"
    bench.rule.record_decline(bench.download(OLD))
    assert bench.attempt() == "registry"
    bench.wait()
    assert [bench.attempt(), bench.attempt(UNHELD)] == ["stale", "immutable"]
    bench.wait(600)
    assert bench.attempt() == "immutable"


def test_an_incomplete_image_in_an_air_gap(make: Make) -> None:
    """The holder may only have been away for a moment, and no registry could resolve the tag instead."""
    bench = make(".", is_air_gap=True)
    assert bench.attempt() == "immutable"

    bench.rule.record_decline(bench.download(OLD))

    assert bench.attempt() == "immutable"


@pytest.mark.parametrize(("is_air_gap", "choice"), [(True, "immutable"), (False, "registry")])
def test_the_cluster_resolves_a_tag_of_podman_only_in_an_air_gap(make: Make, is_air_gap: bool, choice: str) -> None:
    """Elsewhere, `localhost` may be a real registry on each node. Not even its outage changes that."""
    bench = make(".", is_air_gap=is_air_gap)
    tag = parse_image_name("localhost/app:1")
    bench.store.put_image(tag.image_name, NEW)
    bench.upstream.go_down(tag)

    assert bench.attempt(tag) == choice
    assert bench.rule.predict(tag, has_holder=True).cluster_resolves is is_air_gap


def test_a_part_of_another_image_is_missing(make: Make) -> None:
    """A pod that pulls a new image from the same repository does not send an immutable tag to the registry."""
    bench = make("nginx:main")
    assert bench.attempt() == "immutable"
    bench.download(OLD)

    assert bench.begin(UNHELD) == "registry"
    bench.rule.record_decline(bench.download(NEW))

    assert bench.attempt() == "immutable"


@pytest.mark.parametrize(("is_open", "checked"), [(False, [TAG, UNHELD]), (True, [TAG])])
def test_an_open_mirror(make: Make, is_open: bool, checked: list[Key]) -> None:
    """An unauthenticated client can't make containerd send requests for a name that no node has."""
    bench = make(is_open=is_open)
    bench.attempt(TAG), bench.attempt(UNHELD)
    bench.wait()
    assert bench.upstream.checked == checked


def test_a_pull_confirms_from_its_start(make: Make) -> None:
    """The registry resolved the tag when the pull began. An import during the download confirms nothing."""
    bench = make()
    bench.begin(lease="own")
    bench.download(NEW)
    bench.wait(100)
    assert [bench.record(OLD), bench.record(NEW)] == [None, 100]


def test_a_pull_of_the_same_image(make: Make) -> None:
    """containerd requests nothing if it has the image, but the pull confirms the tag. A later import does not."""
    bench = make()
    bench.begin()
    bench.clock.now += 1
    assert bench.record(OLD) == 1
    bench.wait(100)
    assert bench.record(OLD) == 101


@pytest.mark.parametrize("image", [OLD, NEW])
def test_an_import_after_a_failed_pull(make: Make, image: TestImage) -> None:
    """An operator who imports an image after its pull has failed does not confirm the tag."""
    bench = make()
    bench.upstream.result = CheckResult.LACKS
    bench.attempt()
    bench.wait()
    assert bench.record(image) is None


def test_an_import_while_a_pull_waits(make: Make) -> None:
    """An import that ends just after a pod has asked for its tag is not taken for the result of that pull."""
    bench = make()
    bench.begin()
    bench.clock.now += 1
    assert bench.record(OLD, is_imported=True) is None


def test_the_cluster_passes_the_age_on(make: Make) -> None:
    """A pull that the cluster resolves keeps the holder's confirmation."""
    bench = make()
    bench.upstream.go_down(TAG)
    assert bench.attempt() == "outage"
    bench.wait(5)
    assert bench.record(OLD) == 55


@pytest.mark.parametrize("result", [CheckResult.DENIES, CheckResult.WORKS])
def test_a_change_long_after_a_failed_pull(make: Make, result: CheckResult) -> None:
    """A wrong password or a single error does not turn a later import or label into a confirmation."""
    bench = make()
    bench.upstream.result = result
    bench.attempt()
    bench.wait()
    assert bench.record(OLD) is None


def test_other_tags_of_the_repository(make: Make) -> None:
    """A pull of the same image confirms its tag, although another tag's manifest is requested at that moment."""
    bench = make()
    bench.begin(), bench.begin(UNHELD)
    bench.download(NEW)
    bench.clock.now += 1
    assert bench.record(OLD) == 1


def test_a_pull_that_waits_for_another_tag(make: Make) -> None:
    """If the image is on its way under another tag, the pull requests nothing and is slow. It still confirms."""
    bench = make()
    bench.begin_slow_pull(UNHELD, NEW)
    bench.begin_slow_pull(TAG, NEW)
    bench.wait(50)
    assert bench.record(NEW) == 60


def test_a_pull_by_digest_at_the_same_time(make: Make) -> None:
    """It does not keep the pull of the tag from being a confirmation."""
    bench = make()
    bench.begin(lease="own")
    bench.rule.record_request(Query(Kind.MANIFEST, replace(TAG, reference=NEW.digest), begins_pull=True))
    bench.download(NEW)
    bench.wait()
    assert bench.record(NEW) == 10


def test_a_stale_tag_of_many_pods(make: Make) -> None:
    """Each attempt that has failed is repeated by the cluster, and no further one."""
    bench = make(stale=".")
    bench.upstream.result = CheckResult.LIMITS
    assert [bench.attempt() for _ in range(3)] == ["registry"] * 3
    bench.wait()
    for _ in range(3):
        assert bench.attempt() == "stale"
        assert bench.record(OLD) == 50
    assert bench.attempt() == "registry"


def test_a_tag_belongs_to_its_spelling(make: Make) -> None:
    """A host in capitals has tags of its own, and the same help in an outage."""
    bench, other = make(), replace(TAG, registry=TAG.registry.upper())
    bench.upstream.go_down(other)
    assert bench.attempt(other) == "registry"
    bench.store.put_image(other.image_name, NEW)
    assert bench.attempt(other) == "outage"
    assert [bench.store.resolve(each).target.digest for each in (TAG, other)] == [OLD.digest, NEW.digest]


@pytest.mark.parametrize(
    ("entry", "is_only_host", "choice"),
    [
        (Entry.PLAIN, True, "registry"),
        (Entry.SINGLE, False, "registry"),
        (Entry.SINGLE, True, "outage"),
        (Entry.LAST, False, "outage"),
    ],
)
def test_checks_alone_resolve_nothing(make: Make, entry: Entry, is_only_host: bool, choice: str) -> None:
    """Although all checks fail, a request goes to the registry first, unless it comes to a lone single entry."""
    bench = make(stale=".")
    bench.upstream.is_only_host = is_only_host
    bench.upstream.go_down(TAG)
    bench.upstream.result = CheckResult.FAILS
    bench.upstream.registries.check_for_request(TAG, was_at_registry=True)
    assert bench.upstream.registries.is_down(TAG)
    assert bench.arrive(entry=entry) == choice


@pytest.mark.parametrize(("address", "cause"), [(MIRROR_ADDRESS, "401 Unauthorized"), ("10.0.0.2:7950", "")])
@pytest.mark.parametrize("tag", [TAG, UNHELD])
def test_a_refusal_as_the_cause(make: Make, tag: Key, address: str, cause: str) -> None:
    """A refusal is the cause of a failure only if the check has had the pod's secret."""
    bench = make()
    bench.upstream.result = CheckResult.DENIES
    bench.upstream.error = "401 Unauthorized"
    query = Query(Kind.MANIFEST, tag, begins_pull=True, entry=Entry.LAST, containerd_major=2)
    assert bench.rule.choose(query, Pod("wrong", address))[1] == cause


@pytest.mark.parametrize(("image", "is_checked"), [(OLD, False), (NEW, True)])
def test_a_pull_by_digest_that_needs_no_manifest(make: Make, image: TestImage, is_checked: bool) -> None:
    """A pull of a manifest that the node has is declined only for a strict registry, so it causes no check."""
    bench = make()
    query = Query(Kind.MANIFEST, replace(TAG, reference=image.digest), begins_pull=True)
    bench.store.pulls["own"] = bench.clock.now, set()
    bench.pulls.record_request(query)
    bench.rule.record_decline(query)
    bench.wait()
    assert bool(bench.upstream.checked) is is_checked


@pytest.mark.parametrize("waits_for", ["layers", "manifest"])
def test_a_slow_pull_keeps_its_time(make: Make, waits_for: str) -> None:
    """The tag may have moved meanwhile. Further attempts, as with a wrong password, don't make its image the latest."""
    bench = make()
    bench.store.locked = {OLD.digest}
    bench.begin_slow_pull(TAG, *[OLD] if waits_for == "layers" else [])
    names = [parse_image_name(f"{NAME}{number}") for number in range(1100)]  # more than the tables hold
    gevent.joinall(
        [gevent.spawn(bench.pulls.record_request, Query(Kind.MANIFEST, it, begins_pull=True)) for it in names]
    )
    bench.wait(90)
    bench.begin()
    bench.download(OLD)
    bench.clock.now += 1
    assert bench.record(OLD) == 101
    bench.store.pulls.clear()
    bench.wait(1)
    bench.begin()
    assert bench.record(OLD) == 0


def test_a_manifest_that_another_pull_brings_late(make: Make) -> None:
    """The waiting pull never requests it. Its start counts, and not the manifest's arrival."""
    bench = make()
    bench.store.locked = {NEW.digest}
    bench.begin_slow_pull(TAG)
    bench.wait(90)
    bench.store.put_blob(NEW.blobs[NEW.digest].content, [(TAG.registry, TAG.repository)], committed_at=bench.clock.now)
    assert bench.record(NEW) == 100


def test_a_slow_pull_in_an_outage(make: Make) -> None:
    """It keeps the holder's confirmation."""
    bench = make()
    bench.upstream.go_down(TAG)
    assert bench.attempt(lease="own") == "outage"
    bench.download(OLD)
    bench.wait()
    assert bench.record(OLD) == 60


@pytest.mark.parametrize(("tag", "leased"), [(TAG, [OLD]), (TAG, []), (UNHELD, [NEW])])
def test_no_slow_pull_makes_a_new_image_look_old(make: Make, tag: Key, leased: list[TestImage]) -> None:
    """Neither a pull of the old image does, nor one that hangs, nor one of the new image under another tag."""
    bench = make()
    bench.begin_slow_pull(tag, *leased)
    bench.wait(90)
    bench.begin(lease="own")
    bench.download(NEW)
    bench.store.locked = {NEW.digest}
    bench.wait(3)
    assert bench.record(NEW) == 3


@pytest.mark.parametrize(
    ("immutable", "is_imported", "age_s", "expected_s"),
    [(".", True, 50.0, 5), (".", False, None, 5), (".", False, 50.0, inf), (NO_TAG, True, None, inf)],
)
def test_the_age_of_an_import(
    make: Make, immutable: str, is_imported: bool, age_s: float | None, expected_s: float
) -> None:
    """An immutable tag counts as imported if containerd marks it so, or if it has no confirmation."""
    bench = make(immutable)
    bench.store.inventory.put_image(Image(NAME, OLD.target, bench.clock.now - 5, is_imported=is_imported))
    bench.rule.confirmations.record_confirmation(TAG, OLD.digest, age_s)
    assert (bench.rule.import_age_s(TAG), bench.rule.import_age_s(UNHELD)) == (expected_s, inf)
