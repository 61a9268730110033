"""The *note*: a comment in our first block that records what a hosts.toml's text can't show. Reads no files.

We keep no backup of the operator's file, yet we change more than its text. A file with the mirror's token gets another
mode and owner, and a link gives way to a regular file. To undo that, we note what was there:

    # rykte: note: named=a.test was=0644:1000:1000
    # rykte: note: named=b.test copied-was=0644:0:0 copy=9f86d081884c7d65 copied-link=../shared.toml

The note is input to a command that runs as root. Whoever may write the file could forge a note that names any link and
owner, and so make us copy another file to them. So these count only in a file that nobody but us may write.
"""

import hashlib
import os
import re
import stat
from dataclasses import dataclass, replace
from typing import NamedTuple
from urllib.parse import quote_from_bytes, unquote_to_bytes

from app.hosts.atomic import FileSnapshot

_NOTE_LINE = re.compile(rb"(?m)^[ \t]*# rykte: note:(.*)")
_MODE_UID_GID = re.compile(r"([0-7]{4}):([0-9]{1,10}):([0-9]{1,10})")
#: The largest ID that a user or group can have.
_MAX_ID = 2**32 - 2
#: How many hex digits of a hash the note has. They only need to reveal an edit, not a forgery.
_HASH_DIGITS = 16
#: Precedes `was` and `link` in a file that has the text of the link's target. After a rollback, a release that makes no
#: such copies then takes it for a regular file, and restores the text. If it saw the link, it would leave the lines
#: that we have commented out turned off.
_COPIED_PREFIX = "copied-"


def hash_of_copy(text: bytes) -> str:
    """Return the value by which a note recognizes the text that we have copied from a link's target."""
    return hashlib.sha256(text).hexdigest()[:_HASH_DIGITS]


def restrict_access(file: FileSnapshot) -> FileSnapshot:
    """Return the file with the mode and owner that the token needs: ours, and closed to other users and groups."""
    # Our group is root's. The pod of `rykte doctor` reads the file as a member of it, and members can use containerd's
    # socket anyway. But the group may read the file only if it could before.
    could_our_group_read = file.gid == os.getegid() or file.mode & stat.S_IROTH
    max_mode = 0o640 if could_our_group_read else 0o600
    return replace(file, mode=file.mode & max_mode, uid=os.geteuid(), gid=os.getegid())


class _ModeAndOwner(NamedTuple):
    mode: int
    uid: int
    gid: int


@dataclass(frozen=True, slots=True)
class BlockNote:
    """The content of a note. The defaults stand for a file without one."""

    #: The name of the file's directory if `--registry` has requested it, or else "". The note calls it `named`.
    requested_name: str = ""
    #: The original's mode and owner, if our file has those of `restrict_access`.
    was: _ModeAndOwner | None = None
    #: The original was a symbolic link to this path.
    link: str | None = None
    #: The original was an empty file. Without this flag, we would take it for a missing one, and delete it.
    was_empty: bool = False
    #: The original's last line had no newline. We add one if a block follows that line.
    lacked_newline: bool = False
    #: For a link: the hash of its target's text, which stands outside of our blocks. Earlier versions have noted none.
    copy_hash: str = ""

    @classmethod
    def describe(
        cls, original: FileSnapshot | None, text: bytes, *, is_restricted: bool, requested_name: str
    ) -> BlockNote:
        """Return the note for a file that replaces `original`, and has `text` outside of its blocks."""
        if original is None:
            return cls(requested_name)

        was = _ModeAndOwner(original.mode, original.uid, original.gid) if is_restricted else None
        lacked_newline = bool(text) and not text.endswith(b"\n")
        if original.link:
            return cls(requested_name, was, original.link, lacked_newline=lacked_newline, copy_hash=hash_of_copy(text))
        return cls(requested_name, was, was_empty=not text, lacked_newline=lacked_newline)

    @classmethod
    def parse(cls, blocks: bytes) -> BlockNote:
        """Return the first note in the text of our blocks. Unknown words are ignored."""
        line = _NOTE_LINE.search(blocks)
        if line is None:
            return cls()

        values = {}
        for word in line[1].decode(errors="replace").split():
            name, _, value = word.partition("=")
            values[name.removeprefix(_COPIED_PREFIX)] = value

        return cls(
            requested_name=values.get("named", ""),
            was=_parse_mode_and_owner(values.get("was", "")),
            link=os.fsdecode(unquote_to_bytes(values["link"])) if "link" in values else None,
            was_empty="empty" in values,
            lacked_newline="no-newline" in values,
            copy_hash=values.get("copy", ""),
        )

    def to_comment(self) -> bytes:
        """Return the note's line, or nothing if there is nothing to note. `watch.py` relies on `link` being last."""
        prefix = _COPIED_PREFIX if self.copy_hash else ""
        words = []
        if self.requested_name:
            words.append(f"named={self.requested_name}")
        if self.was:
            words.append(f"{prefix}was={self.was.mode:04o}:{self.was.uid}:{self.was.gid}")
        if self.was_empty:
            words.append("empty")
        if self.lacked_newline:
            words.append("no-newline")
        if self.copy_hash:
            words.append(f"copy={self.copy_hash}")
        if self.link:
            words.append(f"{prefix}link={quote_from_bytes(os.fsencode(self.link))}")

        if not words:
            return b""
        return b"# rykte: note: %b\n" % " ".join(words).encode(errors="replace")

    def apply_if_trusted(self, current: FileSnapshot) -> FileSnapshot | None:
        """Return this note's file with the noted mode, owner and link, or None if they are missing or not trusted."""
        may_others_write = current.uid != os.geteuid() or current.mode & (stat.S_IWGRP | stat.S_IWOTH)
        is_invalid_link = self.link is not None and "\0" in self.link
        if self.was is None or may_others_write or is_invalid_link:
            return None

        noted = replace(current, mode=self.was.mode, uid=self.was.uid, gid=self.was.gid)
        if self.link:
            return replace(noted, content=b"", mtime_ns=None, link=self.link)
        return noted


def _parse_mode_and_owner(text: str) -> _ModeAndOwner | None:
    match = _MODE_UID_GID.fullmatch(text)
    if match is None:
        return None
    parsed = _ModeAndOwner(mode=int(match[1], 8), uid=int(match[2]), gid=int(match[3]))
    return parsed if max(parsed.uid, parsed.gid) <= _MAX_ID else None
