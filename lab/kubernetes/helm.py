"""Renders the chart with `helm template`, which needs no cluster. The keys of values are paths such as `image.tag`."""

import json
import subprocess
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from lab.programs import program

CHART = Path(__file__).parents[2] / "helm"
#: The newest version of Kubernetes that the tests know.
NEWEST = "1.37.0"
#: The values without which the chart refuses to render.
MINIMAL_VALUES = {"image.repository": "registry.example/rykte"}


@cache  # many tests render the chart with the same values
def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Helm. Raises `RuntimeError` if it is missing."""
    return subprocess.run([program("helm"), *arguments], capture_output=True, text=True, check=False)


def set_options(values: Mapping[str, Any]) -> list[str]:
    """Return the options that give these values to Helm."""
    return [f"--set-json={path}={json.dumps(value)}" for path, value in values.items()]


def rendered(values: Mapping[str, Any], kubernetes: str = NEWEST, chart: Path = CHART) -> str:
    """Return the YAML of a release `rykte` in the namespace `mirrors`, for this version of Kubernetes."""
    result = _run_helm_template(values, kubernetes, chart)
    assert result.returncode == 0, result.stderr
    return result.stdout


def refusal(values: Mapping[str, Any], kubernetes: str = NEWEST) -> str:
    """Return the error with which Helm refuses these values, or an empty text if it accepts them."""
    result = _run_helm_template(values, kubernetes, CHART)
    return "" if result.returncode == 0 else result.stderr


def _run_helm_template(values: Mapping[str, Any], kubernetes: str, chart: Path) -> subprocess.CompletedProcess[str]:
    options = ["--namespace=mirrors", f"--kube-version={kubernetes}", *set_options({**MINIMAL_VALUES, **values})]
    return helm("template", "rykte", str(chart), *options)
