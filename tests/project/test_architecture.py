"""Rules for the source code that neither ruff nor mypy can check.

Most are about the *product*, the code that users install: `app`, `gossip` and `wsgi.py`.

`make lint` checks the import rules of setup.cfg too. They are repeated here, so that `pytest` alone finds violations.
"""

import ast
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PRODUCT_FILES = sorted(
    path
    for path in [*ROOT.glob("app/**/*.py"), *ROOT.glob("gossip/**/*.py"), ROOT / "wsgi.py"]
    if not path.name.endswith("_pb2.py")  # generated
)
TEST_FILES = sorted(ROOT.glob("tests/**/test_*.py"))

#: The tests in these folders run real programs, and so have to wait for them.
FOLDERS_THAT_MAY_SLEEP = {
    ROOT / "tests" / name for name in ("integration", "e2e", "golden", "serf", "stress", "versions")
}
#: The longest sleep in any other test. It is enough to let other greenlets run, or to simulate a slow client.
MAX_SLEEP_S = 0.05


def relative_path(path: Path) -> str:
    return str(path.relative_to(ROOT))


def parse_module(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


def test_imports_follow_the_rules_of_setup_cfg():
    command = [Path(sys.executable).with_name("lint-imports"), "--cache-dir", ".import_linter_cache"]

    linter = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert linter.returncode == 0, linter.stdout + linter.stderr


def test_no_file_imports_from_a_test_file():
    """Code that several files share belongs in a module of its own, where its readers look for it."""
    # Parsing all files would take seconds, so this searches their text.
    import_of_a_test = re.compile(
        r"^ *(?:"
        r"from [\w.]*\btest_\w+ import"  # from a.test_b import c
        r"|(?:from [\w.]+ )?import (?:\([^)]*|[\w., ]*)\btest_\w+"  # import a.test_b, or: from a import (c, test_b)
        r").*",
        re.MULTILINE,
    )
    paths = [path for folder in ("tests", "lab", "bench", "demo", "release") for path in (ROOT / folder).rglob("*.py")]

    imports = [
        f"{relative_path(path)}: {line}" for path in paths for line in import_of_a_test.findall(path.read_text())
    ]

    assert imports == [], "\n".join(imports)


@pytest.mark.parametrize("path", PRODUCT_FILES, ids=relative_path)
def test_the_product_uses_no_global_randomness(path: Path):
    """A simulation must be repeatable from its seed. So take a `Random` from the caller instead of `random.choice`."""
    attributes = [node for node in ast.walk(parse_module(path)) if isinstance(node, ast.Attribute)]
    uses_of_the_random_module = [
        node for node in attributes if isinstance(node.value, ast.Name) and node.value.id == "random"
    ]

    global_uses = [
        f"line {node.lineno}: random.{node.attr}"
        for node in uses_of_the_random_module
        if node.attr not in ("Random", "SystemRandom")
    ]

    assert global_uses == []


def test_each_product_module_has_a_docstring():
    non_empty_files = [path for path in PRODUCT_FILES if path.stat().st_size > 0]

    without_docstring = [relative_path(path) for path in non_empty_files if not ast.get_docstring(parse_module(path))]

    assert without_docstring == []


def test_no_two_product_classes_have_the_same_name():
    """A name in a comment or a traceback should mean one thing. If this fails, give your class a more exact name."""
    class_names = Counter(
        node.name.lstrip("_")  # private classes count too
        for path in PRODUCT_FILES
        for node in parse_module(path).body
        if isinstance(node, ast.ClassDef)
    )

    assert [name for name, count in class_names.items() if count > 1] == []


def test_each_test_that_a_product_comment_cites_exists():
    """A comment on a special rule may end with "Case: `test_name`", the test that shows why the rule is needed.

    If you have renamed such a test, change the comment too.
    """
    citation = re.compile(r"`(test_\w+)[`\[]")  # `test_name` or `test_name[row]`
    defined = {name for path in TEST_FILES for name in re.findall(r"def (\w+)", path.read_text())}
    cited = {name for path in PRODUCT_FILES for name in citation.findall(path.read_text())}

    assert cited - defined == set()


def test_only_tests_with_real_programs_sleep():
    """A fixed sleep makes a test slow, and fails on a busy machine. Use a fake clock, or `lab/waiting.py`."""
    sleep_call = re.compile(r"^\s*\w*\.?sleep\((?P<seconds>\d[\d.]*)\)")
    paths = [path for path in TEST_FILES if FOLDERS_THAT_MAY_SLEEP.isdisjoint(path.parents)]

    long_sleeps = []
    for path in paths:
        for number, line in enumerate(path.read_text().splitlines(), start=1):
            call = sleep_call.search(line)
            if call and float(call["seconds"]) > MAX_SLEEP_S:
                long_sleeps.append(f"{relative_path(path)}:{number}")

    assert long_sleeps == []
