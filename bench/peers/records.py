"""Reads and writes results.json, which has a *record* for each case of the comparison.

A *case* is one situation, such as a slow registry, and a *candidate* is one of the compared mirrors. A record has the
figures of each candidate, and says under which conditions they were measured. `table.py` lists its fields.
"""

import json
import os
import platform
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench.peers.candidates import Candidate
from bench.peers.cases import CASES
from bench.peers.trial import CaseImage
from lab.nodes.image import Image

_RESULTS = Path(__file__).with_name("results.json")

#: The records by the name of their case.
Results = dict[str, dict[str, Any]]


def load_results() -> Results:
    results: Results = json.loads(_RESULTS.read_text())
    return results


def new_record(case_name: str, image: CaseImage, conditions: str) -> dict[str, Any]:
    """Return the record of a case that has no runs yet."""
    case = CASES[case_name]
    return {
        "title": case.title,
        "image": _describe_image(image),
        "figures": case.figures,
        "conditions": conditions,
        "busy": [],
        "runs": {},
    }


def _describe_image(image: CaseImage) -> str:
    size = f"{image.size / 1e6:.2g} MB"
    if not isinstance(image.source, Image):
        return f"a real image of {size}"
    layer_count = len(image.source.layers)
    layers = f"one layer of {size}" if layer_count == 1 else f"{size} in {layer_count} layers"
    return layers if image.count == 1 else f"{image.count} images, each with {layers}"


def save_results(results: Results) -> None:
    """Write one line for each case, in the order of the table."""
    lines = (f'"{name}": {json.dumps(results[name])}' for name in CASES if name in results)
    _RESULTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def describe_conditions(containerd_version: str, candidates: Sequence[Candidate]) -> str:
    """Return a sentence with the date, the machine, and the versions of all programs."""
    linux = ".".join(platform.release().split(".")[:2])
    # Hashing and unpacking take several times as long on an old processor, so the architecture alone says too little.
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    machine = f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}) and Linux {linux}"

    containerd = containerd_version.lstrip("v").partition("+")[0]
    versions = ", ".join(filter(None, (candidate.version() for candidate in candidates)))
    return f"Measured on {time.strftime('%Y-%m-%d')} with {machine}, containerd {containerd}, {versions}."
