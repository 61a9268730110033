"""`rykte explain --measure`: downloads an image through a mirror as containerd does, and stores nothing."""

import hashlib
import json
import socket
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import click
import requests

from app import __version__
from app.access.access import FORWARDED_BY, Access, containerd_token
from app.access.key_file import KeyFileError, read_http_keys
from app.content.values import Descriptor
from app.content.walk import MAX_MANIFEST_BYTES, MalformedManifest, Manifest, parse_manifest
from app.net.address import host_port
from app.net.http_client import body_of
from app.oci.key import Digest, InvalidName, Key
from app.oci.media_types import MANIFEST_TYPES
from app.oci.platform import own_platform
from app.plugin.api import explained_errors
from app.plugin.terminal import printable
from app.plugin.wording import short_digest

_CHUNK_BYTES = 1024 * 1024
_NOT_FOUND = (
    "it has found no node with this content, or --mirror does not name the registry port. `rykte explain` on that node"
    " shows who has the image. Most tags come only from their registry (`--immutable-tags`): give the image's digest."
    " containerd may have discarded layers (`rykte status`)"
)


class DownloadFailed(click.ClickException):
    """The mirror has refused a part of the image, or sent wrong bytes. The message says what to do."""


@dataclass(frozen=True, slots=True)
class Download:
    """A config or layer that has arrived with the right bytes. `wait_s` is the time until the response began."""

    digest: str
    size: int
    wait_s: float
    seconds: float


def download(
    key: Key,
    mirror: str,
    timeout_s: float,
    key_file: Path | None = None,
    *,
    layers: bool = True,
    left_out: Collection[str] = (),
) -> list[Download]:
    """Download the config and the layers, one after another, except for the digests in `left_out`.

    Raises `DownloadFailed`, and `ApiError` if the mirror does not respond.
    """
    try:
        keys = () if key_file is None else read_http_keys(key_file)
    except KeyFileError as error:
        raise click.UsageError(str(error)) from error
    with requests.Session() as session, explained_errors(mirror, "--mirror"):
        session.trust_env = False  # the environment's proxy may not reach this mirror
        session.headers["User-Agent"] = f"rykte/{__version__}"  # the mirror does not count this as a pull
        try:
            source = _Mirror(session, _at_address(mirror, timeout_s), key, timeout_s, keys)
            manifest = source.manifest(str(key.reference))
            if manifest.is_index:
                children = zip(manifest.children, manifest.platforms, strict=True)
                own = next((child for child, platform in children if platform in ("", own_platform())), None)
                if own is None:
                    raise MalformedManifest(f"the index has no {own_platform()}")
                manifest = source.manifest(str(own.digest))
            parts = manifest.children if layers else manifest.children[:1]  # the config comes first
            skipped = set(map(short_digest, left_out))
            return [source.blob(part) for part in parts if short_digest(str(part.digest)) not in skipped]
        except (InvalidName, MalformedManifest) as error:
            raise DownloadFailed(f"{key} can't be read: {printable(error)}") from error


def _at_address(url: str, timeout_s: float) -> str:
    """Replace the host's name in an http URL by one of its addresses that accepts a connection.

    The name of a Service leads to many mirrors, and each accepts only signatures for its own address.
    """
    url = (url if "://" in url else f"http://{url}").rstrip("/")
    parts = urlsplit(url)
    if parts.scheme != "http" or parts.port is None:
        return url
    with socket.create_connection((parts.hostname, parts.port), timeout_s) as connection:
        return parts._replace(netloc=host_port(connection.getpeername()[0], parts.port)).geturl()


@dataclass(frozen=True, slots=True)
class _Mirror:
    """Sends requests for one image to a mirror. `keys` are derived from its key file. An open mirror needs none."""

    session: requests.Session
    url: str
    key: Key
    timeout_s: float
    keys: Sequence[bytes]

    def manifest(self, reference: str) -> Manifest:
        """Return a manifest or index."""
        with self._get("manifests", reference) as response:
            body = b"".join(body_of(response, MAX_MANIFEST_BYTES))
        digest = Digest.parse(reference if ":" in reference else response.headers.get("Docker-Content-Digest", ""))
        if Digest.of(body, digest.algorithm) != digest:
            raise DownloadFailed(f"the manifest {reference} has other bytes than {digest}: see the log of the mirror")
        return parse_manifest(body, f"the manifest {digest}")

    def blob(self, wanted: Descriptor) -> Download:
        """Read a blob to its end."""
        digest, seen, begun = hashlib.new(wanted.digest.algorithm), 0, time.monotonic()
        cut_off = requests.exceptions.ChunkedEncodingError  # the mirror breaks off if it can't send the right bytes
        with self._get("blobs", str(wanted.digest)) as response, suppress(cut_off):
            for chunk in response.iter_content(_CHUNK_BYTES):
                digest.update(chunk)
                seen += len(chunk)
                if seen > wanted.size:
                    break
        if seen != wanted.size or digest.hexdigest() != wanted.digest.hex:
            raise DownloadFailed(
                f"the blob {wanted.digest} arrived incomplete or with wrong bytes: see the mirror's log"
            )
        return Download(str(wanted.digest), seen, response.elapsed.total_seconds(), time.monotonic() - begun)

    def _get(self, kind: str, reference: str) -> requests.Response:
        response = self._request(kind, reference)
        if response.status_code == 404 and ":" not in reference:
            response.close()
            # the mirror leaves tags to the registry, but tells other mirrors which digest this tag has on its own node
            response = self._request(kind, reference, as_mirror=True)
        if response.status_code == 200:
            return response
        reason = _refusal(response)
        response.close()
        if response.status_code == 401:
            raise DownloadFailed(
                f"{self.url} is closed and refuses this request (401): give the key file of its cluster by --key-file,"
                " and the address that other nodes know by --mirror"
            )
        raise DownloadFailed(
            f"{self.url} responds with {response.status_code} for {kind} {reference} of {self.key.image_name}: "
            + (reason or _NOT_FOUND)
        )

    def _request(self, kind: str, reference: str, *, as_mirror: bool = False) -> requests.Response:
        """Send a request with the credential of containerd, or with that of a mirror."""
        path = f"/v2/{self.key.repository}/{kind}/{reference}?{urlencode({'ns': self.key.registry})}"
        headers = {"Accept": ", ".join(sorted(MANIFEST_TYPES)), "Accept-Encoding": "identity"}
        if as_mirror:
            signature = Access(self.keys, time.time).sign("GET", urlsplit(self.url).netloc, path, {})
            headers |= {FORWARDED_BY: "rykte-explain", "Authorization": signature}
        elif self.keys:
            headers["Authorization"] = containerd_token(self.keys[0])
        return self.session.get(self.url + path, headers=headers, timeout=self.timeout_s, stream=True)


def _refusal(response: requests.Response) -> str:
    """Return which option of the mirror excludes the content. Empty if the mirror just does not have it."""
    try:
        (error,) = json.loads(b"".join(body_of(response, MAX_MANIFEST_BYTES)))["errors"]
        return printable(error["detail"].partition(": ")[2])
    except (LookupError, TypeError, ValueError, AttributeError):
        return ""
