"""How far one request has come, whichever peer sends its bytes. Pure."""

from collections.abc import Iterator
from contextlib import contextmanager

from app.source import Span


class Position:
    """The range that the client wants, and the next byte of it. Only these methods change the fields."""

    def __init__(self, offset: int) -> None:
        #: None until the range is chosen, which needs the content's size.
        self.span: Span | None = None
        self.offset = offset  # of the next byte
        self.has_head = False  # the client has received the response headers
        self.restarts = False  # see `restarting`
        self._reached = offset  # the highest offset that `take_new_bytes` has seen

    @property
    def remaining(self) -> int:
        """The number of bytes that still have to be downloaded."""
        assert self.span is not None
        return self.span.stop - self.offset

    def select(self, span: Span) -> None:
        """Choose the range, and go to its first byte."""
        self.span = span
        self.offset = self._reached = span.start

    def resize(self, size: int) -> None:
        """Let the range, if one is chosen, cover all content of this size. Each source of a manifest gives its own."""
        if self.span is not None:
            self.span = Span(0, size)

    def record_head(self) -> None:
        """Record that the client has received the response headers."""
        self.has_head = True

    def record_bytes(self, count: int) -> None:
        """Record that the next `count` bytes have arrived."""
        self.offset += count

    def record_lost_source(self) -> None:
        """Go back to the first byte if the request `restarts`. Otherwise the next source continues at the same byte."""
        if self.restarts:
            self.offset = 0

    @contextmanager
    def restarting(self) -> Iterator[None]:
        """Let each new source begin at the first byte, so that it is clear which peer has sent wrong bytes.

        Use it while content is verified before it is sent. `Fetch.move` does not count these bytes as sent.
        """
        self.restarts = True
        try:
            yield
        finally:
            self.restarts = False

    def take_new_bytes(self) -> int:
        """Return how many new bytes have arrived since the last call."""
        gained = max(0, self.offset - self._reached)
        self._reached = max(self.offset, self._reached)
        return gained
