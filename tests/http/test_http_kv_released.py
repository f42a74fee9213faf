"""The key-value routes answer byte for byte as the released version did (commit 2ed70e5).

Each line below is a request, its status and its answer, as that version gave them in this order.
"""

from http_fakes import EventLine

TRANSCRIPT = """\
PUT /v1/kv/a 1 → 200 {"revision":1,"changed":1}
PUT /v1/kv/e → 200 {"revision":2,"changed":1}
GET /v1/kv/a → 200 {"key":"YQ==","value":"MQ==","create_revision":1,"mod_revision":1,"version":1,"lease":0}
GET /v1/kv/e → 200 {"key":"ZQ==","value":"","create_revision":2,"mod_revision":2,"version":1,"lease":0}
GET /v1/kv/x → 404 {"error":"not_found","reason":"there is no such key"}
PUT /v1/kv/x?if_value=0 2 → 409 {"error":"compare_failed","reason":"the key is not as expected",\
"revision":2,"current":null}
DELETE /v1/kv/a?if_value=9 → 409 {"error":"compare_failed","reason":"the key is not as expected",\
"revision":2,"current":{"key":"YQ==","value":"MQ==","create_revision":1,"mod_revision":1,"version":1,"lease":0}}
PUT /v1/kv/a?if_value=1 2 → 200 {"revision":3,"changed":1}
POST /v1/kv/n {"delta":-5} → 200 {"revision":4,"value":-5}
DELETE /v1/kv/x → 200 {"revision":4,"changed":0}
POST /v1/kv {"pairs":[{"key":"cA==","value":""}],"deletes":["eA=="]} → 200 {"revision":5,"changed":1}
POST /v1/kv {"pairs":[{"key":"Yg==","value":"Yg=="}],"ttl_ms":5000} → 200 {"revision":6,"changed":1,"lease":9}
GET /v1/kv?prefix=b → 200 {"entries":[{"key":"Yg==","value":"Yg==","create_revision":6,"mod_revision":6,\
"version":1,"lease":9}],"more":false,"revision":6,"cursor":null}
GET /v1/kv?keys_only=true&limit=1 → 200 {"entries":[{"key":"YQ==","create_revision":1,"mod_revision":3,\
"version":2,"lease":0}],"more":true,"revision":6,"cursor":"lgbEAWLAwsPC"}
GET /v1/kv?count_only=true → 200 {"count":5,"more":false,"revision":6,"cursor":null}
POST /v1/txn {"compare":[{"key":"YQ==","exists":true}],"success":[{"op":"get","key":"YQ=="},\
{"op":"get","key":"eA=="},{"op":"put","key":"YQ==","value":""},{"op":"delete","key":"Yg=="}]} → 200 \
{"revision":7,"succeeded":true,"results":[{"op":"get","entry":{"key":"YQ==","value":"Mg==","create_revision":1,\
"mod_revision":3,"version":2,"lease":0}},{"op":"get","entry":null},{"op":"put","changed":1},{"op":"delete","changed":1}]}
DELETE /v1/kv?prefix=p → 200 {"revision":8,"changed":1,"more":false}
POST /v1/leases {"ttl_ms":5000} → 200 {"lease":12,"ttl_ms":5000,"revision":8}
POST /v1/leases/12 → 200 {"lease":12,"ttl_ms":5000,"revision":8}
POST /v1/leases/keepalive {"leases":[12,99]} → 200 {"renewed":[12],"revision":8}
GET /v1/leases → 200 {"leases":[{"lease":12,"ttl_ms":5000,"remaining_ms":5000,"keys":0}],"more":false}
GET /v1/leases/12 → 200 {"lease":12,"ttl_ms":5000,"remaining_ms":5000,"keys":0,"attached":[]}
DELETE /v1/leases/12 → 200 {"lease":12,"changed":0,"revision":8}
GET /v1/leases/12 → 404 {"error":"lease_not_found","reason":"there is no lease 12"}
GET /v1/kv/a?revision=99 → 409 {"error":"future_revision",\
"reason":"revision 99 is not known here yet; the newest is 8","revision":8}
"""
CHANGES = """\
{"revision":7,"changes":[{"type":"put","key":"YQ==","value":"","create_revision":1,"mod_revision":7,"version":3,\
"lease":0},{"type":"delete","key":"Yg==","mod_revision":7}]}"""
KEYS = """\
{"revision":7,"changes":[{"type":"put","key":"YQ==","create_revision":1,"mod_revision":7,"version":3,"lease":0},\
{"type":"delete","key":"Yg==","mod_revision":7}]}"""


async def test_every_answer_is_that_of_the_released_version(client):
    for line in TRANSCRIPT.splitlines():
        request, _, expected = line.partition(" → ")
        method, target, *body = request.split(" ", 2)
        answer = await client.request(method, target, body[0].encode() if body else None)
        assert f"{answer.status} {answer.body.decode()}" == expected, request
    for query, changes in (("from=7", CHANGES), ("from=7&keys_only=true", KEYS)):
        watch = await EventLine.open(client.address, f"/v1/watch?{query}")
        assert await watch.block() == b"retry: 1000"
        assert await watch.block() == f"id: 7\nevent: changes\ndata: {changes}".encode()
        await watch.close()
