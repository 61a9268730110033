"""Tests for the OpenAPI document. tests/app/node/test_node.py checks the responses of real nodes against it."""

import pytest
from jsonschema import ValidationError
from openapi_spec_validator import validate

from lab.fakes.admin import fake_cluster
from tests.app.admin.schemas import check_response


def test_the_served_document_is_valid_and_lists_each_route() -> None:
    app = fake_cluster(nodes=1).app
    # Flask writes a parameter as <id>, and OpenAPI as {id}.
    routes = {route.rule.replace("<", "{").replace(">", "}") for route in app.url_map.iter_rules()}
    api_routes = {route for route in routes if route.startswith("/api/")}

    document = app.test_client().get("/api/v1/openapi.json").json

    validate(document)
    assert {*document["paths"], "/api/v1/openapi.json"} == api_routes


def test_the_schemas_refuse_a_wrong_type_deep_in_a_response() -> None:
    """Other tests rely on `check_response`, which would accept anything if the schemas' references led nowhere."""
    pulls = fake_cluster(nodes=1).app.test_client().get("/api/v1/pulls").json
    check_response("pulls", status=200, body=pulls)

    pulls["finished"][0]["parts"][0]["size"] = "large"

    with pytest.raises(ValidationError):
        check_response("pulls", status=200, body=pulls)
