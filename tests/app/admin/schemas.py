"""Checks responses against the OpenAPI document."""

from openapi_schema_validator import OAS31Validator

from app.admin.http import openapi


def check_response(path: str, status: int, body: object) -> None:
    """`path` is that of the operation, below `/api/v1/`. Raises `jsonschema.ValidationError`."""
    document = openapi.openapi_document()
    (operation,) = document["paths"][f"/api/v1/{path}"].values()
    responses = operation["responses"]
    schema = responses.get(str(status), responses["default"])["content"]["application/json"]["schema"]
    OAS31Validator({**schema, "components": document["components"]}).validate(body)
