"""Any key file gives keys, or a `ValueError` whose text reveals no key.

The file has the cluster's secret keys in base64, one on each line. It may also have blank lines and `#` comments.
"""

from hypothesis import example, given
from hypothesis import strategies as st

from app.access.key_file import parse_keys
from gossip.wire.keyring import MAX_KEYS, ClusterKey

#: A key has one of the three sizes of AES.
SECRETS = st.sampled_from((16, 24, 32)).flatmap(lambda size: st.binary(min_size=size, max_size=size))
LINES = (
    st.text(max_size=60)
    | st.text("ABCabc019+/=", min_size=8, max_size=60)  # looks like base64
    | SECRETS.map(lambda secret: ClusterKey(secret).text())
)


@given(st.lists(LINES, max_size=6))
@example(["A" * 42 + "\ud800"])  # as long as a key, with a character that UTF-8 can't encode
def test_a_file_gives_keys_or_an_error_that_quotes_no_line(lines: list[str]) -> None:
    """Any line could be a key, and errors are logged."""
    try:
        keys = parse_keys("\n".join(lines))
    except ValueError as error:
        message = str(error)
    else:
        assert 1 <= len(keys) <= len(lines)
        return

    long_lines = [line for line in lines if len(line) > 16]  # a short one may be in the message by chance
    assert message
    assert not any(line in message for line in long_lines)


@given(st.lists(SECRETS, min_size=1, max_size=MAX_KEYS), st.sampled_from(("\n", "\r\n", "\n\n", " # why\n")))
def test_keys_keep_their_order_between_comments_and_blank_lines(secrets: list[bytes], separator: str) -> None:
    keys = tuple(map(ClusterKey, secrets))
    text = separator.join(key.text() for key in keys)

    assert parse_keys(text) == keys
