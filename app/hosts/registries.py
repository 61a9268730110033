"""Names the registries, and the directories in which containerd looks for their settings. Pure."""

import re
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from app.oci.key import InvalidName, api_host, is_local, parse_registry

#: The directory for all registries that have none of their own.
DEFAULT = "_default"
#: The `config_path` of containerd 2.2 and later, if none is set. Earlier versions then read no directory.
DEFAULT_CONFIG_PATH = "/etc/containerd/certs.d:/etc/docker/certs.d"
_PORT_DIRECTORY = re.compile(r"^(.+)_([0-9]+)_$", re.ASCII)


@dataclass(frozen=True, slots=True)
class Registry:
    """A registry to be mirrored: its host as image names write it, or `_default`, and the URL of its API.

    Without `server`, containerd finds the API itself: by http on localhost, else by https.
    """

    host: str
    server: str | None

    @classmethod
    def parse(cls, text: str) -> "Registry":
        """Parse a URL, a host or `_default`. `text` and the message of a `ValueError` together form a sentence."""
        if text == DEFAULT:
            return cls(DEFAULT, None)
        scheme, host, path = split_url(text if "://" in text else f"https://{text}")
        # Kubernetes takes `team/app` as an image of Docker Hub. So a host without a dot or port must be given as a URL.
        if path or not ("://" in text or {".", ":"} & set(host) or is_local(host)):
            raise ValueError(f"is no registry: write its host and port alone, such as docker.io, or {DEFAULT} for all")
        if host in ("docker.io", "index.docker.io"):  # containerd ignores a directory named `index.docker.io`
            return cls("docker.io", f"{scheme}://{api_host('docker.io')}")
        return cls(host, None if "://" not in text and is_local(host) else f"{scheme}://{host}")

    @classmethod
    def of_directory(cls, name: str) -> "Registry | None":
        """Return the registry for which containerd reads this directory, or None."""
        host = _PORT_DIRECTORY.sub(r"\1:\2", name)
        try:
            parse_registry(host)
        except InvalidName:
            return None
        return cls(host, None)

    @property
    def directories(self) -> tuple[str, ...]:
        """The possible names of the registry's directory, in containerd's order. The last is the usual one."""
        name, colon, port = self.host.rpartition(":")
        return (f"{name}_{port}_", self.host) if colon else (self.host,)


def later_directories(config_path: str | None, certs_dir: Path) -> list[Path]:
    """Return the directories in which containerd looks after `certs_dir`."""
    listed = [Path(each) for each in (config_path or DEFAULT_CONFIG_PATH).split(":") if each]
    return [each for each in listed[listed.index(certs_dir) :] if each != certs_dir] if certs_dir in listed else []


def split_url(text: str) -> tuple[str, str, str]:
    """Return scheme, host as it is written, and path without a slash at its end."""
    try:
        parts = urlsplit(text)
        parse_registry(parts.netloc)
    except (InvalidName, ValueError):
        raise ValueError("has no host that can be used: write http://HOST:PORT or https://HOST") from None
    if parts.scheme not in ("http", "https"):
        raise ValueError(f"has the scheme {parts.scheme}: write http:// or https://")
    if parts.query or parts.fragment or ".." in parts.path:
        raise ValueError("has something after the host: write the host and port alone")
    return parts.scheme, parts.netloc, parts.path.rstrip("/")
