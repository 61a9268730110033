"""What a node reports about itself."""

from types import SimpleNamespace

import pytest

from app.admin.documents import Sample, to_json
from app.admin.reporting.bounds import MAX_REPORT_BYTES, read_document
from app.admin.reporting.own_images import ImagesReport
from app.admin.reporting.own_traffic import TRAFFIC_TTL_S
from app.admin.reporting.pull_history import PullHistories
from app.admin.reporting.reports import Reports, StateReport
from app.hosts.routes import Routes
from app.oci.key import Key, Tag
from app.oci.platform import own_platform
from app.source import Kind
from lab.images import build_image, build_index
from tests.app.admin.scene import NAME, Scene
from tests.app.pulls.pulling_node import IMAGE, REGISTRY, PullingNode, query, wide_image


class Bench:
    def __init__(self, **options: str) -> None:
        self.pulling = PullingNode()
        self.store, self.clock = self.pulling.store, self.pulling.clock
        self.scene = Scene(self.store, **options)
        self.clock.now = 10_000.0
        pull_histories = PullHistories(self.scene.node, SimpleNamespace(post=lambda *_: b""), self.clock)
        self.reports = Reports(self.scene.status, self.pulling.pulls, pull_histories, Routes, self.clock, self.clock)

    def pull(self) -> None:
        self.pulling.begin_pull()
        for layer in IMAGE.layers:
            self.pulling.request(layer)
            self.pulling.commit(layer)


def test_an_idle_node_repeats_its_report() -> None:
    """A pull is reported while it runs and after its end. Then the report does not change any more."""
    bench = Bench()
    bench.scene.registries["quay.io"] = "down"
    bench.pull()
    assert [pull.state for pull in bench.reports.state_report(5, True).running] == ["unpacking"]
    bench.pulling.store_image()
    bench.pulling.pass_time(5)
    report = bench.reports.state_report(5, True)
    assert (report.running, [pull.state for pull in report.finished], report.outages) == ([], ["done"], ["quay.io"])
    bench.pulling.pass_time(7)
    bench.reports.traffic.take_sample()
    assert bench.reports.state_report(5, True) == report
    assert bench.reports.state_report(0, True).finished == []


def test_the_time_includes_the_tag_and_the_unpacking() -> None:
    """The unpacking ends when the image gets its first name."""
    bench, key = Bench(), Key(REGISTRY, "app", Tag("1"))
    bench.pulling.record_request(query(Kind.MANIFEST, key.reference, None))
    bench.clock.now += 1
    bench.pull()
    bench.pulling.pass_time(13)
    assert bench.reports.state_report(5, True).running[0].state == "unpacking"
    for _name in range(2):
        bench.pulling.store_image(IMAGE, key)
        bench.pulling.pass_time(5)
    (pull,) = bench.reports.state_report(5, True).finished
    assert (pull.resolving_s, pull.seconds, pull.unpacking_s, pull.took_s) == (1, 0, 13, 14)


def test_bytes_count_for_a_day() -> None:
    """All nodes drop an hour's bytes at the same time."""
    bench, counted = Bench(), []
    for hours, more in ((0, 1), (1, 20), (22, 0), (1, 0), (1, 0)):
        bench.clock.now += hours * 3600
        bench.scene.metrics.peer_bytes.inc(more)
        counted.append(bench.reports.state_report(0, True).traffic.from_peers)
    assert counted == [1, 21, 21, 20, 0]


def test_history() -> None:
    """The history has the bytes of each step in which there were some, for half an hour."""
    bench = Bench()
    for peers, registry in ((100, 1), (0, 0), (0, 30)):
        bench.scene.metrics.peer_bytes.inc(peers)
        bench.scene.metrics.registry_bytes.inc(registry)
        bench.clock.now += bench.reports.traffic.take_sample() + 0.25
    assert bench.reports.state_report(0, True).samples == [Sample(10_000, 100, 1), Sample(10_010, 0, 30)]
    bench.clock.now = 10_005 + TRAFFIC_TTL_S
    assert bench.reports.state_report(0, True).samples == [Sample(10_010, 0, 30)]


def test_images() -> None:
    """An image is listed once, with its tags. It is complete if the node has all parts for its own platform."""
    bench, own, foreign = Bench(), build_image([b"one", b"two"]), build_image([b"foreign"])
    index = build_index({"plan9/mips": foreign, own_platform(): own})
    for name in (NAME, f"{NAME}-alpine", f"docker.io/library/nginx@{index.digest}"):
        bench.store.put_image(name, index)
    bench.store.drop_blob(foreign.layers[0].digest)

    (held,) = bench.reports.images_report(0, True).images

    assert (held.names, held.digest, held.manifest) == ([NAME, f"{NAME}-alpine"], str(index.digest), str(own.digest))
    assert (held.size, held.is_complete) == (6 + len(own.config.content), True)
    bench.store.drop_blob(own.layers[1].digest)
    assert not bench.reports.images_report(0, True).images[0].is_complete


@pytest.mark.parametrize(
    ("options", "are_named"),
    [({}, True), ({"strict_registry": "docker.io"}, False), ({"registry_filter": "nginx"}, False)],
)
def test_missing_parts_are_named_only_for_shared_images(options: dict[str, str], are_named: bool) -> None:
    """The list of images asks peers for these digests, so even the node's own report must leave out the others."""
    bench, image = Bench(**options), build_image([b"one", b"two"])
    bench.store.put_image(NAME, image)
    bench.store.drop_blob(image.layers[1].digest)

    (held,) = bench.reports.images_report(0, False).images

    assert held.missing == ((str(image.layers[1].digest),) if are_named else ())


def test_peers_learn_nothing_about_excluded_images() -> None:
    """Images and pulls that a filter keeps out of the cluster are reported only to the node's own API."""
    bench = Bench(registry_filter=f"^{REGISTRY}/")
    bench.pull()
    bench.store.put_image(f"{REGISTRY}/app:1", IMAGE)
    for _state in ("running", "finished"):
        for report in (bench.reports.state_report, bench.reports.images_report):
            assert REGISTRY in repr(report(5, False))
            assert REGISTRY not in repr(report(5, True))
        bench.pulling.pass_time(5)


@pytest.mark.parametrize(("tag", "is_named"), [("1-secret", False), ("1-public", True)])
def test_peers_learn_no_name_that_is_excluded_by_its_tag(tag: str, is_named: bool) -> None:
    """A filter that matches only the tag keeps this name out of the reports to peers, but no other tag."""
    bench = Bench(registry_filter=":.*-secret$")
    bench.pull()
    bench.pulling.store_image(IMAGE, Key(REGISTRY, "app", Tag(tag)))
    bench.store.put_image(f"{REGISTRY}/app:{tag}", IMAGE)
    bench.pulling.pass_time(5)

    for report in (bench.reports.state_report, bench.reports.images_report):
        assert tag in repr(report(5, False))
        assert (tag in repr(report(5, True))) == is_named


def test_a_pull_that_is_known_only_by_its_repository() -> None:
    """A mirror that starts during a pull sees only requests for layers, and still reports the pull."""
    bench = Bench()
    bench.pulling.request(IMAGE.layers[0])
    bench.pulling.commit(IMAGE.layers[0])
    bench.pulling.pass_time(600)

    report = bench.reports.state_report(5, True)

    assert [pull.image for pull in (*report.running, *report.finished)] == [f"{REGISTRY}/app"]


@pytest.mark.parametrize(("max_finished", "max_bytes"), [(250, MAX_REPORT_BYTES), (1, 110_000)])
def test_huge_pulls_hide_no_other(max_finished: int, max_bytes: int) -> None:
    """The largest pulls lose their parts, so that a peer accepts the report. In a large cluster, it is smaller."""
    bench = Bench()
    bench.pull()
    bench.pulling.store_image()
    bench.pulling.pass_time(3)
    for number in range(5):
        bench.pulling.begin_pull(wide_image(number))
    body = to_json(bench.reports.state_report(max_finished, True))
    report = read_document(body, StateReport)
    assert len(body) <= max_bytes
    assert (len(report.running), len(report.finished[0].parts)) == (5, 5)


@pytest.mark.parametrize("images", [1, 1300])
def test_long_names_hide_no_image(images: int) -> None:
    """A peer accepts the list of images, whether one image has thousands of long names or many images have a few."""
    bench, own = Bench(), [build_image([b"%d" % number]) for number in range(images)]
    bench.store.put_image(NAME, build_image([b"usual"]))
    for number in range(3900):
        bench.store.put_image(f"{'tenant.' * 30}test/{'a' * 250}:{number:0128}", own[number % images])
    body = to_json(bench.reports.images_report(0, True))
    assert len(body) <= MAX_REPORT_BYTES
    assert [NAME] in [each.names for each in read_document(body, ImagesReport).images]
