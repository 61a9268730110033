"""Tells before decoding whether JSON from another machine would take too much memory. Pure.

A limit on its bytes is not enough: `{},` has three bytes, but takes 72 when it is decoded.
"""

#: A decoded value takes up to 250 bytes. The list of 5,000 images has 35,000 values.
MAX_VALUES = 100_000


def count_values(text: bytes) -> int:
    """Return at least the number of values inside the arrays and objects. Commas and brackets in strings count too."""
    return sum(map(text.count, (b",", b"[", b"{")))
