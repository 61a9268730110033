"""Whether the registry or the cluster resolves a tag, and which changes of a record confirm a tag."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count
from typing import Any

import gevent
import pytest
from structlog.testing import capture_logs

from app.content.values import Image
from app.oci.key import PROBE_REGISTRY, Key, parse_image_name
from app.pulls.leases import Leases
from app.pulls.start import PullStart
from app.source import Client, Kind, Query
from app.upstream.health import CHECK_INTERVAL_S
from app.upstream.result import CheckResult
from app.upstream.rule import TagRoute
from lab.fakes.store import FakeStore
from lab.fakes.upstream import NO_TAG, FakeUpstream, make_tag_rule
from lab.images import TestImage, build_image

NAME = "docker.io/library/nginx:main"
TAG, UNHELD = parse_image_name(NAME), parse_image_name("docker.io/library/nginx:new")
OLD, NEW = build_image([b"one"]), build_image([b"two"])
BY_DIGEST = replace(TAG, reference=OLD.digest)
POLICY = ("docker.io/library/",)


class Bench:
    """The tag rule of a node that has had `OLD` under the tag for long, with no confirmation."""

    def __init__(self, fixed: str = NO_TAG, fallback: str = NO_TAG, **more: Any) -> None:
        self.upstream, self.store = FakeUpstream(), FakeStore()
        self.clock = self.upstream.clock
        self.store.put_image(NAME, OLD)
        self.store.inventory.put(OLD.digest, replace(self.store.contents[OLD.digest], committed_at=self.clock.now - 99))
        self.rule = make_tag_rule(self.store, fixed=fixed, fallback=fallback, upstream=self.upstream, **more)
        self.leases = Leases(self.store, self.clock, self.clock, lambda _key, _image: None)
        self._numbers = count()
        self.rule.pull_age_s = self.leases.age_s

    def attempt(self, tag: Key = TAG, lease: str | None = None) -> TagRoute:
        """Request the tag, as containerd does. Without the id of a lease that stays, the attempt ends in `wait`."""
        self.store.pulls[lease or f"brief {next(self._numbers)}"] = self.clock.now, set()
        self.upstream.starts[tag] = PullStart(tag, self.clock.now)
        self.leases.find_leases(self.upstream.starts[tag])
        self.rule.requested(Query(Kind.MANIFEST, tag, begins_pull=True))
        choice = self.rule.choose(tag)
        if choice is TagRoute.REGISTRY:
            self.rule.not_found(Query(Kind.MANIFEST, tag, begins_pull=True))
        else:
            self.rule.resolved(tag, choice, OLD.digest, 50.0)
        return choice

    def wait(self, seconds: float = 10.0) -> None:
        self.store.pulls = {name: each for name, each in self.store.pulls.items() if "brief" not in name}
        self.clock.now += seconds
        self.leases.poll()
        gevent.idle()

    def begin_slow_pull(self, tag: Key, *leased: TestImage) -> None:
        """Make an attempt whose lease stays, and wait for 10 s."""
        self.clock.now += 1
        self.attempt(tag, lease := str(self.clock.now))
        self.store.pulls[lease][1].update(each.digest for each in leased)
        for each in leased:
            self.download(each)
        self.wait()

    def download(self, image: TestImage) -> Query:
        self.rule.requested(query := Query(Kind.MANIFEST, replace(TAG, reference=image.digest), start=0))
        return query

    def record(self, image: TestImage) -> float | None:
        """Let containerd store the tag, and return the age of its confirmation."""
        self.rule.recorded(TAG, record := Image(NAME, image.target, self.clock.now))
        return self.rule.confirmations.age_s(TAG, record)


Make = Callable[..., Bench]


@pytest.fixture
def make() -> Iterator[Make]:
    benches: list[Bench] = []
    yield lambda *args, **more: benches.append(Bench(*args, **more)) or benches[-1]
    for each in benches:
        each.upstream.stop()


@pytest.mark.parametrize(
    ("fixed", "choice"), [(".", TagRoute.FIRST), ("nginx:m", TagRoute.FIRST), ("v[0-9]", TagRoute.REGISTRY)]
)
def test_fixed_tags(make: Make, fixed: str, choice: TagRoute) -> None:
    """The cluster resolves fixed tags, and the registry all others, even if this node has them."""
    bench = make(fixed)
    assert bench.rule.predict(TAG, is_held=True)[0] is bench.attempt() is choice
    assert bench.upstream.checked == []


def test_an_expired_certificate(make: Make) -> None:
    """It is an outage like a 5xx, and has a name. An unknown CA is none."""
    for result, route in (CheckResult.EXPIRED, TagRoute.LATEST), (CheckResult.UNTRUSTED, TagRoute.REGISTRY):
        bench = make()
        bench.upstream.go_down(UNHELD)
        bench.upstream.result, bench.upstream.error = result, "x509"
        assert bench.attempt() is route
        assert bench.upstream.registries.errors() == ({"docker.io": "x509"} if route is TagRoute.LATEST else {})
        hint = bench.rule.hint(Query(Kind.MANIFEST, BY_DIGEST, begins_pull=True), containerd=2) or ""
        assert ("x509" in hint) is (route is TagRoute.LATEST)  # this name has had no check of its own


def test_an_outage(make: Make) -> None:
    """While the registry is down, the cluster resolves the tags that it has. That is logged."""
    bench = make()
    bench.upstream.go_down(UNHELD)
    with capture_logs() as lines:
        assert [bench.attempt(tag) for tag in (TAG, UNHELD)] == [TagRoute.LATEST, TagRoute.REGISTRY]
    assert [line["confirmed_s_ago"] for line in lines] == [50]


@pytest.mark.parametrize("result", [CheckResult.DENIES, CheckResult.LIMITS, CheckResult.LACKS, CheckResult.UNKNOWN])
@pytest.mark.parametrize(("fallback", "second"), [(NO_TAG, TagRoute.REGISTRY), ("nginx", TagRoute.LATEST)])
def test_fallback_tags(make: Make, result: CheckResult, fallback: str, second: TagRoute) -> None:
    """After an attempt without a digest, the cluster resolves the next one, and only that, if the tag may fall back."""
    bench, choices = make(fallback=fallback), []
    bench.upstream.result = result
    for _ in range(3):
        predicted, _ = bench.rule.predict(TAG, is_held=True)
        choices.append(bench.attempt())
        assert predicted is choices[-1]
        bench.wait()
    assert choices == [TagRoute.REGISTRY, second, TagRoute.REGISTRY]


@pytest.mark.parametrize("sign", ["download", "record"])
def test_a_fallback_tag_follows_the_registry(make: Make, sign: str) -> None:
    """As long as pulls get a digest, a fallback tag stays with the registry."""
    bench = make(fallback=".")
    for _ in range(3):
        assert bench.attempt() is TagRoute.REGISTRY
        bench.download(NEW) if sign == "download" else bench.record(OLD)
        bench.wait()


def test_a_build_never_looks_failed(make: Make) -> None:
    """BuildKit requests no manifest that it has, and stores no tag. Its next build must still follow the registry."""
    bench = make(fallback=".")
    bench.upstream.result = CheckResult.UNKNOWN
    for _ in range(3):
        assert bench.rule.choose(TAG) is TagRoute.REGISTRY
        bench.rule.not_found(Query(Kind.MANIFEST, TAG, client=Client(is_builder=True), begins_pull=True))
        bench.wait()


def test_a_fixed_tag_that_leads_nowhere(make: Make) -> None:
    """If no node has what a fixed tag has led to, the registry is asked first for a while."""
    bench = make(".")
    bench.upstream.result = CheckResult.LACKS
    assert bench.attempt() is TagRoute.FIRST
    bench.rule.not_found(bench.download(OLD))
    assert bench.attempt() is TagRoute.REGISTRY
    bench.wait()
    assert [bench.attempt(), bench.attempt(UNHELD)] == [TagRoute.LATEST, TagRoute.FIRST]
    bench.wait(600)
    assert bench.attempt() is TagRoute.FIRST


@pytest.mark.parametrize(("is_open", "checked"), [(False, [TAG, UNHELD]), (True, [TAG])])
def test_an_open_mirror(make: Make, is_open: bool, checked: list[Key]) -> None:
    """A stranger can't make containerd send requests for a name that no node has."""
    bench = make(is_open=is_open)
    bench.attempt(TAG), bench.attempt(UNHELD)
    bench.wait()
    gevent.sleep(CHECK_INTERVAL_S)  # the second attempt has let the watcher begin its pause
    gevent.idle()
    assert bench.upstream.checked == checked


def test_a_pull_confirms_from_its_start(make: Make) -> None:
    """The registry resolved the tag when the pull began. An import during the download confirms nothing."""
    bench = make()
    bench.attempt()
    bench.download(NEW)
    bench.wait(100)
    assert [bench.record(OLD), bench.record(NEW)] == [None, 100]


def test_a_pull_of_the_same_image(make: Make) -> None:
    """containerd requests nothing if it has the image, but the pull confirms the tag. A later import does not."""
    bench = make()
    bench.attempt()
    bench.wait(1)
    assert bench.record(OLD) == 1
    bench.wait(100)
    assert bench.record(OLD) == 101


@pytest.mark.parametrize("image", [OLD, NEW])
def test_an_import_after_a_failed_pull(make: Make, image: TestImage) -> None:
    """An operator who imports an image after its pull has failed does not confirm the tag."""
    bench = make()
    bench.upstream.result = CheckResult.FAILS
    bench.attempt()
    bench.wait()
    assert bench.record(image) is None


def test_the_cluster_passes_the_age_on(make: Make) -> None:
    """A pull that the cluster resolves keeps the holder's confirmation."""
    bench = make()
    bench.upstream.go_down(TAG)
    assert bench.attempt() is TagRoute.LATEST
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
    bench.attempt(), bench.attempt(UNHELD)
    bench.download(NEW)
    bench.wait(1)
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
    bench.attempt()
    bench.rule.requested(Query(Kind.MANIFEST, replace(TAG, reference=NEW.digest), begins_pull=True))
    bench.download(NEW)
    bench.wait()
    assert bench.record(NEW) == 10


def test_a_fallback_tag_of_many_pods(make: Make) -> None:
    """Each attempt that has failed is repeated by the cluster, and no further one."""
    bench = make(fallback=".")
    bench.upstream.result = CheckResult.LIMITS
    assert [bench.attempt() for _ in range(3)] == [TagRoute.REGISTRY] * 3
    bench.wait()
    for _ in range(3):
        assert bench.attempt() is TagRoute.LATEST
        assert bench.record(OLD) == 50
    assert bench.attempt() is TagRoute.REGISTRY


def test_a_pull_into_another_namespace(make: Make) -> None:
    """Such a pull needs no manifest that the node has. It has not failed, so there is no check and no fallback."""
    bench = make(fallback=".")
    bench.attempt()
    for name in NAME, "no name":
        bench.rule.recorded_elsewhere(name)
    bench.wait()
    assert (bench.attempt(), bench.upstream.checked) == (TagRoute.REGISTRY, [])


def test_no_fallback_after_a_single_error(make: Make) -> None:
    """If the tag's own check gets a digest, the next attempt goes to the registry, whatever the last one has met."""
    bench = make(fallback=".")
    bench.upstream.result = CheckResult.FAILS
    bench.attempt()
    bench.wait()
    bench.upstream.result = CheckResult.WORKS
    assert bench.attempt() is TagRoute.REGISTRY


def test_a_tag_belongs_to_its_spelling(make: Make) -> None:
    """A host in capitals has tags of its own, and the same help in an outage."""
    bench, other = make(), replace(TAG, registry=TAG.registry.upper())
    bench.upstream.go_down(other)
    assert bench.rule.choose(other) is TagRoute.REGISTRY
    bench.store.put_image(other.image_name, NEW)
    assert bench.rule.choose(other) is TagRoute.LATEST
    assert [bench.store.resolve(each).target.digest for each in (TAG, other)] == [OLD.digest, NEW.digest]


@pytest.mark.parametrize("key", [TAG, replace(TAG, reference=NEW.digest)])
def test_the_hint_for_a_name(make: Make, key: Key) -> None:
    """containerd 2 gets a hint in each attempt. It has the last check's error until the name gets a digest."""
    bench, query, hints = make(), Query(Kind.MANIFEST, key, begins_pull=True), []
    bench.upstream.result, bench.upstream.error = CheckResult.LIMITS, "429 Too Many Requests"
    for pause_s in 10, 20, 1, 0:
        bench.rule.requested(query)
        hints.append(bench.rule.hint(query, containerd=2) or "")
        bench.rule.not_found(query)
        bench.wait(pause_s)
    assert ["429 Too Many Requests" in each for each in hints] == [False, True, True, True]
    assert "unknown" in hints[0]
    assert bench.rule.hint(query, containerd=1) is None
    bench.download(NEW)
    assert bench.rule.hint(query, containerd=2) == hints[0]


@pytest.mark.parametrize(
    ("query", "has_hint"),
    [
        (Query(Kind.MANIFEST, BY_DIGEST, start=0), True),
        (Query(Kind.BLOB, BY_DIGEST, start=0), True),
        (Query(Kind.BLOB, BY_DIGEST, start=1000), True),
        (Query(Kind.BLOB, BY_DIGEST, skips=1000), True),
        (Query(Kind.BLOB, BY_DIGEST, begins_pull=True), True),
        (Query(Kind.BLOB, BY_DIGEST), False),
        (Query(Kind.MANIFEST, TAG, start=0), False),
        (Query(Kind.MANIFEST, replace(BY_DIGEST, registry=PROBE_REGISTRY), begins_pull=True), False),
    ],
)
def test_which_requests_get_a_hint(make: Make, query: Query, has_hint: bool) -> None:
    """Each request of a pull does, also one that resumes. Others keep their 404, since their clients may expect it."""
    assert bool(make().rule.hint(query, containerd=2)) is has_hint


@pytest.mark.parametrize("result", [each for each in CheckResult if not each.is_failure])
@pytest.mark.parametrize("name", [TAG, BY_DIGEST])
def test_a_policy_registry_that_is_up(make: Make, name: Key, result: CheckResult) -> None:
    """Whatever it responds, it gets each name and manifest, also if the tag is fixed or may fall back."""
    bench = make(".", ".", policy=POLICY)
    bench.upstream.result = result
    for _ in range(3):
        assert bench.rule.needs_choice(Query(Kind.MANIFEST, name, begins_pull=True))
        assert bench.attempt(name) is TagRoute.REGISTRY
        assert bench.rule.withholds(Query(Kind.MANIFEST, BY_DIGEST, start=0))
        assert bench.rule.withholds(Query(Kind.BLOB, BY_DIGEST, begins_pull=True))
        assert not bench.rule.withholds(Query(Kind.BLOB, BY_DIGEST, start=0))
        bench.wait()
    assert not bench.rule.withholds(Query(Kind.MANIFEST, replace(BY_DIGEST, repository="team/other"), start=0))


@pytest.mark.parametrize("name", [TAG, BY_DIGEST])
def test_a_policy_registry_that_is_down(make: Make, name: Key) -> None:
    """A pull that the cluster resolves gets its manifests there. The next one that the registry resolves does not."""
    bench, manifest = make(policy=POLICY), Query(Kind.MANIFEST, replace(TAG, reference=NEW.digest), start=0)
    bench.upstream.go_down(UNHELD)
    assert bench.rule.withholds(manifest)
    assert bench.attempt(name) is TagRoute.LATEST
    assert not bench.rule.withholds(manifest)
    assert bench.upstream.registries.summary() == {"docker.io": "down"}
    bench.upstream.result = CheckResult.DENIES
    assert bench.attempt(name) is TagRoute.REGISTRY
    assert bench.rule.withholds(manifest)


def test_a_pull_by_digest_that_needs_no_manifest(make: Make) -> None:
    """If the node has the image, only containerd's record shows that the policy registry has resolved the digest."""
    bench = make(policy=POLICY)
    bench.attempt(BY_DIGEST)
    bench.rule.recorded(BY_DIGEST, Image(BY_DIGEST.image_name, OLD.target, bench.clock.now))
    bench.wait()
    assert bench.upstream.checked == []


@pytest.mark.parametrize("waits_for", ["layers", "manifest"])
def test_a_slow_pull_keeps_its_time(make: Make, waits_for: str) -> None:
    """The tag may have moved meanwhile. Further attempts, as with a wrong password, don't make its image the latest."""
    bench = make()
    bench.store.locked = {OLD.digest}
    bench.begin_slow_pull(TAG, *[OLD] if waits_for == "layers" else [])
    for number in range(300):  # more than a registry's tables hold
        bench.attempt(parse_image_name(f"{NAME}{number}"))
    bench.wait(90)
    bench.attempt()
    bench.download(OLD)
    bench.store.pulls.clear()
    bench.wait(1)
    assert bench.record(OLD) == 101
    bench.wait(1)
    bench.attempt()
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
    bench.begin_slow_pull(TAG, OLD)
    assert bench.record(OLD) == 60


@pytest.mark.parametrize(("tag", "leased"), [(TAG, [OLD]), (TAG, []), (UNHELD, [NEW])])
def test_no_slow_pull_makes_a_new_image_look_old(make: Make, tag: Key, leased: list[TestImage]) -> None:
    """Neither a pull of the old image does, nor one that hangs, nor one of the new image under another tag."""
    bench = make()
    bench.begin_slow_pull(tag, *leased)
    bench.wait(90)
    bench.attempt()
    bench.download(NEW)
    bench.store.locked = {NEW.digest}
    bench.wait(3)
    assert bench.record(NEW) == 3
