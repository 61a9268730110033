"""The faults that the doctor knows, whose texts are in faults.toml, and the results of an inspection."""

import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Self

#: A finding blames this many peers at most, so that reports stay small.
_MAX_BLAMED_PEERS = 16
#: Limits of `join_names`, which keep a finding's text short however many names there are, and however long.
_MAX_LISTED_NAMES = 5
_MAX_NAME_CHARACTERS = 200


class Severity(StrEnum):
    #: The mirror, or a part of it, does not work.
    ERROR = "error"
    #: The mirror runs, but helps less than it could, or some images can't be pulled.
    WARNING = "warning"
    #: The operator should know this, but it does not make `rykte doctor` fail.
    NOTICE = "notice"


class Topic(StrEnum):
    """What the doctor inspects. The values name the tables of faults.toml, and users see them in the report."""

    NODE = "node"
    CONTAINERD = "containerd"
    CONTENT = "content root"
    SETTINGS = "containerd's configuration"
    DOCKER = "Docker"
    HOSTS = "hosts.toml"
    TEST_PULL = "test pull"
    PEERS = "peers"
    #: No node inspects this by itself, since it takes the reports of all.
    AIR_GAP = "air gap"
    #: Only the operator's client inspects these, since it takes a kubeconfig.
    WORKLOADS = "workloads"


@dataclass(frozen=True, slots=True)
class Fault:
    """A kind of problem, as faults.toml describes it to the operator."""

    topic: Topic
    severity: Severity
    meaning: str
    fix: str


def _load_faults() -> dict[str, Fault]:
    document = tomllib.loads(Path(__file__).with_name("faults.toml").read_text())
    faults = {}
    for topic, tables in document.items():
        for name, table in tables.items():
            severity = Severity(table.get("severity", "error"))
            faults[name] = Fault(Topic(topic), severity, meaning=table["meaning"], fix=table["fix"])
    return faults


#: The faults by name, in the order of the file.
FAULTS = _load_faults()


@dataclass(frozen=True, slots=True)
class Finding:
    """A fault that an inspection has found."""

    #: The fault's key in `FAULTS`.
    name: str
    #: What exactly was found, such as the file and its wrong value.
    what: str
    #: Who is to blame: the names of peers, or a phrase for an unknown machine. Empty if it is the inspected node.
    about: tuple[str, ...] = ()
    #: For a fault that affects only the pulls which use certain hosts.toml files, these files.
    hosts_files: tuple[Path, ...] = ()

    @property
    def fault(self) -> Fault:
        return FAULTS[self.name]

    @property
    def is_error(self) -> bool:
        return self.fault.severity is Severity.ERROR


@dataclass(frozen=True, slots=True)
class Skipped:
    """A topic that could not be inspected, and so may have faults that the diagnosis lacks."""

    topic: Topic
    reason: str


Result = Finding | Skipped


@dataclass(frozen=True, slots=True)
class Diagnosis:
    findings: tuple[Finding, ...] = ()
    skipped: tuple[Skipped, ...] = ()

    @classmethod
    def of(cls, results: Iterable[Result]) -> Self:
        """Return a diagnosis without duplicates. Errors come first, and otherwise the results keep their order."""
        unique_results = dict.fromkeys(results)
        findings = [result for result in unique_results if isinstance(result, Finding)]
        skipped = [result for result in unique_results if isinstance(result, Skipped)]

        errors = [finding for finding in findings if finding.is_error]
        other_findings = [finding for finding in findings if not finding.is_error]
        return cls((*errors, *other_findings), tuple(skipped))


def blamed_peers(affected: Sequence[str], *, out_of: int) -> tuple[str, ...]:
    """Return `Finding.about` for a problem between this node and the `affected` peers, `out_of` all that were examined.

    A failed connection does not show which end is at fault. If 3 of 16 peers can't be reached, we blame these three. If
    9 of 16 can't, the cause is most likely on this node, so we blame no peer. A single affected peer is blamed even if
    it is the only one.
    """
    is_majority = len(affected) > out_of / 2
    if is_majority and len(affected) > 1:
        return ()
    return tuple(sorted(affected)[:_MAX_BLAMED_PEERS])


def join_names(names: Sequence[str]) -> str:
    """Return the names as a short, sorted list for a message, such as `n1, n2, n3, n4, n5 and 2 more`."""
    listed = [_printable_name(name) for name in sorted(names)[:_MAX_LISTED_NAMES]]
    text = ", ".join(listed)

    unlisted_count = len(names) - len(listed)
    if unlisted_count:
        text += f" and {unlisted_count} more"
    return text


def _printable_name(name: str) -> str:
    """Shorten a name and replace its control characters. It may come from a peer, and end up in a terminal."""
    return "".join(character if character.isprintable() else "?" for character in name[:_MAX_NAME_CHARACTERS])
