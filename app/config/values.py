"""Parsers of the options' texts. Each returns the value, or raises ValueError with what is wrong and what to write.

The error continues the flag and the text, as in "--dial-timeout '20' has no unit: write 20ms or 20s". Pure.
"""

import ipaddress
import re
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from app.net.address import Address, client_address
from app.oci.key import InvalidName, canonical, host_of, parse_registry, parse_repository

_T = TypeVar("_T")

_DURATION_PART = re.compile(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h)")
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}
_BYTES = {"": 1, "B": 1, "kB": 10**3, "MB": 10**6, "GB": 10**9}
_BOOLEANS = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}
_HOST_AND_PORT = re.compile(r"(?:\[(?P<v6>[^\[\]]*)\]|(?P<host>[^:\[\]]*))(?::(?P<port>[0-9]{1,5}))?")

_LABEL = r"[A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?"
_KUBERNETES_NAME = r"[a-z0-9](?:[a-z0-9.-]*[a-z0-9])?"
_DNS_LABEL = r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)"


def _parser(parse: Callable[[str], _T | None], refusal: str) -> Callable[[str], _T]:
    """Return a parser that raises ValueError with `refusal` if `parse` returns None or raises a ValueError."""

    def checked(text: str) -> _T:
        try:
            value = parse(text)
        except ValueError:
            value = None
        if value is None:
            raise ValueError(refusal)
        return value

    return checked


def _name(expression: str, longest: int, refusal: str) -> Callable[[str], str]:
    return _parser(lambda text: text if len(text) <= longest and re.fullmatch(expression, text) else None, refusal)


def label(longest: int, *, may_be_empty: bool = False) -> Callable[[str], str]:
    """Return a parser of names in the form of a Kubernetes label's value, with at most `longest` characters."""
    refusal = f"is not a name: write at most {longest} letters, digits, dots, dashes and underscores"
    return _name(f"(?:{_LABEL})?" if may_be_empty else _LABEL, longest, refusal)


#: 253 characters are the maximum for the name of a Kubernetes node.
node_name = label(253)
#: As containerd's package `identifiers` defines it. containerd refuses any other name.
containerd_namespace = _name(r"[A-Za-z0-9]+(?:[-._][A-Za-z0-9]+)*", 76, "is not a containerd namespace, such as k8s.io")
#: With or without a final dot.
dns_name = _name(rf"(?:{_DNS_LABEL}\.)*{_DNS_LABEL}\.?", 253, "is not a DNS name: write one like members.example.com")
#: The name of an object or a namespace (RFC 1123).
kubernetes_name = _name(_KUBERNETES_NAME, 253, "is not a name in Kubernetes: write lower-case letters, digits, - and .")
#: The key of a taint in Kubernetes: a name of at most 63 characters, usually after a domain and a slash.
taint_key = _name(
    rf"(?:{_KUBERNETES_NAME}/)?(?=[^/]{{1,63}}\Z){_LABEL}",
    317,
    "is not the key of a taint: write one such as example.com/mirror-not-ready, without its effect",
)
path = _parser(lambda text: Path(text) if text and "\0" not in text else None, "is not a path, such as /var/lib/rykte")
boolean = _parser(lambda text: _BOOLEANS.get(text.lower()), "is neither yes nor no: write true or false")


def choice(*names: str) -> Callable[[str], str]:
    return _parser(lambda text: text if text in names else None, f"is not a choice here: write {' or '.join(names)}")


def count(minimum: int, maximum: int) -> Callable[[str], int]:
    """Return a parser of whole numbers. Both limits are allowed."""
    return _parser(
        lambda text: int(text) if re.fullmatch(r"[0-9]{1,9}", text) and minimum <= int(text) <= maximum else None,
        f"is not a valid number: write {minimum} to {maximum}",
    )


def slowdown(text: str) -> float:
    """Parse a factor from 1 to 1000. `off` is infinite."""
    if text == "off":
        return float("inf")
    if not re.fullmatch(r"[0-9]{1,4}(?:\.[0-9]{1,9})?", text) or not 1 <= float(text) <= 1000:
        raise ValueError("is not a valid factor: write a number from 1 to 1000, such as 1.5, or off")
    return float(text)


def duration(minimum: str, maximum: str) -> Callable[[str], float]:
    """Return a parser from `20ms`, `1.5s` or `1m30s` to seconds. Both limits are allowed."""

    def parse(text: str) -> float:
        value = seconds(text)
        if not seconds(minimum) <= value <= seconds(maximum):
            raise ValueError(f"is out of range: write {minimum} to {maximum}")
        return value

    return parse


def seconds(text: str) -> float:
    """Parse a duration with units, as Go programs write it."""
    if text and not _DURATION_PART.sub("", text):
        return sum(float(number) * _SECONDS[unit] for number, unit in _DURATION_PART.findall(text))
    if re.fullmatch(r"[0-9]{1,9}(?:\.[0-9]{1,9})?", text):
        raise ValueError(f"has no unit: write {text}ms or {text}s")
    raise ValueError("is not a duration: write a number and ms, s, m or h, such as 20ms or 1m30s")


def rate(text: str) -> int:
    """Parse a number of bytes (per second), with or without a decimal unit."""
    found = re.fullmatch(r"([0-9]{1,9})(B|kB|MB|GB|)", text)
    if found is None:
        raise ValueError("is not a number of bytes: write a whole number and kB, MB or GB, such as 25MB, or 0")
    return int(found[1]) * _BYTES[found[2]]


def pattern(text: str) -> re.Pattern[str]:
    """Compile a regular expression. Refuses one that Python warns about, such as `[[:alpha:]]`."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", FutureWarning)
            return re.compile(text)
    except (re.error, FutureWarning, OverflowError, RecursionError) as error:
        raise ValueError(f"is not a regular expression that Python understands ({error})") from None


#: The regular expression that matches nothing.
NO_PATTERN = "(?!)"


def optional_pattern(text: str) -> re.Pattern[str]:
    """Compile a regular expression; an empty text matches nothing."""
    return pattern(text or NO_PATTERN)


#: A registry's host as in image names, with an optional port. `https://` in front is ignored.
registry = _parser(
    lambda text: canonical(parse_registry(re.sub(r"^https?://|/$", "", text))),
    "is not a registry: write a host and perhaps a port, such as docker.io or reg.test:5000",
)


def _strict_registry(text: str) -> str:
    if text == "*":
        return ""
    host, slash, repository = re.sub(r"^https?://|(/v1)?/$", "", text).partition("/")  # as in index.docker.io/v1/
    name = host_of(parse_registry(host))
    # Refuse a host without a dot or port: `team/app` is a repository of Docker Hub. Also refuse hosts such as
    # `hub.docker.io`, which are no registry. `host_of` has already replaced Docker Hub's registry hosts by `docker.io`.
    if not (set(".:") & set(host) or host == "localhost") or name.endswith(".docker.io"):
        raise InvalidName("registry", host)
    return f"{name}/{parse_repository(repository)}/" if slash else f"{name}/"


#: Returns the prefix of the repositories' names, such as `registry.example/team/`; for `*` an empty text. The
#: registry's port is left out, since containerd's labels lack it.
strict_registry = _parser(
    _strict_registry,
    "is not a registry or repository: write one such as registry.example, registry.example/team or docker.io/team,"
    " or * for all",
)


def listen_address(text: str) -> Address:
    """Parse `127.0.0.1:7950`, `[::1]:7950`, or `:7950` for all interfaces, which gives an empty host."""
    host, port = _host_and_port(text)
    if port is None:
        raise ValueError("has no port: write :7950 for all interfaces, 127.0.0.1:7950 or [::1]:7950")
    return (host and _ip(host)), port


def agent_address(text: str) -> Address:
    """Parse `127.0.0.1:7373` or `[::1]:7373`."""
    host, port = listen_address(text)
    if not host:
        raise ValueError("has no host: write 127.0.0.1:7373 or [::1]:7373")
    return host, port


def ip_address(text: str) -> str:
    """Parse an IPv4 or IPv6 address that other nodes can reach."""
    address = _ip(text.removeprefix("[").removesuffix("]"))
    parsed = ipaddress.ip_address(address)
    if parsed.is_unspecified or parsed.is_multicast or address == "255.255.255.255":
        raise ValueError("can't be reached by others: write one of this machine's own addresses, see `ip address`")
    if parsed.version == 6 and parsed.is_link_local:
        raise ValueError("is link-local, so others can't reach it: write a global or unique local address")
    return address


def peers(text: str) -> tuple[tuple[str, int | None], ...]:
    """Parse a list of `host[:port]` with commas between them."""
    return tuple(peer(part.strip()) for part in text.split(",") if part.strip())


def peer(text: str) -> tuple[str, int | None]:
    """Parse `host[:port]`. The host is a name or an address."""
    host, port = _host_and_port(text)
    if not host:
        raise ValueError(f"names no host in {text!r}: write host or host:port, several with commas between them")
    return (host if is_ip(host) else dns_name(host)), port


def _host_and_port(text: str) -> tuple[str, int | None]:
    """Split `host:port`, `host`, `:port`, `[v6]:port`, `[v6]` or a bare IPv6 address."""
    if is_ip(text):
        return text, None
    found = _HOST_AND_PORT.fullmatch(text)
    if found is None or (found["port"] and not 0 < int(found["port"]) < 65536):
        raise ValueError("is not an address: write HOST:PORT with a port from 1 to 65535, IPv6 as in [::1]:7950")
    host = found["host"] if found["v6"] is None else _ip(found["v6"])
    return host, (int(found["port"]) if found["port"] else None)


def is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _ip(text: str) -> str:
    """Return an address in its shortest form; an IPv4 address that is written as IPv6 becomes IPv4."""
    try:
        return str(client_address(text))
    except ValueError:
        raise ValueError(f"has {text!r} where an IP address is needed: write one such as 127.0.0.1 or [::1]") from None
