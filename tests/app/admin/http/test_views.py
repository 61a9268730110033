"""The app of the metrics port."""

import json
from collections.abc import Callable

import pytest
from flask.testing import FlaskClient
from structlog.testing import capture_logs

from app.admin.http.views import create_admin
from app.telemetry.metrics import Metrics
from lab.fakes.admin import fake_cluster


def client(
    problem: str | None = None,
    reason: str | None = None,
    *,
    metrics: Metrics | None = None,
    clock: Callable[[], float] = lambda: 0.0,
) -> FlaskClient:
    metrics = metrics or Metrics()
    metrics.advertised_keys.set(7)
    return create_admin(
        registry=metrics.registry,
        alive=lambda: problem,
        ready=lambda: reason,
        api=fake_cluster(1).api,
        clock=clock,
    ).test_client()


@pytest.mark.parametrize(
    ("accept", "content_type"),
    [
        ("", "text/plain"),
        ("application/openmetrics-text;version=1.0.0", "application/openmetrics-text"),
        ("application/openmetrics-text;version=x", "application/openmetrics-text"),
        ("text/plain;version=1.\u00b2", "text/plain"),
    ],
)
def test_formats_of_the_metrics(accept: str, content_type: str) -> None:
    """The metrics are in Prometheus' text format, or in OpenMetrics if the client accepts it."""
    answer = client().get("/metrics", headers={"Accept": accept})
    assert answer.status_code == 200
    assert answer.content_type.startswith(content_type)
    assert "rykte_advertised_keys 7.0" in answer.text


def test_metrics_are_rendered_once_per_second() -> None:
    """The metrics are rendered at most once per second and format."""
    metrics, now = Metrics(), [0.0]
    prometheus = client(metrics=metrics, clock=lambda: now[0])
    for accept in ("", "application/openmetrics-text"):
        texts = []
        for second, version in ((0.0, "1.0.0"), (0.9, "1.0.1"), (1.0, "1.0.2")):
            now[0] = second
            metrics.gossip_events.labels("joined").inc()
            texts.append(prometheus.get("/metrics", headers={"Accept": f"{accept};version={version}"}).text)
        assert texts[0] == texts[1] != texts[2]


@pytest.mark.parametrize(
    ("path", "trouble", "status", "text"),
    [
        ("/livez", {}, 200, "ok"),
        ("/livez", {"problem": "the gossip thread has died"}, 503, "the gossip thread has died"),
        ("/livez", {"reason": "starting"}, 200, "ok"),
        ("/readyz", {}, 200, "ok"),
        ("/readyz", {"reason": "not joined yet"}, 503, "not joined yet"),
    ],
)
def test_health_checks(path: str, trouble: dict[str, str], status: int, text: str) -> None:
    """The health checks respond with the problem. A node that is not ready can be alive."""
    answer = client(**trouble).get(path)
    assert (answer.status_code, answer.text.strip()) == (status, text)


@pytest.mark.parametrize(
    ("path", "said"),
    [
        ("explain", "missing required field `image`"),
        ("explain?image=a/b:c&image=d/e:f", "Expected `str`, got `array`"),
        ("explain?image=a&other=b", "unknown field `other`"),
        ("explain?image=", "'' is not a valid"),
        ("explain?image=sha256:1", "'sha256:1' is not a valid"),
        ("nodes?scope=world", "Invalid enum value 'world'"),
        ("nodes?wait=nan", "`$.wait`"),
        ("nodes?wait=31", "`$.wait`"),
        ("pulls?limit=-1", "`$.limit`"),
        ("images?last_copies=perhaps", "`$.last_copies`"),
    ],
)
def test_invalid_parameters(path: str, said: str) -> None:
    """An invalid parameter leads to 400 with the reason."""
    answer = client().get(f"/api/v1/{path}")
    assert answer.status_code == 400
    assert said in json.loads(answer.data)["error"]


@pytest.mark.parametrize("path", ["/api/v1/nodes", "/api/v1/nope", "/"])
def test_content_security_policy(path: str) -> None:
    """Each response forbids inline scripts, other origins and frames."""
    policy = client().get(path).headers["Content-Security-Policy"]
    assert {"default-src 'none'", "script-src 'self'", "frame-ancestors 'none'"} <= set(policy.split("; "))


@pytest.mark.parametrize(
    ("site", "status"), [("none", 200), ("same-origin", 200), ("same-site", 403), ("cross-site", 403)]
)
def test_other_sites(site: str, status: int) -> None:
    """A page of another site or port can't make the node ask its peers."""
    assert client().get("/api/v1/nodes", headers={"Sec-Fetch-Site": site}).status_code == status


@pytest.mark.parametrize(
    "path",
    ["/static/nope", "/static/../views.py", "/v2/", "/api/v1/", "/api/v1/nope", "/metrics/x", "/_rykte/v1/directory/x"],
)
def test_other_paths(path: str) -> None:
    """Unknown paths lead to 404, and so do those of the registry port."""
    answer = client().get(path)
    assert answer.status_code == 404
    assert path in json.loads(answer.data)["error"]


@pytest.mark.parametrize(
    ("remote", "server", "status"),
    [
        ("127.0.0.1", "127.0.0.1", 200),
        ("127.0.0.2", "10.0.0.1", 200),
        ("::1", "::1", 200),
        ("::ffff:127.0.0.1", "::ffff:127.0.0.1", 200),
        ("10.0.0.1", "10.0.0.1", 200),
        ("10.0.0.2", "10.0.0.1", 403),
        ("127.0.0.6", "10.0.0.1", 403),
        ("::ffff:127.0.0.6", "::ffff:10.0.0.1", 403),
        ("fd00::2", "fd00::1", 403),
        ("::ffff:10.0.0.2", "::ffff:10.0.0.1", 403),
    ],
)
def test_api_is_only_for_this_machine(remote: str, server: str, status: int) -> None:
    """The JSON API serves only clients on this machine. Metrics and health checks serve all."""
    environ = {"REMOTE_ADDR": remote, "SERVER_NAME": server}
    for path in ("/api/v1/status", "/api/v1/images", "/api/v1/doctor", "/api/v1/openapi.json"):
        answer = client().get(path, environ_overrides=environ)
        assert answer.status_code == status
        assert status == 200 or "kubectl rykte" in json.loads(answer.data)["error"]
    for path in ("/metrics", "/livez", "/readyz"):
        assert client().get(path, environ_overrides=environ).status_code == 200


@pytest.mark.parametrize("header", ["x-forwarded-client-cert", "l5d-client-id"])
def test_api_refuses_a_sidecar(header: str) -> None:
    """A mesh's sidecar connects from loopback, but for another pod. That gets the metrics, and not the API."""
    statuses = [client().get(path, headers={header: "a"}).status_code for path in ("/api/v1/status", "/metrics")]
    assert statuses == [403, 200]


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:7951", 200),
        ("node-1:7951", 200),
        ("127.0.0.1:7951", 200),
        ("[::1]:7951", 200),
        ("attacker.example:7951", 403),
        ("127.0.0.1.attacker.example", 403),
        ("attacker_.example", 403),
        ("[", 403),
    ],
)
def test_api_refuses_domain_names(host: str, status: int) -> None:
    """The JSON API refuses a domain name in `Host`, because web pages could use one to read the API (DNS rebinding)."""
    answer = client().get("/api/v1/status", headers={"Host": host})
    assert answer.status_code == status
    assert status == 200 or "write the node's address" in json.loads(answer.data)["error"]
    assert client().get("/metrics", headers={"Host": host}).status_code == 200


def test_only_get_and_head() -> None:
    """Methods other than GET and HEAD lead to 405."""
    answer = client().post("/api/v1/status")
    assert (answer.status_code, answer.headers["Allow"]) == (405, "GET, HEAD")


def test_unexpected_exception() -> None:
    """An unexpected exception is logged, and the client gets 500."""
    fleet = fake_cluster(1)
    fleet.mirrors.clear()
    with capture_logs() as logs:
        answer = fleet.app.test_client().get("/api/v1/nodes")
    assert (answer.status_code, json.loads(answer.data)) == (500, {"error": "unexpected error, see the log"})
    assert logs[0]["path"] == "/api/v1/nodes"
