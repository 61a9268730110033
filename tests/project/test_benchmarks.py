"""The table of benchmarks is complete."""

import re

from bench.table import BENCHMARKS, ROOT


def test_each_benchmark_is_in_the_table():
    """Each program in `bench` has a row, so the periodic job `release` runs it."""
    programs = {
        ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__main__")
        for file in (ROOT / "bench").rglob("*.py")
        if re.search(r"^def main\(", file.read_text(), re.MULTILINE)
    }
    assert programs - {"bench"} == {each.module for each in BENCHMARKS.values()}
