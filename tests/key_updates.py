"""A TLS client that sends *key updates*: valid records without content, for which Python has no call."""

import ssl
from collections.abc import Iterator
from pathlib import Path
from socket import socket
from tempfile import TemporaryDirectory

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

#: The message's type, length and "not requested" (RFC 8446 §4.6.3), and then the type of the record's content.
_KEY_UPDATE = b"\x18\x00\x00\x01\x00\x16"
_RECORD_HEADER = b"\x17\x03\x03\x00\x16"


def shake_hands_for_key_updates(connection: socket) -> Iterator[bytes]:
    """Shake hands as a stranger, and return endless records to send on the same socket. Raises `OSError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with TemporaryDirectory() as directory:
        key_log = Path(directory, "keys")
        context.keylog_filename = str(key_log)
        with context.wrap_socket(connection.dup()) as tls:
            assert tls.cipher() == ("TLS_AES_256_GCM_SHA384", "TLSv1.3", 256)
        (line,) = (line for line in key_log.read_text().splitlines() if line.startswith("CLIENT_TRAFFIC_SECRET_0"))
    return _key_updates(bytes.fromhex(line.split()[-1]))


def _key_updates(secret: bytes) -> Iterator[bytes]:
    while True:
        cipher = AESGCM(_expand(secret, b"key", 32))
        yield _RECORD_HEADER + cipher.encrypt(_expand(secret, b"iv", 12), _KEY_UPDATE, _RECORD_HEADER)
        secret = _expand(secret, b"traffic upd", len(secret))


def _expand(secret: bytes, label: bytes, length: int) -> bytes:
    """HKDF-Expand-Label of RFC 8446 §7.1, with an empty context."""
    full_label = b"tls13 " + label
    info = length.to_bytes(2) + len(full_label).to_bytes(1) + full_label + b"\x00"
    return HKDFExpand(SHA384(), length, info).derive(secret)
