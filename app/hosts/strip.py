"""Strips our blocks. Pure."""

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
    noted_file = note.apply_to(current)

    # A link can't come back if somebody has added text to our file, or if we don't trust the note. Our block has a copy
    # of the settings of the link's target, and these stay instead.
    if note.link is not None:
        if noted_file and not text:
            return noted_file
        text = _without_our_tables(current.content)

    if not text and not note.was_empty:
        return None

    # The old mode and owner come back only if the file still has ours. Any others are the operator's choice.
    if noted_file and not noted_file.link and restrict_access(noted_file) == current:
        return replace(noted_file, content=text)
    return replace(current, content=text)


def read_note(content: bytes) -> BlockNote:
    """Return a file's note. A line outside of our blocks does not count as one."""
    return BlockNote.parse(b"".join(BLOCK.findall(content)))


def operators_text(content: bytes) -> bytes:
    """Return the content without anything that we have added, and with the commented-out lines in force again."""
    text, block_count = BLOCK.subn(lambda block: _foreign_keys_in(block[0]), content)

    # Somebody may have deleted a marker, and some editors drop all comments. Our tables are then still in the text.
    has_unpaired_marker = re.search(ANY_MARKER, text, re.MULTILINE)
    has_lost_all_markers = block_count == 0 and WRITTEN_BY_RYKTE.encode() in text
    if has_unpaired_marker or has_lost_all_markers:
        text = _without_our_tables(text)

    text = COMMENTED_OUT_LINE.sub(_uncomment, text)

    # The newline that we have added must stay if the operator has appended lines after our block.
    if read_note(content).lacked_newline and content.endswith(END_MARKER):
        text = text.removesuffix(b"\n")
    return text


def _uncomment(match: re.Match[bytes]) -> bytes:
    is_percent_encoded = match["sign"] == b"%"
    return unquote_to_bytes(match["line"]) if is_percent_encoded else match["line"]


def _foreign_keys_in(block: bytes) -> bytes:
    """Return the operator's keys that an editor has put into our block.

    For TOML, the operator's table goes on past our BEGIN marker, up to our first table. So editors such as tomlkit add
    a new key of that table there, after the comments.
    """
    before_first_table, *_ = split_sections(block)
    keys = _ANY_COMMENT.split(before_first_table)[-1]

    # Our own keys stand there too if the header of our first table was deleted.
    if WRITTEN_BY_RYKTE.encode() in keys or b"Bearer rykte_" in keys:
        return b""
    return keys


def _without_our_tables(text: bytes) -> bytes:
    """Return the text without our part, which is recognized by its options instead of the markers."""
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
