"""The OpenAPI document: whole, true to the routes, and served."""

import msgspec
from http_fakes import Client

from aspen.http.server.openapi import JSON, Answer, Body, Described, Operation, Parameter, document


class Thing(msgspec.Struct):
    """A thing."""

    name: str
    data: bytes


def test_types_become_schemas_and_common_errors_are_added():
    answers = {200: Answer("Put.", {JSON: Thing}, {"ETag": "Its tag."})}
    force = Parameter("force", "Whether to.", {"type": "boolean"})
    operation = Operation("Put a thing", answers, {409: "It is there."}, (force,), Body({JSON: Thing}))
    path = Parameter("name", "Its name.", where="path")
    made = document([Described("/things/{name}", {"PUT": operation}, False, path)], version="1")
    put = made["paths"]["/things/{name}"]["put"]
    assert set(put["responses"]) == {"200", "400", "401", "403", "408", "409", "413", "415", "431", "503"}
    thing = {"$ref": "#/components/schemas/Thing"}
    assert put["requestBody"] == {"required": True, "content": {JSON: {"schema": thing}}}
    assert put["responses"]["200"]["content"] == {JSON: {"schema": thing}}
    problem = {JSON: {"schema": {"$ref": "#/components/schemas/Problem"}}}
    assert put["responses"]["409"] == {"description": "It is there.", "content": problem}
    assert set(made["components"]["schemas"]) == {"Problem", "Thing"}
    assert made["paths"]["/things/{name}"]["parameters"][0]["required"] is True


async def test_the_document_is_that_of_the_listener_and_has_every_route(serve):
    both, alone = await serve(), await serve(admin_listen=("127.0.0.1", 0))
    router = both.public.joined(both.admin)
    assert set(router.paths) <= {route.path.partition("{")[0] for route in router.described}
    answer = await Client(both.address).get("/openapi.json")
    assert (answer.status, answer.headers["content-type"], answer.json["openapi"]) == (200, JSON, "3.1.0")
    assert answer.headers["access-control-allow-origin"] == "*"
    paths, public = answer.json["paths"], (await Client(alone.address).get("/openapi.json")).json["paths"]
    assert set(paths) > set(public) >= {"/pkarr/{key}", "/{key}", "/healthz", "/openapi.json"}
    assert "/v1/cluster/status" not in public
    assert set(paths["/pkarr/{key}"]) == {"get", "head", "put", "options", "parameters"}
