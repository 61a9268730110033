"""`rykte explain --measure`: downloads an image through a mirror as containerd does, and stores nothing.

We request the manifest, and then the config and each layer, from the mirror's registry port. Each is verified against
its digest, and the blobs are timed. That port needs the token, which we derive from the mirrors' key file, and send
only by TLS to a mirror that has this key.
"""

import hashlib
import json
import socket
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal
from urllib.parse import urlencode, urlsplit

import click
import requests

from app import __version__
from app.access.access import bearer_header
from app.access.headers import FORWARDED_BY
from app.access.key_file import KeyFileError, read_http_keys
from app.content.values import Descriptor
from app.content.walk import MAX_MANIFEST_BYTES, MalformedManifest, Manifest, parse_manifest
from app.net.address import host_port
from app.net.http_client import iter_limited_body
from app.oci.key import Digest, InvalidName, Key
from app.oci.media_types import MANIFEST_TYPES
from app.oci.platform import own_platform
from app.plugin.api import as_base_url, direct_session, translate_request_errors
from app.plugin.peer_session import connect_as_client, connect_as_peer
from app.plugin.terminal import printable
from app.plugin.wording import short_digest

_CHUNK_BYTES = 1024 * 1024
_NOT_FOUND_ADVICE = (
    "it has found no node with this content, or --mirror does not name the registry port. `rykte explain` on that node"
    " shows who has the image. Most tags come only from their registry (`--immutable-tags`): give the image's digest."
    " containerd may have discarded layers (`rykte status`)"
)

type _Endpoint = Literal["manifests", "blobs"]


class DownloadFailed(click.ClickException):
    """The mirror has refused a part of the image, or sent wrong bytes."""


@dataclass(frozen=True, slots=True)
class Download:
    """A config or layer that has arrived with the right bytes. `--json` prints these fields."""

    digest: str
    size: int
    #: The time until the response began.
    wait_s: float
    #: The whole time, including `wait_s`.
    seconds: float


def download_image(
    image: Key,
    mirror: str,
    timeout_s: float,
    key_file: Path | None = None,
    *,
    layers: bool = True,
    skipped_digests: Collection[str] = (),
) -> list[Download]:
    """Download the config and, with `layers`, the layers, one after another.

    Raises `DownloadFailed`, and `ApiError` if the mirror does not respond.
    """
    try:
        access_keys = () if key_file is None else read_http_keys(key_file)
    except KeyFileError as error:
        raise click.UsageError(str(error)) from error

    # The mirror's API gives only the beginning of a layer's digest, so we compare the beginnings.
    skipped = {short_digest(digest) for digest in skipped_digests}

    with (
        _new_session() as session,
        _new_session() as peer_session,
        translate_request_errors(mirror, flag="--mirror"),
    ):
        try:
            pinned_url = _pin_to_one_address(mirror, timeout_s)
            connect_as_peer(peer_session, pinned_url, access_keys)
            url = connect_as_client(session, pinned_url, access_keys)
            client = _ImageClient(session, peer_session, url, image, timeout_s, access_keys)
            manifest = client.fetch_platform_manifest()
            parts = manifest.children if layers else manifest.children[:1]  # the config comes first
            return [client.measure_blob(part) for part in parts if short_digest(str(part.digest)) not in skipped]
        except (InvalidName, MalformedManifest) as error:
            raise DownloadFailed(f"{image} can't be read: {printable(error)}") from error


def _new_session() -> requests.Session:
    session = direct_session()
    session.headers["User-Agent"] = f"rykte/{__version__}"  # the mirror does not count this as a pull
    return session


def _pin_to_one_address(mirror: str, timeout_s: float) -> str:
    """Return the mirror's URL. In an http URL with a port, the host is replaced by an address that we can connect to.

    The name of a Service leads to many mirrors, and each accepts only handshakes for its own address.
    """
    url = as_base_url(mirror)
    parts = urlsplit(url)
    if parts.scheme != "http" or parts.port is None:
        return url

    with socket.create_connection((parts.hostname, parts.port), timeout_s) as connection:
        ip_address = connection.getpeername()[0]
    return parts._replace(netloc=host_port(ip_address, parts.port)).geturl()


@dataclass(frozen=True, slots=True)
class _ImageClient:
    """Requests the parts of one image from a mirror's registry port. A `reference` is a tag or a digest."""

    #: One for the requests that we send as containerd, and one for those as another mirror.
    session: requests.Session
    peer_session: requests.Session
    url: str
    image: Key
    timeout_s: float
    #: Derived from the key file. A mirror that is open to every client needs none.
    access_keys: Sequence[bytes]

    def fetch_platform_manifest(self) -> Manifest:
        """Return the image's manifest. If the image has several platforms, return the one for this machine."""
        manifest = self._fetch_manifest(str(self.image.reference))
        if not manifest.is_index:
            return manifest

        for child, platform in zip(manifest.children, manifest.platforms, strict=True):
            if platform in ("", own_platform()):
                return self._fetch_manifest(str(child.digest))
        raise MalformedManifest(f"the index has no {own_platform()}")

    def measure_blob(self, blob: Descriptor) -> Download:
        """Read a blob to its end, and verify it."""
        hasher = hashlib.new(blob.digest.algorithm)
        received_bytes = 0
        began_at = time.monotonic()

        # The mirror closes the connection if it can't send the right bytes. The check below reports that case too.
        response = self._open_response("blobs", str(blob.digest))
        with response, suppress(requests.exceptions.ChunkedEncodingError):
            for chunk in response.iter_content(_CHUNK_BYTES):
                hasher.update(chunk)
                received_bytes += len(chunk)
                if received_bytes > blob.size:  # the body might never end
                    break

        if received_bytes != blob.size or hasher.hexdigest() != blob.digest.hex:
            raise DownloadFailed(f"the blob {blob.digest} arrived incomplete or with wrong bytes: see the mirror's log")
        wait_s = response.elapsed.total_seconds()
        return Download(str(blob.digest), received_bytes, wait_s, seconds=time.monotonic() - began_at)

    def _fetch_manifest(self, reference: str) -> Manifest:
        """Return a verified manifest or index."""
        with self._open_response("manifests", reference) as response:
            body = b"".join(iter_limited_body(response, MAX_MANIFEST_BYTES))

        if _is_tag(reference):
            digest = Digest.parse(response.headers.get("Docker-Content-Digest", ""))
        else:
            digest = Digest.parse(reference)
        if Digest.of(body, digest.algorithm) != digest:
            raise DownloadFailed(f"the manifest {reference} has other bytes than {digest}: see the log of the mirror")
        return parse_manifest(body, f"the manifest {digest}")

    def _open_response(self, endpoint: _Endpoint, reference: str) -> requests.Response:
        """Return a successful response whose body is still unread. The caller closes it."""
        path = f"/v2/{self.image.repository}/{endpoint}/{reference}?{urlencode({'ns': self.image.registry})}"
        response = self._send_request(self.session, path, self._containerd_credential())

        # A mirror sends containerd to the registry for a tag, but tells a peer which digest the tag has on its node.
        if response.status_code == 404 and _is_tag(reference):
            response.close()
            response = self._send_request(self.peer_session, path, {FORWARDED_BY: "rykte-explain"})
        if response.status_code == 200:
            return response

        reason = _read_exclusion_reason(response) or _NOT_FOUND_ADVICE
        response.close()
        if response.status_code == 401:
            raise DownloadFailed(
                f"{self.url} is closed and refuses this request (401): give the key file of its cluster by --key-file,"
                " and the address that other nodes know by --mirror"
            )
        requested = f"{endpoint} {reference} of {self.image.image_name}"
        raise DownloadFailed(f"{self.url} responds with {response.status_code} for {requested}: {reason}")

    def _send_request(self, session: requests.Session, path: str, credential: dict[str, str]) -> requests.Response:
        headers = {"Accept": ", ".join(sorted(MANIFEST_TYPES)), "Accept-Encoding": "identity", **credential}
        return session.get(self.url + path, headers=headers, timeout=self.timeout_s, stream=True)

    def _containerd_credential(self) -> dict[str, str]:
        if not self.access_keys:
            return {}
        return {"Authorization": bearer_header(self.access_keys[0])}


def _is_tag(reference: str) -> bool:
    return ":" not in reference


def _read_exclusion_reason(response: requests.Response) -> str:
    """Return which option of the mirror excludes the content, or "" if the mirror's error names none."""
    try:
        body = b"".join(iter_limited_body(response, MAX_MANIFEST_BYTES))
        (error,) = json.loads(body)["errors"]
        _, _, reason = error["detail"].partition(": ")
    except LookupError, TypeError, ValueError, AttributeError:  # the body has another form than a mirror's error
        return ""
    return printable(reason)
