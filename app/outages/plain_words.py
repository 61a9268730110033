"""Reduces an error of containerd to words that a pod's events, the log and the API may show. Pure.

We can't pass the error on as it is. It may have a URL with a signed query, or quote a response that repeats the pull
secret. And if it says "not found", programs such as Airflow give up, although the image may exist. A list of known
errors is no way out, since it hides each cause that it lacks. So we keep the plain words, and mark the gaps:

    read tcp 10.0.0.2:41234->10.0.0.1:443: read: connection reset by peer
    read tcp ... read: connection reset by peer
"""

import re
from base64 import b64encode

from app.content.values import PullSecret

_GAP = "..."
#: The longest errors of Go have about 20 words. A longer one goes on with text of the other side.
_MAX_WORDS = 30
#: Longer words are no English, and may be tokens.
_MAX_WORD_LENGTH = 20
#: A word is left out if it has this many characters in a row in common with the secret. With three, a token of 2,000
#: characters would hide the word "EOF" in about 6 % of all cases.
_FRAGMENT_LENGTH = 4

#: Go quotes most texts of the other side.
_QUOTED = re.compile(r'"(\\.|[^"\\])*"?', re.DOTALL)
_NOT_FOUND = re.compile(r"not[\W_]*found", re.IGNORECASE)
#: No URL, query, address or host name with a dot matches this, and a token is very unlikely to.
_PLAIN_WORD = re.compile(
    r"""(
        [A-Za-z][a-z'_-]*             # refused, Proxy, doesn't
        | [A-Z]+(_[A-Z]+|_[0-9])*s?   # EOF, HTTP_1_1_REQUIRED, SANs
        | [0-9]{1,3}
        | i/o | net/http | http2 | x509
    )[:,;]?""",
    re.VERBOSE,
)


def plain_words(error: str, secret: PullSecret | None) -> str:
    """Return the plain words of this error, or "" if it has none. `secret` is the one that containerd has sent."""
    secret_fragments = set() if secret is None else _fragments(_spellings(secret))
    unquoted = _QUOTED.sub(_GAP, error)

    shown: list[str] = []
    for word in _NOT_FOUND.sub(_GAP, unquoted).split()[:_MAX_WORDS]:
        is_plain = len(word) <= _MAX_WORD_LENGTH and _PLAIN_WORD.fullmatch(word)
        if is_plain and secret_fragments.isdisjoint(_fragments(word)):
            shown.append(word)
        elif shown[-1:] != [_GAP]:
            shown.append(_GAP)
    return "" if shown == [_GAP] else " ".join(shown)


def _spellings(secret: PullSecret) -> str:
    """Return all that a registry learns of the secret. Some registries take a token as the user's name."""
    basic_login = b64encode(f"{secret.username}:{secret.password}".encode()).decode()
    return f"{secret.username} {secret.password} {secret.identity_token} {basic_login}"


def _fragments(text: str) -> set[str]:
    """Return each run of `_FRAGMENT_LENGTH` characters in the words of this text, and the shorter words as they are.

    Case and punctuation don't count. So we also find a secret that is cut off, or has become a header's name.
    """
    fragments: set[str] = set()
    for word in re.sub(r"[^a-z0-9\s]", "", text.lower()).split():
        last_start = max(0, len(word) - _FRAGMENT_LENGTH)
        fragments.update(word[start : start + _FRAGMENT_LENGTH] for start in range(last_start + 1))
    return fragments
