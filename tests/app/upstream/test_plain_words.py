"""Which words of containerd's error a pod may read."""

import json
import re
from base64 import b64encode
from string import ascii_letters, ascii_lowercase
from urllib.parse import quote

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from app.content.values import PullSecret
from app.upstream.plain_words import plain_words

#: Passwords that look like words are the hard ones.
SECRETS = st.text(ascii_lowercase, min_size=4) | st.text(ascii_letters + ' "\\:_-', min_size=4) | st.text(min_size=4)
#: How a response may repeat a secret.
SPELLINGS = {
    "as it is": lambda secret: secret,
    "in capitals": str.upper,
    "as a header's name": str.title,
    "cut off": lambda secret: secret[:-1] if len(secret.split()[-1]) > 4 and secret.isalpha() else secret,
    "quoted": json.dumps,
    "in a URL": lambda secret: f"https://a.test/?password={quote(secret)}",
}
PIECES = st.sampled_from(["not", "Not", "NOT", "found", "Found", "FOUND", " ", "\r\n", "_", "-", ":", '"', "\\", "?"])


@pytest.mark.parametrize(
    "error",
    [
        "EOF",
        "http2: client connection lost",
        "remote error: tls: certificate required",
        "stream error: stream ID 1; HTTP_1_1_REQUIRED; received from peer",
        "stopped after 10 redirects",
        "Unable to connect",
    ],
)
def test_an_error_of_plain_words(error: str) -> None:
    """It is shown as it is, also if the check has sent a long token."""
    token = b64encode(bytes(range(256)) * 6).decode()
    assert plain_words(error, PullSecret("id", "AWS", token)) == error


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        ("x509: certificate is valid for a.test, b.test, not c.test", "x509: certificate is valid for ... not ..."),
        ("certificate for 10.0.0.1 doesn't contain any IP SANs", "certificate for ... doesn't contain any IP SANs"),
        ('malformed HTTP response "a \\" word" here', "malformed HTTP response ... here"),
        ('a quote that is "never closed', "a quote that is ..."),
        ("blocked https://a.test/?sig=abc by policy", "blocked ... by policy"),
        ("bad line: Bearer dGhlIHRva2Vu", "bad line: Bearer ..."),
        ("bad line: Bearer ghp_abcdefghijklmnopqrstuvwxyz", "bad line: Bearer ..."),
        ("bad line: Not \r\n Found", "bad line: ..."),
        ("https://a.test/ 10.0.0.1", ""),
    ],
)
def test_gaps(error: str, shown: str) -> None:
    """Dots replace names, addresses, quoted text, URLs, tokens and "not found"."""
    assert plain_words(error, None) == shown


@given(SECRETS, st.sampled_from(list(SPELLINGS)), st.sampled_from(["username", "password", "identity_token"]))
@example("correct horse", "as a header's name", "password")
@example('a" bc "d', "as it is", "password")
def test_no_secret_gets_through(text: str, spelling: str, field: str) -> None:
    """Wherever a secret stands in an error, none of its words is shown."""
    assume(text.strip() and (text.isascii() or spelling in ("as it is", "quoted", "in a URL")))
    echo = SPELLINGS[spelling](text)

    shown = plain_words(f"{echo} {echo}: {echo}", PullSecret("id", **{field: text}))

    assert shown == ""


@given(st.text(ascii_lowercase, min_size=4), st.text(ascii_lowercase + "_-"), st.text(ascii_lowercase + "_-"))
def test_a_secret_within_a_word(password: str, before: str, after: str) -> None:
    """The whole word is left out."""
    assert plain_words(f"{before}{password}{after}", PullSecret("id", "user", password)) == ""


def test_a_login_that_looks_like_a_word() -> None:
    """The `Authorization` header has the secret in base64, which by chance can look like a word."""
    login = b64encode(b"b:a").decode()  # Yjph
    assert plain_words(f"bad line: Basic {login}", PullSecret("id", "b", "a")) == "bad line: Basic ..."


@given(st.lists(PIECES | st.text(max_size=30), max_size=200).map("".join))
@example("not not found found")
@example("word " * 10_000)
def test_any_error(error: str) -> None:
    """The result fits into a header, can't be a query or URL, and never says "not found"."""
    shown = plain_words(error, None)

    assert re.fullmatch(r"[A-Za-z0-9 '_:,;./-]{0,700}", shown)
    assert "://" not in shown
    assert not re.search("not[ _-]*found", shown, re.IGNORECASE)
