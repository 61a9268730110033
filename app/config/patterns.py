"""Finds regular expressions that can't mean what their author has meant. No I/O.

The options for tags and filters decide who gets which image, and a wrong pattern still compiles. The wildcard `v*`
means "any number of v", so as `--immutable-tags` it opens every image. The filter `https://registry.example` is found
in no image name, so it protects nothing.

A mistake keeps the mirror from starting, so the rules here must not object to a pattern that works. What is merely
unlikely is left to `app/doctor/safety_settings.py`. The chart has the same rules in `_patterns.tpl`, so that it refuses
a value before a rollout. `tests/typed_settings.py` has the examples that both must judge alike.
"""

import re

#: The regular expression that matches nothing.
NO_PATTERN = "(?!)"

_USUAL_NAME = "docker.io/library/nginx:latest"
#: This has the form of an image name, but no letter or digit.
_BLANK_NAME = "~.~/~:~"

_LOOKAROUND = r"\(\?<?[=!]"
#: A comment, the flags or the kind of a group, and a count such as `{1,3}`.
_SYNTAX = r"\(\?#[^)]*\)|\(\?(P<\w+>|<?[=!]|>|[a-zA-Z-]*:?)|\{[0-9]*,?[0-9]*\}"
_CLASS = r"\[\^?\]?(\\.|[^\]\\])*\]"
_NEGATED_CLASS = r"\[\^\]?(\\.|[^\]\\])*\]"
#: A group or a character that a name need not have, as in `(https://)?` and `(?!https://)`.
_OPTIONAL = r"\(\?<?![^()]*\)|\([^()]*\)[?*]|[ ,][?*]"

#: What no image name has, and the advice for a pattern that demands it.
_IMPOSSIBLE_TEXTS = {
    r":\\?/\\?/": r"has a scheme, which no image name has: begin with the host, as in ^registry\.example/",
    r"[,;]": "has a comma or semicolon, which no image name has: write | between alternatives",
    r"[\s#]": "has a blank, a line break or a comment, which no image name has: leave that out (in YAML, use |- or >-)",
    r"\\\\": "has two backslashes in a row, but no image name has a backslash: write only one",
    r"""["'`!=&%<>~]|[^ -~]""": "has a quote or another character that no image name has: leave that out",
    r"^/\^|\$/[a-z]*$": "is enclosed in slashes: leave them out",
    r"[/:]\*[/:.-]?[A-Za-z0-9]|:[A-Za-z]\*(\.\*)*($|[$|)])": (
        "uses * as a wildcard, but it repeats the character before it: write .*"
    ),
}


def find_mistake(pattern: re.Pattern[str]) -> str | None:
    """Return what is wrong with the pattern and what to write instead, as the message of a parser in `values.py`."""
    text = pattern.pattern
    if not text:
        return "is empty, and so matches every image: leave it out, or write . for all images"

    # With the flag `(?x)`, blanks and comments are not part of the pattern.
    if pattern.flags & re.VERBOSE:
        return None

    demanded_text = re.sub(_SYNTAX, "", re.sub(_OPTIONAL, "_", re.sub(_CLASS, "_", text)))
    for impossible_text, advice in _IMPOSSIBLE_TEXTS.items():
        if re.search(impossible_text, demanded_text):
            return advice

    if re.fullmatch(r"\[[^\]]*,[^\]]*\]", text):
        return "is a list, but brackets match any one of their characters: write | between alternatives"
    if _is_whole_name_without_slash(text):
        return "matches no image, since names begin with their registry: write :v1$ for a tag, or /nginx: for an image"
    if _matches_without_its_words(pattern):
        return (
            "matches every image, also without the text that it names (* means any number or none, and an alternative"
            " may be empty): write :v[^/]*$ for the tags v*, or . for all images"
        )
    return None


def has_words(text: str) -> bool:
    r"""Return whether a pattern asks for letters or digits, as `v*` and `\d` do, unlike `.*`, `@` and `\S+`."""
    return re.search(r"[A-Za-z0-9]", re.sub(rf"{_SYNTAX}|{_NEGATED_CLASS}|\\[^d]", "", text)) is not None


def _matches_without_its_words(pattern: re.Pattern[str]) -> bool:
    # A pattern such as `^(?!.*:latest$)` names what it must not match.
    if re.search(_LOOKAROUND, pattern.pattern) or not has_words(pattern.pattern):
        return False
    return all(pattern.search(name) for name in (_BLANK_NAME, _USUAL_NAME))


def _is_whole_name_without_slash(text: str) -> bool:
    """Return whether the pattern reaches from `^` to `$`, but can't match a slash, like `^v[0-9]+$`."""
    is_whole_name = re.fullmatch(r"\^([^|()]|\([^()]*\))*\$", text) is not None

    # A range that begins before the slash in ASCII may include it, like `[!-~]`.
    if not is_whole_name or re.search(r"/|\[\^|\\[SWDx]|\[[^\]]*[!-.]-[^\]]", text):
        return False
    return "." not in re.sub(rf"{_CLASS}|\\.", "", text)
