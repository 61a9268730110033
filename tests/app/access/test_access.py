"""Tests for who may use a mirror's registry port (access.py and layer.py).

containerd and other clients send the token. Another mirror connects by TLS, and the server then tells the layer which
key of the key file it has used. test_tls.py has the handshakes.
"""

from base64 import b64encode
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import pytest
from structlog.testing import capture_logs
from werkzeug.test import create_environ

from app.access.access import Access, bearer_header, client_token, http_key
from app.access.layer import AccessLayer
from app.telemetry.metrics import Metrics, sum_series
from app.wsgi_contract import ADMITTED, PEER_KEY
from lab.fakes.clock import FakeClock

KEY = http_key(b"MTExMTExMTExMTExMTExMQ==")
OTHER_KEY = http_key(b"MjIyMjIyMjIyMjIyMjIyMg==")
#: No mirror has this key any more.
REMOVED_KEY = http_key(b"MzMz")

#: containerd adds the parameter `ns`, which names the image's registry.
TARGET = "/v2/a/manifests/1.0?ns=docker.io"
#: If a request has this header, the app takes it for that of another mirror.
FORWARDED_BY = "HTTP_RYKTE_FORWARDED_BY"
OK = "200 OK"
UNAUTHORIZED = "401 Unauthorized"


@dataclass
class Response:
    status: str
    headers: dict[str, str]


class Mirror:
    """The access layer with these keys, in front of an app that serves each request."""

    def __init__(self, *keys: bytes, is_open: bool = False) -> None:
        #: The WSGI environment of each request that has reached the app.
        self.served_requests: list[dict[str, Any]] = []
        self.metrics = Metrics()
        self.log_clock = FakeClock()
        access = Access(keys, clock=lambda: 0.0)
        self.layer = AccessLayer(access, self._serve, self.metrics, self.log_clock, lambda: "", "node", is_open=is_open)

    def request(
        self, method: str = "GET", target: str = TARGET, peer_key: bytes | None = None, **headers: str
    ) -> Response:
        """Send a request, and assert that only a success has a body. Names of headers have underscores for dashes."""
        environ = create_environ(target, method=method)
        environ |= {"SERVER_NAME": "192.0.2.1", "SERVER_PORT": "7950", "REMOTE_ADDR": "10.0.0.9"}
        environ |= {PEER_KEY: peer_key} if peer_key else {}
        environ |= {f"HTTP_{name.upper()}": value for name, value in headers.items()}
        responses = []

        def start_response(status: str, headers: list[tuple[str, str]], _exc_info: Any = None) -> None:
            responses.append(Response(status, dict(headers)))

        body = b"".join(self.layer(environ, start_response))

        (response,) = responses
        assert bool(body) == (response.status == OK)
        return response

    def refusal_count(self, reason: str) -> float:
        return sum_series(self.metrics.access_refused, reason=reason)

    def _serve(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        self.served_requests.append(environ)
        start_response(OK, [])
        return [b"content"]


def _basic_auth(user_and_password: str, scheme: str = "Basic") -> str:
    return f"{scheme} {b64encode(user_and_password.encode()).decode()}"


# -- tokens --


def test_the_derived_key_and_the_token_never_change() -> None:
    """Nodes of different versions must agree on them. The key is derived by HKDF-SHA256 (RFC 5869)."""
    assert KEY.hex() == "b394d764147e5ee34954c8938a0accac930a628b663e8c330dee534b8dc8b81f"
    assert bearer_header(KEY) == "Bearer rykte_1fed1ecdefa0383a072e5e9bf7228fd60e6f12d5790110c4002ed46aebaa8852"


def test_the_token_of_any_key_admits_a_client_but_not_as_a_mirror() -> None:
    mirror = Mirror(OTHER_KEY, KEY)

    response = mirror.request(authorization=bearer_header(KEY), rykte_forwarded_by="x")

    assert response.status == OK
    (environ,) = mirror.served_requests
    assert environ[ADMITTED]
    assert FORWARDED_BY not in environ


@pytest.mark.parametrize("user", ["rykte", pytest.param("", id="empty"), pytest.param("\xe9", id="not ASCII")])
def test_the_token_as_a_password(user: str) -> None:
    """The token is the password of any user. With it, a client can't pretend to be a mirror."""
    mirror = Mirror(OTHER_KEY, KEY)
    authorization = _basic_auth(f"{user}:{client_token(KEY)}", scheme="basic")

    response = mirror.request(authorization=authorization, rykte_forwarded_by="x")

    assert response.status == OK
    assert mirror.layer.admits({"HTTP_AUTHORIZATION": authorization})
    assert FORWARDED_BY not in mirror.served_requests[0]


# -- refusals --


@pytest.mark.parametrize("method", ["GET", "HEAD", "POST", "PUT", "OPTIONS", "BREW"])
@pytest.mark.parametrize("target", ["/v2/", "/", TARGET, "/_rykte/v1/directory/filters", "/metrics"])
def test_containerd_without_a_credential_is_refused_and_not_asked_for_a_password(method: str, target: str) -> None:
    """If the response had a challenge, containerd would send the pod's pull secret."""
    mirror = Mirror(KEY)

    response = mirror.request(method, target, user_agent="containerd/v2.1.0")

    assert response == Response(UNAUTHORIZED, headers={"Content-Length": "0"})
    assert mirror.served_requests == []
    assert mirror.refusal_count("no_credential") == 1


@pytest.mark.parametrize(
    ("target", "challenge"),
    [
        ("/v2/", 'Basic realm="rykte"'),
        ("/v2/a/tags/list?n=1", 'Basic realm="rykte"'),
        (TARGET, None),
        ("/v2/a?b=c&ns=d", None),
    ],
)
def test_another_client_is_asked_for_a_password_unless_it_sends_ns(target: str, challenge: str | None) -> None:
    """A client that sends `ns` is a containerd with another `User-Agent`."""
    response = Mirror(KEY).request(target=target, user_agent="skopeo/1.9.3")

    assert response.status == UNAUTHORIZED
    assert response.headers.get("WWW-Authenticate") == challenge


@pytest.mark.parametrize(
    "authorization",
    [
        pytest.param(bearer_header(REMOVED_KEY), id="token of a removed key"),
        pytest.param(bearer_header(KEY).upper(), id="token in capitals"),
        pytest.param(bearer_header(KEY) + "," + bearer_header(KEY), id="two tokens"),
        pytest.param("Bearer", id="no token"),
        pytest.param("Bearer ", id="empty token"),
        pytest.param("Bearer \xe9\xff", id="token that is not ASCII"),
        pytest.param(_basic_auth("u:p"), id="wrong password"),
        pytest.param("Basic", id="no login"),
        pytest.param("Basic \xe9", id="login that is not ASCII"),
        pytest.param("Basic dTp", id="truncated base64"),
        pytest.param(f"Basic {client_token(KEY)}", id="token without base64"),
        pytest.param(_basic_auth(client_token(KEY)), id="token without a user"),
        pytest.param(_basic_auth(f"{client_token(KEY)}:"), id="token as the user"),
        pytest.param(_basic_auth(f"user:{client_token(REMOVED_KEY)}"), id="password of a removed key"),
        pytest.param("x" * 1000, id="unknown scheme"),
    ],
)
def test_a_wrong_credential_is_refused_and_counted(authorization: str) -> None:
    mirror = Mirror(KEY, OTHER_KEY)

    assert mirror.request(authorization=authorization).status == UNAUTHORIZED
    assert mirror.refusal_count("wrong_credential") == 1


def test_refusals_are_logged_once_per_second_with_their_number_and_without_credentials() -> None:
    mirror = Mirror(KEY)

    with capture_logs() as logs:
        for _second in range(3):
            for _ in range(100):
                mirror.request(authorization=bearer_header(REMOVED_KEY))
            mirror.log_clock.now += 1.0
        mirror.request()

    # The first refusal of each second writes a line, which also counts the 99 before it.
    assert [log["refused"] for log in logs] == [1, 100, 100, 100]
    assert bearer_header(REMOVED_KEY)[-20:] not in str(logs)
    assert mirror.refusal_count("wrong_credential") == 300


# -- peers --


def test_a_request_by_tls_is_admitted_as_that_of_a_mirror_even_if_it_has_the_token() -> None:
    mirror = Mirror(OTHER_KEY, KEY)

    assert mirror.request(peer_key=KEY, authorization=bearer_header(KEY)).status == OK

    (environ,) = mirror.served_requests
    assert environ[ADMITTED]
    assert environ[FORWARDED_BY] == ""


def test_a_mirror_without_tls_is_told_to_upgrade_and_counts_as_no_refusal() -> None:
    """Its doctor would take a 401 for another key, and a response without `Rykte-Node` for another program."""
    mirror = Mirror(KEY)

    response = mirror.request(authorization=f"Rykte 1000000 {'0' * 64}")

    assert response == Response("426 Upgrade Required", {"Content-Length": "0", "Rykte-Node": "192.0.2.1:7950"})
    assert mirror.served_requests == []
    assert mirror.refusal_count("wrong_credential") == 0


# -- `--open`, and nodes without keys --


@pytest.mark.parametrize(
    ("request_fields", "counts_as_mirror"),
    [
        pytest.param({}, False, id="no credential"),
        pytest.param({"authorization": _basic_auth("u:p")}, False, id="wrong password"),
        pytest.param({"rykte_forwarded_by": "node-1"}, True, id="a mirror without TLS"),
        pytest.param({"peer_key": KEY}, True, id="a mirror with TLS"),
    ],
)
def test_an_open_mirror_serves_everybody(request_fields: dict[str, Any], counts_as_mirror: bool) -> None:
    mirror = Mirror(KEY, is_open=True)

    assert mirror.request(**request_fields).status == OK

    (environ,) = mirror.served_requests
    assert environ[ADMITTED]
    assert (FORWARDED_BY in environ) == counts_as_mirror


def test_a_mirror_without_keys_does_not_accept_the_token_of_an_empty_key() -> None:
    assert Mirror().request(authorization=bearer_header(b"")).status == UNAUTHORIZED


def test_a_mirror_without_a_key_declines_tls_and_counts_no_refusal() -> None:
    """It has no certificate. A client that tries TLS has not sent a wrong credential by that."""
    mirror = Mirror(is_open=True)
    environ = {"SERVER_NAME": "192.0.2.1", "SERVER_PORT": "7950", "REMOTE_ADDR": "10.0.0.9"}

    assert mirror.layer.admit_hello(b"a hello without a peer's server name", environ) is None
    assert mirror.refusal_count("wrong_credential") == 0
