"""What an option of `rykte serve` is, and how its value is read; `config.py` declares the options."""

import dataclasses
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from app.config.values import boolean, path

_T = TypeVar("_T")

#: The texts from the command line by the option's `name`: several for a repeatable option, None if it is not given.
Given = Mapping[str, str | Sequence[str] | None]

_PREFIX = "RYKTE_"
_PARSERS: Mapping[object, Callable[[str], Any]] = {bool: boolean, Path: path, Path | None: path}
# Kubernetes gives each pod variables for every Service of the namespace, including one named `rykte…`.
_OF_KUBERNETES = re.compile(r"_SERVICE_(?:HOST|PORT)(?:_.*)?$|_PORT(?:_[0-9]+_[A-Z]+(?:_(?:PROTO|PORT|ADDR))?)?$")


class ConfigError(Exception):
    """The settings are invalid, and nothing was started. `mistakes` has one line for each mistake."""

    def __init__(self, mistakes: Sequence[str]) -> None:
        super().__init__("\n".join(mistakes))
        self.mistakes = tuple(mistakes)


@dataclass(frozen=True, slots=True)
class Option:
    """One option.

    - `usage`: the flag and its argument, as in `--zone NAME`.
    - `parse`: converts a text to the value. Raises a ValueError such as "is not a name: …", which the user sees as
      "--zone 'a b' is not a name: …". Fields of the types bool and Path need no parser.
    - `default`: the text to parse if the option is not given. Without one, the value is None.
    - `default_shown`: what the help and docs/reference/options.md show as the default, instead of `default`.
    - `section`: the heading in docs/reference/options.md, for this option and those below it.
    - `only_with`: the setting without which this option has no effect, such as `--store layout`.
    - `needed_by`: like `only_with`, but that setting also requires this option.
    - `field`: the field of `Config` that has the value.
    """

    usage: str
    parse: Callable[[str], Any] = str
    default: str | None = None
    default_shown: str = ""
    section: str = ""
    repeatable: bool = False
    only_with: str = ""
    needed_by: str = ""
    field: str = ""
    description: str = ""

    def help(self, description: str) -> Any:
        """Return a dataclass field with this option."""
        return dataclasses.field(metadata={"option": dataclasses.replace(self, description=description)})

    @property
    def flag(self) -> str:
        return self.usage.partition(" ")[0]

    @property
    def metavar(self) -> str:
        return self.usage.partition(" ")[2]

    @property
    def name(self) -> str:
        """The flag as an identifier: `registry_addr`."""
        return self.flag.removeprefix("--").replace("-", "_")

    @property
    def variable(self) -> str:
        """The environment variable, such as `RYKTE_REGISTRY_ADDR`."""
        return variable_of(self.flag)

    @property
    def shown_default(self) -> str:
        return self.default_shown or self.default or ("none" if self.default is None else "empty")

    @property
    def is_switch(self) -> bool:
        return self.parse is boolean

    @property
    def default_value(self) -> Any:
        if self.repeatable:
            return ()
        return None if self.default is None else self.parse(self.default)


def options_of(configuration: type) -> dict[str, Option]:
    """Return the options of a dataclass by flag, in their order."""
    options, section = {}, ""
    for field in dataclasses.fields(configuration):
        each: Option = field.metadata["option"]
        section = each.section or section
        parse = _PARSERS.get(field.type, each.parse)
        options[each.flag] = dataclasses.replace(each, parse=parse, field=field.name, section=section)
    return options


def read(options: Mapping[str, Option], given: Given, environ: Mapping[str, str]) -> tuple[dict[str, Any], list[str]]:
    """Return the values by field, and a line for each mistake. A field with a mistake has no value.

    A flag takes precedence over its variable. An empty variable counts as unset, since templates often produce one. An
    empty text after a flag is parsed like any other. White space separates the values of a repeatable variable.
    """
    values: dict[str, Any] = {}
    mistakes: list[str] = []
    for each in options.values():
        texts, source = _texts(each, given, environ)
        parsed = parse_all(each.flag, texts, each.parse, mistakes, source)
        if not texts:
            values[each.field] = each.default_value
        elif len(parsed) == len(texts):
            values[each.field] = tuple(parsed) if each.repeatable else parsed[0]
    return values, [*mistakes, *_out_of_place(options, values)]


def parse_all(
    flag: str, given: Iterable[Any], parse: Callable[[Any], _T], mistakes: list[str], source: str = ""
) -> list[_T]:
    """Parse an option's values. Adds a line to `mistakes` for each invalid one."""
    values = []
    for each in given:
        try:
            values.append(parse(each))
        except ValueError as wrong:
            mistakes.append(f"{flag} {str(each)!r}{source} {wrong}")
    return values


def _out_of_place(options: Mapping[str, Option], values: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each missing option that another setting needs, and for each option that has no effect."""
    for each in options.values():
        setting = each.only_with or each.needed_by
        flag, _, text = setting.partition(" ")
        if not setting or not values.keys() >= {each.field, options[flag].field}:
            continue
        value, applies = values[each.field], values[options[flag].field] == options[flag].parse(text)
        if applies and each.needed_by and not value:
            yield f"{setting} needs {each.usage}"
        if not applies and value and value != each.default_value:
            yield f"{each.flag} has no effect without {setting}: give both, or leave it out"


def _texts(each: Option, given: Given, environ: Mapping[str, str]) -> tuple[Sequence[str], str]:
    """Return the texts that were given for an option, and where they come from if that is a variable."""
    value = given.get(each.name)
    if value is not None and not (each.repeatable and not value):
        return ([value] if isinstance(value, str) else value), ""
    if text := environ.get(each.variable):
        return (text.split() if each.repeatable else [text]), f" (from the variable {each.variable})"
    return [], ""


def variable_of(flag: str) -> str:
    """Return the environment variable of a flag."""
    return _PREFIX + flag.removeprefix("--").replace("-", "_").upper()


def unknown_variables(options: Mapping[str, Option], environ: Mapping[str, str]) -> list[str]:
    """Return the variables that begin with `RYKTE_` but belong to no option, usually because they are misspelt."""
    known = {"RYKTE_API", *(each.variable for each in options.values())}  # other commands use RYKTE_API
    return sorted(
        name for name in environ if name.startswith(_PREFIX) and name not in known and not _OF_KUBERNETES.search(name)
    )
