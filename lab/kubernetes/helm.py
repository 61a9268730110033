"""Runs Helm."""

import json
import subprocess
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from lab.programs import program

CHART = Path(__file__).parents[2] / "helm"
NEWEST = "1.37.0"
#: The required values of the chart.
NEEDED = {"image.repository": "registry.example/rykte"}


@cache  # many tests render the chart with the same values
def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Helm. Raises `RuntimeError` if it is missing."""
    return subprocess.run([program("helm"), *arguments], capture_output=True, text=True, check=False)


def template(
    values: Mapping[str, Any], kubernetes: str = NEWEST, chart: Path = CHART
) -> subprocess.CompletedProcess[str]:
    """Render a release `rykte` in the namespace `mirrors`. The keys of `values` are paths such as `image.tag`."""
    return helm(
        *("template", "rykte", str(chart), "--namespace=mirrors", f"--kube-version={kubernetes}"),
        *(f"--set-json={name}={json.dumps(value)}" for name, value in {**NEEDED, **values}.items()),
    )


def rendered(values: Mapping[str, Any], kubernetes: str = NEWEST, chart: Path = CHART) -> str:
    """Return the release's YAML."""
    done = template(values, kubernetes, chart)
    assert done.returncode == 0, done.stderr
    return done.stdout


def refusal(values: Mapping[str, Any], kubernetes: str = NEWEST) -> str:
    """Return Helm's error, or an empty text."""
    done = template(values, kubernetes)
    return "" if done.returncode == 0 else done.stderr
