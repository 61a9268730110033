"""Invariant: any report of another mirror is refused, or gives responses that the commands can decode.

A mirror merges the *reports* of its peers for commands such as `rykte status`. `fuzz_report` has the assertions.
"""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from app.admin.documents import MAX_NUMBER, Document, to_json
from tests.fuzz.document_targets import REPORTS, fuzz_report

EXTREME_VALUES = (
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


def with_one_extreme_value(value: Any) -> Iterator[Any]:
    """Yield copies in which one value, at any depth, is one of `EXTREME_VALUES`."""
    yield from EXTREME_VALUES
    if isinstance(value, dict):
        for name, field in value.items():
            for variant in with_one_extreme_value(field):
                yield value | {name: variant}
    elif isinstance(value, list) and value:
        for variant in with_one_extreme_value(value[0]):
            yield [variant, *value]


@pytest.mark.parametrize("valid", REPORTS, ids=lambda report: type(report).__name__)
def test_no_extreme_value_in_any_field_breaks_the_merged_responses(valid: Document) -> None:
    for document in with_one_extreme_value(json.loads(to_json(valid))):
        fuzz_report(json.dumps(document).encode())
