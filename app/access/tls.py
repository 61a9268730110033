"""The certificates and settings of mutual TLS 1.3 between mirrors. `app/net/tls_socket.py` moves the bytes.

Each HTTP key gives one self-signed certificate, which is the only one that its holders show and trust. All nodes make
the same bytes, and it never expires. So nobody issues or renews anything, and the nodes' clocks don't matter.

One certificate for all can't tell which node responds. The server name in the hello does that (`access.py`).
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from app.access.access import derive_key

if TYPE_CHECKING:
    from gevent.ssl import SSLContext

#: The earliest time that a certificate can have, and the one that means "no expiry" (RFC 5280 §4.1.2.5).
NOT_BEFORE = datetime(1950, 1, 1, tzinfo=UTC)
NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
#: Room for both sides of all keys that a key file may have.
_MAX_CONTEXTS = 32


class Credentials(NamedTuple):
    """Both are in PEM."""

    certificate: bytes
    private_key: bytes


@lru_cache(maxsize=_MAX_CONTEXTS)
def context_for(key: bytes, *, is_server: bool) -> SSLContext:
    """Return the settings for one side of the connections with this HTTP key. They are shared, so don't change them."""
    from gevent import ssl  # gunicorn's master imports this file, and its worker can't patch an `ssl` that is in use

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The default of newer OpenSSLs makes a hello larger than a packet, and older mirrors look only at the first one.
    context.set_ecdh_curve("X25519")
    if is_server:
        context.num_tickets = 0  # clients resume no session, and would take a ticket for bytes that nobody asked for

    certificate, private_key = credentials_of(key)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=certificate.decode())
    with as_file(certificate) as certificate_path, as_file(private_key) as key_path:
        context.load_cert_chain(certificate_path, key_path)
    return context


def credentials_of(key: bytes) -> Credentials:
    """Return the same bytes on all nodes, since Ed25519 signs without randomness. Others need a new protocol."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    private_key = Ed25519PrivateKey.from_private_bytes(derive_key(key, purpose=b"rykte tls 1"))
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "rykte")])
    unsigned = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=private_key.public_key(),
        serial_number=1,
        not_valid_before=NOT_BEFORE,
        not_valid_after=NOT_AFTER,
    )
    return Credentials(
        certificate=unsigned.sign(private_key, algorithm=None).public_bytes(Encoding.PEM),
        private_key=private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )


@contextmanager
def as_file(content: bytes) -> Iterator[str]:
    """Yield a path that can be read once. `ssl` takes keys only from files, and a pipe keeps them off the disk."""
    reading_fd, writing_fd = os.pipe()
    with os.fdopen(reading_fd, "rb"):
        with os.fdopen(writing_fd, "wb") as pipe:
            pipe.write(content)
        yield f"/dev/fd/{reading_fd}"
