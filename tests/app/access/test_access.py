"""Tests for who may use a mirror's registry port (access.py and layer.py).

All nodes share the keys of a key file. containerd and other clients send a fixed *token* that is derived from a key.
Another mirror sends a *signature* that fits only its request, and gets a *proof* that the response is genuine.
"""

import time
from base64 import b64encode
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import pytest
from structlog.testing import capture_logs
from werkzeug.test import create_environ

from app.access.access import CLOCK_TOLERANCE_S, Access, bearer_header, client_token, http_key
from app.access.headers import CONTENT_DIGEST, LOAD, PROOF, TAG_AGE, content_digest
from app.access.layer import AccessLayer
from app.telemetry.metrics import Metrics, sum_series
from app.wsgi_contract import ADMITTED
from lab.fakes.clock import FakeClock

KEY = http_key(b"MTExMTExMTExMTExMTExMQ==")
OTHER_KEY = http_key(b"MjIyMjIyMjIyMjIyMjIyMg==")
#: No mirror has this key any more.
REMOVED_KEY = http_key(b"MzMz")

NOW = 1_000_000.0
HOST = "10.0.0.2:7950"
#: containerd adds the parameter `ns`, which names the image's registry.
TARGET = "/v2/a/manifests/1.0?ns=docker.io"
#: The app behind the access layer responds with all the headers that a peer relies on.
RESPONSE_HEADERS = {
    "Docker-Content-Digest": "sha256:0",
    "Content-Length": "7",
    "Content-Type": "a/b",
    "Content-Range": "bytes 0-6/9",
    CONTENT_DIGEST: "sha-256=:x:",
    TAG_AGE: "1.500",
    LOAD: "3",
}
#: If a request has this header, the app takes it for that of another mirror.
FORWARDED_BY = "HTTP_RYKTE_FORWARDED_BY"
OK = "200 OK"
UNAUTHORIZED = "401 Unauthorized"


@dataclass
class Response:
    status: str
    headers: dict[str, str]

    def headers_in_lower_case(self) -> dict[str, str]:
        return {name.lower(): value for name, value in self.headers.items()}


class Mirror:
    """The access layer with these keys, in front of an app that serves each request."""

    def __init__(self, *keys: bytes, is_open: bool = False, own_address: str = HOST, now: float = NOW) -> None:
        #: The WSGI environment of each request that has reached the app.
        self.served_requests: list[dict[str, Any]] = []
        self.metrics = Metrics()
        self.log_clock = FakeClock()
        access = Access(keys, clock=lambda: now)
        self.layer = AccessLayer(
            access, self._serve, self.metrics, self.log_clock, lambda: own_address, "node", is_open=is_open
        )

    def request(
        self, method: str = "GET", target: str = TARGET, host: str = HOST, arrives_at: str = "192.0.2.1", **headers: str
    ) -> Response:
        """Send a request, and assert that only a success has a body. Names of headers have underscores for dashes."""
        environ = create_environ(target, method=method)
        environ |= {"SERVER_NAME": arrives_at, "SERVER_PORT": "7950", "REMOTE_ADDR": "10.0.0.9", "HTTP_HOST": host}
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
        start_response(OK, list(RESPONSE_HEADERS.items()))
        return [b"content"]


def _signature(*, host: str = HOST, key: bytes = KEY, at: float = NOW) -> str:
    """Return the `Authorization` header with which a mirror signs a GET of `TARGET`."""
    return Access([key], clock=lambda: at).sign("GET", host, TARGET, {})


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
    assert PROOF not in response.headers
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
        # A signature has the form `Rykte <time> <mac>`.
        pytest.param("Rykte", id="no signature"),
        pytest.param("Rykte 1 ", id="no mac"),
        pytest.param(f"Rykte {'1' * 400} {'0' * 64}", id="huge time"),
        pytest.param(f"Rykte -1 {'0' * 64}", id="negative time"),
        pytest.param(f"Rykte \xb2 {'0' * 64}", id="superscript digit as the time"),
        pytest.param(_signature(key=REMOVED_KEY), id="signature of a removed key"),
        pytest.param(_signature() + "0", id="too long a mac"),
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


# -- signatures --


def test_a_signed_request_is_admitted_as_that_of_a_mirror() -> None:
    mirror = Mirror(OTHER_KEY, KEY)

    assert mirror.request(authorization=_signature()).status == OK

    (environ,) = mirror.served_requests
    assert environ[ADMITTED]
    assert environ[FORWARDED_BY] == ""


@pytest.mark.parametrize(
    "difference",
    [
        pytest.param({"method": "HEAD"}, id="method"),
        pytest.param({"target": "/v2/a/manifests/2.0?ns=docker.io"}, id="path"),
        pytest.param({"target": "/v2/a/manifests/1.0?ns=ghcr.io"}, id="query"),
        pytest.param({"target": "/v2/a/manifests/1.0"}, id="no query"),
        pytest.param({"target": "/v2/a/manifests/1.0%3Fns=docker.io"}, id="the query as a part of the path"),
        pytest.param({"host": "10.0.0.3:7950"}, id="host"),
        pytest.param({CONTENT_DIGEST.replace("-", "_"): content_digest(b"")}, id="digest of the body"),
    ],
)
def test_a_signature_fits_no_other_request(difference: dict[str, str]) -> None:
    assert Mirror(KEY).request(authorization=_signature(), **difference).status == UNAUTHORIZED


def test_a_signed_request_cannot_be_passed_on_to_another_node() -> None:
    other_mirror = Mirror(KEY, own_address="10.0.0.3:7950")

    assert other_mirror.request(authorization=_signature(host=HOST)).status == UNAUTHORIZED
    assert other_mirror.refusal_count("address") == 1


@pytest.mark.parametrize(
    "host",
    [pytest.param("192.0.2.1:7950", id="address of arrival"), pytest.param("[fd00::2]:7950", id="advertised address")],
)
@pytest.mark.parametrize("arrives_at", ["192.0.2.1", "::ffff:192.0.2.1"])
def test_a_signature_may_name_the_advertised_address_or_that_at_which_it_arrives(host: str, arrives_at: str) -> None:
    mirror = Mirror(KEY, own_address="[fd00::2]:7950")

    assert mirror.request(host=host, arrives_at=arrives_at, authorization=_signature(host=host)).status == OK


@pytest.mark.parametrize(
    "signed_at",
    [
        pytest.param(NOW - CLOCK_TOLERANCE_S - 1, id="past"),
        pytest.param(NOW + CLOCK_TOLERANCE_S + 1, id="future"),
        pytest.param(0.0, id="1970"),
    ],
)
def test_a_signature_is_valid_only_while_the_clocks_differ_by_at_most_the_tolerance(signed_at: float) -> None:
    signature = _signature(at=signed_at)
    mirror = Mirror(KEY, now=NOW)
    mirror_within_tolerance = Mirror(KEY, now=signed_at + CLOCK_TOLERANCE_S)

    assert mirror.request(authorization=signature).status == UNAUTHORIZED
    assert mirror.refusal_count("clock") == 1
    assert mirror_within_tolerance.request(authorization=signature).status == OK


# -- proofs --


def test_the_proof_is_made_with_the_key_that_has_signed_the_request() -> None:
    signature = _signature(key=KEY)

    headers = Mirror(OTHER_KEY, KEY).request(authorization=signature).headers_in_lower_case()

    assert Access([REMOVED_KEY, KEY], clock=time.time).is_genuine(signature, 200, headers)
    assert not Access([OTHER_KEY], clock=time.time).is_genuine(signature, 200, headers)


def test_the_proof_covers_the_status_and_the_request() -> None:
    asking_mirror = Access([KEY], clock=time.time)

    headers = Mirror(KEY).request(authorization=_signature()).headers_in_lower_case()

    assert asking_mirror.is_genuine(_signature(), 200, headers)
    assert not asking_mirror.is_genuine(_signature(), 206, headers)
    assert not asking_mirror.is_genuine(_signature(at=NOW + 1), 200, headers)


@pytest.mark.parametrize("header", [name.lower() for name in (*RESPONSE_HEADERS, PROOF)])
def test_a_response_is_not_genuine_if_a_header_was_changed_or_removed(header: str) -> None:
    asking_mirror = Access([KEY], clock=time.time)
    headers = Mirror(KEY).request(authorization=_signature()).headers_in_lower_case()

    headers[header] = "9"
    assert not asking_mirror.is_genuine(_signature(), 200, headers)

    del headers[header]
    assert not asking_mirror.is_genuine(_signature(), 200, headers)


# -- `--open`, and nodes without keys --


@pytest.mark.parametrize(
    ("headers", "counts_as_mirror", "gets_proof"),
    [
        pytest.param({}, False, False, id="no credential"),
        pytest.param({"authorization": _basic_auth("u:p")}, False, False, id="wrong password"),
        pytest.param({"rykte_forwarded_by": "node-1"}, True, False, id="a mirror without a signature"),
        pytest.param({"authorization": _signature()}, True, True, id="a signature"),
    ],
)
def test_an_open_mirror_serves_everybody_and_still_gives_a_proof_for_a_signature(
    headers: dict[str, str], counts_as_mirror: bool, gets_proof: bool
) -> None:
    mirror = Mirror(KEY, is_open=True)

    response = mirror.request(**headers)

    assert response.status == OK
    assert (PROOF in response.headers) == gets_proof
    (environ,) = mirror.served_requests
    assert environ[ADMITTED]
    assert (FORWARDED_BY in environ) == counts_as_mirror


def test_a_node_without_keys_signs_nothing_and_needs_no_proof() -> None:
    access = Access(keys=(), clock=time.time)

    assert access.sign("GET", HOST, TARGET, {}) == ""
    assert access.is_genuine("", 200, {})


def test_a_mirror_without_keys_does_not_accept_the_token_of_an_empty_key() -> None:
    assert Mirror().request(authorization=bearer_header(b"")).status == UNAUTHORIZED
