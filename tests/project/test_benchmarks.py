"""Checks of the benchmarks in `bench/`, whose mistakes would only show as missing or too good numbers.

Each benchmark is a module with a `main`. `make bench` finds it through its row in the table `BENCHMARKS`.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from bench.dataplane.measure import cpu_seconds
from bench.table import BENCHMARKS, ROOT


def module_to_run(file: Path) -> str:
    """Return the name that `python -m` needs for this file."""
    dotted_path = ".".join(file.relative_to(ROOT).with_suffix("").parts)
    return dotted_path.removesuffix(".__main__")


def test_each_benchmark_is_in_the_table():
    """CI only runs the benchmarks that have a row, so one without a row would break unnoticed."""
    files = (ROOT / "bench").rglob("*.py")
    programs = {module_to_run(file) for file in files if re.search(r"^def main\(", file.read_text(), re.MULTILINE)}
    programs.discard("bench")  # the command that starts the others

    assert programs == {benchmark.module for benchmark in BENCHMARKS.values()}


def test_the_cpu_time_of_a_process_includes_its_ended_children() -> None:
    """The process that watches hosts.toml does its work in short-lived children. Without them, it would seem idle."""
    use_300_ms_of_cpu = "import time\nwhile time.process_time() < 0.3: pass"
    before_s = cpu_seconds(os.getpid())

    subprocess.run([sys.executable, "-c", use_300_ms_of_cpu], check=True)

    assert cpu_seconds(os.getpid()) - before_s > 0.25  # the kernel rounds down to ticks
