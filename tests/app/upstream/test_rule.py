"""Whether the registry or the cluster resolves a tag, and which changes of a record confirm a tag."""

from collections.abc import Callable, Iterator
from dataclasses import replace

import gevent
import pytest
from structlog.testing import capture_logs

from app.content.values import Image
from app.oci.key import Key, parse_image_name
from app.source import Kind, Query
from app.upstream.result import CheckResult
from app.upstream.rule import Choice
from tests.fake_store import FakeStore
from tests.fake_upstream import NO_TAG, FakeUpstream, make_tag_rule
from tests.images import TestImage, build_image

NAME = "docker.io/library/nginx:main"
TAG, UNHELD = parse_image_name(NAME), parse_image_name("docker.io/library/nginx:new")
OLD, NEW = build_image([b"one"]), build_image([b"two"])


class Bench:
    """The tag rule of a node that has had `OLD` under the tag for long, with no confirmation."""

    def __init__(self, fixed: str = NO_TAG, fallback: str = NO_TAG, *, is_open: bool = False) -> None:
        self.upstream, self.store = FakeUpstream(), FakeStore()
        self.clock = self.upstream.clock
        self.store.put_image(NAME, OLD)
        self.store.inventory.put(OLD.digest, replace(self.store.contents[OLD.digest], committed_at=self.clock.now - 99))
        self.rule = make_tag_rule(self.store, fixed=fixed, fallback=fallback, upstream=self.upstream, is_open=is_open)

    def attempt(self, tag: Key = TAG) -> Choice:
        """Request the tag, as containerd does."""
        choice = self.rule.choose(tag)
        if choice is Choice.REGISTRY:
            self.rule.not_found(Query(Kind.MANIFEST, tag, begins_pull=True))
        else:
            self.rule.resolved(tag, choice, OLD.digest, 50.0)
        return choice

    def wait(self, seconds: float = 10.0) -> None:
        self.clock.now += seconds
        gevent.idle()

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
    ("fixed", "choice"), [(".", Choice.FIRST), ("nginx:m", Choice.FIRST), ("v[0-9]", Choice.REGISTRY)]
)
def test_fixed_tags(make: Make, fixed: str, choice: Choice) -> None:
    """The cluster resolves fixed tags, and the registry all others, even if this node has them."""
    bench = make(fixed)
    assert bench.rule.predict(TAG, is_held=True)[0] is bench.attempt() is choice
    assert bench.upstream.checked == []


def test_an_outage(make: Make) -> None:
    """While the registry is down, the cluster resolves the tags that it has. That is logged."""
    bench = make()
    bench.upstream.go_down(UNHELD)
    with capture_logs() as lines:
        assert [bench.attempt(tag) for tag in (TAG, UNHELD)] == [Choice.LATEST, Choice.REGISTRY]
    assert [line["confirmed_s_ago"] for line in lines] == [50]


@pytest.mark.parametrize("result", [CheckResult.DENIES, CheckResult.LIMITS, CheckResult.LACKS, CheckResult.UNKNOWN])
@pytest.mark.parametrize(("fallback", "second"), [(NO_TAG, Choice.REGISTRY), ("nginx", Choice.LATEST)])
def test_fallback_tags(make: Make, result: CheckResult, fallback: str, second: Choice) -> None:
    """After an attempt without a digest, the cluster resolves the next one, and only that, if the tag may fall back."""
    bench, choices = make(fallback=fallback), []
    bench.upstream.result = result
    for _ in range(3):
        predicted, _ = bench.rule.predict(TAG, is_held=True)
        choices.append(bench.attempt())
        assert predicted is choices[-1]
        bench.wait()
    assert choices == [Choice.REGISTRY, second, Choice.REGISTRY]


@pytest.mark.parametrize("sign", ["download", "record"])
def test_a_fallback_tag_follows_the_registry(make: Make, sign: str) -> None:
    """As long as pulls get a digest, a fallback tag stays with the registry."""
    bench = make(fallback=".")
    for _ in range(3):
        assert bench.attempt() is Choice.REGISTRY
        bench.download(NEW) if sign == "download" else bench.record(OLD)
        bench.wait()


def test_a_fixed_tag_that_leads_nowhere(make: Make) -> None:
    """If no node has what a fixed tag has led to, the registry is asked first for a while."""
    bench = make(".")
    assert bench.attempt() is Choice.FIRST
    bench.rule.not_found(bench.download(OLD))
    assert bench.attempt() is Choice.REGISTRY
    bench.wait()
    assert [bench.attempt(), bench.attempt(UNHELD)] == [Choice.LATEST, Choice.FIRST]
    bench.wait(600)
    assert bench.attempt() is Choice.FIRST


@pytest.mark.parametrize(("is_open", "checked"), [(False, [TAG, UNHELD]), (True, [TAG])])
def test_an_open_mirror(make: Make, is_open: bool, checked: list[Key]) -> None:
    """A stranger can't make containerd send requests for a name that no node has."""
    bench = make(is_open=is_open)
    bench.attempt(TAG), bench.attempt(UNHELD)
    bench.wait()
    assert bench.upstream.checked == checked


def test_explain_names_the_last_failure(make: Make) -> None:
    """The prediction says what the registry did with the last attempt."""
    bench = make()
    bench.upstream.result = CheckResult.DENIES
    bench.attempt()
    bench.wait()
    assert "left to the registry, which demands a credential" in bench.rule.predict(TAG, is_held=True)[1]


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
    assert bench.attempt() is Choice.LATEST
    bench.wait(5)
    assert bench.record(OLD) == 55
