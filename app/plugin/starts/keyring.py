"""Chooses the logins of a pod's pull secrets that the kubelet would try for an image. It does no I/O.

The rules are those of Kubernetes' `pkg/credentialprovider`. A Secret maps patterns to logins, and for the image
`eu.reg.example/shop/web:2`, these patterns match:

    eu.reg.example    https://eu.reg.example/v2/    *.reg.example    eu.reg.example/shop

These don't: `reg.example`, `*.example`, `eu.reg.example:443`, `eu.reg.example/shop/web:2`.
"""

import base64
import json
import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from app.oci.key import Key
from app.oci.secret_hash import hash_secret
from app.plugin.kubernetes_objects import Secret

#: `docker login` writes this host for Docker Hub, whose images are named `docker.io/…`.
_DOCKER_HUB_LOGIN_HOST = "index.docker.io"
_PATTERN = re.compile(r"(https?://)?(?P<host>[^/?#]*)(/v[12](?=/))?(?P<path>[^?#]*)")
_PORT = re.compile(r":([0-9]*)$")


class Login(NamedTuple):
    """An entry of a pull secret. Its password is not kept."""

    host: str
    #: Empty, or the beginning of a repository's path, with its slash.
    path: str
    #: None if containerd would send nothing, since the user name or the password is empty.
    secret_hash: str | None


def read_logins(secret: Secret) -> list[Login]:
    """Return the logins of a Secret. One of another type has none, and neither has one that the kubelet can't parse."""
    try:
        return list(_parse(secret))
    except ValueError, TypeError, AttributeError, RecursionError:  # their texts could quote the secret
        return []


def _parse(secret: Secret) -> Iterator[Login]:
    entries: dict[str, Any] = {}
    if secret.type == "kubernetes.io/dockerconfigjson":
        entries = _fields(json.loads(base64.b64decode(secret.data.get(".dockerconfigjson", "")))).get("auths", {})
    elif secret.type == "kubernetes.io/dockercfg":
        entries = json.loads(base64.b64decode(secret.data.get(".dockercfg", "")))

    for pattern, entry in entries.items():
        parts = _PATTERN.match(pattern)
        assert parts is not None  # each of its groups may be empty
        path = "" if parts["path"] == "/" else parts["path"]
        yield Login(parts["host"], path, _hash_entry(_fields(entry)))


def _fields(json_object: dict[str, Any] | None) -> dict[str, Any]:
    """Return the fields as Go reads them into a struct: whatever their case, and without nulls."""
    return {name.lower(): value for name, value in (json_object or {}).items() if value is not None}


def _hash_entry(entry: dict[str, Any]) -> str | None:
    """Return the hash of what the kubelet passes to containerd. That leaves out an email address and any token."""
    username = entry.get("username", "")
    password = entry.get("password", "")
    if auth := entry.get("auth"):
        padded = f"{auth.strip()}=="  # Python demands the padding, and accepts too much of it
        username, password = base64.b64decode(padded).decode().split(":", 1)
    return hash_secret(username, password) if username and password else None


def choose_hashes(logins: Sequence[Login], image: Key) -> list[str]:
    """Return the hashes of the logins that the kubelet would try, each once."""
    chosen = [login for login in logins if _matches(login, image)]
    if not chosen and image.registry == "docker.io":
        chosen = [login for login in logins if login.host == _DOCKER_HUB_LOGIN_HOST and not login.path]
    return list(dict.fromkeys(login.secret_hash for login in chosen if login.secret_hash))


def _matches(login: Login, image: Key) -> bool:
    pattern_labels, pattern_port = _split_host(login.host)
    labels, port = _split_host(image.registry)
    if port != pattern_port or len(labels) != len(pattern_labels):
        return False

    # The path is compared as a text, so `/shop` also matches `/shopping`.
    return f"/{image.repository}".startswith(login.path) and all(map(fnmatchcase, labels, pattern_labels, strict=True))


def _split_host(host: str) -> tuple[list[str], str]:
    """Return the parts between the dots, and the port or ""."""
    name, port, *_ = *_PORT.split(host), ""
    return name.strip("[]").split("."), port
