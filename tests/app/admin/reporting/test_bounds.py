"""Tests for the limits on the JSON documents that a node receives, and on the API's responses that are made from them.

To answer an operator, a node collects reports from all other nodes. A faulty or hostile node could send a huge report,
and exhaust the memory of the asked node or of the operator's client. So `read_document` cuts long strings and refuses
too many values, and `fit_response` leaves out list entries until a response is small enough.
"""

from dataclasses import replace

import pytest
from msgspec import field

from app.admin.documents import Document, to_json
from app.admin.reporting.bounds import MAX_CHARACTERS, MAX_RESPONSE_BYTES, TooLarge, fit_response, read_document
from app.json_size import MAX_VALUES
from tests.app.admin.fleet import FleetOf
from tests.app.plugin.node_api import run, serving


class Child(Document, frozen=True):
    text: str | None = None


class Example(Document, frozen=True):
    """A document with a string in each kind of place. No field declares a limit of its own."""

    text: str | None = None
    texts: list[str] = field(default_factory=list)
    pairs: dict[str, tuple[str, ...]] = field(default_factory=dict)
    children: list[Child] = field(default_factory=list)


def _document_with_string_everywhere(text: str) -> Example:
    return Example(text=text, texts=["short", text], pairs={text: (text,)}, children=[Child(text=text)])


# -- documents from other nodes --


@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        pytest.param("x" * MAX_CHARACTERS, "x" * MAX_CHARACTERS, id="at the limit"),
        pytest.param("x" * (MAX_CHARACTERS + 1), "x" * (MAX_CHARACTERS - len("...")) + "...", id="over the limit"),
    ],
)
def test_a_string_is_cut_to_the_limit_wherever_it_is(sent: str, kept: str) -> None:
    body = to_json(_document_with_string_everywhere(sent))

    assert read_document(body, Example) == _document_with_string_everywhere(kept)


def test_a_document_with_too_many_small_values_is_refused() -> None:
    body = to_json(Example(texts=[""] * MAX_VALUES))

    with pytest.raises(TooLarge):
        read_document(body, Example)


# -- responses of the API --

#: As JSON, this has about 1,000 bytes, of which the two long strings take 900.
LARGE_RESPONSE = Example(text="kept", texts=["bb", "x" * 500, "a"], children=[Child(text="x" * 400), Child()])


def test_a_response_that_fits_stays_whole() -> None:
    response, left_out_count = fit_response(LARGE_RESPONSE, max_bytes=2000)

    assert response == LARGE_RESPONSE
    assert left_out_count == 0


def test_an_oversized_response_loses_its_largest_list_entries() -> None:
    response, left_out_count = fit_response(LARGE_RESPONSE, max_bytes=200)

    assert response == Example(text="kept", texts=["bb", "a"], children=[Child()])
    assert left_out_count == 2


def test_a_response_about_many_large_members(fleet_of: FleetOf) -> None:
    """The API keeps its limit and still lists the ordinary members, and `rykte status` warns of the omissions."""
    # JSON needs six bytes for each control character, so 2,497 such zones take 13.5 MB. The limit is 12 MB.
    huge_zone = "\1" * 900
    fleet = fleet_of(2500)
    for mirror in fleet.mirrors[3:]:
        mirror.member = replace(mirror.member, tags={**mirror.member.tags, "zone": huge_zone})
        mirror.fail()  # nobody asks a failed node for its report, which keeps the test fast

    response = fleet.app.test_client().get("/api/v1/members")
    with serving(fleet) as address:
        status_command = run(address, "status", "--cluster", "--json")

    bytes_outside_of_lists = 100
    assert len(response.data) < MAX_RESPONSE_BYTES + bytes_outside_of_lists
    assert {"node-0", "node-1", "node-2"} < {member["node"] for member in response.get_json()["members"]}
    assert "Entries left out: " in status_command.stderr
