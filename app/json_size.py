"""Tells before decoding whether JSON from another machine would take too much memory.

A limit on its bytes is not enough: in a list of empty objects, each `{},` has three bytes, but takes 72 when it is
decoded. So callers also limit the number of values.
"""

#: The largest decoded values take 250 bytes each, so this allows for 25 MB. For comparison, a node's list of 5,000
#: images has 35,000 values.
MAX_VALUES = 100_000


def count_values(text: bytes) -> int:
    """Return an upper bound for the number of values inside the text's arrays and objects."""
    # Each value comes after a comma, or is the first of its array or object. These characters may also occur in
    # strings, which only makes the count too high.
    return text.count(b",") + text.count(b"[") + text.count(b"{")
