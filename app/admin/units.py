"""How sizes, speeds and times are written for people. Pure."""


def size(count: float) -> str:
    """Return a number of bytes in its largest decimal unit: `1.2 GB`."""
    for exponent, unit in ((15, "PB"), (12, "TB"), (9, "GB"), (6, "MB"), (3, "kB")):
        if count >= 0.99995 * 10**exponent:  # more would be rounded to 1000.0 of the next smaller unit
            return f"{count / 10**exponent:.1f} {unit}"
    return f"{count:.0f} B"


def rate(bytes_per_s: float | None) -> str | None:
    return f"{size(bytes_per_s)}/s" if bytes_per_s else None


def span(seconds: float) -> str:
    """Return a time span in its two largest units: `3h 12m`."""
    remaining_s = max(0, int(seconds))
    parts = []
    for unit, length in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        number, remaining_s = divmod(remaining_s, length)
        if number:
            parts.append(f"{number}{unit}")
    return " ".join(parts[:2]) or "0s"


def duration(seconds: float) -> str:
    """Like `span`, but exact enough to compare short times: `40ms`, `2.5s`."""
    if seconds < 1:
        return f"{int(seconds * 1000)}ms"
    return f"{seconds:.1f}s" if seconds < 60 else span(seconds)
