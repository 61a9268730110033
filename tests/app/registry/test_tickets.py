"""How the mirror gets a pod's secret from containerd, and keeps a request waiting."""

import base64
import gc
import json
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urlsplit

import gevent
import pytest
from gevent.event import Event
from structlog.testing import capture_logs
from werkzeug.test import create_environ
from werkzeug.wrappers import Response

from app.access.access import LOGIN_TOKEN_TTL_S, Access, client_token
from app.access.layer import AccessLayer
from app.content.values import PullSecret
from app.registry.oci import OciResponse
from app.registry.tickets import MAX_SECRET_BYTES, Ticket, Tickets
from app.source import Kind, Query
from app.telemetry.metrics import Metrics
from app.upstream.result import CheckResult
from lab.fakes.upstream import MIRROR_ADDRESS
from tests.app.registry.test_entries import ABSENT, IMAGE, TAG, TOKEN, Port

TAG_PATH = "/last/v2/app/manifests/v1?ns=a.test"
BLOB_PATH = f"/v2/app/blobs/{IMAGE.config.digest}?ns=a.test"
FORM = b"grant_type=password&username=user&password=hunter2"
QUERY = Query(Kind.MANIFEST, TAG, begins_pull=True, containerd_major=2)
DONE = OciResponse("200 OK", [])


def environ_of(
    path: str, method: str = "HEAD", form: bytes = b"", client: str = "127.0.0.1", **headers: str
) -> dict[str, Any]:
    headers = {"User-Agent": "containerd/v1.7.0", **headers}
    environ = create_environ(path, f"http://{MIRROR_ADDRESS}", method=method, data=form, headers=headers)
    return environ | {"REMOTE_ADDR": client, "REMOTE_PORT": "1"}


def login_of(challenge: str) -> tuple[str, str]:
    """Return the path and the `Authorization` header with which Go would follow a challenge."""
    realm = urlsplit(challenge.split('"')[1])
    user_info, _, address = realm.netloc.partition("@")
    assert (realm.scheme, address) == ("http", MIRROR_ADDRESS)
    return realm.path, f"Basic {base64.b64encode(user_info.encode()).decode()}"


class LoginPort(Port):
    """The port of a node whose registry hangs for the secret in `FORM`, and refuses everybody else."""

    def __init__(self, *, is_open: bool = False, node_name: str = "node") -> None:
        super().__init__(is_open=is_open, node_name=node_name)
        self.upstream.result = CheckResult.DENIES
        self.upstream.logins["hunter2"] = CheckResult.SILENT
        self._token = {} if is_open else TOKEN

    def send(self, path: str, *args: Any, **more: Any) -> Response:
        return Response.from_app(self.layer, environ_of(path, *args, **more), buffered=True)

    def challenge(self) -> tuple[str, str]:
        """Request the tag, and return the path at which the mirror wants the secret, and the login's credential."""
        response = self.send(TAG_PATH, **self._token)
        assert response.status_code == 401
        return login_of(response.headers["WWW-Authenticate"])

    def log_in(self, form: bytes = FORM) -> str:
        """Follow a challenge, and return the `Authorization` header for the rest of the pull."""
        path, credential = self.challenge()
        response = self.send(path, "POST" if form else "GET", form, Authorization=credential)
        assert response.headers["Connection"] == "close"
        assert set(json.loads(response.data)) == {"token", "access_token"}
        return "Bearer " + json.loads(response.data)["access_token" if form else "token"]


Make = Callable[..., LoginPort]


@pytest.fixture
def make() -> Iterator[Make]:
    ports: list[LoginPort] = []
    yield lambda **more: ports.append(LoginPort(**more)) or ports[-1]
    for each in ports:
        each.stop()


def is_in_memory(password: str) -> bool:
    gc.collect()
    return any(type(each) is PullSecret and each.password == password for each in gc.get_objects())


@pytest.mark.parametrize("is_open", [False, True])
def test_a_login(make: Make, is_open: bool) -> None:
    """The check gets the posted secret, and the repeated request its result. No log or response has the secret."""
    port = make(is_open=is_open)
    with capture_logs() as lines:
        token = port.log_in()
        response = port.send(TAG_PATH, Authorization=token)
    assert (response.headers["Docker-Content-Digest"], port.upstream.passwords) == (str(IMAGE.digest), ["hunter2"])
    assert "hunter2" not in repr((lines, token, response.headers))


def test_a_ticket_allows_one_login_from_its_client(make: Make) -> None:
    """The response has a token, so neither a guess, nor another address, nor a repetition may get it."""
    port = make()
    path, credential = port.challenge()
    logins = [(f"/login/{'0' * 32}", "127.0.0.1"), (path, "10.0.0.9"), (path, "127.0.0.1"), (path, "127.0.0.1")]
    responses = [port.send(to, "POST", FORM, client, Authorization=credential) for to, client in logins]
    assert [each.status_code for each in responses] == [401, 401, 200, 401]


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_url_allows_no_login(make: Make, method: str) -> None:
    """A pod's error shows the ticket, and the login's URL without its password. containerd's token does allow one."""
    port = make()
    path, _ = port.challenge()
    hidden = "Basic " + base64.b64encode(b"rykte:***").decode()
    attempts = [{}, {"Authorization": ""}, {"Authorization": hidden}, {"Authorization": "Bearer \xe9"}, TOKEN]
    assert [port.send(path, method, **each).status_code for each in attempts] == [401, 401, 401, 401, 200]


def test_a_login_token_is_worth_little(make: Make) -> None:
    """It does not reveal the token of all nodes, and opens nothing from another address, at another node, or later."""
    port = make()
    token = port.log_in()

    def status(at: LoginPort, client: str = "127.0.0.1") -> int:
        response = at.send(BLOB_PATH, client=client, Authorization=token)
        assert at.layer.admits(environ_of(BLOB_PATH, client=client, Authorization=token)) == (
            response.status_code == 200
        )
        return response.status_code

    assert client_token(b"key").removeprefix("rykte_") not in token
    assert [status(port), status(port, "10.0.0.9"), status(make(node_name="other"))] == [200, 401, 401]
    port.clock.now += LOGIN_TOKEN_TTL_S - 3600
    assert status(port) == 200
    port.clock.now += 3600
    assert status(port) == 401


def test_a_ticket_belongs_to_one_request(make: Make) -> None:
    """Neither another name nor a repetition gets its result, and the pull is not challenged again."""
    port = make()
    token = port.log_in()
    paths = (TAG_PATH.replace("v1", "other"), TAG_PATH, TAG_PATH)
    assert [port.send(path, Authorization=token).status_code for path in paths] == [404, 200, 404]


@pytest.mark.parametrize("part", [1, 2, 3], ids=["ticket", "end", "signature"])
def test_a_login_token_can_not_be_changed(make: Make, part: int) -> None:
    """It is refused if one of its parts is longer or missing."""
    port = make()
    parts = port.log_in().split(".")
    for changed in parts[part] + "1", "":
        token = ".".join([*parts[:part], changed, *parts[part + 1 :]])
        assert port.send(TAG_PATH, Authorization=token).status_code == 401


@pytest.mark.parametrize("is_open", [False, True])
def test_the_token_after_a_restart(make: Make, is_open: bool) -> None:
    """The rest of the pull works with a mirror that has never seen the ticket."""
    token = make(is_open=is_open).log_in()
    restarted = make(is_open=is_open)
    assert restarted.layer.admits(environ_of(BLOB_PATH, Authorization=token))
    assert restarted.send(BLOB_PATH, Authorization=token).status_code == 200


@pytest.mark.parametrize("header", ["Via", "Forwarded", "X-Forwarded-For", "Host", "User-Agent"])
def test_who_gets_no_challenge(make: Make, header: str) -> None:
    """A request is declined without one if it has passed a proxy, names another address, or is not containerd's."""
    assert make().send(TAG_PATH, **TOKEN, **{header: "other"}).status_code == 404


@pytest.mark.parametrize(
    "form",
    [b"", b"\xff\x00&&=%zz", (FORM + b"&rest=").ljust(MAX_SECRET_BYTES + 1, b"x")],
    ids=["none", "garbled", "oversized"],
)
def test_a_login_without_a_usable_secret(make: Make, form: bytes) -> None:
    """The pod counts as one without a secret, and gets the registry's error."""
    port = make()
    assert port.send(TAG_PATH, Authorization=port.log_in(form)).status_code == 404
    assert port.upstream.passwords == [""]


def test_no_secret_outlives_its_request(make: Make) -> None:
    """Only its hash stays, even if it has proved an outage."""
    port = make()
    port.upstream.logins["brief"] = CheckResult.SILENT
    token = port.log_in(b"password=brief")
    assert is_in_memory("brief")
    assert port.send(TAG_PATH, Authorization=token).status_code == 200
    gevent.idle()
    assert not is_in_memory("brief")


def post_secret(tickets: Tickets, form: bytes, decide: Callable[[Ticket], OciResponse]) -> None:
    challenge = dict(tickets.respond(QUERY, environ_of(TAG_PATH), decide).headers)["WWW-Authenticate"]
    access_layer = AccessLayer(Access((), float), Response(), Metrics(), float, str, "node", is_open=True)
    tickets.log_in(environ_of(login_of(challenge)[0], "POST", form), access_layer)


def test_which_secrets_are_the_same() -> None:
    """Two logins share an id, and so a proof, only if the user, the password and the identity token are equal."""
    tickets, secrets = Tickets(), []
    for form in FORM, FORM + b"&scope=x", FORM + b"3", b"password=hunter2", b"", b"refresh_token=a%2Bb":
        post_secret(tickets, form, lambda ticket: secrets.append(ticket.ask_for_secret()) or DONE)
        gevent.idle()
    tickets.stop()
    ids = [each.id for each in secrets]
    assert [ids.index(each) for each in ids] == [0, 0, 2, 3, 4, 5]
    assert (secrets[0].username, secrets[-1].identity_token) == ("user", "a+b")


def test_a_client_that_does_not_come_back() -> None:
    """Its decision is ended, which drops the secret."""
    tickets, ended = Tickets(return_timeout_s=0.01), Event()

    def decide(ticket: Ticket) -> OciResponse:
        try:
            _secret = ticket.ask_for_secret()
            Event().wait()
            return DONE
        finally:
            ended.set()

    post_secret(tickets, b"password=abandoned", decide)
    assert is_in_memory("abandoned")
    ended.wait()
    gevent.idle()
    assert not is_in_memory("abandoned")


def test_a_long_decision() -> None:
    """The request is redirected to its own entry until the decision ends. Such a ticket allows no login."""
    tickets, is_due, runs = Tickets(redirect_interval_s=0.01), Event(), []

    def decide(ticket: Ticket) -> OciResponse:
        runs.append(ticket.id)
        is_due.wait()
        return DONE

    path = TAG_PATH
    for _ in range(3):
        location = dict(tickets.respond(QUERY, environ_of(path, **TOKEN), decide).headers)["Location"]
        path = TAG_PATH.partition("?")[0] + location
    assert path == f"{TAG_PATH}&ticket={runs[0]}"
    assert not tickets.is_login(environ_of(f"/login/{runs[0]}", **TOKEN))
    is_due.set()
    gevent.idle()
    assert (tickets.respond(QUERY, environ_of(path), decide), len(runs)) == (DONE, 1)


@pytest.mark.parametrize("reference", ["v1", str(ABSENT)])
@pytest.mark.parametrize(("ns", "status"), [("b.test", 401), ("strict.test", 307), ("excluded.test", 307)])
def test_no_secret_of_a_strict_registry(make: Make, reference: str, ns: str, status: int) -> None:
    """The mirror asks for a secret to find the cause of a failure, but never for a name that it may not serve."""
    assert make().ask("/last", f"manifests/{reference}", ns=ns, Host=MIRROR_ADDRESS).status == status
