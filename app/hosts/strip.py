"""Takes our blocks out of a hosts.toml, which gives the file that would be there without Rykte. Pure.

Usually, it is enough to delete the lines from each BEGIN marker to its END marker, and to uncomment those that we have
commented out (`blocks.py` shows the format). But people and programs edit the file while our blocks are in it. Their
settings must not get lost, and the mirror's token must not stay. The second half of this file deals with such edits.
"""

import re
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
from app.hosts.note import BlockNote, restrict_access
from app.hosts.schema import WRITTEN_BY_RYKTE, settings_of

_ANY_COMMENT = re.compile(rb"(?m)^[ \t]*#.*\n?")


def strip_blocks(current: FileSnapshot) -> FileSnapshot | None:
    """Return the file or link that would be in place of this file without Rykte, or None if there would be none."""
    text = operators_text(current.content)
    if text == current.content:
        return current

    note = read_note(current.content)
    if note.link is not None:
        # The link comes back, unless we don't trust the note, or somebody has added text to the file in its place.
        link = note.apply_to(current)
        if link and not text:
            return link
        # The file then stays a file. It keeps the settings that we have copied from the link's target into our block.
        text = _without_our_tables(current.content)

    # If nothing is left, we have created the file.
    if not text and not note.was_empty:
        return None
    return replace(_with_old_access(current, note), content=text)


def _with_old_access(current: FileSnapshot, note: BlockNote) -> FileSnapshot:
    """Return the file with the original's mode and owner, unless the operator has chosen others since we wrote it."""
    noted = note.apply_to(current)
    if noted and not noted.link and restrict_access(noted) == current:
        return noted
    return current


def read_note(content: bytes) -> BlockNote:
    """Return a file's note. A line outside of our blocks does not count as one."""
    return BlockNote.parse(b"".join(BLOCK.findall(content)))


def operators_text(content: bytes) -> bytes:
    """Return the content without anything that we have added, and with the commented-out lines in force again."""
    text, block_count = BLOCK.subn(lambda block: _foreign_keys_in(block[0]), content)

    if _has_lost_markers(text, block_count):
        text = _without_our_tables(text)

    text = COMMENTED_OUT_LINE.sub(_uncomment, text)

    # We have added a newline to a last line that had none. It must stay if the operator has appended further lines.
    if read_note(content).lacked_newline and content.endswith(END_MARKER):
        text = text.removesuffix(b"\n")
    return text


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

    # Our own keys stand there too if the header of our first table was deleted.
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

    # One host can have several sections, such as `[host."URL"]` and `[host."URL".header]`.
    our_urls = set()
    for section in sections:
        for url, options in settings_of(section).get("host", {}).items():
            if WRITTEN_BY_RYKTE in options or has_token(options):
                our_urls.add(url)

    # In a file that we have created, and in the commented form, we have written all settings.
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
