"""Takes our blocks out of a hosts.toml, which gives the file that would be there without Rykte. Reads no files.

A *block* is the lines from `# BEGIN rykte` to `# END rykte` (`blocks.py`). One of them may be a *note* of what the
original was, such as its mode (`note.py`). Usually, we delete the blocks, and uncomment the lines that we have prefixed
with `#rykte#`. But people and programs edit the file while our blocks are in it, and the mirror's token must still go:

| The edit | What we do |
| --- | --- |
| Text outside of the blocks | It stays |
| Keys in a block, just before its first table | They stay (`_foreign_keys_in`) |
| Anything else in a block | It goes with the block |
| A marker is lost | We find our tables by their options (`_without_our_tables`) |
| Text outside of the blocks of a file that has replaced a link | It stays in this file, in place of the link |

A lost marker can take with it a table that the operator has appended; `_without_our_tables` says when.
"""

import re
from codecs import BOM_UTF8
from collections.abc import Iterable
from dataclasses import replace
from urllib.parse import unquote_to_bytes

from app.hosts.atomic import FileSnapshot
from app.hosts.blocks import (
    ANY_MARKER,
    BLOCK,
    COMMENTED_OUT_LINE,
    END_MARKER,
    OUR_COMMENT,
    split_sections,
)
from app.hosts.mirrors import has_token
from app.hosts.note import BlockNote, hash_of_copy, restrict_access
from app.hosts.schema import WRITTEN_BY_RYKTE, settings_of

_ANY_COMMENT = re.compile(rb"(?m)^[ \t]*#.*\n?")


def strip_blocks(current: FileSnapshot) -> FileSnapshot | None:
    """Return the file or link that would be in place of this file without Rykte, or None if there would be none."""
    text_outside_blocks = operators_text(current.content)
    if text_outside_blocks == current.content:
        return current

    note = read_note(current.content)
    if note.link is None:
        return _restored_file(current, note, text=text_outside_blocks)

    # Our file has replaced a link. That comes back if we trust the note, and nobody has edited the text that we have
    # copied from its target. We never write an edit to the target, since it may be meant for this registry alone.
    trusted_link = note.apply_if_trusted(current)
    is_unedited = hash_of_copy(text_outside_blocks) == (note.copy_hash or hash_of_copy(b""))
    if trusted_link and is_unedited:
        return trusted_link

    # Otherwise a file must do the link's job. One of an earlier version has the target's settings inside of its block.
    text = text_outside_blocks if note.copy_hash else _without_our_tables(current.content)
    return _restored_file(current, note, text=text)


def _restored_file(current: FileSnapshot, note: BlockNote, *, text: bytes) -> FileSnapshot | None:
    """Return the regular file with this text that takes the place of `current`, or None if there should be none."""
    # Without text, there is no file to restore, unless the operator had an empty one.
    if not text and not note.was_empty:
        return None

    # The original's mode and owner come back if the file still has those that we gave it. Otherwise the operator has
    # chosen new ones since.
    original = note.apply_if_trusted(current)
    if original and not original.link and restrict_access(original) == current:
        return replace(original, content=text)
    return replace(current, content=text)


def read_note(content: bytes) -> BlockNote:
    """Return a file's note. A line outside of our blocks does not count as one."""
    return BlockNote.parse(b"".join(BLOCK.findall(content.removeprefix(BOM_UTF8))))


def operators_text(content: bytes) -> bytes:
    """Return the content without anything that we have added, and with the commented-out lines in force again."""
    # Our first block may follow a byte order mark on the same line.
    mark = BOM_UTF8 if content.startswith(BOM_UTF8) else b""
    text, block_count = BLOCK.subn(lambda block: _foreign_keys_in(block[0]), content.removeprefix(mark))

    if _has_lost_markers(text, block_count):
        text = _without_our_tables(text)

    text = COMMENTED_OUT_LINE.sub(_uncomment, text)

    # If the original ended in `a = 1` without a newline, we have added one before our last block. It goes again, unless
    # the operator has appended lines after that block.
    if read_note(content).lacked_newline and content.endswith(END_MARKER):
        text = text.removesuffix(b"\n")
    return mark + text


def _uncomment(match: re.Match[bytes]) -> bytes:
    is_percent_encoded = match["sign"] == b"%"
    return unquote_to_bytes(match["line"]) if is_percent_encoded else match["line"]


# -- Blocks that somebody has edited ---------------------------------------------


def _foreign_keys_in(block: bytes) -> bytes:
    """Return the operator's keys that an editor has put into our block.

    For TOML, the operator's table goes on past our BEGIN marker, up to our first table. So an editor such as tomlkit
    adds a new key of that table there, after the last comment:

        # BEGIN rykte: …
        server = "http://a.test"           ours, since a comment follows
        # rykte:
        skip_verify = true                 the operator's
        [host."http://127.0.0.1:7950"]
    """
    before_first_table, *_ = split_sections(block)
    keys = _ANY_COMMENT.split(before_first_table)[-1]

    # If somebody has deleted the line `[host.…]`, these are the options of our own table, which may have the token.
    if WRITTEN_BY_RYKTE.encode() in keys or b"Bearer rykte_" in keys:
        return b""
    return keys


def _has_lost_markers(text: bytes, block_count: int) -> bool:
    """Return whether tables of ours may be left in this text, from which `block_count` intact blocks were deleted."""
    # Somebody may have deleted one marker, and some editors drop all comments.
    has_unpaired_marker = re.search(ANY_MARKER, text, re.MULTILINE) is not None
    has_lost_all_markers = block_count == 0 and WRITTEN_BY_RYKTE.encode() in text
    return has_unpaired_marker or has_lost_all_markers


def _without_our_tables(text: bytes) -> bytes:
    """Return the text without our part, which is recognized by its options instead of the markers.

    For example, the first of these tables goes, and the second stays:

        [host."http://127.0.0.1:7950"]
        written_by_rykte = true
        [host."https://cache.test"]
    """
    sections = split_sections(text)
    our_urls = _find_our_hosts(sections)

    # We have written all settings of a file whose top says so, or whose original lines we have commented out. We can't
    # tell a table that was appended later from those, so it goes too.
    is_all_ours = WRITTEN_BY_RYKTE in settings_of(sections[0]) or COMMENTED_OUT_LINE.search(text)

    # The comments in our sections stay, because they may be the operator's, or lines that we have commented out.
    kept = b""
    for section in sections:
        urls = settings_of(section).get("host", ())
        if is_all_ours or our_urls.intersection(urls):
            kept += b"".join(_ANY_COMMENT.findall(section))
        else:
            kept += section
    return OUR_COMMENT.sub(b"", kept)


def _find_our_hosts(sections: Iterable[bytes]) -> set[str]:
    """Return the URLs of our hosts. Each can have several sections, as `[host."URL"]` and `[host."URL".header]`."""
    urls = set()
    for section in sections:
        for url, options in settings_of(section).get("host", {}).items():
            if WRITTEN_BY_RYKTE in options or has_token(options):
                urls.add(url)
    return urls
