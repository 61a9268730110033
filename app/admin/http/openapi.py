"""Describes the JSON API in OpenAPI 3.1, from the types of its parameters and responses."""

from functools import cache
from typing import Any

import msgspec

from app import __version__
from app.admin import documents
from app.admin.http.api import OPERATIONS, types_of
from app.admin.reporting.bounds import MAX_RESPONSE_BYTES

_DESCRIPTION = (
    "What a node of Rykte knows about itself and its cluster. It is served on the metrics port, only to clients on the"
    " node, and changes nothing. Sizes are in bytes, and durations in seconds. Fields that end in `_at` are Unix times."
    " Later versions may add fields. If the lists of a response would have more than"
    f" {MAX_RESPONSE_BYTES // 10**6} MB, their largest entries are left out, and the header"
    f" `{documents.LEFT_OUT}` counts these."
)


@cache
def document() -> dict[str, Any]:
    responses = [types_of(operation)[1] for operation in OPERATIONS.values()]
    (failure, *schemas), components = msgspec.json.schema_components(
        [documents.Failure, *responses], ref_template="#/components/schemas/{name}"
    )
    paths = {
        f"/api/v1/{path}": {
            "get": {
                "operationId": operation.__name__,
                "summary": (operation.__doc__ or "").removesuffix("."),
                "parameters": _parameters(path, types_of(operation)[0]),
                "responses": {"200": _response("The answer.", schema), "default": _response("An error.", failure)},
            }
        }
        for (path, operation), schema in zip(OPERATIONS.items(), schemas, strict=True)
    }
    info = {"title": "Rykte", "version": __version__, "description": _DESCRIPTION}
    return {"openapi": "3.1.0", "info": info, "paths": paths, "components": {"schemas": components}}


def _parameters(path: str, kind: type) -> list[dict[str, Any]]:
    schema = msgspec.json.schema_components([kind])[1][kind.__name__]
    return [
        {
            "name": name,
            "in": "path" if f"{{{name}}}" in path else "query",
            "required": name in schema["required"],
            "description": field.pop("description"),
            "schema": field,
        }
        for name, field in schema["properties"].items()
    ]


def _response(description: str, schema: dict[str, Any]) -> dict[str, Any]:
    return {"description": description, "content": {"application/json": {"schema": schema}}}
