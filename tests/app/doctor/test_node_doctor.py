"""The regular check of a running node."""

from collections import Counter
from pathlib import Path
from random import Random

import gevent
import pytest
from gevent.event import Event
from structlog.testing import capture_logs

from app.access.access import Access
from app.config.config import Config
from app.doctor.diagnosis import FAULTS, Diagnosis, Finding, Skipped, Topic
from app.doctor.node_doctor import InspectionParameters, NodeDoctor
from app.doctor.obstacles import PullObstacles
from app.hosts.blocks import BEGIN_MARKER
from app.hosts.schema import WRITTEN_BY_RYKTE
from app.telemetry.metrics import Metrics
from lab.fakes.clock import FakeClock
from tests.app.doctor.scene import MIRROR, Scene

_KEYS = Finding("gossip-foreign", "12 packets")
_VERSIONS = Finding("versions-differ", "n2")
_UNSET = Finding("config-path-unset", "config.toml")


class Bench:
    """A doctor whose checks return `found`."""

    def __init__(self) -> None:
        self.found = Diagnosis()
        self.glitches: list[Finding] = []  # each replaces one result
        self.takes_s = 0.0
        self.seeds: list[int] = []
        self.pauses: list[float] = []
        self.refused: Counter[str] = Counter()
        self.metrics = Metrics()
        self.clock = FakeClock()
        self.doctor = NodeDoctor(self._diagnose, lambda: self.refused, self.metrics, self.clock, self._sleep, Random(0))

    def _sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.clock.now += seconds if self.glitches else 0

    def _diagnose(self, parameters: InspectionParameters) -> Diagnosis:
        self.seeds.append(parameters.seed)
        self.clock.now += self.takes_s
        self.foreign, self.may_try = parameters.foreign_gossip_count, parameters.may_try_registry_check
        return Diagnosis((self.glitches.pop(0),)) if self.glitches else self.found

    def run(self, *found: Finding | Skipped) -> float:
        self.found = Diagnosis.of(found)
        return self.doctor.run()

    def sample(self, name: str) -> float | None:
        return self.metrics.registry.get_sample_value("rykte_doctor_findings", {"name": name})


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_fault_is_logged_once(bench: Bench) -> None:
    """A fault is logged once with its fix, and again when it is resolved. In between, a metric shows it."""
    with capture_logs() as lines:
        bench.run(_UNSET, _VERSIONS)
        bench.run(Finding("config-path-unset", "other words"), _VERSIONS)
    assert [(each["log_level"], each["name"]) for each in lines if each["log_level"] != "debug"] == [
        ("error", "config-path-unset"),
        ("warning", "versions-differ"),
    ]
    assert lines[-2]["fix"] == FAULTS["config-path-unset"].fix
    assert bench.sample("config-path-unset") == 1
    with capture_logs() as lines:
        bench.run(_VERSIONS)
    assert [(each["event"], each["name"]) for each in lines] == [("doctor: resolved", "config-path-unset")]
    assert bench.sample("config-path-unset") is None
    assert bench.sample("versions-differ") == 1


@pytest.mark.parametrize("glitches", [["mirror-not-asked"], ["peer-downloads-lost", "containerd-silent"]])
@pytest.mark.parametrize("lasting", [(), (_UNSET,)])
def test_a_fault_of_a_moment(bench: Bench, glitches: list[str], lasting: tuple[Finding, ...]) -> None:
    """A fault that is not found twice in a row is not reported, and hides no lasting one."""
    bench.glitches = [Finding(name, "timed out") for name in glitches]
    bench.run(*lasting)
    assert bench.doctor.diagnosis.findings == lasting


@pytest.mark.parametrize(("peers", "is_reported"), [("ab", False), ("aa", True), ("abcdefgh", True)])
def test_a_fault_of_peers(bench: Bench, peers: str, is_reported: bool) -> None:
    """The same peers are asked again, and the same one must fail again. If ever new ones fail, the wait ends."""
    bench.glitches = [Finding("peer-registry-unreachable", "refused", (name,)) for name in peers]
    bench.run()
    assert bool(bench.doctor.diagnosis.findings) is is_reported
    assert len(set(bench.seeds)) == 1


def test_a_node_without_cpu_time(bench: Bench) -> None:
    """A fault is confirmed however long it took to find it."""
    bench.takes_s = 15.0
    bench.glitches = [Finding("outages-unnoticed", "timed out")]
    bench.run()
    assert bench.doctor.diagnosis.findings == ()


def test_only_new_faults_are_confirmed(bench: Bench) -> None:
    """Neither a notice nor a known fault makes the doctor wait."""
    for found, pauses in ((Finding("mirror-open", ""), 0), (_UNSET, 1), (_UNSET, 1)):
        bench.run(found)
        assert len(bench.pauses) == pauses


def test_skipped_topics_are_logged_once(bench: Bench) -> None:
    """A topic that could not be checked is logged once."""
    with capture_logs() as lines:
        bench.run(Skipped(Topic.TEST_PULL, "no CRI"))
        bench.run(Skipped(Topic.TEST_PULL, "no CRI"))
    assert [(each["log_level"], each["topic"]) for each in lines] == [("info", "test pull")]


def test_errors_are_looked_at_again_sooner(bench: Bench) -> None:
    """An error or a problem with peers is checked again after ten seconds at first, and later every minute."""
    assert bench.run() == 60, "the first check is incomplete"
    for found in (_UNSET, _VERSIONS):
        periods = []
        for _ in range(10):
            periods.append(bench.run(found))
            bench.clock.now += periods[-1]
        assert (periods[0], periods[-1], sorted(periods)) == (10, 60, periods)
        assert bench.run(Finding("cpu-throttled", ""), Finding("peer-failed", "", ("n2",))) == 600


def test_the_end_of_an_outage_is_noticed_soon(bench: Bench) -> None:
    """While a registry is down, the doctor looks again sooner than for other notices."""
    bench.run()
    assert bench.run(Finding("registry-down", "a.test")) < bench.run(Finding("mirror-open", ""))


def test_faults_explain_why_a_node_is_not_ready(bench: Bench) -> None:
    """Faults that can keep a node out of its cluster are listed below the reason why it is not ready."""
    bench.run(_KEYS, _UNSET, _VERSIONS)
    assert bench.doctor.explain_not_ready(None) is None
    reason, cause = (bench.doctor.explain_not_ready("looking for members") or "").splitlines()
    assert reason == "looking for members"
    assert cause == f"gossip-foreign: 12 packets. {FAULTS['gossip-foreign'].fix}"


def test_only_recent_gossip_of_others_counts(bench: Bench) -> None:
    """Each check gets the number of packets that were refused during the last two intervals."""
    counts = []
    for refused in (5, 5, 5, 6):
        bench.refused["foreign"] = refused
        bench.run()
        counts.append(bench.foreign)
    assert counts == [5, 5, 0, 1]


def test_a_healthy_node_tries_a_check_only_on_request(bench: Bench) -> None:
    """In the background, a check is tried only while the last one has failed. A request always gets a trial."""
    bench.run()
    assert not bench.may_try
    bench.found = Diagnosis((Finding("outages-unnoticed", "no way"),))
    bench.doctor.refresh(5)
    assert bench.may_try
    bench.run()
    assert bench.may_try
    bench.run()
    assert not bench.may_try


def test_a_check_on_request(bench: Bench) -> None:
    """A request causes a check, unless the last one is young enough."""
    ages = []
    for passed_s, max_age_s in ((0, 5), (4, 5), (2, 5), (1, 0)):
        bench.clock.now += passed_s
        bench.found = Diagnosis((Finding("not-ready", str(bench.clock.now)),))
        (finding,) = bench.doctor.refresh(max_age_s).findings
        ages.append(bench.clock.now - float(finding.what))
    assert ages == [0, 4, 0, 0]


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("requests", [1, 4, 64])
def test_few_requests_wait_for_a_check(requests: int, fails: bool) -> None:
    """At most four requests wait for a check. The others get the last diagnosis at once."""
    begun, end = [], Event()

    def diagnose(_parameters: InspectionParameters) -> Diagnosis:
        begun.append(True)
        end.wait()
        if fails:
            raise OSError("no containerd")
        return Diagnosis()

    doctor = NodeDoctor(diagnose, Counter, Metrics(), FakeClock(), gevent.sleep, Random(0))
    callers = [gevent.spawn(_refresh, doctor) for _ in range(requests)]
    gevent.idle()
    assert sum(not each.ready() for each in callers) == min(requests, 4)
    assert doctor.diagnosis.skipped, "a node that was never checked is not reported as healthy"
    end.set()
    gevent.joinall(callers)
    assert len(begun) == 1
    assert sum(each.value for each in callers) == fails, "only the request that inspected the node sees the error"


def _refresh(doctor: NodeDoctor) -> bool:
    """Request a check. Return whether it failed."""
    try:
        doctor.refresh()
    except OSError:
        return True
    return False


def test_obstacles(tmp_path: Path) -> None:
    """A pull is hindered by a fault of containerd's settings, and by a hosts.toml of its own registry only."""
    (tmp_path / "a.test").mkdir()
    (tmp_path / "a.test" / "hosts.toml").write_text('[host."http://127.0.0.1:9"]\n')
    config = Config.from_options({"advertise_addr": "10.0.0.1", "open": "true", "certs_dir": str(tmp_path)})
    doctor = Bench().doctor
    obstacles = PullObstacles(config, doctor, Access((), FakeClock()))
    doctor.diagnosis = Diagnosis((_KEYS, Finding("registry-not-mirrored", "c.test")))
    assert obstacles.of("a.test").findings == ()
    (found,) = obstacles.of("b.test").findings
    assert (found.name, found.what.split()[0]) == ("registry-not-mirrored", "b.test")
    doctor.diagnosis = Diagnosis((_KEYS, _UNSET))
    assert obstacles.of("a.test").findings == (_UNSET,)


@pytest.mark.parametrize(
    ("fault", "text"),
    [
        ("hosts-broken", "["),
        ("hosts-ipv6", '[host."http://[fd00::1]:5000"]'),
        ("hosts-wrong-order", f'[host."{MIRROR}/last/v2"]\n[host."https://a.test"]'),
        ("hosts-outdated", f'{BEGIN_MARKER}{WRITTEN_BY_RYKTE} = true\nca = "gone.crt"'),
        ("credential-refused", f'[host."{MIRROR}"]'),
    ],
)
def test_error_in_the_file_of_another_registry(tmp_path: Path, fault: str, text: str) -> None:
    """An error in one hosts.toml hinders only the pulls that use this file, and hides no fault of another file."""
    scene = Scene(tmp_path)
    scene.containerd.said_version = "1.7.34"
    scene.network.credential = "Bearer new"
    scene.write_hosts("_default", '[host."http://127.0.0.1:9"]', as_it_is=True)
    scene.write_hosts("a.test", text, as_it_is=True)
    scene.write_hosts("b.test", "")
    config = Config.from_options({"advertise_addr": "10.0.0.1", "open": "true", "certs_dir": str(scene.certs)})
    doctor = Bench().doctor
    doctor.diagnosis = scene.diagnose()
    obstacles = PullObstacles(config, doctor, Access((), FakeClock()))
    assert fault in [finding.name for finding in obstacles.of("a.test").findings]
    assert [finding.name for finding in obstacles.of("b.test").findings] == ["registry-not-mirrored"]
    assert obstacles.of("c.test").findings == ()
