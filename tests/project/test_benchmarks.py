"""The table of benchmarks is complete, and their measure of CPU time loses nothing."""

import os
import re
import subprocess
import sys

from bench.dataplane.measure import cpu_seconds
from bench.table import BENCHMARKS, ROOT


def test_each_benchmark_is_in_the_table():
    """Each program in `bench` has a row, so the periodic job `release` runs it."""
    programs = {
        ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__main__")
        for file in (ROOT / "bench").rglob("*.py")
        if re.search(r"^def main\(", file.read_text(), re.MULTILINE)
    }
    assert programs - {"bench"} == {each.module for each in BENCHMARKS.values()}


def test_cpu_time_of_an_ended_child() -> None:
    """A child's CPU time still counts after its end, as that of each `rykte mirror add` which the watch runs."""
    before_s = cpu_seconds(os.getpid())
    subprocess.run([sys.executable, "-c", "import time\nwhile time.process_time() < 0.3: pass"], check=True)
    assert cpu_seconds(os.getpid()) - before_s > 0.25  # the kernel rounds down to ticks
