"""The mirrors that `rykte mirror add` was given. Pure."""

import re
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from app.hosts.registries import Registry, split_url
from app.hosts.schema import MARK, OPTIONS, mistakes
from app.oci.key import host_of, is_local

DEFAULT_DIAL_TIMEOUT = "200ms"

_BRACKETED_IPV4 = re.compile(r"(?<=://)\[([0-9.]+)\]", re.ASCII)
#: Matches containerd's token of any key, since the cluster's key may have changed after the node has booted.
_TOKEN = re.compile(r"Bearer rykte_[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Mirrors:
    """The mirrors that containerd asks, in this order.

    `token` is the `Authorization` header for the first mirror, and for no other host; empty for none. `header` goes to
    all mirrors. Both are secrets: only root and its group may read a file with them.

    With `resolve_tags`, the first mirror resolves tags. The others serve digests only: a proxy of Docker Hub would
    resolve `private.test/team/app:1.0` to Docker Hub's `team/app:1.0`, which may be somebody else's image. Without
    `upstream`, only the mirrors are asked. `containerd` is the major version of the node's containerd. `options` are
    for single mirrors, by URL. `is_surely_2`: the node's configuration proves that its containerd is 2.x.

    `strict`: see `Admission`. The first mirror is not asked for the tags of a registry that is strict as a whole,
    because any process may take its port while it is stopped.
    """

    urls: tuple[str, ...]
    resolve_tags: bool = True
    dial_timeout: str = DEFAULT_DIAL_TIMEOUT
    upstream: bool = True
    containerd: int = 2
    token: str = ""
    header: Mapping[str, str] = field(default_factory=dict)
    options: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    is_surely_2: bool = False
    strict: tuple[str, ...] = ()

    def table(self, url: str) -> dict[str, Any]:
        is_first = url == self.urls[0]
        capabilities = ["pull", "resolve"] if is_first else ["pull"]
        entry: dict[str, Any] = {"capabilities": capabilities, "dial_timeout": self.dial_timeout}
        if self.header:
            entry["header"] = dict(self.header)
        entry |= {**self.options.get(url, {}), MARK: True}
        if is_first and not self.resolve_tags:
            entry["capabilities"] = ["pull"]
        if self.token and is_first:
            # drop an existing `authorization`: if it is written in lower case, containerd would send both headers
            others = {name: value for name, value in entry.get("header", {}).items() if name.lower() != "authorization"}
            entry["header"] = {**others, "Authorization": self.token}
        return entry

    def for_registries(self, registries: Iterable[Registry]) -> "Mirrors":
        """Return the mirrors for a directory that these registries use."""
        is_strict = any(f"{host_of(each.host)}/".startswith(self.strict) for each in registries)
        return replace(self, resolve_tags=False) if is_strict else self

    def is_air_gap(self, registry: Registry) -> bool:
        """Return whether only the mirrors are asked. localhost is exempt, since they don't resolve its tags."""
        return not self.upstream and not is_local(registry.host)

    @property
    def has_secrets(self) -> bool:
        """Whether a header is written, which may hold credentials."""
        return any("header" in self.table(url) for url in self.urls)


def parse_mirror(text: str) -> tuple[str, dict[str, Any]]:
    """Parse a mirror's address with options, such as `https://a.test/v2/hub {skip_verify = true}`.

    `text` and the message of a `ValueError` together form a sentence. An IPv4 address may have brackets, since
    templates add them for IPv6.
    """
    address, _, table = text.strip().partition(" ")
    if "://" not in address:
        raise ValueError("has no scheme: write http://HOST:PORT, such as http://127.0.0.1:7950")
    scheme, host, path = split_url(_BRACKETED_IPV4.sub(r"\1", address))
    try:
        options = tomllib.loads(f"options = {table or '{}'}")["options"]
    except (ValueError, RecursionError) as error:
        raise ValueError(f"has options that are not valid TOML ({error}): write URL {{skip_verify = true}}") from None
    if not isinstance(options, dict):
        raise ValueError("has something after the address: write its options as in URL {skip_verify = true}")
    for name in options.keys() - OPTIONS.keys():
        raise ValueError(f"has the option {name}, which containerd does not know: write one of {', '.join(OPTIONS)}")
    for mistake in mistakes(options):
        raise ValueError(f"has options that containerd does not accept: {mistake}")
    # By default, containerd appends /v2 to the path. Prevent this if the path contains /v2/ already, as in Harbor.
    below_api = {"override_path": True} if "/v2/" in path else {}
    return f"{scheme}://{host}{path}", {**below_api, **options}


def has_token(table: Mapping[str, Any]) -> bool:
    """Return whether the host with these options gets a token of Rykte, and so is a mirror."""
    return _TOKEN.search(str(table.get("header"))) is not None


def text_has_token(content: bytes) -> bool:
    """Return whether this text of a hosts.toml has a token of Rykte anywhere."""
    return _TOKEN.search(content.decode(errors="replace")) is not None
