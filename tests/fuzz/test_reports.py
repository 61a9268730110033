"""No value in one node's report can break a command such as `rykte status --cluster`.

For such a command, one node collects a *report* in JSON from each other node, and merges them into a response. If one
node reported a number too large for that response, for example, the operator would see nothing of the whole cluster.

`REPORTS` has a valid example of each type. The assertions are in `fuzz_report`: a report must be refused, or give
responses that the commands can decode.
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
    10**400,  # too large for a float
    1e308,  # the sum of two is infinite
    5e-324,  # a division by this is infinite
    "",
    "\ud800",  # UTF-8 can't encode this
    "\0\x1b",
    "running",  # a valid state of a pull, which may contradict its other fields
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


@pytest.mark.parametrize("report", REPORTS, ids=lambda report: type(report).__name__)
def test_no_extreme_value_in_any_field_breaks_the_merged_responses(report: Document) -> None:
    for document in with_one_extreme_value(json.loads(to_json(report))):
        fuzz_report(json.dumps(document).encode())
