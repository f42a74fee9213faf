"""Every route refuses the clients that have no business with it, including routes that are added later."""

import json
import re

import aiohttp
import pytest

pytestmark = pytest.mark.both_loops

ADMIN = "the admin token of these tests"
PUBLIC = [
    r"GET /(health|healthcheck|healthz|readyz|ui|ui/{file}|.well-known/acme-challenge/{token})",
    r"(GET|POST) /(dns-query|resolve)",
    r"(GET|PUT) (/pkarr)?/{key}",
    r"GET /v1/packets/watch",
]
FOR_ANY_TOKEN = [
    r"GET /v1/(audit|fingerprint|idempotency|problems|search|tokens/{name})",
    r"POST /v1/(parse|(dry-run/)?replace-address)",
]
"""Their handlers check each item, which the tests of those features cover."""
ROUTES_BY_RESOURCE = {
    "keys:": [r"\w+ /v1/(kv|txn|watch|folders|leases|services|prometheus/services)\b.*"],
    "zone:*": [
        r"\w+ /v1/(dry-run|zones|zone-defaults|reverse-zones|views|forwards|query-as)\b.*",
        r"GET /v1/apply-context|POST /v1/plan",
        r"\w+ /api(?!.*/tsigkeys).*",
    ],
    "packets": [r"\w+ /v1/packets\b.*"],
    "cluster": [
        r"GET /(metrics|v1/(cluster/(certificates|status)|metrics/history|peers|prometheus/members))"
    ],
}


async def admitted_routes(node, **headers):
    """Send an empty request to every route, and return those that don't refuse the client."""
    admitted = set()
    async with aiohttp.ClientSession(node.url, headers=headers) as session:
        for operation in node.node.http.router.handlers:
            path = re.sub(r"{.*?}", "a", operation.path)
            async with session.request(operation.method, path) as response:
                # The PowerDNS API refuses a valid token with the status 422.
                is_forbidden = response.status == 422 and "may not" in await response.text()
                if not is_forbidden and response.status not in (401, 403):
                    admitted.add(operation.route)
    return admitted


def unlisted(routes, patterns):
    return sorted(route for route in routes if not any(re.fullmatch(each, route) for each in patterns))


async def test_only_public_routes_admit_a_client_without_a_token(nodes):
    node = await nodes.start(admin_token=ADMIN)
    assert unlisted(await admitted_routes(node), PUBLIC) == []


@pytest.mark.parametrize("resource", ROUTES_BY_RESOURCE)
async def test_token_opens_only_the_routes_of_its_resource(nodes, resource):
    node = await nodes.start(admin_token=ADMIN)
    permissions = json.dumps({"write": [resource]}).encode()
    created = await node.put("/v1/tokens/limited", permissions, Authorization=f"Bearer {ADMIN}")
    admitted = await admitted_routes(node, Authorization=f"Bearer {created.json['token']}")
    own_routes = unlisted(admitted, PUBLIC + FOR_ANY_TOKEN)
    assert own_routes
    assert unlisted(own_routes, ROUTES_BY_RESOURCE[resource]) == []
