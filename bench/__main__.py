"""`make bench`: gets the programs that a benchmark needs, and runs it. Without a name, it lists the benchmarks."""

import shlex
import subprocess
import sys
from collections.abc import Sequence

from bench.table import BENCHMARKS, ROOT, Benchmark


def main(name: str = "", *arguments: str) -> str | None:
    """Run the benchmark `name`, or with `--smallest` each one at its smallest size. Return what has failed, or None."""
    if name == "--smallest":
        return _run_all_at_smallest_size()

    if name in BENCHMARKS:
        has_passed = _run_benchmark(BENCHMARKS[name], arguments)
        return None if has_passed else f"the benchmark {name} has failed"

    _list_benchmarks()
    return f"there is no benchmark {name!r}; choose one from the list" if name else None


def _run_all_at_smallest_size() -> str | None:
    failed = []
    for name, benchmark in BENCHMARKS.items():
        own_section_in_log = ("lab/setup/section.sh", f"bench {name}")
        if not _run_benchmark(benchmark, benchmark.smallest.split(), wrapper=own_section_in_log):
            failed.append(name)
    return f"these benchmarks have failed: {', '.join(failed)}" if failed else None


def _run_benchmark(benchmark: Benchmark, arguments: Sequence[str], *, wrapper: Sequence[str] = ()) -> bool:
    """Set up a benchmark and run it, by the command `wrapper` if there is one. Return whether it has passed."""
    commands = [shlex.split(command) for command in benchmark.set_up]
    commands.append([*wrapper, sys.executable, "-m", benchmark.module, *arguments])

    for command in commands:
        process = subprocess.run(command, cwd=ROOT, check=False)
        if process.returncode != 0:
            return False
    return True


def _list_benchmarks() -> None:
    print("usage: make bench NAME=name [ARGS=--help]\n")
    for name, benchmark in BENCHMARKS.items():
        print(f"  {name:17}{benchmark.summary}")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
