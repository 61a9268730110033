"""The certificates by which containerd knows its mirror, before it sends the token or a pull secret.

Any pod with a hostPort, and any Service, can get containerd's connections to the mirror's port. So containerd verifies
who responds, and goes on to the registry if that is no mirror. All certificates come from the HTTP key:

    the cluster's CA      trusted for an address that can lead to any mirror, as by a node that boots from peers
      a node's CA         trusted for loopback, so that nobody can pass containerd's connection on to another node
        the mirror's      names the addresses at which containerd may have reached it

**While the key changes**, containerd's `ca` file can have other keys than the mirror, and it is enough that they have
one in common. For that, the mirror shows one chain through the CAs of all its keys. With the keys `new` and `old`, each
of these is signed by the next: the mirror's, node (new), node (old), cluster (new), cluster (old). A node's CA thus
vouches only for its own node. A chain with branches would do for Go, but OpenSSL follows only the first one.

containerd gets only a CA's certificate, and no private key lies on the disk. But whoever has the cluster's key can sign
any name with these CAs, so they must never go into a system's store. We use P-256, unlike `tls.py`, since a containerd
that is built for FIPS may refuse X25519 and Ed25519.
"""

import hashlib
from collections.abc import Collection, Iterable
from functools import lru_cache
from ipaddress import ip_address
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from app.access.access import derive_key
from app.access.tls import NOT_AFTER, NOT_BEFORE, as_file

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from gevent.ssl import SSLContext

_LOOPBACK_HOSTS = ("127.0.0.1", "::1", "localhost")


class _KeyOwner(NamedTuple):
    """The subject or issuer of a certificate: a CA or a mirror."""

    name: x509.Name
    private_key: ec.EllipticCurvePrivateKey


def trusted_certificates(keys: Iterable[bytes], node_name: str | None = None) -> str:
    """Return the PEM by which a client knows this node's mirror, or any mirror, whichever of the keys that uses.

    Nodes and boot scripts store it, so later versions must show a chain that leads to it (`tests/golden/README.md`).
    """
    certificates = []
    for key in keys:
        cluster = _derive_owner(key, "cluster")
        authority = _derive_owner(key, f"node {node_name}") if node_name else cluster
        certificates.append(_issue(authority, issuer=cluster))
    return "".join(certificates)


@lru_cache(maxsize=1)
def server_context(keys: tuple[bytes, ...], node_name: str, hosts: frozenset[str]) -> SSLContext:
    """Return the settings for clients that have connected to loopback or to one of `hosts`. A new one takes 3 ms."""
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
    from gevent import ssl

    distinct_keys = dict.fromkeys(keys)  # a repeated key would make a loop in the chain
    authorities = [_derive_owner(key, role) for role in (f"node {node_name}", "cluster") for key in distinct_keys]
    mirror = _derive_owner(keys[0], f"mirror {node_name}")
    chain = [_issue(mirror, issuer=authorities[0], hosts=sorted(hosts.union(_LOOPBACK_HOSTS)))]
    chain += [_issue(authority, issuer=following) for authority, following in pairwise(authorities)]
    private_key = mirror.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # containerd resumes no session
    # Go asks for the cipher that is fastest on its machine, usually AES-128. OpenSSL would choose AES-256.
    context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
    with as_file("".join(chain).encode()) as chain_path, as_file(private_key) as key_path:
        context.load_cert_chain(chain_path, key_path)
    return context


def client_context(trusted: str) -> SSLContext:
    """Return the settings with which our own commands know a mirror. `trusted` is from `trusted_certificates`."""
    from gevent import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a node's CA is no root
    context.check_hostname = False  # only mirrors have such a certificate
    context.load_verify_locations(cadata=trusted)
    return context


def _derive_owner(key: bytes, role: str) -> _KeyOwner:
    """`role` is `cluster`, `node NAME` or `mirror NAME`."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

    seed = derive_key(key, purpose=f"rykte client tls 1 {role}".encode())
    curve = ec.SECP256R1()
    private_key = ec.derive_private_key(int.from_bytes(seed) % (curve.group_order - 1) + 1, curve)

    # Each key and node needs a name of its own, since OpenSSL tries only the first CA with the right one.
    kind, _, _ = role.partition(" ")
    name = x509.Name.from_rfc4514_string(f"CN=rykte {kind} {hashlib.sha256(seed).hexdigest()[:16]}")
    return _KeyOwner(name, private_key)


def _issue(subject: _KeyOwner, *, issuer: _KeyOwner, hosts: Collection[str] = ()) -> str:
    """Return a certificate in PEM: a server's for these hosts, or without any a CA's."""
    from cryptography import x509
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.serialization import Encoding

    unsigned = x509.CertificateBuilder(
        issuer_name=issuer.name,
        subject_name=subject.name,
        public_key=subject.private_key.public_key(),
        serial_number=1,
        not_valid_before=NOT_BEFORE,
        not_valid_after=NOT_AFTER,
    ).add_extension(x509.BasicConstraints(ca=not hosts, path_length=None), critical=True)
    if hosts:
        unsigned = unsigned.add_extension(x509.SubjectAlternativeName(map(_as_general_name, hosts)), critical=False)
        unsigned = unsigned.add_extension(x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH]), critical=False)

    # With a random signature, `mirror add` would write the `ca` file anew in each run. RFC 6979 needs no randomness.
    certificate = unsigned.sign(issuer.private_key, SHA256(), ecdsa_deterministic=True)
    return certificate.public_bytes(Encoding.PEM).decode()


def _as_general_name(host: str) -> x509.GeneralName:
    from cryptography import x509

    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)
