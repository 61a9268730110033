"""Tests for the two reports that a node makes about itself, from which the API describes the cluster.

The *state report* has the node's pulls, its traffic, and the registries that it finds down. The *images report* lists
the node's images. A report `for_peer` goes to another node. So it has a size limit, and leaves out the images that the
operator has excluded from sharing.

`Reporter` makes these reports with a fake clock, by default for a peer. The test plays containerd through
`reporter.containerd`: `download_image` gets all blobs of `IMAGE`, and `store_image` gives the image its name, which
containerd does when it has unpacked the layers.

The tests also cover `own_pulls.py`, `own_traffic.py` and `own_images.py`.
"""

from types import SimpleNamespace

import pytest

from app.admin.documents import (
    Sample,
    to_json,
)
from app.admin.reporting.bounds import MAX_REPORT_BYTES, read_document
from app.admin.reporting.own_images import ImagesReport
from app.admin.reporting.own_traffic import TRAFFIC_TTL_S
from app.admin.reporting.pull_history import HOUR_S, PullHistories
from app.admin.reporting.reports import Reports, StateReport
from app.hosts.routes import Route, Routes
from app.oci.key import Key, Tag
from app.oci.platform import own_platform
from app.source import Kind
from lab.images import build_image, build_index
from tests.app.admin.reporting_node import NGINX, ReportingNode
from tests.app.pulls.pulling_node import IMAGE, REGISTRY, PullingNode, query, wide_image

#: After its image is stored, a pull counts as finished within this time.
SETTLE_S = 5
#: The clock's time at the start of each test.
START_S = 10_000


class Reporter:
    """The reports of a node with these options. The test plays the node's `containerd`."""

    def __init__(self, **options: str) -> None:
        self.containerd = PullingNode()
        self.store = self.containerd.store
        self.clock = self.containerd.clock
        self.clock.now = float(START_S)

        self.node = ReportingNode(self.store, **options)
        # These tests need no histories of earlier starts, and no hosts.toml: `Routes()` is empty.
        peers_that_accept_anything = SimpleNamespace(post=lambda *_: b"")
        histories = PullHistories(self.node.membership, peers_that_accept_anything, self.clock)
        self.routes = Routes()
        self.reports = Reports(
            self.node.status,
            self.containerd.pulls,
            histories,
            routes=lambda: self.routes,
            clock=self.clock,
            wall_clock=self.clock,
            is_import=lambda _tag, image: image.is_imported,
            grants=SimpleNamespace(pool="shop"),
        )

    def download_image(self) -> None:
        """Download all blobs of `IMAGE`. The pull is then unpacking."""
        self.containerd.begin_pull()
        for layer in IMAGE.layers:
            self.containerd.request(layer)
            self.containerd.commit(layer)

    def state_report(self, *, max_finished: int = 5, for_peer: bool = True) -> StateReport:
        return self.reports.state_report(max_finished, for_peer)

    def images_report(self, *, for_peer: bool = True) -> ImagesReport:
        return self.reports.images_report(_max_finished=0, for_peer=for_peer)


# -- pulls: each is reported from its first request on, within the limit of a report --


def test_a_pull_is_reported_while_it_runs_and_after_its_end() -> None:
    reporter = Reporter()

    reporter.download_image()
    assert [pull.state for pull in reporter.state_report().running] == ["unpacking"]

    reporter.containerd.store_image()
    reporter.containerd.pass_time(SETTLE_S)
    assert reporter.state_report().running == []
    assert [pull.state for pull in reporter.state_report().finished] == ["done"]
    assert reporter.state_report(max_finished=0).finished == []


def test_a_report_says_whether_it_leaves_out_a_pull() -> None:
    reporter = Reporter()
    reporter.download_image()
    reporter.containerd.store_image()
    reporter.containerd.pass_time(SETTLE_S)

    assert reporter.state_report(max_finished=1).has_all_pulls
    assert not reporter.state_report(max_finished=0).has_all_pulls


def test_the_report_of_an_idle_node_does_not_change() -> None:
    """An unchanged report need not be sent again."""
    reporter = Reporter()
    reporter.node.registry_states["quay.io"] = "down"
    reporter.download_image()
    reporter.containerd.store_image()
    reporter.containerd.pass_time(SETTLE_S)
    earlier_report = reporter.state_report()
    assert earlier_report.outages == ["quay.io"]

    reporter.containerd.pass_time(7)  # more than the 5 s between two samples of the traffic
    reporter.reports.traffic.take_sample()

    assert reporter.state_report() == earlier_report


def test_a_pull_lasts_from_its_tag_request_to_its_first_name() -> None:
    reporter = Reporter()
    tag = Key(REGISTRY, "app", Tag("1"))
    reporter.containerd.record_request(query(Kind.MANIFEST, tag.reference, start=None))
    reporter.clock.now += 1
    reporter.download_image()
    reporter.containerd.pass_time(13)
    assert reporter.state_report().running[0].state == "unpacking"

    # containerd stores an image more than once.
    for _ in range(2):
        reporter.containerd.store_image(IMAGE, tag)
        reporter.containerd.pass_time(SETTLE_S)

    (pull,) = reporter.state_report().finished
    assert pull.resolving_s == 1
    assert pull.seconds == 0  # the download itself, during which the fake clock stood still
    assert pull.unpacking_s == 13
    assert pull.took_s == 14  # the sum of the three


def test_a_pull_without_a_known_tag_is_reported_by_its_repository() -> None:
    """A mirror that starts during a pull sees only requests for layers."""
    reporter = Reporter()
    reporter.containerd.request(IMAGE.layers[0])
    reporter.containerd.commit(IMAGE.layers[0])
    reporter.containerd.pass_time(600)

    report = reporter.state_report()

    assert [pull.image for pull in (*report.running, *report.finished)] == [f"{REGISTRY}/app"]


@pytest.mark.parametrize(
    ("max_finished", "max_bytes"),
    [pytest.param(250, MAX_REPORT_BYTES, id="small cluster"), pytest.param(1, 110_000, id="large cluster")],
)
def test_huge_pulls_hide_no_other(max_finished: int, max_bytes: int) -> None:
    """Each of five running pulls has 999 layers.

    These pulls lose their parts, and the small finished one keeps its own.

    A peer divides 500 finished pulls among all nodes, so `max_finished` is 250 among two nodes, and 1 among 500. The
    pulls may take 50 kB for each of these, and 50 kB more. With 10 kB for the rest of the report, that makes 110 kB.
    """
    reporter = Reporter()
    reporter.download_image()
    reporter.containerd.store_image()
    reporter.containerd.pass_time(3)
    for number in range(5):
        reporter.containerd.begin_pull(wide_image(number))

    body = to_json(reporter.state_report(max_finished=max_finished))

    report = read_document(body, StateReport)
    assert len(body) <= max_bytes
    assert len(report.running) == 5
    assert len(report.finished[0].parts) == len(IMAGE.blobs)


# -- traffic: a sum over the last 24 hours, and samples of the last half hour --


def test_the_bytes_of_each_hour_count_for_a_day() -> None:
    reporter = Reporter()

    def reported_bytes(*, after_hours: int, new_bytes: int = 0) -> int:
        reporter.clock.now += after_hours * HOUR_S
        reporter.node.metrics.peer_bytes.inc(new_bytes)
        return reporter.state_report(max_finished=0).traffic.from_peers

    assert reported_bytes(after_hours=0, new_bytes=1) == 1
    assert reported_bytes(after_hours=1, new_bytes=20) == 21
    assert reported_bytes(after_hours=22) == 21
    assert reported_bytes(after_hours=1) == 20
    assert reported_bytes(after_hours=1) == 0


def test_only_intervals_with_traffic_have_a_sample() -> None:
    """The node takes a sample every 5 s. Here the second of three intervals is idle."""
    reporter = Reporter()
    for from_peers, from_registry in ((100, 1), (0, 0), (0, 30)):
        reporter.node.metrics.peer_bytes.inc(from_peers)
        reporter.node.metrics.registry_bytes.inc(from_registry)
        until_next_sample_s = reporter.reports.traffic.take_sample()
        reporter.clock.now += until_next_sample_s + 0.25  # a real task wakes up a little late

    first_sample = Sample(at=START_S, from_peers=100, from_registries=1)
    last_sample = Sample(at=START_S + 10, from_peers=0, from_registries=30)
    assert reporter.state_report(max_finished=0).samples == [first_sample, last_sample]

    reporter.clock.now = START_S + 5 + TRAFFIC_TTL_S  # only the first sample has expired
    assert reporter.state_report(max_finished=0).samples == [last_sample]


# -- images: of an index, only the *build* for this node's platform counts --

OWN_BUILD = build_image([b"one", b"two"])
FOREIGN_BUILD = build_image([b"foreign"])
INDEX = build_index({"plan9/mips": FOREIGN_BUILD, own_platform(): OWN_BUILD})


def test_an_image_with_several_names_is_listed_once() -> None:
    reporter = Reporter()
    for name in (NGINX, f"{NGINX}-alpine", f"docker.io/library/nginx@{INDEX.digest}"):
        reporter.store.put_image(name, INDEX)
    reporter.store.drop_blob(FOREIGN_BUILD.layers[0].digest)  # a node never needs this one

    (image,) = reporter.images_report().images

    assert image.names == [NGINX, f"{NGINX}-alpine"]
    assert image.digest == str(INDEX.digest)
    assert image.manifest == str(OWN_BUILD.digest)
    assert image.size == len(b"one") + len(b"two") + len(OWN_BUILD.config.content)
    assert image.is_complete


def test_an_image_without_one_of_its_layers_is_incomplete() -> None:
    reporter = Reporter()
    reporter.store.put_image(NGINX, INDEX)
    assert reporter.images_report().images[0].is_complete

    reporter.store.drop_blob(OWN_BUILD.layers[1].digest)

    assert not reporter.images_report().images[0].is_complete


@pytest.mark.parametrize(
    "image_count",
    [pytest.param(1, id="thousands of names for one image"), pytest.param(1300, id="three names for each")],
)
def test_long_names_do_not_push_other_images_out_of_the_report(image_count: int) -> None:
    reporter = Reporter()
    reporter.store.put_image(NGINX, build_image([b"usual"]))
    images = [build_image([b"%d" % number]) for number in range(image_count)]
    # With a tag of 128 characters, each name has about 600. So 3,900 names take 2.3 MB, and a report may have 2 MiB.
    long_repository = f"{'tenant.' * 30}test/{'a' * 250}"
    for number in range(3900):
        reporter.store.put_image(f"{long_repository}:{number:0128}", images[number % image_count])

    body = to_json(reporter.images_report())

    assert len(body) <= MAX_REPORT_BYTES
    assert [NGINX] in [image.names for image in read_document(body, ImagesReport).images]


@pytest.mark.parametrize(("registry", "has_air_gap"), [("_default", True), ("rykte.invalid", False)])
def test_the_registry_of_the_doctors_test_pulls_is_no_air_gap(registry: str, has_air_gap: bool) -> None:
    reporter = Reporter()

    reporter.routes = Routes(by_directory={"docker.io": Route(), registry: Route(is_air_gap=True)})

    assert reporter.reports.has_air_gap() is has_air_gap


# -- images that are not shared: `--registry-filter` excludes one, and `--strict-registry` makes its digests secret --


@pytest.mark.parametrize(
    ("options", "missing_parts"),
    [
        pytest.param({}, (str(OWN_BUILD.layers[1].digest),), id="shared"),
        pytest.param({"strict_registry": "docker.io"}, (), id="strict"),
        pytest.param({"registry_filter": "nginx"}, (), id="excluded"),
    ],
)
def test_missing_parts_are_named_only_for_shared_images(
    options: dict[str, str], missing_parts: tuple[str, ...]
) -> None:
    """The list of images asks peers for these digests, so even the node's own report must leave out the others."""
    reporter = Reporter(**options)
    reporter.store.put_image(NGINX, OWN_BUILD)
    reporter.store.drop_blob(OWN_BUILD.layers[1].digest)

    (image,) = reporter.images_report(for_peer=False).images

    assert image.missing == missing_parts


def test_peers_learn_nothing_about_excluded_images() -> None:
    reporter = Reporter(registry_filter=f"^{REGISTRY}/")

    def assert_only_own_reports_name_the_registry() -> None:
        for make_report in (reporter.state_report, reporter.images_report):
            assert REGISTRY in repr(make_report(for_peer=False))
            assert REGISTRY not in repr(make_report(for_peer=True))

    reporter.download_image()
    reporter.store.put_image(f"{REGISTRY}/app:1", IMAGE)
    assert_only_own_reports_name_the_registry()

    reporter.containerd.pass_time(SETTLE_S)  # the running pull becomes a finished one
    assert_only_own_reports_name_the_registry()


@pytest.mark.parametrize(("tag", "is_told_to_peers"), [("1-secret", False), ("1-public", True)])
def test_peers_learn_no_name_that_is_excluded_by_its_tag(tag: str, is_told_to_peers: bool) -> None:
    reporter = Reporter(registry_filter=":.*-secret$")
    reporter.download_image()
    reporter.containerd.store_image(IMAGE, Key(REGISTRY, "app", Tag(tag)))
    reporter.store.put_image(f"{REGISTRY}/app:{tag}", IMAGE)
    reporter.containerd.pass_time(SETTLE_S)

    for make_report in (reporter.state_report, reporter.images_report):
        assert tag in repr(make_report(for_peer=False))
        assert (tag in repr(make_report(for_peer=True))) == is_told_to_peers
