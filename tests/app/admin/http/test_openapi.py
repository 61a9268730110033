"""The OpenAPI document. tests/app/node/test_node.py checks the responses of real nodes against it."""

import pytest
from jsonschema import ValidationError
from openapi_spec_validator import validate

from lab.fakes.admin import fake_cluster
from tests.app.admin.schemas import check_response


def test_the_document_is_valid_and_complete() -> None:
    """The served document is valid OpenAPI, and has each path of the API."""
    app = fake_cluster(1).app
    document = app.test_client().get("/api/v1/openapi.json").json
    validate(document)
    served = {rule.rule.replace("<", "{").replace(">", "}") for rule in app.url_map.iter_rules()}
    assert {*document["paths"], "/api/v1/openapi.json"} == {path for path in served if path.startswith("/api/")}


def test_a_wrong_response_is_noticed() -> None:
    """The schemas are strict enough to refuse a wrong type deep in a response."""
    pulls = fake_cluster(1).app.test_client().get("/api/v1/pulls").json
    check_response("pulls", 200, pulls)
    pulls["finished"][0]["parts"][0]["size"] = "large"
    with pytest.raises(ValidationError):
        check_response("pulls", 200, pulls)
