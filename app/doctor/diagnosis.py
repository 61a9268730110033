"""The faults that the doctor knows, whose texts are in faults.toml, and what it has found.

The API of the node and `rykte doctor --json` give a diagnosis as JSON.
"""

import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Self

_MAX_LISTED_NAMES = 5
#: A finding is about this many nodes at most, so that reports stay small.
_MAX_BLAMED = 16
_MAX_NAME_CHARACTERS = 200


class Severity(StrEnum):
    """ERROR: the mirror, or a part of it, does not work. WARNING: it works, but worse than it could.

    NOTICE: it works as configured, and the operator should know what that means. It is not a fault.
    """

    ERROR = "error"
    WARNING = "warning"
    NOTICE = "notice"


class Topic(StrEnum):
    """What the doctor inspects. Users see the values in the report."""

    NODE = "node"
    CONTAINERD = "containerd"
    CONTENT = "content root"
    SETTINGS = "containerd's configuration"
    DOCKER = "Docker"
    HOSTS = "hosts.toml"
    TEST_PULL = "test pull"
    PEERS = "peers"


@dataclass(frozen=True, slots=True)
class Fault:
    topic: Topic
    severity: Severity
    meaning: str
    fix: str


#: The faults by name, in the order of the file.
FAULTS = {
    name: Fault(Topic(topic), Severity(each.get("severity", "error")), each["meaning"], each["fix"])
    for topic, faults in tomllib.loads(Path(__file__).with_name("faults.toml").read_text()).items()
    for name, each in faults.items()
}


@dataclass(frozen=True, slots=True)
class Finding:
    """A fault that was found. `name` is its key in `FAULTS`, and `what` says what exactly was found.

    `about` names the other nodes that have the fault. It is empty if the inspected node has it.
    """

    name: str
    what: str
    about: tuple[str, ...] = ()

    @property
    def fault(self) -> Fault:
        return FAULTS[self.name]


@dataclass(frozen=True, slots=True)
class Skipped:
    topic: Topic
    reason: str


Result = Finding | Skipped


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """All results of one inspection, errors first."""

    findings: tuple[Finding, ...] = ()
    skipped: tuple[Skipped, ...] = ()

    @classmethod
    def of(cls, results: Iterable[Result]) -> Self:
        """Sort the results, without duplicates."""
        unique = dict.fromkeys(results)
        findings = [each for each in unique if isinstance(each, Finding)]
        findings.sort(key=lambda finding: finding.fault.severity is not Severity.ERROR)
        return cls(tuple(findings), tuple(each for each in unique if isinstance(each, Skipped)))


def blamed(names: Sequence[str], peers: int) -> tuple[str, ...]:
    """Return `Finding.about` for a problem that this node has with some peers. `peers` counts all that it inspected.

    If it has the problem with several peers, and they are the majority, the cause is most likely this node.
    """
    return () if len(names) > max(1, peers / 2) else tuple(sorted(names)[:_MAX_BLAMED])


def join_names(names: Sequence[str]) -> str:
    """Return a text with the first five names in alphabetical order, and the number of further names.

    Control characters are replaced.
    """
    shown = [
        "".join(each if each.isprintable() else "?" for each in name[:_MAX_NAME_CHARACTERS])
        for name in sorted(names)[:_MAX_LISTED_NAMES]
    ]
    more = len(names) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")
