"""Invariant: any bytes from another mirror are a `BadMessage`, or a message that its receiver can use and encode again.

`fuzz_peer_message` has the assertions.
"""

import json

from hypothesis import given
from hypothesis import strategies as st

from app.peers.messages import PeerMessage
from tests.fuzz.document_targets import PEER_MESSAGES, fuzz_peer_message

#: Values at the edges of their types, and objects with the fields of the messages' nested values.
EXTREME_VALUES = st.recursive(
    st.sampled_from([None, True, -1, 0, 1, 2**62, 2**64, 1.5, "\ud800", "n" * 256]) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=9) | st.dictionaries(st.sampled_from(["algorithm", "hex", "alone"]), inner),
    max_leaves=9,
)


@given(st.binary())
def test_random_bytes_are_refused_or_usable(data: bytes) -> None:
    fuzz_peer_message(data)


@given(st.sampled_from(PEER_MESSAGES), st.data())
def test_a_message_with_extreme_values_in_up_to_two_fields_is_refused_or_usable(
    message: PeerMessage, data: st.DataObject
) -> None:
    document = json.loads(message.to_json())
    field_names = st.sampled_from(sorted(document))
    changes = data.draw(st.dictionaries(field_names, EXTREME_VALUES, max_size=2))

    fuzz_peer_message(json.dumps(document | changes).encode())
