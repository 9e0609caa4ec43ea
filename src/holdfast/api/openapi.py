"""Generation of an OpenAPI 3.1 description from the routes that an `HttpServer` serves."""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final

from aiohttp import web
from pydantic import TypeAdapter
from pydantic.json_schema import GenerateJsonSchema

from holdfast import __version__
from holdfast.core.model.api_version import API_PREFIX
from holdfast.system.http_server import HttpRoute, HttpServer

OPENAPI_PATH: Final = "/openapi.json"
JSON_TYPE: Final = "application/json"


@dataclass(frozen=True, slots=True)
class Operation:
    """Optional documentation of a route. ``request`` and ``response`` are types that pydantic can describe."""

    summary: str = ""
    query: Mapping[str, str] = field(default_factory=dict)
    """Descriptions of the query parameters, by name."""
    request: Any = None
    response: Any = None
    media_type: str = JSON_TYPE


@dataclass(frozen=True, slots=True)
class RequestResult:
    """The response to an operator request: status 200 if it was accepted, 409 if refused, 400 if malformed."""

    ok: bool
    message: str


def describe_request(summary: str) -> Operation:
    """Return the description of an operator request, whose body is a JSON object."""
    return Operation(summary, request=dict[str, Any], response=RequestResult)


def describe_download(summary: str) -> Operation:
    """Return the description of a route that sends a file."""
    return Operation(summary, {"name": "Relative path of the file."}, media_type="application/octet-stream")


class _SchemaGenerator(GenerateJsonSchema):
    def handle_invalid_for_json_schema(self, schema: object, error_info: str) -> dict[str, Any]:
        return {}  # a type with its own serializer is described as any value


def add_openapi_page(
    server: HttpServer,
    title: str,
    operations: Mapping[str, Operation],
    needs_operator: Callable[[HttpRoute], bool] = lambda route: True,
) -> None:
    """Make ``server`` describe itself at `OPENAPI_PATH`. ``operations`` has keys such as ``GET /node``."""

    @cache
    def render() -> bytes:
        rights: dict[tuple[str, str], str | None] = {("GET", path): None for path in server.pages}
        rights |= {(r.method, r.path): "operator" if needs_operator(r) else "read-only" for r in server.routes}
        documented = {f"GET {OPENAPI_PATH}": Operation("Return this description."), **operations}
        return json.dumps(_build_document(title, rights, documented)).encode()

    server.pages = {**server.pages, OPENAPI_PATH: lambda: web.json_response(body=render())}


def _build_document(
    title: str, rights: Mapping[tuple[str, str], str | None], operations: Mapping[str, Operation]
) -> dict[str, Any]:
    types = dict.fromkeys(t for o in operations.values() for t in (o.request, o.response) if t is not None)
    by_key, definitions = TypeAdapter.json_schemas(
        [(t, "serialization", TypeAdapter(t)) for t in types],
        ref_template="#/components/schemas/{model}",
        schema_generator=_SchemaGenerator,
    )
    schemas: dict[Any, Any] = {None: {}, **{t: schema for (t, _), schema in by_key.items()}}
    paths: dict[str, dict[str, Any]] = {}
    for (method, path), right in sorted(rights.items()):
        operation = operations.get(f"{method} {path}", Operation())
        paths.setdefault(path, {})[method.lower()] = _describe_operation(method, path, right, operation, schemas)
    return {
        "openapi": "3.1.0",
        "info": {"title": title, "version": __version__},
        "servers": [{"url": API_PREFIX}],
        "paths": dict(sorted(paths.items())),
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": definitions.get("$defs", {}),
        },
    }


def _describe_operation(
    method: str, path: str, right: str | None, operation: Operation, schemas: Mapping[Any, Any]
) -> dict[str, Any]:
    responses = {
        "200": {"description": "Success.", "content": {operation.media_type: {"schema": schemas[operation.response]}}},
        "default": {"description": "Failure. If the body is JSON, its key `message` usually gives the reason."},
    }
    if right is not None:
        responses["401"] = {"description": "The token is missing or wrong."}
    if right == "operator":
        responses["403"] = {"description": "The token lacks the operator right."}
    text = {"type": "string"}
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": text} for name in re.findall(r"{(\w+)", path)
    ]
    parameters += [{"name": n, "in": "query", "description": d, "schema": text} for n, d in operation.query.items()]
    described = {
        "operationId": re.sub(r"\W+", "_", method.lower() + path).strip("_"),
        "summary": operation.summary or f"{method} {path}",
        "security": [] if right is None else [{"token": [right]}],
        "parameters": parameters,
        "responses": responses,
    }
    if method in ("POST", "PUT", "PATCH"):
        described["requestBody"] = {"content": {JSON_TYPE: {"schema": schemas[operation.request]}}}
    return described
