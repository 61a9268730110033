"""Access control of the registry port, and the proofs in its responses."""

from base64 import b64encode
from collections.abc import Iterable
from typing import Any

import pytest
from structlog.testing import capture_logs
from werkzeug.test import create_environ

from app.access.access import CLOCK_TOLERANCE_S, Access, bearer_header, client_token, http_key
from app.access.headers import CONTENT_DIGEST, LOAD, PROOF, TAG_AGE, content_digest
from app.access.layer import AccessLayer
from app.telemetry.metrics import Metrics, sum_series
from app.wsgi_contract import ADMITTED

KEY, NEXT, REMOVED = (http_key(line) for line in (b"MTExMTExMTExMTExMTExMQ==", b"MjIyMjIyMjIyMjIyMjIyMg==", b"MzMz"))
NOW = 1_000_000.0
HOST = "10.0.0.2:7950"
TARGET = "/v2/a/manifests/1.0?ns=docker.io"
HEADERS = [
    ("Docker-Content-Digest", "sha256:0"),
    ("Content-Length", "7"),
    ("Content-Type", "a/b"),
    ("Content-Range", "bytes 0-6/9"),
    (CONTENT_DIGEST, "sha-256=:x:"),
    (TAG_AGE, "1.500"),
    (LOAD, "3"),
]


class Mirror:
    """An app behind the gate, at the address `HOST`. `served` has the environments of the admitted requests."""

    def __init__(self, *keys: bytes, is_open: bool = False, own_address: str = HOST, now: float = NOW) -> None:
        self.served: list[dict[str, Any]] = []
        self.metrics = Metrics()
        self.head: tuple[str, dict[str, str]] = ("", {})
        self._time = 0.0
        self.gate = AccessLayer(
            Access(keys, lambda: now),
            self._serve,
            self.metrics,
            lambda: self._time,
            lambda: own_address,
            "node",
            is_open=is_open,
        )

    def ask(
        self, method: str = "GET", target: str = TARGET, host: str = HOST, server: str = "192.0.2.1", **headers: str
    ) -> str:
        """Return the status of the response. Names of headers have underscores."""
        fields = {f"HTTP_{name.upper()}": value for name, value in headers.items()}
        addresses = {"SERVER_NAME": server, "SERVER_PORT": "7950", "REMOTE_ADDR": "10.0.0.9", "HTTP_HOST": host}
        environ = create_environ(target, method=method) | addresses | fields
        body = b"".join(self.gate(environ, self._start))
        assert bool(body) == (self.head[0] == "200 OK")
        return self.head[0]

    def refused(self, reason: str) -> float:
        return sum_series(self.metrics.access_refused, reason=reason)

    def wait(self, seconds: float) -> None:
        self._time += seconds

    def _start(self, status: str, headers: list[tuple[str, str]], _exc_info: Any = None) -> None:
        self.head = (status, dict(headers))

    def _serve(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        self.served.append(environ)
        start_response("200 OK", HEADERS)
        return [b"content"]


def signed(target: str = TARGET, host: str = HOST, *, key: bytes = KEY, at: float = NOW) -> str:
    """Return the credential of a mirror's request."""
    return Access([key], lambda: at).sign("GET", host, target, {})


def test_credentials_never_change() -> None:
    """The HTTP key is derived from the gossip key by HKDF-SHA256 (RFC 5869), and must never change."""
    assert KEY.hex() == "b394d764147e5ee34954c8938a0accac930a628b663e8c330dee534b8dc8b81f"
    assert bearer_header(KEY) == "Bearer rykte_1fed1ecdefa0383a072e5e9bf7228fd60e6f12d5790110c4002ed46aebaa8852"


def test_containerd_with_a_token() -> None:
    """containerd's token may be made from any key of the file. With it, a client can't pretend to be a mirror."""
    mirror = Mirror(NEXT, KEY)
    assert mirror.ask(authorization=bearer_header(KEY), rykte_forwarded_by="x") == "200 OK"
    (environ,) = mirror.served
    assert environ[ADMITTED]
    assert "HTTP_RYKTE_FORWARDED_BY" not in environ
    assert PROOF not in mirror.head[1]


@pytest.mark.parametrize("method", ["GET", "HEAD", "POST", "PUT", "OPTIONS", "BREW"])
@pytest.mark.parametrize("target", ["/v2/", "/", TARGET, "/_rykte/v1/directory/filters", "/metrics"])
def test_request_without_a_credential(method: str, target: str) -> None:
    """containerd without a credential gets a 401. It has no challenge, so containerd does not send a pull secret."""
    mirror = Mirror(KEY)
    assert mirror.ask(method, target, user_agent="containerd/v2.1.0") == "401 Unauthorized"
    assert mirror.head[1] == {"Content-Length": "0"}
    assert not mirror.served
    assert mirror.refused("no_credential") == 1


@pytest.mark.parametrize(
    ("target", "is_asked"), [("/v2/", True), ("/v2/a/tags/list?n=1", True), (TARGET, False), ("/v2/a?b=c&ns=d", False)]
)
def test_other_clients_are_asked_for_a_password(target: str, is_asked: bool) -> None:
    """Other clients get a challenge, unless they send `ns`, as a containerd with another `User-Agent` does."""
    mirror = Mirror(KEY)
    assert mirror.ask(target=target, user_agent="skopeo/1.9.3") == "401 Unauthorized"
    assert mirror.head[1].get("WWW-Authenticate") == ('Basic realm="rykte"' if is_asked else None)


def basic(login: str, scheme: str = "Basic") -> str:
    return f"{scheme} {b64encode(login.encode()).decode()}"


@pytest.mark.parametrize("login", [basic(f"{user}:{client_token(KEY)}", "basic") for user in ("rykte", "", "\xe9")])
def test_the_token_as_a_password(login: str) -> None:
    """The token is the password of any user. With it, a client can't pretend to be a mirror."""
    mirror = Mirror(NEXT, KEY)
    assert mirror.gate.admits({"HTTP_AUTHORIZATION": login})
    assert mirror.ask(authorization=login, rykte_forwarded_by="x") == "200 OK"
    assert "HTTP_RYKTE_FORWARDED_BY" not in mirror.served[0]


@pytest.mark.parametrize(
    "authorization",
    [
        bearer_header(REMOVED),
        bearer_header(KEY).upper(),
        bearer_header(KEY) + "," + bearer_header(KEY),
        "Bearer",
        "Bearer ",
        "Bearer \xe9\xff",
        "Basic dTpw",
        "Basic",
        "Basic \xe9",
        "Basic dTp",
        f"Basic {client_token(KEY)}",
        basic(client_token(KEY)),
        basic(f"{client_token(KEY)}:"),
        basic(f"user:{client_token(REMOVED)}"),
        "x" * 1000,
        "Rykte",
        "Rykte 1 ",
        f"Rykte {'1' * 400} {'0' * 64}",
        f"Rykte -1 {'0' * 64}",
        f"Rykte \xb2 {'0' * 64}",
        signed(key=REMOVED),
        signed() + "0",
    ],
)
def test_a_wrong_credential(authorization: str) -> None:
    """Each wrong credential gets a 401."""
    mirror = Mirror(KEY, NEXT)
    assert mirror.ask(authorization=authorization) == "401 Unauthorized"
    assert mirror.refused("wrong_credential") == 1


def test_signed_request() -> None:
    """The proof in a response is made with the key that signed the request, so the mirror that asked can verify it."""
    mirror = Mirror(NEXT, KEY)
    credential = signed()
    assert mirror.ask(authorization=credential) == "200 OK"
    (environ,) = mirror.served
    assert environ[ADMITTED]
    assert environ["HTTP_RYKTE_FORWARDED_BY"] == ""
    headers = {name.lower(): value for name, value in mirror.head[1].items()}
    assert Access([REMOVED, KEY], float).is_genuine(credential, 200, headers)
    assert not Access([NEXT], float).is_genuine(credential, 200, headers)


@pytest.mark.parametrize("name", [*(name for name, _ in HEADERS), PROOF])
def test_changed_response(name: str) -> None:
    """The proof covers the status, the request, and each header that the mirror relies on."""
    mirror = Mirror(KEY)
    credential = signed()
    mirror.ask(authorization=credential)
    headers = {name.lower(): value for name, value in mirror.head[1].items()}
    peer = Access([KEY], float)
    assert peer.is_genuine(credential, 200, headers)
    assert not peer.is_genuine(credential, 206, headers)
    assert not peer.is_genuine(signed(at=NOW + 1), 200, headers)
    assert not peer.is_genuine(credential, 200, headers | {name.lower(): "9"})
    assert not peer.is_genuine(credential, 200, {key: value for key, value in headers.items() if key != name.lower()})


@pytest.mark.parametrize(
    "changed",
    [
        {"method": "HEAD"},
        {"target": "/v2/a/manifests/2.0?ns=docker.io"},
        {"target": "/v2/a/manifests/1.0?ns=ghcr.io"},
        {"target": "/v2/a/manifests/1.0"},
        {"target": "/v2/a/manifests/1.0%3Fns=docker.io"},
        {"host": "10.0.0.3:7950"},
        {CONTENT_DIGEST.replace("-", "_"): content_digest(b"")},
    ],
)
def test_a_signature_is_for_one_request(changed: dict[str, str]) -> None:
    """A signature is not valid for any other request."""
    mirror = Mirror(KEY)
    assert mirror.ask(**changed, authorization=signed()) == "401 Unauthorized"


def test_a_signature_is_for_one_node() -> None:
    """A signature is not valid for any other node."""
    elsewhere = Mirror(KEY, own_address="10.0.0.3:7950")
    assert elsewhere.ask(authorization=signed()) == "401 Unauthorized"
    assert elsewhere.refused("address") == 1


@pytest.mark.parametrize("host", ["192.0.2.1:7950", "[fd00::2]:7950"])
@pytest.mark.parametrize("server", ["192.0.2.1", "::ffff:192.0.2.1"])
def test_the_addresses_of_a_node(host: str, server: str) -> None:
    """A signature is valid for the address that the node advertises, and for the one at which the request arrived."""
    mirror = Mirror(KEY, own_address="[fd00::2]:7950")
    assert mirror.ask(host=host, server=server, authorization=signed(host=host)) == "200 OK"


@pytest.mark.parametrize("sent_at", [NOW - CLOCK_TOLERANCE_S - 1, NOW + CLOCK_TOLERANCE_S + 1, 0.0])
def test_a_signature_ends(sent_at: float) -> None:
    """A signature is refused if the clocks differ by more than five minutes."""
    credential = signed(at=sent_at)
    mirror = Mirror(KEY)
    assert mirror.ask(authorization=credential) == "401 Unauthorized"
    assert mirror.refused("clock") == 1
    assert Mirror(KEY, now=sent_at + CLOCK_TOLERANCE_S).ask(authorization=credential) == "200 OK"


def test_an_open_mirror() -> None:
    """An open mirror serves everybody. Signed requests still get a proof."""
    mirror = Mirror(KEY, is_open=True)
    assert mirror.ask() == mirror.ask(rykte_forwarded_by="node-1") == "200 OK"
    assert mirror.ask(authorization="Basic dTpw") == "200 OK"
    assert PROOF not in mirror.head[1]
    assert mirror.ask(authorization=signed()) == "200 OK"
    assert PROOF in mirror.head[1]
    assert all(environ[ADMITTED] for environ in mirror.served)
    assert ["HTTP_RYKTE_FORWARDED_BY" in environ for environ in mirror.served] == [False, True, False, True]


def test_nodes_without_keys() -> None:
    """Without keys, requests are not signed, and a closed mirror refuses all clients."""
    access = Access((), float)
    assert access.sign("GET", HOST, TARGET, {}) == ""
    assert access.is_genuine("", 200, {})
    assert Mirror().ask(authorization=bearer_header(b"")) == "401 Unauthorized"


def test_refusals_are_logged_once_per_second() -> None:
    """The log has one line per second, with the number of refusals and without credentials."""
    mirror = Mirror(KEY)
    with capture_logs() as lines:
        for _ in range(3):
            for _ in range(100):
                mirror.ask(authorization=bearer_header(REMOVED))
            mirror.wait(1.0)
        mirror.ask()
    assert [line["refused"] for line in lines] == [1, 100, 100, 100]
    assert bearer_header(REMOVED)[-20:] not in str(lines)
    assert mirror.refused("wrong_credential") == 300
