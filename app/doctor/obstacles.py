"""Tells `rykte explain` which faults keep a node's containerd from its mirror when it pulls from one registry.

Peers may have all layers of an image, and the node would still get them from the registry if containerd never asks the
mirror. Most causes are errors in the node's last diagnosis. But that covers only the registries of which the node has
images, and the operator may ask about another one. So we also read that registry's hosts.toml.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from app.access.access import Access
from app.config.config import Config
from app.doctor.containerd_settings import find_certs_dir
from app.doctor.diagnosis import Diagnosis, Finding, Topic
from app.doctor.hosts import HostsInspection
from app.doctor.hosts_file import inspect_hosts_files
from app.doctor.network import Network
from app.doctor.node_doctor import NodeDoctor
from app.hosts.lookup import hosts_file
from app.hosts.registries import Registry

#: Errors of these topics can keep containerd from its mirror.
_PULL_TOPICS = (Topic.SETTINGS, Topic.DOCKER, Topic.HOSTS, Topic.TEST_PULL)
#: With these faults, containerd asks its mirror, but that may not learn of an outage.
_OUTAGE_FAULTS = ("outages-unnoticed", "checks-blocked", "hosts-single-entry")


@dataclass(frozen=True)
class PullObstacles:
    config: Config
    doctor: NodeDoctor
    access: Access

    def of(self, registry: str) -> Diagnosis:
        """Return the known errors that affect this registry, or else what `judge_registries` finds in its file.

        That finds a missing mirror and a registry that is cut off. It does not report an invalid file.
        """
        errors = [finding for finding in self.doctor.diagnosis.findings if _can_affect_pulls(finding, registry)]
        if errors or self.config.store != "containerd":
            return Diagnosis.of(errors)
        return Diagnosis.of(self._judge_hosts_file(registry))

    def of_outage(self, registry: str) -> list[str]:
        """Return the names of the known faults that may keep the mirror from noticing this registry's outage."""
        diagnosis = self.doctor.latest() or Diagnosis()
        return [each.name for each in diagnosis.findings if each.name in _OUTAGE_FAULTS and _concerns(each, registry)]

    def _judge_hosts_file(self, registry: str) -> Iterator[Finding]:
        # A pod may not see the files, and then we can't name an obstacle.
        with suppress(OSError):
            certs_dir = find_certs_dir(self.config)
            files = inspect_hosts_files(certs_dir)
            hosts = HostsInspection(certs_dir, files, node=None, network=Network(self.access), in_pod=False)
            yield from hosts.judge_registries([registry])


def _can_affect_pulls(finding: Finding, registry: str) -> bool:
    return finding.is_error and finding.fault.topic in _PULL_TOPICS and _concerns(finding, registry)


def _concerns(finding: Finding, registry: str) -> bool:
    if not finding.hosts_files:
        return True

    # A broken `quay.io/hosts.toml` does not affect `docker.io`. A broken `_default` does, unless `docker.io` has a
    # directory of its own.
    certs_dir = finding.hosts_files[0].parent.parent
    return hosts_file(certs_dir, Registry(registry, server=None)) in finding.hosts_files
