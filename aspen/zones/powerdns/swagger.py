"""Builds the Swagger 2.0 document at `/api/docs`, from which some clients generate their methods at run time.

These clients call operations and pass parameters by the names that PowerDNS gives them. `/openapi.json`
describes the same operations in more detail.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from aspen.operations import API_KEY, JSON, Operation
from aspen.zones.powerdns import operations
from aspen.zones.powerdns.representations import SERVER, SERVER_PATH

_BASE_PATH: Final = "/api/v1"
_QUERY_TYPES: Final[dict[object, str]] = {bool: "boolean", int: "integer"}
_PATH_PARAMETERS: Final = {
    "zone": "zone_id",
    "key": "cryptokey_id",
    "kind": "metadata_kind",
    "name": "tsigkey_id",
    "view": "view",
    "ip": "ip",
    "prefixlen": "prefixlen",
}


class _Names(NamedTuple):
    tag: str
    operation: str
    body: str = ""


_NAMES: Final = {
    operations.SERVER: _Names("servers", "listServer"),
    operations.CONFIG: _Names("config", "getConfig"),
    operations.STATISTICS: _Names("stats", "getStats"),
    operations.SEARCH: _Names("search", "searchData"),
    operations.LIST: _Names("zones", "listZones"),
    operations.CREATE: _Names("zones", "createZone", "zone_struct"),
    operations.SHOW: _Names("zones", "listZone"),
    operations.CHANGE: _Names("zones", "patchZone", "zone_struct"),
    operations.CONFIGURE: _Names("zones", "putZone", "zone_struct"),
    operations.DELETE: _Names("zones", "deleteZone"),
    operations.NOTIFY: _Names("zones", "notifyZone"),
    operations.RECTIFY: _Names("zones", "rectifyZone"),
    operations.RETRIEVE: _Names("zones", "axfrRetrieveZone"),
    operations.EXPORT: _Names("zones", "axfrExportZone"),
    operations.KEYS: _Names("zonecryptokey", "listCryptokeys"),
    operations.ADD_KEY: _Names("zonecryptokey", "createCryptokey", "cryptokey"),
    operations.KEY: _Names("zonecryptokey", "getCryptokey"),
    operations.CONFIRM_KEY: _Names("zonecryptokey", "modifyCryptokey", "cryptokey"),
    operations.DELETE_KEY: _Names("zonecryptokey", "deleteCryptokey"),
    operations.LIST_METADATA: _Names("zonemetadata", "listMetadata"),
    operations.ADD_METADATA: _Names("zonemetadata", "createMetadata", "metadata"),
    operations.METADATA: _Names("zonemetadata", "getMetadata"),
    operations.REPLACE_METADATA: _Names("zonemetadata", "modifyMetadata", "metadata"),
    operations.DELETE_METADATA: _Names("zonemetadata", "deleteMetadata"),
    operations.TSIG_KEYS: _Names("tsigkey", "listTSIGKeys"),
    operations.ADD_TSIG_KEY: _Names("tsigkey", "createTSIGKey", "tsigkey"),
    operations.TSIG_KEY: _Names("tsigkey", "getTSIGKey"),
    operations.CHANGE_TSIG_KEY: _Names("tsigkey", "putTSIGKey", "tsigkey"),
    operations.DELETE_TSIG_KEY: _Names("tsigkey", "deleteTSIGKey"),
    operations.VIEWS: _Names("views", "listViews"),
    operations.VIEW: _Names("views", "listView"),
    operations.ADD_TO_VIEW: _Names("views", "addToView", "name"),
    operations.REMOVE_FROM_VIEW: _Names("views", "deleteFromView"),
    operations.NETWORKS: _Names("networks", "listNetworks"),
    operations.NETWORK: _Names("networks", "getNetwork"),
    operations.SET_NETWORK: _Names("networks", "setNetwork", "view"),
}


def document() -> dict[str, object]:
    paths: dict[str, dict[str, object]] = {}
    for operation, names in _NAMES.items():
        path = operation.path.replace(SERVER_PATH, "/servers/{server_id}")
        for ours, theirs in _PATH_PARAMETERS.items():
            path = path.replace(f"{{{ours}}}", f"{{{theirs}}}")
        paths.setdefault(path, {})[operation.method.lower()] = _describe(operation, names)
    return {
        "swagger": "2.0",
        "info": {"title": "Aspen's PowerDNS API", "version": SERVER["version"]},
        "basePath": _BASE_PATH,
        "consumes": [JSON],
        "produces": [JSON],
        "securityDefinitions": {"key": {"type": "apiKey", "in": "header", "name": API_KEY}},
        "security": [{"key": []}],
        "paths": paths,
    }


def _describe(operation: Operation, names: _Names) -> dict[str, object]:
    path_names = ["server_id", *(_PATH_PARAMETERS[parameter.name] for parameter in operation.in_path)]
    parameters: list[dict[str, object]] = [
        {"name": name, "in": "path", "required": True, "type": "string"} for name in path_names
    ]
    for parameter in operation.parameters:
        type_name = _QUERY_TYPES.get(parameter.kind, "string")
        parameters.append(
            {"name": parameter.name, "in": "query", "required": parameter.required, "type": type_name}
        )
    if names.body:
        parameters.append({"name": names.body, "in": "body", "required": True, "schema": {"type": "object"}})
    success: dict[str, object] = {"description": operation.response_description}
    if isinstance(operation.answer, dict):
        success["schema"] = operation.answer[JSON]
    failure = {"description": "The request failed.", "schema": {"type": "object"}}
    return {
        "operationId": names.operation,
        "tags": [names.tag],
        "summary": operation.summary,
        "parameters": parameters,
        "responses": {str(operation.status): success, "default": failure},
    }
