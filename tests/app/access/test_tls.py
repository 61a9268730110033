"""Handshakes at a real registry port, with the real access layer behind it. The image's Python runs this file too.

A mirror's *hello* has a *server name*, which is a MAC of its key and of the address that it wants. Anybody on the way
can read that name, but only the cluster's nodes have the certificate's private key.
"""

import hashlib
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from app.access.access import Access, PeerHandshake, server_name
from app.access.layer import AccessLayer
from app.access.tls import context_for, credentials_of
from app.net.address import Address, host_port
from app.telemetry.metrics import Metrics
from lab.waiting import strict_wait_until
from tests.app.access.tls_port import FOREIGN_KEY, KEY, SECOND_KEY, Mirror, relay_in_pieces, relay_to
from tests.http_client import Client


@pytest.fixture
def mirror() -> Iterator[Mirror]:
    with closing(Mirror(SECOND_KEY, KEY)) as mirror:
        yield mirror


def get_as_peer(connect_to: Address, key: bytes, address: str) -> bytes:
    with Client(connect_to) as client:
        client.become_peer(key, address)
        return client.get("/secret").body


# -- the right handshake --


def test_the_certificate_never_changes() -> None:
    """Nodes with different bytes would refuse each other, for example after an update of a library."""
    assert hashlib.sha256(credentials_of(KEY).certificate).hexdigest()[:16] == "f905bb31f3391694"


@pytest.mark.parametrize("key", [KEY, SECOND_KEY], ids=["last key", "first key"])
def test_a_peer_with_any_key_of_the_file_is_served_by_tls_1_3(mirror: Mirror, key: bytes) -> None:
    with mirror.connect() as client:
        client.become_peer(key, mirror.address)

        assert client.get("/a").body == client.get("/b").body == b"content"
        assert client.socket.version() == "TLSv1.3"


@pytest.mark.parametrize("arrives_at", ["192.0.2.1", "::ffff:192.0.2.1"])
@pytest.mark.parametrize("wanted", ["192.0.2.1:7950", "[fd00::2]:7950"], ids=["of arrival", "advertised"])
def test_a_hello_may_name_the_advertised_address_or_that_at_which_it_arrives(wanted: str, arrives_at: str) -> None:
    layer = AccessLayer(Access([KEY], float), list, Metrics(), float, lambda: "[fd00::2]:7950", "n", is_open=False)
    hello = b"\x16\x03\x01\x01\x00" + server_name(KEY, wanted).encode()

    assert layer.admit_hello(hello, {"SERVER_NAME": arrives_at, "SERVER_PORT": "7950"}) == PeerHandshake(KEY)


def test_a_hello_fits_into_one_packet_and_nothing_else_is_readable(mirror: Mirror) -> None:
    """Older mirrors look only at the first bytes that arrive. Each IPv6 link carries 1,200."""
    with relay_to(mirror, change_hello=bytes) as (relay, recorded):
        assert get_as_peer(relay, KEY, mirror.address) == b"content"

    assert int.from_bytes(recorded[3:5]) < 1000
    assert b"secret" not in recorded


@pytest.mark.parametrize("first_piece_bytes", [1, 4, 5, 60])
def test_a_peer_whose_hello_arrives_in_pieces_is_served(mirror: Mirror, first_piece_bytes: int) -> None:
    with relay_in_pieces(mirror, first_piece_bytes) as relay:
        assert get_as_peer(relay, KEY, mirror.address) == b"content"


def test_a_peer_is_served_although_unfinished_hellos_come_from_its_address(mirror: Mirror) -> None:
    with ExitStack() as stack:
        for _ in range(200):
            stack.enter_context(mirror.connect()).socket.sendall(b"\x16\x03\x01\x02\x00")

        assert get_as_peer(mirror.listener.address, KEY, mirror.address) == b"content"


# -- wrong handshakes --


def trusting_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@pytest.mark.parametrize("flaw", ["no certificate", "another certificate", "that of the other key", "TLS 1.2"])
def test_a_wrong_handshake_is_refused(mirror: Mirror, flaw: str, tmp_path: Any) -> None:
    """The attacker has copied a valid server name from the network."""
    context = trusting_context()
    if key := {"another certificate": FOREIGN_KEY, "that of the other key": SECOND_KEY, "TLS 1.2": KEY}.get(flaw):
        (tmp_path / "pem").write_bytes(b"".join(credentials_of(key)))
        context.load_cert_chain(tmp_path / "pem")
    if flaw == "TLS 1.2":
        context.maximum_version = ssl.TLSVersion.TLSv1_2

    def request() -> None:
        with mirror.connect() as client:
            client.socket = context.wrap_socket(client.socket, server_hostname=server_name(KEY, mirror.address))
            client.get("/secret")

    with pytest.raises(ssl.SSLError):
        request()
    mirror.wait_for_refusals(1)
    assert mirror.served_paths == []


def test_a_hello_with_another_key_is_refused(mirror: Mirror) -> None:
    with pytest.raises(ssl.SSLError):
        get_as_peer(mirror.listener.address, FOREIGN_KEY, mirror.address)

    mirror.wait_for_refusals(1)


def test_a_client_trusts_no_other_certificate(mirror: Mirror) -> None:
    """This server is willing, since the name is its own."""
    with mirror.connect() as client, pytest.raises(ssl.SSLCertVerificationError):
        context_for(FOREIGN_KEY, is_server=False).wrap_socket(
            client.socket, server_hostname=server_name(KEY, mirror.address)
        )


def test_a_connection_does_not_outlast_its_key(mirror: Mirror) -> None:
    with mirror.connect() as client:
        client.become_peer(KEY, mirror.address)
        assert client.get("/before").status == 200

        mirror.access.use([SECOND_KEY])

        assert client.get("/after").status == 401
    assert mirror.served_paths == ["/before"]


# -- an impostor at one node's address passes its connections on to another node --


def test_a_handshake_can_not_be_relayed_to_another_node(mirror: Mirror) -> None:
    with relay_to(mirror, change_hello=bytes) as (impostor, _), pytest.raises(ssl.SSLError):
        get_as_peer(impostor, KEY, host_port(*impostor))

    mirror.wait_for_refusals(1)


@pytest.mark.parametrize("way", ["in place of the name", "at the record's end", "in a second record", "behind it"])
def test_a_relay_can_not_add_the_name_of_another_node(mirror: Mirror, way: str) -> None:
    added = server_name(KEY, mirror.address).encode()

    def add_name(hello: bytes) -> bytes:
        longer = (len(hello) - 5 + len(added)).to_bytes(2)
        return {
            "in place of the name": hello.replace(server_name(KEY, "192.0.2.9:7950").encode(), added),
            "at the record's end": hello[:3] + longer + hello[5:] + added,
            "in a second record": hello + b"\x17\x03\x03" + len(added).to_bytes(2) + added,
            "behind it": hello + added,
        }[way]

    with relay_to(mirror, add_name) as (impostor, recorded), pytest.raises((ssl.SSLError, ConnectionError)):
        get_as_peer(impostor, KEY, "192.0.2.9:7950")

    assert added in recorded
    assert mirror.served_paths == []


def test_a_recorded_connection_can_not_be_replayed(mirror: Mirror) -> None:
    with relay_to(mirror, change_hello=bytes) as (relay, recorded):
        get_as_peer(relay, KEY, mirror.address)
    strict_wait_until("the request is served", lambda: mirror.served_paths)

    with mirror.connect() as attacker:
        attacker.socket.sendall(recorded)
        mirror.wait_for_refusals(1)

    assert mirror.served_paths == ["/secret"]
