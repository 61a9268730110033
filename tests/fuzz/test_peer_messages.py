"""Any JSON message from another node is refused, or its receiver can use it.

Nodes send each other small messages about shared downloads, grants and the speed of registries. `PEER_MESSAGES` has a
valid example of each. The assertions are in `fuzz_peer_message`: it decodes the bytes, and accepts a `BadMessage`. A
decoded message must survive another encoding, and the code that receives it must not raise an exception.
"""

import json

from hypothesis import given
from hypothesis import strategies as st

from app.peers.messages import PeerMessage
from tests.fuzz.document_targets import PEER_MESSAGES, fuzz_peer_message

#: Values at the edges of their types, also in lists and objects. An object's keys are those of a digest or a rate,
#: which are nested in some messages. A list can have nine entries, one more than a message allows.
EXTREME_VALUES = st.recursive(
    st.sampled_from([None, True, -1, 0, 1, 2**62, 2**64, 1.5, "\ud800", "n" * 256]) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=9) | st.dictionaries(st.sampled_from(["algorithm", "hex", "alone"]), inner),
    max_leaves=9,
)


@given(st.binary())
def test_random_bytes_are_refused_or_usable(data: bytes) -> None:
    fuzz_peer_message(data)


@given(st.sampled_from(PEER_MESSAGES), st.data())
def test_a_message_with_extreme_values_is_refused_or_usable(message: PeerMessage, data: st.DataObject) -> None:
    document = json.loads(message.to_json())
    field_names = st.sampled_from(sorted(document))
    changes = data.draw(st.dictionaries(field_names, EXTREME_VALUES, max_size=2))

    fuzz_peer_message(json.dumps(document | changes).encode())
