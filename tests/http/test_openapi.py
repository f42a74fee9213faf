"""The OpenAPI document is served and matches the routes."""

import asyncio
import re
from itertools import product

import pytest

from tests.support.http.node_helpers import routed_paths

pytestmark = pytest.mark.both_loops

JSON = "application/json"
ENDLESS_OR_DISRUPTIVE = r"watch|/v1/cluster/(?!status)"


def schema_ref(schema: str):
    return {JSON: {"schema": {"$ref": f"#/components/schemas/{schema}"}}}


async def test_document_lists_every_route_of_its_listener(nodes, empty_node):
    response = await empty_node.get("/openapi.json")
    assert (response.status, response.headers["content-type"], response.json["openapi"]) == (
        200,
        JSON,
        "3.1.0",
    )
    assert response.headers["access-control-allow-origin"] == "*"
    split_node = await nodes.start(admin_addr="127.0.0.1:0")
    paths = response.json["paths"]
    public = (await split_node.get("/openapi.json")).json["paths"]
    assert set(routed_paths(empty_node)) <= {path.partition("{")[0] for path in paths}
    assert set(paths) > set(public) >= {"/pkarr/{key}", "/{key}", "/healthz", "/openapi.json"}
    assert "/v1/cluster/status" not in public
    assert set(paths["/pkarr/{key}"]) == {"get", "head", "put", "options", "parameters"}

    put = paths["/v1/tokens/{name}"]["put"]
    (name,) = paths["/v1/tokens/{name}"]["parameters"]
    statuses = {"201", "400", "401", "403", "408", "409", "413", "414", "415", "431", "503"}
    assert set(put["responses"]) == statuses
    assert (name["required"], put["requestBody"]) == (
        True,
        {"required": True, "content": schema_ref("NewToken")},
    )
    assert put["responses"]["201"]["content"] == schema_ref("TokenInfo")
    taken = "A token with this name or secret already exists, or the limit on tokens has been reached."
    assert put["responses"]["409"] == {"description": taken, "content": schema_ref("Problem")}
    assert set(response.json["components"]["schemas"]) >= {"Problem", "NewToken", "TokenInfo"}
    metrics = paths["/metrics"]["get"]["responses"]
    assert (set(metrics["200"]["content"]), set(metrics) >= {"401", "403"}) == ({"text/plain"}, True)


@pytest.mark.parametrize("text", [".empty-label", "%C2%AB%12", "%FF", "a" * 600])
async def test_status_for_a_malformed_parameter_is_documented(empty_node, text):
    await empty_node.send("POST", "/v1/zones", {"name": "a.test", "nameservers": ["ns.example."]})
    paths = (await empty_node.get("/openapi.json")).json["paths"]
    undocumented = []
    for template, item in paths.items():
        if re.search(ENDLESS_OR_DISRUPTIVE, template):
            continue
        for method in sorted(item.keys() & {"get", "put", "post", "patch", "delete"}):
            for target in malformed_targets(template, item[method], text):
                response = await empty_node.request(method.upper(), target, Connection="close")
                if str(response.status) not in item[method]["responses"]:
                    undocumented.append((method, target[:80], response.status))
    assert not undocumented


async def test_missing_query_parameter_is_named(empty_node):
    paths = (await empty_node.get("/openapi.json")).json["paths"]
    tried = []
    for template, item in paths.items():
        for method in sorted(item.keys() & {"get", "put", "post", "patch", "delete"}):
            parameters = item[method].get("parameters", ())
            required = [each["name"] for each in parameters if each["in"] == "query" and each["required"]]
            if required:
                path = template.format(zone="a.test", server="localhost")
                response = await empty_node.request(method.upper(), path, Connection="close")
                assert response.status == (422 if path.startswith("/api/") else 400), path
                assert f"the parameter {required[0]} is required" in response.body.decode(), path
                tried.append((method, path))
    assert ("delete", "/v1/forwards") in tried


def malformed_targets(template, operation, text):
    """Put the text in the path, and in each query parameter in turn, with and without the required ones."""
    placeholder = re.compile(r"\{\w+\}")
    if placeholder.search(template):
        yield placeholder.sub(text, template)
    parameters = [each for each in operation.get("parameters", ()) if each["in"] == "query"]
    required = {each["name"]: "a.test" for each in parameters if each["required"]}
    for parameter, others in product(parameters, ({}, required) if required else ({},)):
        query = others | {parameter["name"]: text}
        yield placeholder.sub("a.test", template) + "?" + "&".join(map("=".join, query.items()))


async def test_concurrent_requests_share_one_build(empty_node, monkeypatch):
    builds = []
    monkeypatch.setattr("aspen.http.server.listeners.document", lambda *_, **__: builds.append(1))
    conns = [await empty_node.connect(b"") for _ in range(5)]
    for conn in conns:
        conn.writer.write(b"GET /openapi.json HTTP/1.1\r\nHost: a\r\n\r\n")
    await asyncio.gather(*(conn.response() for conn in conns))
    assert len(builds) == 1
