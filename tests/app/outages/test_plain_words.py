"""Tests for which words of containerd's error a pod may read in its events.

When a registry fails, Rykte passes containerd's error on to the pod. That error may quote the registry's response,
which may repeat a pull secret, a token or a signed URL. So `plain_words` keeps only ordinary words:

    read tcp 10.0.0.2:41234->10.0.0.1:443: read: connection reset by peer
    read tcp ... read: connection reset by peer

It also leaves out each word that shares four characters in a row with the pull secret. And it hides "not found",
because programs such as Airflow then give up, although the image may exist.
"""

import json
import re
from base64 import b64encode
from string import ascii_letters, ascii_lowercase
from urllib.parse import quote

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from app.content.values import PullSecret
from app.outages.plain_words import plain_words

#: Secrets of at least four characters. Many consist of letters, since only those could pass as ordinary words.
ANY_SECRET = st.text(ascii_lowercase, min_size=4) | st.text(ascii_letters + ' "\\:_-', min_size=4) | st.text(min_size=4)


def _cut_off_last_letter(secret: str) -> str:
    is_still_recognizable = secret.isalpha() and len(secret) > 4
    return secret[:-1] if is_still_recognizable else secret


#: How a response may repeat a secret.
SPELLINGS = {
    "as it is": lambda secret: secret,
    "in capitals": str.upper,
    "as a header's name": str.title,
    "cut off": _cut_off_last_letter,
    "quoted": json.dumps,
    "in a URL": lambda secret: f"https://a.test/?password={quote(secret)}",
}
#: Pieces that add up to the spellings of "not found", and to quotes and line breaks.
TRICKY_PIECES = st.sampled_from(
    ["not", "Not", "NOT", "found", "Found", "FOUND", " ", "\r\n", "_", "-", ":", '"', "\\", "?"]
)


# -- what is kept, and what is replaced --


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
def test_plain_words_are_kept_even_if_the_secret_is_a_long_token(error: str) -> None:
    """A long token contains many short runs of letters by chance, which must not hide ordinary words."""
    token = b64encode(bytes(range(256)) * 6).decode()  # 2,048 characters, about as long as a password of AWS

    assert plain_words(error, PullSecret("id", "AWS", token)) == error


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        pytest.param(
            "x509: certificate is valid for a.test, b.test, not c.test",
            "x509: certificate is valid for ... not ...",
            id="host names",
        ),
        pytest.param(
            "certificate for 10.0.0.1 doesn't contain any IP SANs",
            "certificate for ... doesn't contain any IP SANs",
            id="address",
        ),
        pytest.param('malformed HTTP response "a \\" word" here', "malformed HTTP response ... here", id="quote"),
        pytest.param('a quote that is "never closed', "a quote that is ...", id="open quote"),
        pytest.param("blocked https://a.test/?sig=abc by policy", "blocked ... by policy", id="URL"),
        pytest.param("bad line: Bearer dGhlIHRva2Vu", "bad line: Bearer ...", id="base64"),
        pytest.param("bad line: Bearer ghp_abcdefghijklmnopqrstuvwxyz", "bad line: Bearer ...", id="long token"),
        pytest.param("bad line: Not \r\n Found", "bad line: ...", id="not found"),
        pytest.param("https://a.test/ 10.0.0.1", "", id="no word is left"),
    ],
)
def test_dots_replace_all_that_is_no_plain_word(error: str, shown: str) -> None:
    assert plain_words(error, secret=None) == shown


# -- no form of the pull secret is shown --


@given(
    text=ANY_SECRET,
    spelling=st.sampled_from(list(SPELLINGS)),
    field=st.sampled_from(["username", "password", "identity_token"]),
)
@example(text="correct horse", spelling="as a header's name", field="password")
@example(text='a" bc "d', spelling="as it is", field="password")
def test_an_error_that_only_repeats_the_secret_is_hidden_in_every_spelling(
    text: str, spelling: str, field: str
) -> None:
    assume(text.strip())
    # Outside ASCII, a change of case can give other letters: "ß" becomes "SS".
    assume(text.isascii() or spelling in ("as it is", "quoted", "in a URL"))
    echo = SPELLINGS[spelling](text)

    shown = plain_words(f"{echo} {echo}: {echo}", PullSecret("id", **{field: text}))

    assert shown == ""


@given(
    password=st.text(ascii_lowercase, min_size=4),
    before=st.text(ascii_lowercase + "_-"),
    after=st.text(ascii_lowercase + "_-"),
)
def test_a_word_that_contains_a_secret_is_left_out(password: str, before: str, after: str) -> None:
    assert plain_words(f"{before}{password}{after}", PullSecret("id", "user", password)) == ""


def test_the_base64_of_a_login_is_hidden_although_it_looks_like_a_word() -> None:
    """The `Authorization` header has the secret in this form."""
    login = b64encode(b"b:a").decode()  # Yjph

    assert (
        plain_words(f"bad line: Basic {login}", PullSecret("id", username="b", password="a")) == "bad line: Basic ..."
    )


# -- any error at all --


@given(st.lists(TRICKY_PIECES | st.text(max_size=30), max_size=200).map("".join))
@example("not not found found")
@example("word " * 10_000)
def test_the_shown_text_is_safe_for_any_error(error: str) -> None:
    shown = plain_words(error, secret=None)

    # The text goes into an HTTP header. It has at most 30 words of 20 characters, and their separators.
    assert re.fullmatch(r"[A-Za-z0-9 '_:,;./-]{0,700}", shown)
    assert "://" not in shown
    assert not re.search("not[ _-]*found", shown, re.IGNORECASE)
