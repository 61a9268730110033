"""Flask's routes on the port at which a mirror serves images (for these, see test_content.py).

Besides manifests and blobs, the port has the OCI spec's *version check* (`GET /v2/`), and a report for `rykte doctor`.
Any other request gets an error in the spec's JSON format, which registry clients can read.

The fixture `mirror` has `docker.io/library/nginx:1.27`, with the layer `layer one`. It runs each test with and without
`FastLayer`, a shortcut around Flask that must make no difference.
"""

from collections.abc import Mapping
from typing import Any

import pytest
from structlog.testing import capture_logs

from app.registry.doctor import DOCTOR_PATH
from tests.app.registry.registry_app import FROM_PEER, RegistryApp, blob_path, error_code

# -- the version check --


def test_the_version_check_can_be_padded_to_more_than_64_kib(mirror: RegistryApp) -> None:
    """The doctor asks for that to find a network that loses large packets."""
    response = mirror.client().get("/v2/?large")

    assert response.json == {}
    assert len(response.data) > 64 * 1024


@pytest.mark.parametrize("path", ["/v2/", "/v2"])
def test_the_version_check_works_with_and_without_the_final_slash(mirror: RegistryApp, path: str) -> None:
    response = mirror.client().get(path)

    assert response.status_code == 200
    assert response.headers["Docker-Distribution-Api-Version"] == "registry/2.0"


# -- errors have the spec's format, also those that Flask itself raises --


@pytest.mark.parametrize(
    ("path", "status", "code"),
    [
        pytest.param("/v2/library/nginx/manifests/nope", 404, "MANIFEST_UNKNOWN", id="unknown tag"),
        pytest.param(f"/v2/library/nginx/manifests/sha256:{'0' * 64}", 404, "MANIFEST_UNKNOWN", id="unknown manifest"),
        pytest.param(f"/v2/library/nginx/blobs/sha256:{'0' * 64}", 404, "BLOB_UNKNOWN", id="unknown blob"),
        pytest.param("/v2/library/nginx/blobs/sha256:zz", 400, "DIGEST_INVALID", id="invalid digest"),
        pytest.param("/v2/Library/manifests/v1", 400, "NAME_INVALID", id="capital in the name"),
        pytest.param("/v2/a/manifests/v1?ns=", 400, "NAME_INVALID", id="empty ns"),
        pytest.param("/v2/a/manifests/v1?ns=a&ns=b", 400, "NAME_INVALID", id="two ns"),
        pytest.param("/v2/a/manifests/v1?ns=%00", 400, "NAME_INVALID", id="NUL in ns"),
        pytest.param("/v2/a/tags/list", 404, "UNSUPPORTED", id="list of tags"),
        pytest.param("/v2/_catalog", 404, "UNSUPPORTED", id="catalog"),
        pytest.param("/v2//a/manifests/v1", 404, "UNSUPPORTED", id="double slash"),
        pytest.param("/metrics", 404, "UNSUPPORTED", id="metrics"),
        pytest.param("/livez", 404, "UNSUPPORTED", id="probe"),
        pytest.param("/", 404, "UNSUPPORTED", id="root"),
        pytest.param("/v1/", 404, "UNSUPPORTED", id="old API"),
        pytest.param("/_rykte/v1/", 404, "UNSUPPORTED", id="prefix of messages"),
    ],
)
def test_each_refusal_is_an_oci_error_in_json(mirror: RegistryApp, path: str, status: int, code: str) -> None:
    """By default, Flask would respond with HTML, or with a redirect to a similar path."""
    response = mirror.client().get(path)

    assert response.status_code == status
    assert error_code(response) == code


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE", "OPTIONS", "BREW"])
@pytest.mark.parametrize("path", ["/v2/", "/v2/a/manifests/v1", "/v2/a/blobs/uploads/"])
def test_other_methods_get_a_405_that_lists_the_allowed_ones(mirror: RegistryApp, method: str, path: str) -> None:
    response = mirror.client().open(path, method=method)

    assert response.status_code == 405
    assert error_code(response) == "UNSUPPORTED"
    assert response.headers["Allow"] == "GET, HEAD"


def test_an_exception_is_logged_and_ends_the_request_with_a_500(mirror: RegistryApp) -> None:
    def broken(_query: object) -> None:
        raise RuntimeError("a bug")

    mirror.peers.find = broken

    with capture_logs() as logs:
        response = mirror.client().get(blob_path(b"a peer's layer"))
    assert response.status_code == 500
    assert error_code(response) == "UNKNOWN"
    assert "request failed" in [line["event"] for line in logs]
    assert mirror.read_metric("rykte_requests_inflight") == 0


def test_unknown_methods_share_one_label_in_flasks_metrics() -> None:
    """A client can invent any number of methods, and each label value costs memory."""
    mirror = RegistryApp(has_fast_layer=True)
    client = mirror.client()
    for method in ("GET", "AAA", "BBB"):
        client.open("/v2/a/manifests/v1", method=method)

    labels = {
        sample.labels["method"]
        for family in mirror.metrics.registry.collect()
        for sample in family.samples
        if sample.name == "flask_http_request_total"
    }

    assert labels == {"GET", "OTHER"}


# -- the doctor's report --


def test_only_a_request_marked_as_a_mirrors_gets_a_diagnosis(mirror: RegistryApp) -> None:
    """`rykte doctor` connects as a mirror does. containerd's token is not enough."""
    diagnoses: list[Mapping[str, Any]] = []

    def diagnose() -> Mapping[str, Any]:
        diagnoses.append({"findings": []})
        return diagnoses[-1]

    client = mirror.client(diagnose=diagnose)

    assert client.get(DOCTOR_PATH).status_code == 404
    assert diagnoses == []

    assert client.get(DOCTOR_PATH, headers=FROM_PEER).json == {"findings": []}  # the doctor asks as a mirror does
    assert len(diagnoses) == 1
