"""Formats sizes, speeds and times for people. Pure."""

_BYTES_PER_UNIT = {"PB": 10**15, "TB": 10**12, "GB": 10**9, "MB": 10**6, "kB": 10**3}
_SECONDS_PER_UNIT = {"d": 86400, "h": 3600, "m": 60, "s": 1}


def format_size(byte_count: float) -> str:
    """Return a number of bytes in its largest decimal unit: `1.2 GB`."""
    for unit, unit_bytes in _BYTES_PER_UNIT.items():
        # We change the unit a little early, or 999,960 bytes would be rounded to `1000.0 kB`.
        if byte_count >= 0.99995 * unit_bytes:
            return f"{byte_count / unit_bytes:.1f} {unit}"
    return f"{byte_count:.0f} B"


def format_rate(bytes_per_s: float | None) -> str | None:
    """Return a speed as `2.5 MB/s`, or None if it is 0 or unknown."""
    return f"{format_size(bytes_per_s)}/s" if bytes_per_s else None


def format_span(seconds: float) -> str:
    """Return a time span in its two largest units: `3h 12m`."""
    remaining_s = max(0, int(seconds))
    parts = []
    for unit, unit_s in _SECONDS_PER_UNIT.items():
        number, remaining_s = divmod(remaining_s, unit_s)
        if number:
            parts.append(f"{number}{unit}")
    return " ".join(parts[:2]) or "0s"


def format_duration(seconds: float) -> str:
    """Like `format_span`, but exact enough to compare short times: `40ms`, `2.5s`."""
    if seconds < 1:
        return f"{int(seconds * 1000)}ms"
    if seconds < 60:
        return f"{seconds:.1f}s"
    return format_span(seconds)
