"""Any text in the options and environment variables gives a `Config`, or a `ConfigError` that names the options.

An operator who mistypes a value must get one line for each mistake, beginning with the option's flag, and no traceback.
"""

from hypothesis import given
from hypothesis import strategies as st

from app.config.config import OPTIONS, Config
from app.config.option import ConfigError, Option

_OPTIONS = tuple(OPTIONS.values())
_FLAGS = tuple(OPTIONS)
# Random text rarely gets far in a parser, so texts are also joined from pieces that mean something to one.
_SPECIAL_CHARACTERS = tuple("|:[],.-/(*0é٣\0\n ")
_WORDS = ("", "5000", "65536", "127.0.0.1", "::1", "fe80::1%lo", "1s", "ms", "docker.io", "static", "layout", "true")
_REGEX_TOO_LARGE_TO_COMPILE = "{1,99999999999}"
_TOO_LONG_NAME = "a" * 300
_PIECES = st.sampled_from((*_SPECIAL_CHARACTERS, *_WORDS, _REGEX_TOO_LARGE_TO_COMPILE, _TOO_LONG_NAME))
_TEXT = st.one_of(st.lists(_PIECES, max_size=4).map("".join), st.text(max_size=20))
_COMMAND_LINES = st.fixed_dictionaries(
    {}, optional={option.name: st.lists(_TEXT, max_size=3) if option.repeatable else _TEXT for option in _OPTIONS}
)
_ENVIRONMENTS = st.fixed_dictionaries({}, optional={option.variable: _TEXT for option in _OPTIONS})


@given(_COMMAND_LINES, _ENVIRONMENTS)
def test_any_text_gives_valid_ports_or_mistakes_that_name_their_options(
    command_line: dict[str, str | list[str]], environ: dict[str, str]
) -> None:
    try:
        config = Config.from_options(command_line, environ, host_name=lambda: "n", route_address=lambda **_: "10.0.0.1")
    except ConfigError as error:
        mistakes = error.mistakes
    else:
        for _host, port in (config.registry_addr, config.metrics_addr, config.gossip_addr):
            assert 0 < port < 65536
        return

    assert mistakes
    assert [line for line in mistakes if not line.startswith(_FLAGS)] == []


@given(st.sampled_from(_OPTIONS), _TEXT)
def test_each_parser_returns_or_raises_value_error_with_a_message(option: Option, text: str) -> None:
    """Any other exception would hide the mistakes in the remaining options."""
    try:
        option.parse(text)
    except ValueError as error:
        assert str(error)  # noqa: PT017 - either outcome is right here
