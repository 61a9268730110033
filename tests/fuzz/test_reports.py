"""Any report of another mirror is refused, or gives responses that the commands can decode."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from app.admin.documents import MAX_NUMBER, Document, to_json
from tests.fuzz.targets import REPORTS, report

VALUES = (
    None,
    True,
    -1,
    0,
    MAX_NUMBER,
    MAX_NUMBER + 1,
    10**400,
    1e308,
    5e-324,
    "",
    "\ud800",
    "\0\x1b",
    "running",
    [],
    [[]],
    {},
)


def changed(value: Any) -> Iterator[Any]:
    """Yield copies in which one value, at any depth, is one of `VALUES`."""
    yield from VALUES
    if isinstance(value, dict):
        yield from (value | {name: other} for name in value for other in changed(value[name]))
    elif isinstance(value, list) and value:
        yield from ([other, *value] for other in changed(value[0]))


@pytest.mark.parametrize("valid", REPORTS, ids=lambda each: type(each).__name__)
def test_any_value_in_any_field(valid: Document) -> None:
    """No value at the edge of its type breaks the merged responses."""
    for document in changed(json.loads(to_json(valid))):
        report(json.dumps(document).encode())
