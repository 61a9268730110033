"""Tests for measuring how long a CPU limit has stopped (*throttled*) the mirror.

`/proc/self/cgroup` lists the cgroups of the process, and each cgroup's `cpu.stat` has the total since its creation.
`ThrottlingHistory.record_reading` takes the time and these totals, and returns the recent part.
"""

from pathlib import Path

import pytest

from app.doctor.throttling import ThrottlingHistory, read_throttled_s

# Both files report three seconds. Version 1 of cgroups counts nanoseconds, and version 2 microseconds.
CPU_STAT_V1 = "nr_periods 90\nnr_throttled 40\nthrottled_time 3000000000\n"
CPU_STAT_V2 = "usage_usec 9000000\nnr_throttled 40\nthrottled_usec 3000000\n"


def _write_cgroup_files(root: Path, *, own_cgroups: str, cpu_stats: dict[str, str]) -> None:
    """Write `/proc/self/cgroup` below `root`, and a `cpu.stat` in each given directory of `/sys/fs/cgroup`."""
    (root / "proc/self").mkdir(parents=True, exist_ok=True)
    (root / "proc/self/cgroup").write_text(own_cgroups)
    for cgroup, text in cpu_stats.items():
        directory = root / "sys/fs/cgroup" / cgroup
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "cpu.stat").write_text(text)


@pytest.mark.parametrize(
    ("own_cgroups", "cpu_stats", "throttled_s"),
    [
        pytest.param("0::/\n", {".": CPU_STAT_V2}, 3, id="container, version 2"),
        pytest.param("0::/a/b:c\n", {"a/b:c": CPU_STAT_V2, "a": "throttled_usec 0\n"}, 3, id="service, version 2"),
        pytest.param("0::/a/b\n", {"a/b": "usage_usec 5\n", "a": CPU_STAT_V2}, 3, id="limit of the parent"),
        pytest.param("3:cpu,cpuacct:/pods/a\n", {"cpu": CPU_STAT_V1}, 3, id="container, version 1"),
        pytest.param("2:cpuset:/b\n1:cpu:/a\n0::/\n", {"cpu/a": CPU_STAT_V1}, 3, id="both versions"),
        pytest.param("2:cpuset:/b\n1:cpu:/a\n", {"cpu/b": CPU_STAT_V1}, 0, id="cgroup of another process"),
    ],
)
def test_the_counter_is_found_in_each_layout_of_cgroups(
    tmp_path: Path, own_cgroups: str, cpu_stats: dict[str, str], throttled_s: float
) -> None:
    _write_cgroup_files(tmp_path, own_cgroups=own_cgroups, cpu_stats=cpu_stats)

    totals_s = read_throttled_s(root=tmp_path)

    assert max(totals_s.values(), default=0) == pytest.approx(throttled_s)


def test_a_system_without_cgroups_has_no_counters(tmp_path: Path) -> None:
    assert read_throttled_s(root=tmp_path) == {}


def test_throttling_after_the_first_reading_is_reported_for_an_hour() -> None:
    history = ThrottlingHistory()
    cgroup = Path("a")
    assert history.record_reading(now=0, totals_s={cgroup: 20}) == 0

    for now in range(1, 3600):
        assert history.record_reading(now=now, totals_s={cgroup: 25}) == 5

    assert history.record_reading(now=3700, totals_s={cgroup: 25}) == 0
    assert history.record_reading(now=99_000, totals_s={cgroup: 25}) == 0


def test_the_total_of_a_parent_neither_hides_new_throttling_nor_doubles_it(tmp_path: Path) -> None:
    history = ThrottlingHistory()

    def recent_throttling_s(*, now: float, own_s: int, parent_s: int) -> float:
        cpu_stats = {"a/b": f"throttled_usec {own_s * 10**6}\n", "a": f"throttled_usec {parent_s * 10**6}\n"}
        _write_cgroup_files(tmp_path, own_cgroups="0::/a/b\n", cpu_stats=cpu_stats)
        return history.record_reading(now, read_throttled_s(root=tmp_path))

    assert recent_throttling_s(now=0, own_s=0, parent_s=100) == 0
    assert recent_throttling_s(now=600, own_s=50, parent_s=100) == pytest.approx(50)
    assert recent_throttling_s(now=1200, own_s=60, parent_s=110) == pytest.approx(60)


def test_all_throttling_counts_in_a_cgroup_into_which_the_process_was_moved() -> None:
    history = ThrottlingHistory()
    assert history.record_reading(now=0, totals_s={Path("old"): 20}) == 0

    assert history.record_reading(now=30, totals_s={Path("new"): 7}) == 7
