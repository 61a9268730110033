"""The limits for the documents of peers, and for responses."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from msgspec import field

from app.admin.documents import Document, to_json
from app.admin.reporting.bounds import MAX_CHARACTERS, MAX_RESPONSE_BYTES, TooLarge, fit_response, read_document
from app.json_size import MAX_VALUES
from lab.fakes.admin import FakeFleet
from tests.app.plugin.node_api import run, serving


class Shapes(Document, frozen=True):
    text: str | None = None
    texts: list[str] = field(default_factory=list)
    pairs: dict[str, tuple[str, ...]] = field(default_factory=dict)
    inner: "list[Shapes]" = field(default_factory=list)


def shapes(text: str) -> Shapes:
    return Shapes(text, ["short", text], {text: (text,)}, [Shapes(text)])


def test_each_text_is_cut() -> None:
    """A text is cut wherever it is, although its field declares no limit. A text at the limit stays."""
    whole = "x" * MAX_CHARACTERS
    assert read_document(to_json(shapes(whole)), Shapes) == shapes(whole)
    assert read_document(to_json(shapes(whole + "x")), Shapes) == shapes(whole[3:] + "...")


def test_too_many_values() -> None:
    """A document with many small values is refused."""
    with pytest.raises(TooLarge):
        read_document(to_json(Shapes(texts=[""] * MAX_VALUES)), Shapes)


def test_the_largest_entries_are_left_out() -> None:
    """A response that is too large loses its largest entries, from any list. The others keep their order."""
    response = Shapes("kept", ["bb", "x" * 500, "a"], inner=[Shapes("x" * 400), Shapes()])
    assert fit_response(response, 2000) == (response, 0)
    assert fit_response(response, 200) == (Shapes("kept", ["bb", "a"], inner=[Shapes()]), 2)


def test_a_response_about_many_large_members(fleet_of: Callable[..., FakeFleet]) -> None:
    """The API keeps its limit if members have huge tags, still lists the modest ones, and the command warns."""
    fleet = fleet_of(2500)
    for mirror in fleet.mirrors[3:]:
        mirror.member = replace(mirror.member, tags={**mirror.member.tags, "zone": "\1" * 900})
        mirror.fail()
    response = fleet.app.test_client().get("/api/v1/members")
    assert len(response.data) < MAX_RESPONSE_BYTES + 100
    assert {"node-0", "node-1", "node-2"} < {each["node"] for each in response.get_json()["members"]}
    with serving(fleet) as address:
        assert "Entries left out: " in run(address, "status", "--cluster", "--json").stderr
