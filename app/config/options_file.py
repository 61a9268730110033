"""Reads the options that an operator may have to change during an outage (`--options-file`), while the node runs.

A restart of all mirrors is the last thing that an outage needs: each node is without its mirror for a while, and the
mirrors forget what they have seen. So these options can also stand in a file, which we poll as we do the key file:

    shared-registry = ["registry.example/team"]
    stale-tags = '^docker[.]io/'

A bad file never stops a mirror, not even at the start. All nodes get the same file at once, so each pod that restarts
later would stay down.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
import structlog

from app.background import BackgroundTask
from app.config.config import OPTIONS, Config
from app.config.option import ConfigError, read_options
from app.signals import Signal

log = structlog.get_logger()

OPTIONS_FILE_INTERVAL_S = 2.0
#: A ConfigMap can't have more.
MAX_OPTIONS_FILE_BYTES = 1024 * 1024


class _FileContent(msgspec.Struct, rename="kebab", forbid_unknown_fields=True):
    """The texts of the options, by `Option.name`."""

    shared_registry: list[str] = []
    stale_tags: str = ""


def apply_options_file(config: Config, text: str) -> Config:
    """Return the configuration with the options of this file's text. Raises `ConfigError` with all mistakes."""
    try:
        content = msgspec.toml.decode(text, type=_FileContent)
    except msgspec.DecodeError as error:
        example = """write lines such as shared-registry = ["*"] and stale-tags = '^docker\\.io/'"""
        raise ConfigError([f"{error}: {example}"]) from None

    given: Mapping[str, Any] = {name: texts for name, texts in msgspec.structs.asdict(content).items() if texts}
    in_file = {flag: option for flag, option in OPTIONS.items() if option.name in given}

    # `--stale-tags` has no effect without this option.
    condition = {"--resolve-tags": OPTIONS["--resolve-tags"]}
    draft = read_options(in_file | condition, {**given, "resolve_tags": str(config.resolve_tags)}, environ={})

    # Whichever won, the operator could change the other one, and nothing would happen.
    for option in in_file.values():
        if getattr(config, option.field_name) != option.default_value:
            draft.mistakes.append(f"{option.flag} is also given as a flag or as {option.variable}: remove one of them")

    if draft.mistakes:
        raise ConfigError(draft.mistakes)
    return replace(config, **draft.values)


@dataclass(eq=False)
class OptionsFile:
    """Keeps `config` up to date. Without `--options-file`, that stays `config_at_start`."""

    config_at_start: Config

    def __post_init__(self) -> None:
        self.config = self.config_at_start
        #: Sent with the new `config`.
        self.changed: Signal[[Config]] = Signal()
        #: Why the file can't be used, or "". `rykte doctor` reports it.
        self.problem = ""
        self._reload_task = BackgroundTask("options file", self.reload, retry_s=OPTIONS_FILE_INTERVAL_S)

    def start(self) -> None:
        """Read the file now, and from now on."""
        self._reload_task.start(self.reload() or 0.0)

    def stop(self) -> None:
        self._reload_task.stop()

    def reload(self) -> float | None:
        """Read the file, and use its options if they have changed. Returns the seconds until the next read, if any."""
        path = self.config_at_start.options_file
        if path is None:
            return None

        try:
            config = apply_options_file(self.config_at_start, _read_text(path))
        except ConfigError as error:
            problem = f"--options-file '{path}': {'; '.join(error.mistakes)}"
            if problem != self.problem:
                log.error("can't use the options file, the values read before stay in use", error=problem)
            self.problem = problem
            return OPTIONS_FILE_INTERVAL_S

        self.problem = ""
        if config != self.config:
            self.config = config
            log.info(
                "the options have changed",
                shared_registries=[prefix.removesuffix("/") or "*" for prefix in config.shared_registries],
                stale_tags=config.stale_tags.pattern if config.has_stale_tags else "",
            )
            self.changed.send(config)
        return OPTIONS_FILE_INTERVAL_S


def _read_text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            content = file.read(MAX_OPTIONS_FILE_BYTES + 1)
        if len(content) > MAX_OPTIONS_FILE_BYTES:
            raise ConfigError([f"it has more than {MAX_OPTIONS_FILE_BYTES} bytes"])
        return content.decode("utf-8-sig")  # `-sig` drops an editor's byte order mark
    except OSError as error:
        raise ConfigError([f"it can't be read ({error.strerror})"]) from error
    except UnicodeDecodeError:
        raise ConfigError(["it is not in UTF-8"]) from None
