"""containerd verifies the mirror by TLS, and sends its token afterwards. The image's Python runs this file too.

The tests shake hands at a real registry port. `trusted` is always the text of containerd's `ca` file.
"""

import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path

import pytest
from gevent import socket

from app.access.access import SERVER_NAME_SUFFIX, bearer_header
from app.access.client_tls import server_context, trusted_certificates
from app.access.headers import FORWARDED_BY, wsgi_key
from app.access.layer import MAX_ARRIVAL_HOSTS
from app.access.tls import context_for
from app.server.listener import MAX_ANONYMOUS_WITH_TLS
from app.wsgi_contract import CLIENT_LEFT, PEER_KEY
from gossip.wire.keyring import MAX_KEYS
from tests.app.access.tls_port import FOREIGN_KEY, KEY, NODE_NAME, SECOND_KEY, Mirror, relay_in_pieces
from tests.golden.files import golden_text
from tests.http_client import Client
from tests.key_updates import shake_hands_for_key_updates

OWN_NODE = trusted_certificates([KEY], NODE_NAME)
ANY_NODE = trusted_certificates([KEY])
TOKEN = f"Authorization: {bearer_header(KEY)}"


@pytest.fixture
def mirror() -> Iterator[Mirror]:
    with closing(Mirror(KEY, advertised="[fd00::2]:7950", reached_at=["192.0.2.7", "node.example"])) as mirror:
        yield mirror


def is_verified(mirror: Mirror, trusted: str, host: str = "127.0.0.1", *, connect_to: str = "127.0.0.1") -> bool:
    with Client((connect_to, mirror.listener.address[1]), source="127.0.0.5") as client:
        try:
            client.verify_mirror(trusted, host)
        except ssl.SSLCertVerificationError:
            return False
        return True


# -- whom a client takes for its mirror --


@pytest.mark.parametrize(("file", "node_name"), [("cluster.pem", None), ("node.pem", NODE_NAME)])
def test_a_stored_ca_never_changes_and_stays_valid(mirror: Mirror, file: str, node_name: str | None) -> None:
    stored = golden_text(f"client-ca/{file}")

    assert trusted_certificates([KEY], node_name) == stored
    assert is_verified(mirror, stored)


@pytest.mark.parametrize(
    "trusted",
    [
        pytest.param(trusted_certificates([KEY], "node-2"), id="another node"),
        pytest.param(trusted_certificates([FOREIGN_KEY], NODE_NAME), id="this node's name in another cluster"),
        pytest.param(trusted_certificates([FOREIGN_KEY]), id="another cluster"),
    ],
)
def test_a_client_that_wants_another_mirror_refuses_and_is_counted(mirror: Mirror, trusted: str) -> None:
    assert not is_verified(mirror, trusted)

    mirror.wait_for_refusals(1)


@pytest.mark.parametrize(
    ("host", "is_named"),
    [
        pytest.param("127.0.0.1", True, id="loopback"),
        pytest.param("::1", True, id="loopback of IPv6"),
        pytest.param("localhost", True, id="localhost"),
        pytest.param("fd00::2", True, id="the advertised address"),
        pytest.param("192.0.2.7", True, id="an address of --reached-at"),
        pytest.param("node.example", True, id="a name of --reached-at"),
        pytest.param("127.0.0.5", False, id="the client's address"),
        pytest.param("192.0.2.8", False, id="another node's address"),
        pytest.param("registry.example", False, id="any name that the hello asks for"),
    ],
)
def test_the_certificate_names_only_this_mirror(mirror: Mirror, host: str, is_named: bool) -> None:
    assert is_verified(mirror, ANY_NODE, host) == is_named


@pytest.mark.parametrize("bound_to", ["", "::"], ids=["IPv4", "both families"])
def test_the_certificate_names_each_address_of_the_machine(bound_to: str) -> None:
    with closing(Mirror(KEY, bound_to=bound_to)) as mirror:
        assert is_verified(mirror, ANY_NODE, "127.0.0.2", connect_to="127.0.0.2")
        assert is_verified(mirror, ANY_NODE, "127.0.0.3", connect_to="127.0.0.3")


# -- a change of the key --

#: The key file after each step of the documented change, from `KEY` to `SECOND_KEY`.
STEPS = ([KEY], [KEY, SECOND_KEY], [SECOND_KEY, KEY], [SECOND_KEY])


@pytest.mark.parametrize("node_name", [NODE_NAME, None], ids=["a node's CA", "the cluster's CA"])
@pytest.mark.parametrize("step_of_ca_file", range(len(STEPS)))
@pytest.mark.parametrize("step_of_mirror", range(len(STEPS)))
def test_one_common_key_is_needed_and_enough(step_of_mirror: int, step_of_ca_file: int, node_name: str | None) -> None:
    mirrors_keys = STEPS[step_of_mirror]
    trusted_keys = STEPS[step_of_ca_file]
    has_common_key = not set(mirrors_keys).isdisjoint(trusted_keys)

    with closing(Mirror(*mirrors_keys)) as mirror:
        assert is_verified(mirror, trusted_certificates(trusted_keys, node_name)) == has_common_key
        assert not is_verified(mirror, trusted_certificates(trusted_keys, "node-2"))


@pytest.mark.parametrize(
    "keys",
    [
        pytest.param([*(bytes([number]) * 32 for number in range(1, MAX_KEYS)), KEY], id="the most that a file has"),
        pytest.param([SECOND_KEY, SECOND_KEY, KEY, SECOND_KEY], id="a repeated one"),
    ],
)
def test_a_client_may_know_only_a_later_key(keys: list[bytes]) -> None:
    with closing(Mirror(*keys)) as mirror:
        assert is_verified(mirror, OWN_NODE)
        assert is_verified(mirror, ANY_NODE)


def test_a_removed_key_stops_counting_at_once(mirror: Mirror) -> None:
    with mirror.connect() as client:
        client.verify_mirror(OWN_NODE)
        assert client.get("/before", TOKEN).status == 200

        mirror.access.use([SECOND_KEY])

        assert client.get("/after", TOKEN).status == 401
    assert not is_verified(mirror, OWN_NODE)


# -- what a handshake gives to a client --


def test_a_handshake_does_not_replace_the_token(mirror: Mirror) -> None:
    with mirror.connect() as client:
        client.verify_mirror(OWN_NODE)

        assert client.get("/secret").status == 401
        assert client.get("/secret", f"{FORWARDED_BY}: node-2").status == 401


def test_a_client_never_counts_as_a_peer(mirror: Mirror) -> None:
    with mirror.connect() as client:
        client.verify_mirror(OWN_NODE)

        assert client.get("/", TOKEN, f"{FORWARDED_BY}: node-2").body == b"content"

    assert mirror.latest_environ.keys().isdisjoint({PEER_KEY, wsgi_key(FORWARDED_BY)})


def test_a_peer_does_not_accept_the_certificate_for_clients(mirror: Mirror) -> None:
    """Anybody gets that one, so a program could pass a peer's connection on to another node."""
    with mirror.connect() as client, pytest.raises(ssl.SSLCertVerificationError):
        context_for(KEY, is_server=False).wrap_socket(client.socket)


def test_a_wrong_server_name_of_a_peer_gets_no_handshake(mirror: Mirror) -> None:
    with mirror.connect() as client, pytest.raises(ssl.SSLError, match=r"WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE"):
        client.verify_mirror(OWN_NODE, f"wrong{SERVER_NAME_SUFFIX}")


@pytest.mark.parametrize("scheme", ["https", "http"])
@pytest.mark.parametrize("field", ["Accept: */*", "X-Unusual: 1"], ids=["plain head", "gunicorn's parser"])
def test_the_token_works_with_and_without_tls_and_the_app_learns_which(mirror: Mirror, scheme: str, field: str) -> None:
    with mirror.connect() as client:
        if scheme == "https":
            client.verify_mirror(OWN_NODE)

        assert client.get("/", TOKEN, field).body == b"content"

    assert mirror.latest_environ["wsgi.url_scheme"] == scheme


def test_a_client_that_says_goodbye_by_tls_has_left(mirror: Mirror) -> None:
    """The mirror does not read while it makes a client wait, so the goodbye hides the end of the connection."""
    with mirror.connect() as client:
        client.verify_mirror(OWN_NODE)
        client.get("/", TOKEN)
        has_left = mirror.latest_environ[CLIENT_LEFT]
        assert not has_left()

        # Neither of these calls lets the mirror run.
        client.socket.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            client.socket.unwrap()
        socket.socket.shutdown(client.socket, socket.SHUT_WR)

        assert has_left()


@pytest.mark.parametrize("first_piece_bytes", [1, 4, 5, 200])
def test_a_hello_may_arrive_in_pieces(mirror: Mirror, first_piece_bytes: int) -> None:
    with relay_in_pieces(mirror, first_piece_bytes) as relay, Client(relay) as client:
        client.verify_mirror(OWN_NODE)

        assert client.get("/", TOKEN).body == b"content"


def test_a_connection_that_ends_within_its_hello_is_closed(mirror: Mirror) -> None:
    with mirror.connect() as client:
        client.socket.sendall(b"\x16\x03\x01\x02\x00")

        client.socket.shutdown(socket.SHUT_WR)

        assert client.ended()


def test_no_private_key_is_written_to_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    kinds = []

    def record_kind(_context: ssl.SSLContext, _chain_path: str, key_path: str) -> None:
        kinds.append("pipe" if Path(key_path).is_fifo() else "file")

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", record_kind)

    server_context.__wrapped__((KEY,), NODE_NAME, frozenset())

    assert kinds == ["pipe"]


# -- what strangers can cost --


def test_strangers_can_cause_only_a_few_new_certificates() -> None:
    with closing(Mirror(KEY, bound_to="")) as mirror:
        made_before = server_context.cache_info().misses

        for number in range(1, 2 * MAX_ARRIVAL_HOSTS):
            assert is_verified(mirror, OWN_NODE, connect_to=f"127.0.1.{number}")

        assert server_context.cache_info().misses - made_before == MAX_ARRIVAL_HOSTS


def test_records_without_content_end_the_connection(mirror: Mirror) -> None:
    """Otherwise OpenSSL would read them in one call for as long as they come, and nothing else would run."""
    with mirror.connect() as stranger:
        records = shake_hands_for_key_updates(stranger.socket)

        stranger.socket.sendall(b"".join(islice(records, 3)))

        assert stranger.ended()


def test_hellos_from_containerds_address_evict_only_the_oldest_anonymous_connections(mirror: Mirror) -> None:
    with ExitStack() as stack:
        admitted = stack.enter_context(mirror.connect())
        admitted.verify_mirror(OWN_NODE)
        admitted.get("/", TOKEN)
        # These finish their handshakes. Otherwise they would soon end by a timeout, even if nothing evicted them.
        oldest = [stack.enter_context(mirror.connect()) for _ in range(10)]
        for stranger in oldest:
            stranger.verify_mirror(OWN_NODE)
        without_token_yet = stack.enter_context(mirror.connect())
        without_token_yet.verify_mirror(OWN_NODE)

        for _ in range(MAX_ANONYMOUS_WITH_TLS - 1):
            stack.enter_context(mirror.connect()).socket.sendall(b"\x16\x03\x01\x02\x00")

        assert all(stranger.ended() for stranger in oldest)
        assert without_token_yet.get("/", TOKEN).body == b"content"
        assert admitted.get("/", TOKEN).body == b"content"
