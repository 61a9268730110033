"""Tests for the *obstacles* of a registry: the faults that keep containerd from the mirror when it pulls from there.

`rykte explain` names them. `PullObstacles` takes them from the doctor's last diagnosis of the node. That covers only
the registries of the node's images, so if it has no matching error, `PullObstacles` reads the registry's hosts.toml.
"""

from collections import Counter
from pathlib import Path
from random import Random

import pytest

from app.access.access import Access
from app.config.config import Config
from app.doctor.diagnosis import Diagnosis, Finding
from app.doctor.node_doctor import NodeDoctor
from app.doctor.obstacles import PullObstacles
from app.telemetry.metrics import Metrics
from lab.fakes.clock import FakeClock
from tests.app.doctor.fake_node import (
    CREATED_BY_RYKTE,
    MIRROR_TABLE,
    MIRROR_URL,
    FakeNode,
)

#: A mirror that does not respond. The doctor still takes it for ours, because it is on this node.
STOPPED_MIRROR_TABLE = '[host."http://127.0.0.1:9"]\n'
FOREIGN_GOSSIP = Finding("gossip-foreign", "12 packets")


def _create_obstacles(certs_dir: Path) -> PullObstacles:
    config = Config.from_options({"advertise_addr": "10.0.0.1", "open": "true", "certs_dir": str(certs_dir)})
    doctor = NodeDoctor(
        inspect_node=lambda _parameters: Diagnosis(),
        count_refused_gossip=Counter,
        metrics=Metrics(),
        clock=FakeClock(),
        sleep=lambda _seconds: None,
        rng=Random(0),
    )
    return PullObstacles(config, doctor, Access((), FakeClock()))


def _find_obstacles(registry: str, *, certs_dir: Path, last_diagnosis: Diagnosis) -> tuple[Finding, ...]:
    obstacles = _create_obstacles(certs_dir)
    obstacles.doctor.diagnosis = last_diagnosis
    return obstacles.of(registry).findings


@pytest.fixture
def certs_dir(tmp_path: Path) -> Path:
    """A directory in which only `a.test` has a hosts.toml with the mirror."""
    (tmp_path / "a.test").mkdir()
    (tmp_path / "a.test" / "hosts.toml").write_text(STOPPED_MIRROR_TABLE)
    return tmp_path


def test_faults_of_the_gossip_or_of_other_registries_are_no_obstacles(certs_dir: Path) -> None:
    diagnosis = Diagnosis((FOREIGN_GOSSIP, Finding("registry-not-mirrored", "c.test")))

    assert _find_obstacles("a.test", certs_dir=certs_dir, last_diagnosis=diagnosis) == ()


def test_a_missing_mirror_is_an_obstacle_even_if_the_diagnosis_does_not_name_the_registry(certs_dir: Path) -> None:
    diagnosis = Diagnosis((FOREIGN_GOSSIP, Finding("registry-not-mirrored", "c.test")))

    (obstacle,) = _find_obstacles("b.test", certs_dir=certs_dir, last_diagnosis=diagnosis)

    assert obstacle.name == "registry-not-mirrored"
    assert obstacle.what.startswith("b.test ")


def test_a_missing_last_entry_hides_only_the_outages_of_its_own_registry(node: FakeNode) -> None:
    node.containerd.registries_of_images = ("a.test", "b.test")
    node.write_hosts("a.test", MIRROR_TABLE)
    node.write_hosts_with_last_entry("b.test", MIRROR_TABLE)
    obstacles = _create_obstacles(node.certs_dir)
    obstacles.doctor.diagnosis = node.diagnose()

    assert obstacles.of_outage("a.test") == ["hosts-single-entry"]
    assert obstacles.of_outage("b.test") == []


@pytest.mark.parametrize("diagnosis", [Diagnosis((FOREIGN_GOSSIP,)), None], ids=["another fault", "no diagnosis yet"])
def test_only_a_known_fault_of_the_checks_hides_an_outage(certs_dir: Path, diagnosis: Diagnosis | None) -> None:
    obstacles = _create_obstacles(certs_dir)
    if diagnosis is not None:
        obstacles.doctor.diagnosis = diagnosis

    assert obstacles.of_outage("a.test") == []


def test_a_fault_in_the_settings_of_containerd_is_an_obstacle(certs_dir: Path) -> None:
    config_path_unset = Finding("config-path-unset", "config.toml")
    obstacles = _create_obstacles(certs_dir)
    assert obstacles.of("a.test").findings == ()  # this result must not outlast the next diagnosis

    obstacles.doctor.diagnosis = Diagnosis((FOREIGN_GOSSIP, config_path_unset))

    assert obstacles.of("a.test").findings == (config_path_unset,)


@pytest.mark.parametrize(
    ("faulty_text", "fault"),
    [
        pytest.param("[", "hosts-broken", id="not TOML"),
        pytest.param('[host."http://[fd00::1]:5000"]', "hosts-ipv6", id="IPv6"),
        pytest.param(f'[host."{MIRROR_URL}/last/v2"]\n[host."https://a.test"]', "hosts-wrong-order", id="wrong order"),
        pytest.param(f'{CREATED_BY_RYKTE}ca = "gone.crt"', "hosts-outdated", id="missing certificate"),
        pytest.param(MIRROR_TABLE, "credential-refused", id="no credential"),
    ],
)
def test_a_fault_in_one_file_neither_hinders_other_registries_nor_hides_their_faults(
    node: FakeNode, faulty_text: str, fault: str
) -> None:
    node.containerd.version_text = "1.7.34"  # only containerd 1.x has trouble with IPv6
    node.network.required_credential = "Bearer new"  # so that the mirror refuses a file without a credential
    node.write_hosts("_default", STOPPED_MIRROR_TABLE)
    node.write_hosts("a.test", faulty_text)
    node.write_hosts("without-mirror.test", "")
    diagnosis = node.diagnose()

    def names_of_obstacles(registry: str) -> list[str]:
        obstacles = _find_obstacles(registry, certs_dir=node.certs_dir, last_diagnosis=diagnosis)
        return [obstacle.name for obstacle in obstacles]

    assert fault in names_of_obstacles("a.test")
    assert names_of_obstacles("without-mirror.test") == ["registry-not-mirrored"]
    assert names_of_obstacles("uses-default.test") == []
