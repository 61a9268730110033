"""Rules that no other tool checks: randomness, docstrings and sleeps.

It also checks the import rules of setup.cfg, so that running `pytest` alone finds violations.
"""

import ast
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PRODUCT = sorted(
    path
    for path in [*ROOT.glob("app/**/*.py"), *ROOT.glob("gossip/**/*.py"), ROOT / "wsgi.py"]
    if not path.name.endswith("_pb2.py")
)
MAX_TURN_S = 0.05  # longest sleep in a unit test: enough to let other greenlets run, or to simulate a slow client


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


def test_import_contracts():
    """The imports follow the rules in setup.cfg."""
    command = [Path(sys.executable).with_name("lint-imports"), "--cache-dir", ".import_linter_cache"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("path", PRODUCT, ids=relative)
def test_no_global_randomness(path: Path):
    """Random choices use a source that the caller passes, so that a run can be repeated."""
    calls = [
        f"line {node.lineno}: random.{node.attr}"
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "random"
        if node.attr not in ("Random", "SystemRandom")
    ]
    assert calls == []


def test_module_docstrings():
    """Each product module has a docstring."""
    silent = [
        relative(path) for path in PRODUCT if path.stat().st_size and not ast.get_docstring(ast.parse(path.read_text()))
    ]
    assert silent == []


def test_a_class_name_has_one_meaning():
    """No two modules of the product define a class of the same name, not even a private one."""
    names = Counter(
        node.name.lstrip("_")
        for path in PRODUCT
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.ClassDef)
    )
    assert [name for name, count in names.items() if count > 1] == []


def test_named_cases_exist():
    """If a rule's comment names the test that needs it, there is such a test."""
    tests = {name for path in ROOT.glob("tests/**/test_*.py") for name in re.findall(r"def (\w+)", path.read_text())}
    named = {name for path in PRODUCT for name in re.findall(r"`(test_\w+)[`\[]", path.read_text())}
    assert named - tests == set()


def test_no_sleep_in_unit_tests():
    """Only tests with real programs may wait for time to pass."""
    with_real_parts = {ROOT / "tests" / name for name in ("integration", "e2e", "golden", "serf", "stress", "versions")}
    sleeping = [
        f"{relative(path)}:{number}"
        for path in sorted((ROOT / "tests").glob("**/test_*.py"))
        if not with_real_parts.intersection(path.parents)
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if (call := re.search(r"^\s*\w*\.?sleep\((\d[\d.]*)\)", line)) and float(call[1]) > MAX_TURN_S
    ]
    assert sleeping == []
