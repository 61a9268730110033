"""Reading the key file, and following its changes."""

import hmac
from pathlib import Path
from typing import Any

import gevent
import pytest
from structlog.testing import capture_logs

from app.access.access import Access, bearer_header, http_key
from app.access.key_file import MAX_KEY_FILE_BYTES, KeyFile, KeyFileError, parse_keys, read_http_keys
from gossip.wire.keyring import MAX_KEYS, ClusterKey
from tests.mounted_secret import MountedSecret

FIRST, SECOND, SHORT = ClusterKey(b"1" * 32), ClusterKey(b"2" * 32), ClusterKey(b"3" * 16)


def write(path: Path, *keys: ClusterKey) -> Path:
    path.write_text("".join(f"{key.text()}\n" for key in keys))
    return path


def loaded(path: Path) -> KeyFile:
    keys = KeyFile(path, Access((), float), encrypts_gossip=True)
    keys.load()
    return keys


def gossip_key(key: ClusterKey) -> ClusterKey:
    """Derive a gossip key as RFC 5869 says. Nodes of different versions must agree on it."""
    extracted = hmac.digest(bytes(32), key.secret, "sha256")
    return ClusterKey(hmac.digest(extracted, b"rykte gossip 1\x01", "sha256"))


def ring(keys: KeyFile) -> tuple[ClusterKey, ...]:
    """Return the keys whose gossip keys are in the keyring."""
    assert keys.keyring is not None
    origins = {gossip_key(key): key for key in (FIRST, SECOND, SHORT)}
    return tuple(origins[key] for key in keys.keyring.keys)


def accepted(access: Access) -> list[ClusterKey]:
    """Return the keys whose token is accepted from containerd."""
    tokens = {key: bearer_header(http_key(key.text().encode())) for key in (FIRST, SECOND, SHORT)}
    return [key for key, token in tokens.items() if access.has_bearer_token(token)]


def looked(keys: KeyFile) -> list[Any]:
    """Look at the file again, and return the new log lines."""
    with capture_logs() as lines:
        keys.reload()
    return lines


def test_no_key_file() -> None:
    """Without a path there is no keyring."""
    keys = KeyFile(None, Access((), float), encrypts_gossip=True)
    keys.load()
    keys.start()
    keys.reload()
    keys.stop()
    assert keys.keyring is None


def test_first_key_is_the_primary_one(tmp_path: Path) -> None:
    """The order of the keys is kept, their number is logged, and a byte order mark is ignored."""
    path = tmp_path / "keys"
    path.write_text(f"\ufeff{FIRST.text()}\n{SECOND.text()}\n", encoding="utf-8")
    path.chmod(0o600)
    with capture_logs() as lines:
        assert ring(loaded(path)) == (FIRST, SECOND)
    assert [(line["event"], line["keys"]) for line in lines] == [("read the key file", 2)]


def test_all_users_can_read_the_file(tmp_path: Path) -> None:
    """If all users can read the file, a warning is logged."""
    path = write(tmp_path / "keys", FIRST)
    path.chmod(0o644)
    with capture_logs() as lines:
        assert ring(loaded(path)) == (FIRST,)
    (warning,) = (line for line in lines if line["log_level"] == "warning")
    assert warning["path"] == str(path)


def test_http_keys_follow_the_file(tmp_path: Path) -> None:
    """The HTTP keys follow the file, also without encrypted gossip. An empty file changes nothing."""
    path = write(tmp_path / "keys", FIRST)
    access = Access((), float)
    keys = KeyFile(path, access, encrypts_gossip=False)
    keys.load()
    assert keys.keyring is None
    assert accepted(access) == [FIRST]
    write(path, SECOND, SHORT)
    looked(keys)
    assert accepted(access) == [SECOND, SHORT]
    write(path)
    looked(keys)
    assert accepted(access) == [SECOND, SHORT]
    write(path, SHORT)
    assert read_http_keys(path) == (http_key(SHORT.text().encode()),)


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        (None, "can't be read.*No such file.*rykte keygen"),
        (b"", "has no key"),
        (b"\n\xff\xfe\n", "line 2: a key is written in base64"),
        (b"#" * (MAX_KEY_FILE_BYTES + 1), "more than 16384 bytes"),
    ],
)
def test_a_bad_file_at_the_start(tmp_path: Path, content: bytes | None, complaint: str) -> None:
    """If the file is invalid at the start, the error names `--key-file`, the path and the fix."""
    path = tmp_path / "keys"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(KeyFileError, match=complaint) as refused:
        loaded(path)
    assert str(refused.value).startswith(f"--key-file '{path}'")


def test_changed_file(tmp_path: Path) -> None:
    """After a change, the new keys are used, and their number is logged once."""
    path = write(tmp_path / "keys", FIRST)
    keys = loaded(path)
    assert looked(keys) == []
    write(path, SECOND, FIRST)
    (line,) = looked(keys)
    assert (line["log_level"], line["event"], line["keys"]) == ("info", "the keys have changed", 2)
    assert not any(key.text() in str(line) for key in (FIRST, SECOND))
    assert ring(keys) == (SECOND, FIRST)
    assert looked(keys) == []


def test_mounted_secret(tmp_path: Path) -> None:
    """Changes of a mounted Secret are noticed each time."""
    mounted = MountedSecret(tmp_path / "gossip", {"keys": f"{FIRST.text()}\n", "other": "{}"})
    keys = loaded(tmp_path / "gossip" / "keys")
    for wanted in ((FIRST, SECOND), (SECOND, FIRST), (SECOND,)):
        mounted.write({"keys": "".join(f"{key.text()}\n" for key in wanted), "other": "{}"})
        assert [line["event"] for line in looked(keys)] == ["the keys have changed"]
        assert ring(keys) == wanted
        mounted.write({"keys": "".join(f"{key.text()}\n" for key in wanted), "other": "{ }"})
        assert looked(keys) == []


def test_file_becomes_invalid(tmp_path: Path) -> None:
    """If the file becomes invalid, the previous keys stay in use, and each problem is logged once."""
    path = write(tmp_path / "keys", FIRST)
    keys = loaded(path)
    for spoil in (lambda: path.write_text("half a ke"), lambda: path.write_text(""), path.unlink):
        spoil()
        (line,) = looked(keys)
        assert line["log_level"] == "error"
        assert str(path) in line["error"]
        assert "half" not in line["error"]
        assert looked(keys) == []
        assert ring(keys) == (FIRST,)
    write(path, SECOND, FIRST)
    looked(keys)
    assert ring(keys) == (SECOND, FIRST)


def test_file_is_deleted_twice(tmp_path: Path) -> None:
    """A file that disappears twice is logged twice."""
    path = write(tmp_path / "keys", FIRST)
    keys = loaded(path)
    for _ in range(2):
        path.unlink()
        assert [line["log_level"] for line in looked(keys)] == ["error"]
        write(path, FIRST)
        assert looked(keys) == []


def test_start_and_stop(tmp_path: Path) -> None:
    """`stop` can be called twice, and without `start`."""
    keys = loaded(write(tmp_path / "keys", FIRST))
    keys.stop()
    keys.start()
    gevent.sleep(0)
    keys.stop()
    keys.stop()


def test_format_of_the_file() -> None:
    """Blank lines, comments and spaces around a key are ignored."""
    text = f"# sealing since May\n\n  {FIRST.text()}  # new\n\t\n{SECOND.text()}\r\n#{SHORT.text()}\n{SHORT.text()}"
    assert parse_keys(text) == (FIRST, SECOND, SHORT)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "has no key"),
        ("\n# nothing yet\n", "has no key"),
        (f"{FIRST.text()}\n\nsecret!", "line 3: a key is written in base64"),
        (f"# a\n{FIRST.text()[:20]}", "line 2: a key has 16, 24 or 32 bytes, this one 15"),
        (f'["{FIRST.text()}"]', "line 1: a key is written in base64"),
        (f"{FIRST.text()} {SECOND.text()}", "line 1: a key is written in base64"),
        (
            "\n".join(ClusterKey(bytes((number,)) * 16).text() for number in range(MAX_KEYS + 1)),
            "17 keys, the limit is 16",
        ),
    ],
)
def test_mistakes(text: str, complaint: str) -> None:
    """The error for an invalid line has the line's number and the fix, but not the key."""
    with pytest.raises(ValueError, match=complaint) as refused:
        parse_keys(text)
    shown = str(refused.value)
    assert "rykte keygen" in shown or "remove" in shown
    assert not any(word in shown for word in text.split() if len(word) > 6)
