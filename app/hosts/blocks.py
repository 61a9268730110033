"""The format of the marked blocks that we put into the operator's hosts.toml. Pure.

`insert.py` writes the blocks, and `strip.py` takes them out again (docs/design/decisions.md#blocks). A file has one of
two forms, shown here without the tables' options:

    The usual form                              The commented form

    server = "https://a.test"                   #rykte# server = "https://a.test"
    # BEGIN rykte: …                            #rykte# [host."https://cache.test"]
    [host."https://127.0.0.1:7950"]             # BEGIN rykte: …
    # END rykte                                 server = "https://127.0.0.1:7950"
    [host."https://cache.test"]                 [host."https://127.0.0.1:7950"]
    # BEGIN rykte: …                            # END rykte
    [host."https://a.test"]
    [host."https://127.0.0.1:7950/last/v2"]
    # END rykte

The usual form can only add settings. If some of the operator's must not apply, as in the air gap on the right, we
comment out all their lines, and one block has the complete settings. A file without text of the operator is one block
too. The first block may also have a *note* about the original, such as its mode (`note.py`).
"""

import re

from app.hosts.schema import TABLE_HEADER

# The lines that we write.
BEGIN_MARKER = "# BEGIN rykte: changes in this block are undone. Write yours outside of it.\n"
END_MARKER = b"# END rykte\n"
ADVICE_IN_NEW_FILE = b"# rykte: for settings of your own, replace this file, or append to it.\n"
EMPTY_COMMENT = b"# rykte:\n"

# The patterns by which we find them again. They allow for an editor that has indented the lines.
ANY_MARKER = rb"^[ \t]*# (?:BEGIN|END) rykte\b"
BLOCK = re.compile(
    rb"(?m)^[ \t]*# BEGIN rykte\b.*\n"
    rb"(?:(?!%b).*\n)*"  # No marker may come between. Otherwise a lost END would make the operator's text ours.
    rb"[ \t]*# END rykte\b.*\n?" % ANY_MARKER
)
OUR_COMMENT = re.compile(rb"(?m)(?:%b|^[ \t]*# rykte:).*\n?" % ANY_MARKER)
#: `#rykte# ` precedes a line as it was, and `#rykte% ` one that is percent-encoded.
COMMENTED_OUT_LINE = re.compile(rb"(?m)^#rykte(?P<sign>[#%]) ?(?P<line>.*)")


def split_sections(text: bytes) -> list[bytes]:
    """Split the text before each table's header, and after each block. The first section may be empty."""
    return re.split(rb"(?m)(?=%b)|(?<=%b)" % (TABLE_HEADER, END_MARKER), text)
