"""Reads an image's platform and date from its config (OCI image spec, config.md). Pure."""

from datetime import UTC, datetime
from typing import NamedTuple

import msgspec

from app.oci.platform import ANY_PLATFORM, platform_name

#: Reproducible builds claim to be from 1970 or 1980. A date before this one says nothing.
_EARLIEST_BUILD_AT = datetime(2001, 1, 1, tzinfo=UTC).timestamp()
#: WebAssembly, and data for an image volume, need no particular processor.
_NEUTRAL_ARCHITECTURES = ("wasm", "unknown")


class ImageConfig(NamedTuple):
    #: `ANY_PLATFORM` if it names none, as artifacts do.
    platform: str = ANY_PLATFORM
    #: The Unix time of the build, or None if the config has no useful date.
    built_at: float | None = None


class _ConfigFields(msgspec.Struct):
    os: str | None = None
    architecture: str | None = None
    created: str | None = None


def parse_image_config(content: bytes | None) -> ImageConfig:
    """Never raises. A missing or invalid config counts as empty, and containerd will report it."""
    try:
        fields = msgspec.json.decode(content or b"", type=_ConfigFields)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return ImageConfig()

    is_neutral = fields.architecture in _NEUTRAL_ARCHITECTURES
    platform = ANY_PLATFORM if is_neutral else platform_name(fields.os, fields.architecture)
    return ImageConfig(platform, _parse_date(fields.created))


def _parse_date(text: str | None) -> float | None:
    """Return a date of RFC 3339 as a Unix time, or None if it is missing, invalid or says nothing."""
    try:
        built_at = datetime.fromisoformat(text or "").timestamp()
    except (ValueError, OverflowError):
        return None
    return built_at if built_at >= _EARLIEST_BUILD_AT else None
