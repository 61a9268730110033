"""The doctor can read any response of a peer."""

from email.message import Message

from hypothesis import example, given
from hypothesis import strategies as st

from app.doctor.network import read_identity

DATES = st.from_regex(
    r"(Thu, )?[0-9]{1,3} (Jan|Feb|x) [0-9]{1,12} [0-9]{1,3}:[0-9]{1,3}:[0-9]{1,3} (GMT|[+-][0-9]{1,20})", fullmatch=True
)


@given(st.dictionaries(st.sampled_from(["rykte-node", "rykte-version", "date"]), DATES | st.text(max_size=300)))
@example({"date": "Thu, 01 Jan 1970 00:00:00 +99999999999999999999"})
@example({"date": "Mon, 01 Jan 0001 00:00:00 -0000"})
@example({"date": ""})
def test_any_headers(headers: dict[str, str]) -> None:
    """For any response headers, the doctor returns a short name and version, and a clock difference or None."""
    message = Message()
    for name, value in headers.items():
        message[name] = value
    found = read_identity(200, message, 1e9)
    assert len(found.node or "") <= 128
    assert len(found.version or "") <= 128
    assert found.our_clock_ahead_s is None or isinstance(found.our_clock_ahead_s, float)
