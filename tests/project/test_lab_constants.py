"""The lab changes the product's constants only in a way that notices a rename."""

import ast
from pathlib import Path
from types import ModuleType

import pytest

from lab.constants import set_constant

_ROOT = Path(__file__).parents[2]


def test_an_unknown_name_is_refused() -> None:
    """A known name gets the value, and an unknown one is not created."""
    module = ModuleType("settings")
    module.MAX_NODES = 500
    set_constant(module, "MAX_NODES", 3)
    with pytest.raises(AttributeError, match="settings has no constant MAX_HOSTS"):
        set_constant(module, "MAX_HOSTS", 3)
    assert (module.MAX_NODES, hasattr(module, "MAX_HOSTS")) == (3, False)


def test_nothing_assigns_to_a_constant() -> None:
    """No file of the lab, the benchmarks or the demos has a line such as `cells.MAX_CELL_NODES = 3`."""
    paths = [path for folder in ("lab", "bench", "demo") for path in (_ROOT / folder).rglob("*.py")]
    assignments = [
        f"{path}:{node.lineno}"
        for path in paths
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr.isupper()
    ]
    assert assignments == []
