"""The command that measures *herds*: nodes that pull the same new image at once, and share one download.

Each *case* of `cases.py` gets a *lab* of its own, which is a registry and some nodes with real containerds. A case
prints several rows: `alone` is a single node without a mirror, and `herd` is all nodes with their mirrors. Options add
more rows to compare with. The package's docstring explains the columns.
"""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from math import inf

from bench import herd
from bench.herd.cases import CASES, IDLE_NODE, Case
from bench.herd.measurement import Result, measure_pulls
from lab.nodes import tiny_cells
from lab.nodes.containerd import DEFAULT_RELEASE, RELEASES, Release
from lab.nodes.lab import Lab
from lab.nodes.rykte import PYTHON

#: Each of these rows is measured only if the option of its name is given.
_OPTIONAL_ROWS = {"without": "without mirrors", "ideal": "with an uplink for each node", "off": "with --no-herd"}
#: Many cases have the same row `alone`, which is measured only once. A `Case` has lists and can't be in a set, so this
#: set has the `repr` of each single-node case that was measured.
_cases_measured_alone: set[str] = set()


def main() -> None:
    """Run the cases and print the table."""
    options = _parse_options()
    releases = [RELEASES[label] for label in options.containerd or [DEFAULT_RELEASE.label]]
    print(", ".join(release.label for release in releases))
    print(f"{'case':29} uplink  on disk     done    late  still  mirrors' CPU  containerds' CPU  idle", flush=True)

    failures = 0
    for name in options.cases or CASES:
        case = CASES[name].scaled(options.scale)
        failures += _run_case(name, case, releases, rounds=options.rounds, optional_rows=options.rows or ())

    if failures:
        raise SystemExit("some pulls have failed, or the registry has sent too much: see the rows with FAILED")


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m bench.herd", description=herd.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", choices=[[], *CASES])  # argparse also checks the empty default
    parser.add_argument(
        "--containerd",
        action="append",
        choices=RELEASES,
        help="a containerd release; if it is given several times, the nodes use them in turn",
    )
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--scale", type=int, default=1, help="divide all sizes and speeds by this number")
    for row, text in _OPTIONAL_ROWS.items():
        parser.add_argument(f"--{row}", action="append_const", const=row, dest="rows", help=f"also measure {text}")
    return parser.parse_args()


def _run_case(name: str, case: Case, releases: Sequence[Release], *, rounds: int, optional_rows: Sequence[str]) -> int:
    """Run one case in a lab of its own, and print its rows. Return the number of failures."""
    # If containerd downloads a layer in parallel chunks, even a single node makes the registry send it several times.
    max_copies = inf if any(release.in_chunks for release in releases) else case.max_copies

    node_names = [f"n{number}" for number in range(1, case.nodes + 1)]
    with Lab(releases[0], [*node_names, IDLE_NODE], more_releases=releases[1:]) as lab:
        if case.discards_layers:
            for node in lab.nodes.values():
                node.containerd.configure_discarding()
        lab.repair_and_start()
        lab.bypass_mirrors()
        runner = _CaseRunner(lab, name, rounds)
        _measure_rows_without_mirrors(runner, case, optional_rows)

        _stop_and_configure_mirrors(lab, case)
        runner.measure_and_print("herd", case, with_mirrors=True, max_copies=max_copies)

        if "off" in optional_rows:
            _stop_and_configure_mirrors(lab, case, "--no-herd")
            runner.measure_and_print("off", case, with_mirrors=True)
    return runner.failures


def _measure_rows_without_mirrors(runner: _CaseRunner, case: Case, optional_rows: Sequence[str]) -> None:
    # A single node with the same images and links, but without the case's faults and earlier content.
    alone = Case(
        nodes=1,
        images=case.images,
        base_layers_mb=case.base_layers_mb,
        registry_mbit=case.registry_mbit,
        node_mbit=case.node_mbit,
        queue_ms=case.queue_ms,
    )
    if repr(alone) not in _cases_measured_alone:
        _cases_measured_alone.add(repr(alone))
        runner.measure_and_print("alone", alone)

    if "without" in optional_rows:
        runner.measure_and_print("without", case)

    if "ideal" in optional_rows:
        # The registry has no limit (0). A node without a limit of its own gets the one that the registry had.
        with_own_uplinks = replace(case, registry_mbit=0, node_mbit=case.node_mbit or case.registry_mbit)
        runner.measure_and_print("ideal", with_own_uplinks)


def _stop_and_configure_mirrors(lab: Lab, case: Case, *more_options: str) -> None:
    for node in lab.nodes.values():
        node.rykte.stop()
        node.rykte.options = (*case.mirror_options, *more_options)
        # A cluster this small is only divided into cells if this script lowers the size of a cell.
        node.rykte.launcher = (str(PYTHON), "-P", tiny_cells.__file__) if case.has_cells else ()


class _CaseRunner:
    """Measures and prints the rows of one case, and counts their failures."""

    def __init__(self, lab: Lab, case_name: str, rounds: int) -> None:
        self._lab = lab
        self._case_name = case_name
        self._rounds = rounds
        self.failures = 0

    def measure_and_print(
        self, row_name: str, case: Case, *, with_mirrors: bool = False, max_copies: float = inf
    ) -> None:
        """Print one row for each round."""
        for _ in range(self._rounds):
            result = self._measure_round(case, with_mirrors=with_mirrors)

            failures = result.failures
            if result.registry_copies > max_copies:
                failures += 1
            self.failures += failures

            remark = f"  {failures} FAILED" if failures else ""
            print(f"{self._case_name:20} {row_name:8} {_format_figures(result)}{remark}", flush=True)

    def _measure_round(self, case: Case, *, with_mirrors: bool) -> Result:
        # In the cases with an earlier pull, the node that downloads for all others is slow. The mirrors replace only
        # one such node in a minute, so each round needs new mirrors.
        if case.has_earlier_pull:
            for node in self._lab.nodes.values():
                node.rykte.stop()

        if with_mirrors:
            self._lab.start_mirrors()
            if case.has_earlier_pull:  # from which the mirrors learn the registry's usual speed
                measure_pulls(self._lab, Case(nodes=1, images=case.images, registry_mbit=case.registry_mbit))

        return measure_pulls(self._lab, case)


def _format_figures(result: Result) -> str:
    return (
        f"{result.registry_copies:6.2f}{result.on_disk_s:9.2f} {result.done_s:8.2f} "
        f"{result.longest_late_pull_s:7.2f} {result.longest_standstill_s:6.1f} "
        f"{result.mirrors_cpu_s:13.2f} {result.containerds_cpu_s:17.2f} {result.cpu_idle_share:5.0%}"
    )


if __name__ == "__main__":
    main()
