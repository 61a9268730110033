"""Reading how long a CPU limit has stopped the mirror."""

from pathlib import Path

import pytest

from app.doctor.throttling import ThrottlingHistory, read_throttled_s

_V1 = "nr_periods 90\nnr_throttled 40\nthrottled_time 3000000000\n"
_V2 = "usage_usec 9000000\nnr_throttled 40\nthrottled_usec 3000000\n"


@pytest.mark.parametrize(
    ("groups", "files", "seconds"),
    [
        pytest.param("0::/\n", {".": _V2}, 3, id="container, version 2"),
        pytest.param("0::/a/b:c\n", {"a/b:c": _V2, "a": "throttled_usec 0\n"}, 3, id="service, version 2"),
        pytest.param("0::/a/b\n", {"a/b": "usage_usec 5\n", "a": _V2}, 3, id="limit of the parent"),
        pytest.param("3:cpu,cpuacct:/pods/a\n", {"cpu": _V1}, 3, id="container, version 1"),
        pytest.param("2:cpuset:/b\n1:cpu:/a\n0::/\n", {"cpu/a": _V1}, 3, id="both versions"),
        pytest.param("2:cpuset:/b\n1:cpu:/a\n", {"cpu/b": _V1}, 0, id="another group"),
        pytest.param(None, {}, 0, id="no cgroups"),
    ],
)
def test_counters(tmp_path: Path, groups: str | None, files: dict[str, str], seconds: float) -> None:
    """The counter is found in each layout of cgroups."""
    if groups is not None:
        (tmp_path / "proc/self").mkdir(parents=True)
        (tmp_path / "proc/self/cgroup").write_text(groups)
    for group, text in files.items():
        (tmp_path / "sys/fs/cgroup" / group).mkdir(parents=True, exist_ok=True)
        (tmp_path / "sys/fs/cgroup" / group / "cpu.stat").write_text(text)
    assert max(read_throttled_s(tmp_path).values(), default=0) == pytest.approx(seconds)


def test_only_the_last_hour_counts() -> None:
    """The start is ignored. Later throttling is reported for an hour, however often the node is checked."""
    throttling, cgroup = ThrottlingHistory(), Path("a")
    assert throttling.record_reading(0, {cgroup: 20}) == 0
    assert {throttling.record_reading(now, {cgroup: 25}) for now in range(1, 3600)} == {5}
    assert throttling.record_reading(3700, {cgroup: 25}) == 0
    assert throttling.record_reading(99_000, {cgroup: 25}) == 0


def test_old_throttling_of_a_parent(tmp_path: Path) -> None:
    """A parent's large total does not hide new throttling, and a stall that both cgroups report counts once."""
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/a/b\n")
    own = tmp_path / "sys/fs/cgroup/a/b"
    own.mkdir(parents=True)
    throttling = ThrottlingHistory()

    def recent_s(now: float, *, own_s: int, parent_s: int) -> float:
        (own / "cpu.stat").write_text(f"throttled_usec {own_s * 10**6}\n")
        (own.parent / "cpu.stat").write_text(f"throttled_usec {parent_s * 10**6}\n")
        return throttling.record_reading(now, read_throttled_s(tmp_path))

    assert recent_s(0, own_s=0, parent_s=100) == 0
    assert recent_s(600, own_s=50, parent_s=100) == pytest.approx(50)
    assert recent_s(1200, own_s=60, parent_s=110) == pytest.approx(60)


def test_a_move_to_another_cgroup() -> None:
    """If the process is moved into a new cgroup with a limit, the throttling there counts from zero."""
    throttling = ThrottlingHistory()
    assert throttling.record_reading(0, {Path("old"): 20}) == 0
    assert throttling.record_reading(30, {Path("new"): 7}) == 7
