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
    all_types = [types_of(operation) for operation in OPERATIONS.values()]
    described = [documents.Failure, *(types.response for types in all_types)]
    described_bodies = [types.parameters for types in all_types if types.is_posted]
    reference_list, schemas = msgspec.json.schema_components(
        [*described, *described_bodies], ref_template="#/components/schemas/{name}"
    )
    references = dict(zip([*described, *described_bodies], reference_list, strict=True))

    paths = {}
    for (path, operation), types in zip(OPERATIONS.items(), all_types, strict=True):
        description: dict[str, Any] = {
            "operationId": operation.__name__,
            "summary": (operation.__doc__ or "").removesuffix("."),
            "responses": {
                "200": _describe_json("The answer.", references[types.response]),
                "default": _describe_json("An error.", references[documents.Failure]),
            },
        }
        if types.is_posted:
            body = _describe_json("The parameters.", references[types.parameters]) | {"required": True}
            paths[f"/api/v1/{path}"] = {"post": description | {"requestBody": body}}
        else:
            parameters = _describe_parameters(path, types.parameters)
            paths[f"/api/v1/{path}"] = {"get": description | {"parameters": parameters}}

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


def _describe_json(description: str, schema: dict[str, Any]) -> dict[str, Any]:
    return {"description": description, "content": {"application/json": {"schema": schema}}}
