"""Code outside the product must change a constant of the product with `set_constant`.

The simulations, benchmarks and demos sometimes shrink a limit, so that a few nodes can reach it. Suppose one did that
by `cells.MAX_CELL_NODES = 3`, and the product later renamed the constant. The assignment would create an unused name,
and the run would silently have the real limit. `set_constant` raises an error instead.
"""

import ast
from pathlib import Path
from types import ModuleType

import pytest

from lab.constants import set_constant

_ROOT = Path(__file__).parents[2]


@pytest.fixture
def settings() -> ModuleType:
    module = ModuleType("settings")
    module.MAX_NODES = 500
    return module


def test_a_known_constant_gets_the_value(settings) -> None:
    set_constant(settings, "MAX_NODES", 3)

    assert settings.MAX_NODES == 3


def test_an_unknown_constant_is_refused_and_not_created(settings) -> None:
    with pytest.raises(AttributeError, match="settings has no constant MAX_HOSTS"):
        set_constant(settings, "MAX_HOSTS", 3)

    assert not hasattr(settings, "MAX_HOSTS")


def test_nothing_assigns_to_a_constant_of_another_module() -> None:
    """Finds each assignment to an attribute in capitals, such as `cells.MAX_CELL_NODES = 3`."""
    paths = [path for folder in ("lab", "bench", "demo") for path in (_ROOT / folder).rglob("*.py")]

    assignments = [
        f"{path}:{node.lineno}"
        for path in paths
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr.isupper()
    ]

    assert assignments == []
