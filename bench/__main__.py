"""`make bench`: gets the programs that a benchmark needs, and runs it. Without a name, it lists the benchmarks."""

import shlex
import subprocess
import sys

from bench.table import BENCHMARKS, ROOT, Benchmark


def run(benchmark: Benchmark, arguments: list[str], *wrapper: str) -> bool:
    """Run a benchmark with these arguments, by the `wrapper` command if there is one. Return whether it has passed."""
    commands = [*map(shlex.split, benchmark.set_up), [*wrapper, sys.executable, "-m", benchmark.module, *arguments]]
    return all(subprocess.run(command, cwd=ROOT, check=False).returncode == 0 for command in commands)


def main(name: str = "", *arguments: str) -> str | None:
    """Return what has failed, or None."""
    if name == "--smallest":
        failed = [
            each
            for each, benchmark in BENCHMARKS.items()
            if not run(benchmark, benchmark.smallest.split(), "lab/setup/section.sh", f"bench {each}")
        ]
        return f"these benchmarks have failed: {', '.join(failed)}" if failed else None
    if name in BENCHMARKS:
        return None if run(BENCHMARKS[name], list(arguments)) else f"the benchmark {name} has failed"
    print("usage: make bench NAME=name [ARGS=--help]\n")
    for each, benchmark in BENCHMARKS.items():
        print(f"  {each:17}{benchmark.summary}")
    return f"there is no benchmark {name!r}; choose one from the list" if name else None


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
