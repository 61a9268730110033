"""Tests for the app of a node's metrics port: metrics, health checks, and who may use the JSON API.

Every pod can reach this port, since Prometheus and the kubelet need it. The JSON API names images and has no login, so
it serves only clients on the node itself. Operators reach it by a port forward, which `kubectl rykte` sets up. The
node's other port, the *registry port*, serves images and is not tested here.

`fake_cluster(nodes=1)` supplies the API with a made-up node. By default, requests come from the node itself.
"""

from collections.abc import Callable

import pytest
from flask.testing import FlaskClient
from structlog.testing import capture_logs

from app.access.access import client_token
from app.admin.documents import MAX_JUDGED_PULLS
from app.admin.http.views import create_admin
from app.telemetry.metrics import Metrics
from lab.fakes.admin import fake_cluster
from lab.fakes.clock import FakeClock
from tests.app.admin.fleet import FleetOf, frozen_clock

API_PATHS = ("/api/v1/status", "/api/v1/images", "/api/v1/doctor", "/api/v1/openapi.json")
PUBLIC_PATHS = ("/metrics", "/livez", "/readyz")
KEY = b"k" * 32


def _create_client(
    *,
    why_not_alive: str | None = None,
    why_not_ready: str | None = None,
    metrics: Metrics | None = None,
    clock: Callable[[], float] = frozen_clock,
) -> FlaskClient:
    app = create_admin(
        registry=(metrics or Metrics()).registry,
        alive=lambda: why_not_alive,
        ready=lambda: why_not_ready,
        api=fake_cluster(nodes=1).api,
        clock=clock,
    )
    return app.test_client()


@pytest.fixture
def client() -> FlaskClient:
    """A client on a healthy node."""
    return _create_client()


# -- parameters in a body --


@pytest.mark.parametrize(
    ("body", "status"),
    [
        pytest.param(b'{"pulls": [{"image": "redis"}]}', 200, id="without hashes, it needs no token"),
        pytest.param(b'{"pulls": [{"image": "?"}]}', 400, id="an invalid name"),
        pytest.param(b'{"pulls": [{"image": "redis", "secret_hashes": ["hunter2"]}]}', 400, id="no hash"),
        pytest.param(
            b'{"pulls": [' + b'{"image": "a"},' * MAX_JUDGED_PULLS + b'{"image": "a"}]}', 400, id="too many pulls"
        ),
        pytest.param(b'{"pulls": [{"image": "\xff"}]}', 400, id="no UTF-8"),
        pytest.param(b"", 400, id="no body"),
        pytest.param(b" " * 600_000, 413, id="too large"),
    ],
)
def test_a_posted_body_is_checked_and_not_quoted(client: FlaskClient, body: bytes, status: int) -> None:
    response = client.post("/api/v1/starts", data=body)

    assert response.status_code == status
    assert "hunter2" not in response.text


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        pytest.param({}, 403, id="no token"),
        pytest.param({"Authorization": f"Bearer {client_token(b'x' * 32)}"}, 403, id="the token of another key"),
        pytest.param({"Authorization": f"Bearer {client_token(KEY)}"}, 200, id="the token"),
    ],
)
def test_only_a_client_with_the_token_learns_whether_a_secret_has_a_grant(
    fleet_of: FleetOf, headers: dict[str, str], status: int
) -> None:
    fleet = fleet_of(1)
    fleet.api.access.use([KEY])
    pulls = [{"image": "redis"}, {"image": "redis", "secret_hashes": ["a" * 64]}]

    response = fleet.app.test_client().post("/api/v1/starts", json={"pulls": pulls}, headers=headers)

    assert response.status_code == status


def test_a_mirror_that_is_not_ready_gives_no_verdict(fleet_of: FleetOf) -> None:
    """It would miss the grants of the peers that it has not found yet."""
    fleet = fleet_of(1)
    fleet.api.node.health.why_not_ready = lambda: "it has no peers yet"

    response = fleet.app.test_client().post("/api/v1/starts", json={"pulls": [{"image": "redis"}]})

    assert response.status_code == 503
    assert "it has no peers yet" in response.text


def test_hashes_are_never_taken_from_a_url(client: FlaskClient) -> None:
    response = client.get("/api/v1/starts?pulls=redis")

    assert response.status_code == 405
    assert response.headers["Allow"] == "POST"


# -- metrics and health checks --


@pytest.mark.parametrize(
    ("accept", "content_type"),
    [
        pytest.param("", "text/plain", id="no preference"),
        pytest.param("application/openmetrics-text;version=1.0.0", "application/openmetrics-text", id="OpenMetrics"),
        pytest.param(
            "application/openmetrics-text;version=x", "application/openmetrics-text", id="a letter as the version"
        ),
        pytest.param("text/plain;version=1.\u00b2", "text/plain", id="a superscript digit as the version"),
    ],
)
def test_the_metrics_are_plain_text_unless_the_client_accepts_openmetrics(accept: str, content_type: str) -> None:
    metrics = Metrics()
    metrics.advertised_keys.set(7)

    response = _create_client(metrics=metrics).get("/metrics", headers={"Accept": accept})

    assert response.status_code == 200
    assert response.content_type.startswith(content_type)
    assert "rykte_advertised_keys 7.0" in response.text


def test_each_format_of_the_metrics_is_rendered_at_most_once_per_second() -> None:
    """A client can't get around that by asking for another version each time."""
    metrics = Metrics()
    clock = FakeClock()
    client = _create_client(metrics=metrics, clock=clock)

    def change_and_get_metrics(*, now: float, accept: str) -> str:
        clock.now = now
        metrics.gossip_events.labels("joined").inc()
        return client.get("/metrics", headers={"Accept": accept}).text

    # Both formats use the same app, so the second round also shows that each format has a cache of its own.
    for media_type in ("", "application/openmetrics-text"):
        first = change_and_get_metrics(now=0.0, accept=f"{media_type};version=1.0.0")
        assert change_and_get_metrics(now=0.9, accept=f"{media_type};version=1.0.1") == first
        assert change_and_get_metrics(now=1.0, accept=f"{media_type};version=1.0.2") != first


@pytest.mark.parametrize(
    ("path", "health", "status", "text"),
    [
        pytest.param("/livez", {}, 200, "ok", id="alive"),
        pytest.param(
            "/livez", {"why_not_alive": "the gossip thread has died"}, 503, "the gossip thread has died", id="not alive"
        ),
        pytest.param("/livez", {"why_not_ready": "starting"}, 200, "ok", id="alive but not ready"),
        pytest.param("/readyz", {}, 200, "ok", id="ready"),
        pytest.param("/readyz", {"why_not_ready": "not joined yet"}, 503, "not joined yet", id="not ready"),
    ],
)
def test_a_health_check_responds_with_ok_or_with_its_problem(
    path: str, health: dict[str, str], status: int, text: str
) -> None:
    response = _create_client(**health).get(path)

    assert response.status_code == status
    assert response.text.strip() == text


# -- errors --


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ("explain", "missing required field `image`"),
        ("explain?image=a/b:c&image=d/e:f", "Expected `str`, got `array`"),
        ("explain?image=a&other=b", "unknown field `other`"),
        ("explain?image=", "'' is not a valid"),
        ("explain?image=sha256:1", "'sha256:1' is not a valid"),
        ("nodes?scope=world", "Invalid enum value 'world'"),
        ("nodes?wait=nan", "`$.wait`"),
        ("nodes?wait=31", "`$.wait`"),  # the limit is 30 s
        ("pulls?limit=-1", "`$.limit`"),
        ("images?last_copies=perhaps", "`$.last_copies`"),
    ],
)
def test_an_invalid_parameter_gets_400_with_the_reason(client: FlaskClient, target: str, reason: str) -> None:
    response = client.get(f"/api/v1/{target}")

    assert response.status_code == 400
    assert reason in response.json["error"]


@pytest.mark.parametrize(
    "path",
    ["/static/nope", "/static/../views.py", "/v2/", "/api/v1/", "/api/v1/nope", "/metrics/x", "/_rykte/v1/directory/x"],
)
def test_unknown_paths_get_404(client: FlaskClient, path: str) -> None:
    response = client.get(path)

    assert response.status_code == 404
    assert path in response.json["error"]


def test_only_get_and_head_are_allowed(client: FlaskClient) -> None:
    response = client.post("/api/v1/status")

    assert response.status_code == 405
    assert response.headers["Allow"] == "GET, HEAD"


def test_an_unexpected_exception_is_logged_and_gets_500() -> None:
    fleet = fake_cluster(nodes=1)
    fleet.mirrors.clear()  # the fake membership now raises `IndexError` when asked for the node itself

    with capture_logs() as logs:
        response = fleet.app.test_client().get("/api/v1/nodes")

    assert response.status_code == 500
    assert response.json == {"error": "unexpected error, see the log"}
    assert logs[0]["path"] == "/api/v1/nodes"


# -- clients on other machines --


@pytest.mark.parametrize(
    ("client_ip", "node_ip"),
    [
        pytest.param("127.0.0.1", "127.0.0.1", id="loopback"),
        pytest.param("127.0.0.2", "10.0.0.1", id="another loopback address"),
        pytest.param("::1", "::1", id="IPv6 loopback"),
        pytest.param("::ffff:127.0.0.1", "::ffff:127.0.0.1", id="loopback, mapped to IPv6"),
        pytest.param("10.0.0.1", "10.0.0.1", id="the node's own address"),
    ],
)
def test_a_client_on_the_node_gets_all_paths(client: FlaskClient, client_ip: str, node_ip: str) -> None:
    environ = {"REMOTE_ADDR": client_ip, "SERVER_NAME": node_ip}

    for path in (*API_PATHS, *PUBLIC_PATHS):
        assert client.get(path, environ_overrides=environ).status_code == 200, path


@pytest.mark.parametrize(
    ("client_ip", "node_ip"),
    [
        pytest.param("10.0.0.2", "10.0.0.1", id="IPv4"),
        pytest.param("fd00::2", "fd00::1", id="IPv6"),
        pytest.param("::ffff:10.0.0.2", "::ffff:10.0.0.1", id="IPv4, mapped to IPv6"),
        # Istio's sidecar forwards other pods' requests from this special loopback address.
        pytest.param("127.0.0.6", "10.0.0.1", id="through Istio's sidecar"),
        pytest.param("::ffff:127.0.0.6", "::ffff:10.0.0.1", id="through Istio's sidecar, mapped to IPv6"),
    ],
)
def test_a_client_elsewhere_gets_only_the_metrics_and_health_checks(
    client: FlaskClient, client_ip: str, node_ip: str
) -> None:
    environ = {"REMOTE_ADDR": client_ip, "SERVER_NAME": node_ip}

    for path in API_PATHS:
        response = client.get(path, environ_overrides=environ)
        assert response.status_code == 403, path
        assert "kubectl rykte" in response.json["error"]
    for path in PUBLIC_PATHS:
        assert client.get(path, environ_overrides=environ).status_code == 200, path


@pytest.mark.parametrize(
    "header", [pytest.param("x-forwarded-client-cert", id="Istio"), pytest.param("l5d-client-id", id="Linkerd")]
)
def test_api_refuses_a_sidecar(client: FlaskClient, header: str) -> None:
    """A service mesh's sidecar connects from a loopback address, but on behalf of another pod."""
    assert client.get("/api/v1/status", headers={header: "a"}).status_code == 403
    assert client.get("/metrics", headers={header: "a"}).status_code == 200


# -- foreign web pages in the operator's browser --


@pytest.mark.parametrize("path", ["/api/v1/nodes", "/api/v1/nope", "/"])
def test_each_response_forbids_inline_scripts_other_origins_and_frames(client: FlaskClient, path: str) -> None:
    directives = client.get(path).headers["Content-Security-Policy"].split("; ")

    assert {"default-src 'none'", "script-src 'self'", "frame-ancestors 'none'"} <= set(directives)


@pytest.mark.parametrize(
    ("site", "status"), [("none", 200), ("same-origin", 200), ("same-site", 403), ("cross-site", 403)]
)
def test_the_api_refuses_requests_from_pages_of_other_origins(client: FlaskClient, site: str, status: int) -> None:
    """The browser names the page's origin in `Sec-Fetch-Site`. Each such request could make the node ask all others."""
    assert client.get("/api/v1/nodes", headers={"Sec-Fetch-Site": site}).status_code == status


@pytest.mark.parametrize("host", ["localhost:7951", "node-1:7951", "127.0.0.1:7951", "[::1]:7951"])
def test_the_host_header_may_be_an_address_or_a_name_without_dots(client: FlaskClient, host: str) -> None:
    assert client.get("/api/v1/status", headers={"Host": host}).status_code == 200
    assert client.get("/metrics", headers={"Host": host}).status_code == 200


@pytest.mark.parametrize("host", ["attacker.example:7951", "127.0.0.1.attacker.example", "attacker_.example", "["])
def test_the_api_refuses_a_domain_name_in_the_host_header(client: FlaskClient, host: str) -> None:
    """A web page could point its own domain to the node, and then read the API (DNS rebinding)."""
    response = client.get("/api/v1/status", headers={"Host": host})

    assert response.status_code == 403
    assert "write the node's address" in response.json["error"]
    assert client.get("/metrics", headers={"Host": host}).status_code == 200
