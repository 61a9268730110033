"""Reads the CA file, by which containerd verifies its mirror (`app/hosts/ca_file.py`), and finds its faults."""

from dataclasses import dataclass
from pathlib import Path

from app.access.client_tls import client_context
from app.hosts.lookup import read_for_parsing


@dataclass(frozen=True, slots=True)
class InspectedCa:
    #: The text of the file, or "" if we can't verify a mirror with it.
    certificates: str = ""
    #: Why containerd can't use the file, as the rest of a sentence that begins with its path.
    problem: str | None = None


def read_ca_file(path: Path) -> InspectedCa:
    try:
        # Opening a pipe would wait for its writer.
        if not path.is_file():
            return InspectedCa(problem="is missing")
        text = read_for_parsing(path).decode("ascii", errors="ignore")
    except OSError:  # containerd runs as root, and may still be able to read it
        return InspectedCa()

    if not text.strip():
        return InspectedCa(problem="is empty")

    try:
        client_context(text)
    except OSError:  # an `SSLError` is one
        return InspectedCa(problem="has no valid certificate")
    return InspectedCa(certificates=text)
