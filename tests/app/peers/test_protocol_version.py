"""During an upgrade, mirrors of two releases run side by side. With one `PROTOCOL_VERSION`, they must work together."""

import json

from tests.golden.protocol import RECORDED, examples


def test_the_format_is_that_of_the_version() -> None:
    """Signatures, keys and messages are those that were recorded for this `PROTOCOL_VERSION`."""
    advice = "the protocol between mirrors has changed: see tests/golden/README.md"
    assert RECORDED.exists(), advice
    assert examples() == json.loads(RECORDED.read_text()), advice
