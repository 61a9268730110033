"""The parser for another node's HTTP response gives the same result, however TCP splits the bytes.

`read_head` gets all bytes so far. It returns the *head* (the status line and the headers) and the bytes after it, or
None if the head is incomplete. For an invalid head, it raises `MessageError`.
"""

from hypothesis import example, given
from hypothesis import strategies as st

from app.peers.http_message import MessageError, ResponseHead, read_head

#: Random bytes are hardly ever a head, but a series of these can be.
FRAGMENTS = st.sampled_from(
    [b"HTTP/1.1 200 OK", b"\r\n", b"\r\n\r\n", b"Content-Length: ", b"12", b":", b" ", b"\x00", b"close", b"\xff"]
)


def read_in_pieces(pieces: list[bytes]) -> tuple[ResponseHead, bytes] | str | None:
    """Return the head and all bytes after it, "refused" for an invalid head, or None for an incomplete one."""
    received = b""
    for position, piece in enumerate(pieces):
        received += piece
        try:
            head_and_rest = read_head(received)
        except MessageError:
            return "refused"
        if head_and_rest is not None:
            head, rest = head_and_rest
            return head, rest + b"".join(pieces[position + 1 :])
    return None


@given(st.lists(FRAGMENTS | st.binary(max_size=20), max_size=20))
@example([b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r", b"\nabc"])  # split in the middle of the head's last line end
def test_the_result_does_not_depend_on_the_pieces(pieces: list[bytes]) -> None:
    response = b"".join(pieces)
    single_bytes = [bytes([byte]) for byte in response]

    result_in_one_piece = read_in_pieces([response])

    assert read_in_pieces(pieces) == result_in_one_piece
    assert read_in_pieces(single_bytes) == result_in_one_piece
