"""Describes the JSON API in OpenAPI 3.1, from the types of its parameters and responses."""

from functools import cache
from typing import Any

import msgspec

from app import __version__
from app.admin import documents
from app.admin.http.api import OPERATIONS, Parameters, types_of
from app.admin.reporting.bounds import MAX_RESPONSE_BYTES

_DESCRIPTION = (
    "What a node of Rykte knows about itself and its cluster. It is served on the metrics port, only to clients on the"
    " node, and changes nothing. Sizes are in bytes, and durations in seconds. Fields that end in `_at` are Unix times."
    " Later versions may add fields. If the lists of a response would have more than"
    f" {MAX_RESPONSE_BYTES // 10**6} MB, their largest entries are left out, and the header"
    f" `{documents.LEFT_OUT}` counts these."
)


@cache
def openapi_document() -> dict[str, Any]:
    """Return the OpenAPI document."""
    # msgspec returns a reference for each of these types, and once the schemas of all types that they contain.
    response_types = [types_of(operation).response for operation in OPERATIONS.values()]
    references, schemas = msgspec.json.schema_components(
        [documents.Failure, *response_types], ref_template="#/components/schemas/{name}"
    )
    failure_reference, *response_references = references

    paths = {}
    for (path, operation), response_reference in zip(OPERATIONS.items(), response_references, strict=True):
        description = {
            "operationId": operation.__name__,
            "summary": (operation.__doc__ or "").removesuffix("."),
            "parameters": _describe_parameters(path, types_of(operation).parameters),
            "responses": {
                "200": _describe_response("The answer.", response_reference),
                "default": _describe_response("An error.", failure_reference),
            },
        }
        paths[f"/api/v1/{path}"] = {"get": description}

    info = {"title": "Rykte", "version": __version__, "description": _DESCRIPTION}
    return {"openapi": "3.1.0", "info": info, "paths": paths, "components": {"schemas": schemas}}


def _describe_parameters(path: str, parameters_type: type[Parameters]) -> list[dict[str, Any]]:
    """Return a parameter for each field of the type. Those that the path does not name are in the query."""
    _, schemas = msgspec.json.schema_components([parameters_type])
    schema = schemas[parameters_type.__name__]

    parameters = []
    for name, field_schema in schema["properties"].items():
        description = field_schema.pop("description")  # it moves from the schema to the parameter
        placeholder = "{" + name + "}"
        parameters.append(
            {
                "name": name,
                "in": "path" if placeholder in path else "query",
                "required": name in schema["required"],
                "description": description,
                "schema": field_schema,
            }
        )
    return parameters


def _describe_response(description: str, schema: dict[str, Any]) -> dict[str, Any]:
    return {"description": description, "content": {"application/json": {"schema": schema}}}
