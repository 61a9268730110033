"""What is in the way of a node's pulls."""

from contextlib import suppress
from dataclasses import dataclass

from app.access.access import Access
from app.config.config import Config
from app.doctor.containerd import find_certs_dir
from app.doctor.diagnosis import Diagnosis, Severity, Topic
from app.doctor.hosts import HostsInspection
from app.doctor.network import Network
from app.doctor.node_doctor import NodeDoctor

#: Errors of these topics can keep containerd from its mirror, except those that concern only some registries.
_TOPICS_OF_PULLS = (Topic.SETTINGS, Topic.DOCKER, Topic.HOSTS, Topic.TEST_PULL)
_OF_REGISTRIES = ("registry-not-mirrored", "registry-cut-off", "strict-tags-exposed")


@dataclass(frozen=True)
class PullObstacles:
    """Finds what is in the way of a running node's pulls, for `rykte explain`."""

    config: Config
    doctor: NodeDoctor
    access: Access

    def of(self, registry: str) -> Diagnosis:
        """Return the faults that can keep containerd from the mirror when it pulls from this registry.

        The hosts.toml files are read now, since the last diagnosis saw only the registries in use.
        """
        errors = (each for each in self.doctor.diagnosis.findings if each.fault.severity is Severity.ERROR)
        found = [each for each in errors if each.fault.topic in _TOPICS_OF_PULLS and each.name not in _OF_REGISTRIES]
        with suppress(OSError):
            if self.config.store == "containerd" and not found:
                files = HostsInspection(find_certs_dir(self.config), None, Network(self.access), in_pod=False)
                found += files.judge_registries([registry])
        return Diagnosis.of(found)
