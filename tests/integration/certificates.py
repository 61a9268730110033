"""Self-signed certificates for the TLS servers of the tests. A client trusts one by using it as its CA."""

import ssl
from collections.abc import Sequence
from pathlib import Path

from lab.nodes.command import run


def create_certificate(directory: Path, name: str, *, hosts: Sequence[str]) -> tuple[Path, Path]:
    """Write `NAME.crt`, which is valid for these hosts, and `NAME.key`. Return their paths."""
    certificate = directory / f"{name}.crt"
    key = directory / f"{name}.key"
    alternative_names = ",".join(f"DNS:{host}" for host in hosts)
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    command += ["-subj", f"/CN={name}", "-addext", f"subjectAltName={alternative_names}"]
    run(*command, "-out", str(certificate), "-keyout", str(key))
    return certificate, key


def server_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the TLS settings of a server that shows this certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    return context
