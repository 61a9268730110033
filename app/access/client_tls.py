"""The certificates by which containerd knows its mirror, before it sends the token or a pull secret.

Any pod with a hostPort, and any Service, can get containerd's connections to the mirror's port. So containerd verifies
who responds, and goes on to the registry if that is no mirror. All certificates come from the HTTP key:

    the cluster's CA      trusted for an address that can lead to any mirror, as by a node that boots from peers
      a node's CA         trusted for loopback, so that nobody can pass containerd's connection on to another node
        the mirror's      names the addresses at which containerd may have reached it

containerd gets only a CA's certificate, and no private key lies on the disk. We use P-256, unlike `tls.py`, since a
containerd that is built for FIPS may refuse X25519 and Ed25519.
"""

import hashlib
from collections.abc import Collection, Iterable
from functools import lru_cache
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple

from app.access.access import derive_key
from app.access.tls import NOT_AFTER, NOT_BEFORE, as_file

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from gevent.ssl import SSLContext

_LOOPBACK_HOSTS = ("127.0.0.1", "::1", "localhost")
#: Room for the addresses of all clients that a mirror usually has.
_MAX_CONTEXTS = 16


class _Holder(NamedTuple):
    certificate: "x509.Certificate"
    private_key: "ec.EllipticCurvePrivateKey"


def trusted_certificates(keys: Iterable[bytes], node_name: str | None = None) -> str:
    """Return the PEM by which a client knows this node's mirror, or any mirror, whichever of the keys that uses."""
    return "".join(_as_pem(_authority(key, node_name)) for key in keys)


@lru_cache(maxsize=_MAX_CONTEXTS)
def server_context(keys: tuple[bytes, ...], node_name: str, hosts: frozenset[str]) -> "SSLContext":
    """Return the settings for clients that have connected to loopback or to one of `hosts`."""
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
    from gevent import ssl

    key, *other_keys = keys
    authority = _authority(key, node_name)
    own = _issue(key, f"mirror {node_name}", authority, hosts=sorted(hosts.union(_LOOPBACK_HOSTS)))
    private_key = own.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    # While the key changes, a client may know only another one. So each vouches for the first, as each token counts.
    chain = [own, authority]
    for other_authority in (_authority(other_key, node_name) for other_key in other_keys):
        chain += [_issue(key, f"node {node_name}", issuer=other_authority), other_authority]

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    with as_file("".join(map(_as_pem, chain)).encode()) as chain_path, as_file(private_key) as key_path:
        context.load_cert_chain(chain_path, key_path)
    return context


def client_context(trusted: str) -> "SSLContext":
    """Return the settings with which our own commands know a mirror. `trusted` is from `trusted_certificates`."""
    from gevent import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a node's CA is no root
    context.check_hostname = False  # only mirrors have such a certificate
    context.load_verify_locations(cadata=trusted)
    return context


def _authority(key: bytes, node_name: str | None) -> _Holder:
    cluster = _issue(key, "cluster", issuer=None)
    return _issue(key, f"node {node_name}", issuer=cluster) if node_name else cluster


def _issue(key: bytes, role: str, issuer: _Holder | None, hosts: Collection[str] = ()) -> _Holder:
    """Return the same bytes each time (RFC 6979), so that the files stay as they are. Without `hosts`, it is a CA."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256

    seed = derive_key(key, purpose=f"rykte client tls 1 {role}".encode())
    private_key = ec.derive_private_key(int.from_bytes(seed) % (ec.SECP256R1.group_order - 1) + 1, ec.SECP256R1())
    # Each key and node needs a name of its own, since OpenSSL tries only the first CA with the right one.
    name = x509.Name.from_rfc4514_string(f"CN=rykte {role.split()[0]} {hashlib.sha256(seed).hexdigest()[:16]}")

    unsigned = x509.CertificateBuilder(
        issuer_name=issuer.certificate.subject if issuer else name,
        subject_name=name,
        public_key=private_key.public_key(),
        serial_number=1,
        not_valid_before=NOT_BEFORE,
        not_valid_after=NOT_AFTER,
    ).add_extension(x509.BasicConstraints(ca=not hosts, path_length=None), critical=True)
    if hosts:
        unsigned = unsigned.add_extension(x509.SubjectAlternativeName(map(_as_general_name, hosts)), critical=False)
    signer = issuer.private_key if issuer else private_key
    return _Holder(unsigned.sign(signer, SHA256(), ecdsa_deterministic=True), private_key)


def _as_general_name(host: str) -> "x509.GeneralName":
    from cryptography import x509

    try:
        return x509.IPAddress(ip_address(host.removeprefix("::ffff:")))
    except ValueError:
        return x509.DNSName(host)


def _as_pem(holder: _Holder) -> str:
    from cryptography.hazmat.primitives.serialization import Encoding

    return holder.certificate.public_bytes(Encoding.PEM).decode()
