"""Names the registries, and the directories in which containerd looks for their settings. Pure.

containerd's `config_path` lists one or more *certs directories*. For a pull from `reg.test:5000`, containerd goes
through them in order, and looks in each for `reg.test_5000_`, then `reg.test:5000`, and then `_default`. It reads only
the first directory that it finds, and never merges two. Source: containerd's docs/hosts.md.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from app.oci.key import InvalidName, api_host, is_local_registry, parse_registry

#: The directory for all registries that have none of their own.
DEFAULT = "_default"
#: The `config_path` of containerd 2.2 and later, if none is set. Earlier versions then read no directory.
DEFAULT_CONFIG_PATH = "/etc/containerd/certs.d:/etc/docker/certs.d"
_NAME_WITH_PORT_IN_UNDERSCORES = re.compile(r"^(.+)_([0-9]+)_$", re.ASCII)


@dataclass(frozen=True, slots=True)
class Registry:
    """A registry, or `_default`, which stands for all that have no directory of their own."""

    #: Its host and port as image names write them, or `_default`.
    host: str
    #: The URL of its API. With None, containerd finds the API itself: by http on localhost, and otherwise by https.
    server: str | None

    @classmethod
    def parse(cls, text: str) -> Registry:
        """Parse a URL, a host or `_default`. `text` and the message of a `ValueError` together form a sentence."""
        if text == DEFAULT:
            return cls(DEFAULT, server=None)

        has_scheme = "://" in text
        scheme, host, path = split_url(text if has_scheme else f"https://{text}")

        # Kubernetes takes `team/app` as an image of Docker Hub. So a host without a dot or port must be given as a URL.
        is_clearly_a_host = has_scheme or "." in host or ":" in host or is_local_registry(host)
        if path or not is_clearly_a_host:
            raise ValueError(f"is no registry: write its host and port alone, such as docker.io, or {DEFAULT} for all")

        # containerd would ignore a directory named `index.docker.io`.
        if host in ("docker.io", "index.docker.io"):
            return cls("docker.io", server=f"{scheme}://{api_host('docker.io')}")

        # On localhost, containerd chooses the scheme unless the operator has.
        if is_local_registry(host) and not has_scheme:
            return cls(host, server=None)
        return cls(host, server=f"{scheme}://{host}")

    @classmethod
    def of_directory(cls, name: str) -> Registry | None:
        """Return the registry for which containerd reads this directory, or None if the name is no registry's."""
        host = _NAME_WITH_PORT_IN_UNDERSCORES.sub(r"\1:\2", name)
        try:
            parse_registry(host)
        except InvalidName:
            return None
        return cls(host, server=None)

    @property
    def directories(self) -> tuple[str, ...]:
        """The possible names of the registry's own directory, in containerd's order. The last is the usual one."""
        name, colon, port = self.host.rpartition(":")
        if colon:
            return f"{name}_{port}_", self.host
        return (self.host,)


def later_directories(config_path: str | None, certs_dir: Path) -> list[Path]:
    """Return the certs directories in which containerd looks after `certs_dir`."""
    listed = [Path(each) for each in (config_path or DEFAULT_CONFIG_PATH).split(":") if each]
    if certs_dir not in listed:
        return []
    following = listed[listed.index(certs_dir) :]
    return [directory for directory in following if directory != certs_dir]


class UrlParts(NamedTuple):
    scheme: str
    host: str  # with its port, and spelled as it was given
    path: str  # without a slash at its end


def split_url(text: str) -> UrlParts:
    """Split the URL of a registry or mirror. `text` and the message of a `ValueError` together form a sentence."""
    try:
        parts = urlsplit(text)
        parse_registry(parts.netloc)
    except InvalidName, ValueError:
        raise ValueError("has no host that can be used: write http://HOST:PORT or https://HOST") from None

    if parts.scheme not in ("http", "https"):
        raise ValueError(f"has the scheme {parts.scheme}: write http:// or https://")
    if parts.query or parts.fragment or ".." in parts.path:
        raise ValueError("has something after the host: write the host and port alone")
    return UrlParts(parts.scheme, parts.netloc, parts.path.rstrip("/"))
