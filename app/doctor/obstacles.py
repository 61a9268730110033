"""Tells `rykte explain` which faults keep a node's containerd from its mirror when it pulls from one registry.

Peers may have all layers of an image, and the node would still get them from the registry if containerd never asks the
mirror. Causes that affect all pulls are in the node's last diagnosis. But that covers only the registries of which the
node has images, and the operator may ask about another one. So we also read that registry's hosts.toml.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from app.access.access import Access
from app.config.config import Config
from app.doctor.containerd import find_certs_dir
from app.doctor.diagnosis import Diagnosis, Finding, Topic
from app.doctor.hosts import HostsInspection
from app.doctor.hosts_file import read_hosts_files
from app.doctor.network import Network
from app.doctor.node_doctor import NodeDoctor

#: Errors of these topics can keep containerd from its mirror.
_PULL_TOPICS = (Topic.SETTINGS, Topic.DOCKER, Topic.HOSTS, Topic.TEST_PULL)
#: These faults concern single registries, which need not include the one in question.
_FAULTS_OF_SINGLE_REGISTRIES = ("registry-not-mirrored", "registry-cut-off", "strict-tags-exposed")


@dataclass(frozen=True)
class PullObstacles:
    config: Config
    doctor: NodeDoctor
    access: Access

    def of(self, registry: str) -> Diagnosis:
        """Return the errors that can affect any pull, or, if there are none, the faults of this registry's file."""
        general_errors = [finding for finding in self.doctor.diagnosis.findings if _can_affect_any_pull(finding)]
        if general_errors or self.config.store != "containerd":
            return Diagnosis.of(general_errors)
        return Diagnosis.of(self._judge_hosts_file(registry))

    def _judge_hosts_file(self, registry: str) -> Iterator[Finding]:
        # A pod may not see the files, and then we can't name an obstacle.
        with suppress(OSError):
            certs_dir = find_certs_dir(self.config)
            files = read_hosts_files(certs_dir)
            hosts = HostsInspection(certs_dir, files, node=None, network=Network(self.access), in_pod=False)
            yield from hosts.judge_registries([registry])


def _can_affect_any_pull(finding: Finding) -> bool:
    if finding.name in _FAULTS_OF_SINGLE_REGISTRIES:
        return False
    return finding.is_error and finding.fault.topic in _PULL_TOPICS
