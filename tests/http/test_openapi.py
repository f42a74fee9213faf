"""The OpenAPI document: whole, true to the routes, and served."""

import asyncio

JSON = "application/json"


def named(schema: str):
    return {JSON: {"schema": {"$ref": f"#/components/schemas/{schema}"}}}


async def test_the_document_is_that_of_the_listener_and_has_every_route(nodes, node):
    answer = await node.get("/openapi.json")
    assert (answer.status, answer.headers["content-type"], answer.json["openapi"]) == (200, JSON, "3.1.0")
    assert answer.headers["access-control-allow-origin"] == "*"
    alone = await nodes.start(admin_addr="127.0.0.1:0")
    paths, public = answer.json["paths"], (await alone.get("/openapi.json")).json["paths"]
    assert set(node.routed_paths) <= {path.partition("{")[0] for path in paths}
    assert set(paths) > set(public) >= {"/pkarr/{key}", "/{key}", "/healthz", "/openapi.json"}
    assert "/v1/cluster/status" not in public
    assert set(paths["/pkarr/{key}"]) == {"get", "head", "put", "options", "parameters"}

    put, (name,) = paths["/v1/tokens/{name}"]["put"], paths["/v1/tokens/{name}"]["parameters"]
    statuses = {"201", "400", "401", "403", "408", "409", "413", "414", "415", "431", "503"}
    assert set(put["responses"]) == statuses
    assert (name["required"], put["requestBody"]) == (True, {"required": True, "content": named("NewToken")})
    assert put["responses"]["201"]["content"] == named("TokenShown")
    taken = "There is a token of this name, or there are too many."
    assert put["responses"]["409"] == {"description": taken, "content": named("Problem")}
    assert set(answer.json["components"]["schemas"]) >= {"Problem", "NewToken", "TokenShown"}
    metrics = paths["/metrics"]["get"]["responses"]
    assert (set(metrics["200"]["content"]), set(metrics) >= {"401", "403"}) == ({"text/plain"}, True)


async def test_concurrent_requests_share_one_build(node, monkeypatch):
    builds = []
    monkeypatch.setattr("aspen.http.server.listeners.document", lambda *_, **__: builds.append(1))
    lines = [await node.sent(b"") for _ in range(5)]
    for line in lines:
        line.writer.write(b"GET /openapi.json HTTP/1.1\r\nHost: a\r\n\r\n")
    await asyncio.gather(*(line.answer() for line in lines))
    assert len(builds) == 1
