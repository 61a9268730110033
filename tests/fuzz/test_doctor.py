"""Whatever headers a response has, `rykte doctor` can read the sender's name, version and clock.

The doctor looks for faults in a cluster, and calls the port of each other node for that. On a faulty node, any program
may respond there, so the doctor can't trust the headers.
"""

from email.message import Message

from hypothesis import example, given
from hypothesis import strategies as st

from app.doctor.network import read_identity

#: The doctor cuts a name or a version to this length.
MAX_CHARACTERS = 128
#: Texts in the form of a `Date` header, whose numbers are often out of range.
DATES = st.from_regex(
    r"(Thu, )?[0-9]{1,3} (Jan|Feb|x) [0-9]{1,12} [0-9]{1,3}:[0-9]{1,3}:[0-9]{1,3} (GMT|[+-][0-9]{1,20})", fullmatch=True
)


@given(st.dictionaries(st.sampled_from(["rykte-node", "rykte-version", "date"]), DATES | st.text(max_size=300)))
@example({"date": "Thu, 01 Jan 1970 00:00:00 +99999999999999999999"})
@example({"date": "Mon, 01 Jan 0001 00:00:00 -0000"})
@example({"date": ""})
def test_any_headers_give_an_identity_with_short_texts(headers: dict[str, str]) -> None:
    message = Message()
    for name, value in headers.items():
        message[name] = value

    identity = read_identity(status=200, headers=message, now=1e9)

    assert len(identity.node or "") <= MAX_CHARACTERS
    assert len(identity.version or "") <= MAX_CHARACTERS
    assert identity.our_clock_ahead_s is None or isinstance(identity.our_clock_ahead_s, float)
