"""`/nic/update`, and tokens that may change only some names and types."""

import base64
import json

import pytest
from structlog.testing import capture_logs

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

ZONE = "/v1/zones/dyn.test"
HOME = "hostname=home.dyn.test"
API = "/api/v1/servers/localhost/zones/dyn.test"
CHANGES = ("/v1/dry-run/zones/dyn.test/records", ZONE + "/records")
ALLOWED = {f"PATCH {API}", f"PUT {API}/notify", f"PUT {API}/rectify", *(f"POST {path}" for path in CHANGES)}
RECORDS = "$TTL 300\n@ SOA ns h 1 2 3 4 5\n@ NS ns.test.\nhome A 192.0.2.1\n AAAA ::1:1\nwww.lan CNAME home\n"
SEVERAL = "hostname=home,dyn.test,a.no.test,www.lan.dyn.test,a.lan.dyn.test,HOME.dyn.test.&ip=192.0.2.1"
NO_CHANGES = "system=dyndns&wildcard=OFF&mx=NOCHG&backmx=NO&offline=NO&url="
PERMISSIONS = {"write": ["zone:*"], "only": ["home.dyn.test A,AAAA", "*.lan.dyn.test A", "all.dyn.test"]}


@pytest.fixture
async def dyndns_node(nodes):
    """Return a node whose `update` method sends a DynDNS query, by default with its `token`."""
    node = await nodes.start(trusted_proxies=["127.0.0.1"], DYNDNS_BURST=8, DYNDNS_PER_S=0.001)
    assert (await node.request("POST", ZONE + "/import", RECORDS.encode())).status == 200
    node.token = (await node.put("/v1/tokens/router", json.dumps(PERMISSIONS).encode())).json["token"]

    async def update(query, password=node.token, method="GET", body=b"", **headers):
        basic = base64.b64encode(f"home.dyn.test:{password}".encode()).decode()
        return await node.request(
            method, f"/nic/update?{query}", body, Authorization=f"Basic {basic}", **headers
        )

    node.update = update
    return node


@pytest.mark.parametrize(
    ("query", "response", "addresses"),
    [
        (f"{HOME}&myip=192.0.2.1&{NO_CHANGES}", "nochg 192.0.2.1", "192.0.2.1 ::1:1"),
        ("myip=192.0.2.2,2001:db8:1::/56", "good 192.0.2.2", "192.0.2.2 ::1:1"),
        ("myip=0.0.0.0,::1:2", "good ::1:2", "192.0.2.1 ::1:2"),
        ("myip=192.0.2.2&myipv6=::", "good 192.0.2.2", "192.0.2.2 ::1:1"),
        ("myip=192.0.2.2&myipv6=fe80::1%25eth0", "good 192.0.2.2", "192.0.2.2 ::1:1"),
        ("myip=192.0.2.2&myip=::1:2", "good 192.0.2.2,::1:2", "192.0.2.2 ::1:2"),
        (
            f"{HOME}&hostname=a.lan.dyn.test&ipv4=192.0.2.1",
            "nochg 192.0.2.1\ngood 192.0.2.1",
            "192.0.2.1 ::1:1",
        ),
        ("offline=YES&myip=192.0.2.2", "good", ""),
        ("hostname=a.lan.dyn.test,other.dyn.test&offline=YES", "nochg\nnohost", "192.0.2.1 ::1:1"),
        ("ipv4=auto", "good 198.51.100.7", "198.51.100.7 ::1:1"),
        (f"{HOME}&myip=::1:2,192.0.2.2", "good 192.0.2.2,::1:2", "192.0.2.2 ::1:2"),
        (f"{HOME}&myip=", "good 198.51.100.7", "198.51.100.7 ::1:1"),
        ("myipv6=", "good 198.51.100.7", "198.51.100.7"),
        (f"{HOME}&myipv4=preserve&myipv6=", "good", "192.0.2.1"),
        (SEVERAL, "notfqdn\nnohost\nnohost\ndnserr\ngood 192.0.2.1\nnochg 192.0.2.1", "192.0.2.1 ::1:1"),
        ("hostname=a.lan.dyn.test&myip=::1:2", "nohost", "192.0.2.1 ::1:1"),
        ("hostname=b%C3%BCcher.lan.dyn.test", "notfqdn", "192.0.2.1 ::1:1"),
        (HOME + ",a.lan.dyn.test" * 20, "numhost", "192.0.2.1 ::1:1"),
    ],
)
async def test_update_changes_only_the_given_address_families(dyndns_node, query, response, addresses):
    assert (await dyndns_node.update(query, X_Forwarded_For="198.51.100.7")).body.decode() == response + "\n"
    records = (await dyndns_node.get(ZONE + "/records?name=home")).json["records"]
    assert [data for rrset in records for data in rrset["data"]] == addresses.split()


async def test_invalid_updates_change_nothing_and_are_rate_limited(dyndns_node):
    dyndns_node.commands.clear()
    for refused in (
        await dyndns_node.get(f"/nic/update?{HOME}"),
        await dyndns_node.update(HOME, dyndns_node.token[:-1]),
    ):
        assert (refused.status, refused.body) == (401, b"badauth\n")
    for query in ("myip=nonsense", "myip=0.0.0.0", "myipv4=::1:2", "myip=preserve"):
        refused = await dyndns_node.update(query)
        assert (refused.status, refused.body) == (400, b"badagent\n")
    for header in ({"Origin": "https://a.test"}, {"Sec_Fetch_Site": "cross-site"}):
        refused = await dyndns_node.update(HOME, **header)
        assert (refused.status, refused.body) == (403, b"badagent\n")
    assert (await dyndns_node.update(HOME, method="HEAD")).status == 405
    assert [(await dyndns_node.update("myip=192.0.2.1")).status for _ in range(3)] == [200, 200, 503]
    assert (await dyndns_node.update("myip=192.0.2.1", X_Forwarded_For="198.51.100.7")).status == 200
    assert not dyndns_node.commands


@pytest.fixture
async def update(dyndns_node):
    """Return a function that updates `home` with a token for the whole zone, and returns the response."""
    token = (await dyndns_node.put("/v1/tokens/zone", b'{"write": ["zone:dyn.test"]}')).json["token"]

    async def send(query):
        return (await dyndns_node.update(f"myip=192.0.2.1&{query}", token)).body.decode().split()[0]

    return send


async def stored(node, name, rrtype):
    records = (await node.get(f"{ZONE}/records?name={name}&type={rrtype}")).json["records"]
    return sorted(f"{rrset['ttl']} {data}" for rrset in records for data in rrset["data"])


async def test_wildcard_is_switched_on_and_off(dyndns_node, update):
    assert await update("wildcard=ON") == "good"
    assert await update("wildcard=NOCHG") == "nochg"
    assert await stored(dyndns_node, "*.home", "CNAME") == ["60 home.dyn.test."]
    assert await update("wildcard=OFF") == "good"
    assert await stored(dyndns_node, "*.home", "CNAME") == []


async def test_wildcard_leaves_other_records_alone(dyndns_node, update):
    change = {"op": "set", "name": "*.home", "type": "CNAME", "data": ["other.test."]}
    await dyndns_node.request("POST", ZONE + "/records", json.dumps({"changes": [change]}).encode())
    assert await update("wildcard=ON&ttl=120") == "good"
    assert await update("wildcard=OFF") == "nochg"
    assert await stored(dyndns_node, "home", "A") == ["120 192.0.2.1"]
    assert [record.split()[1] for record in await stored(dyndns_node, "*.home", "CNAME")] == ["other.test."]


async def test_address_is_set_although_the_wildcard_breaks_a_zone_rule(dyndns_node, update):
    change = {"op": "set", "name": "home", "type": "DNAME", "data": ["other.test."]}
    await dyndns_node.request("POST", ZONE + "/records", json.dumps({"changes": [change]}).encode())
    assert await update("wildcard=ON") == "nochg"
    assert await update("wildcard=ON&ttl=120") == "good"
    assert await stored(dyndns_node, "home", "A") == ["120 192.0.2.1"]
    assert await stored(dyndns_node, "*.home", "CNAME") == []


async def test_wildcard_off_ignores_a_wildcard_that_is_not_the_tokens(dyndns_node, update):
    assert await update("wildcard=ON") == "good"
    assert (await dyndns_node.update("myip=192.0.2.2&wildcard=OFF")).body == b"good 192.0.2.2\n"
    assert await stored(dyndns_node, "*.home", "CNAME") == ["60 home.dyn.test."]


async def test_mx_and_backmx_set_mx_records(dyndns_node, update):
    assert await update("mx=mail.test&backmx=YES") == "good"
    assert await update("mx=mail.test") == "nochg"
    assert await stored(dyndns_node, "home", "MX") == ["60 10 mail.test.", "60 5 home.dyn.test."]
    assert await update("mx=mail.test&backmx=NO") == "good"
    assert await stored(dyndns_node, "home", "MX") == ["60 10 mail.test."]


async def test_a_lower_ttl_is_kept(dyndns_node, update):
    assert await update("ttl=30") == "good"
    await dyndns_node.update("myip=192.0.2.2")
    assert await stored(dyndns_node, "home", "A") == ["30 192.0.2.2"]


async def test_ttl_takes_effect(dyndns_node, update):
    assert await update("ttl=120") == "good"
    assert await stored(dyndns_node, "home", "A") == ["120 192.0.2.1"]


@pytest.mark.parametrize(
    "query",
    [
        *("wildcard=ON", "mx=mail.test", "mx=mail.test&backmx=YES"),  # The token may not change these.
        *("myip6prefix=2001:db8::/56", "username=router", "dualstack=1", "_=1700000000", "system=noip"),
        *("wildcard=maybe", "offline=maybe", "backmx=YES", "mx=mail", "ttl=-1", "ttl=1&ttl=2"),
        *("ipv4=", "ipv4=preserve"),
    ],
)
async def test_parameter_that_cannot_take_effect_is_logged_and_the_address_is_set(dyndns_node, query):
    with capture_logs() as logs:
        response = await dyndns_node.update(f"myip=192.0.2.2&{query}")
    assert (response.status, response.body) == (200, b"good 192.0.2.2\n")
    assert await stored(dyndns_node, "home", "A") == ["60 192.0.2.2"]
    assert await stored(dyndns_node, "home", "MX") == await stored(dyndns_node, "*.home", "CNAME") == []
    [[reason]] = [entry["ignored"] for entry in logs if entry["event"] == "input_ignored"]
    assert query.partition("=")[0] in reason
    assert response.headers["aspen-reason"] == reason


async def test_misplaced_token_is_not_repeated(dyndns_node):
    query = "&".join(f"{name}{dyndns_node.token}" for name in ("", "pass=", "system=", "ttl=", "wildcard="))
    with capture_logs() as logs:
        response = await dyndns_node.update(f"myip=192.0.2.2&{query}")
    assert response.body == b"good 192.0.2.2\n"
    assert "the name of a parameter is malformed" in response.headers["aspen-reason"]
    assert dyndns_node.token[-12:].lower() not in f"{logs} {response.headers}".lower()


async def test_ignored_parameters_are_logged_at_a_limited_rate_for_each_token(
    dyndns_node, update, turn_clock
):
    with turn_clock.stopped(), capture_logs() as logs:
        for client in range(12):
            await dyndns_node.update(
                f"myip=192.0.2.1&extra{client}=1", X_Forwarded_For=f"198.51.100.{client}"
            )
        await update("extra=1")
    tokens = [entry["access"] for entry in logs if entry["event"] == "input_ignored"]
    assert [tokens.count(token) for token in dict.fromkeys(tokens)] == [10, 1]


async def test_post_takes_parameters_from_query_and_body(dyndns_node):
    assert (await dyndns_node.update(HOME, method="POST", body=b"myip=192.0.2.2")).body == b"good 192.0.2.2\n"


async def test_overload_is_reported_as_911(nodes):
    node = await nodes.start(HTTP_IN_FLIGHT=0)
    refused = await node.get(f"/nic/update?{HOME}")
    assert (refused.status, refused.body) == (503, b"911\n")


async def test_a_token_with_rules_changes_only_its_records(dyndns_node):
    bearer = {"Authorization": f"Bearer {dyndns_node.token}"}

    async def request_status(method, path, body=None):
        data = b"" if body is None else json.dumps(body).encode()
        return (await dyndns_node.request(method, path, data, **bearer)).status

    first = {"op": "set", "name": "home", "type": "A", "data": ["192.0.2.2"]}
    for status, name, rrtype in (
        *((403, *case) for case in (("home", "TXT"), ("home", None), ("lan", "A"), ("a.lan", "ALIAS"))),
        *((200, *case) for case in (("HOME", "aaaa"), ("a.b.lan", "TYPE1"), ("all", None))),
    ):
        changes = [first, {"op": "delete", "name": name, "type": rrtype}]
        assert [await request_status("POST", path, {"changes": changes}) for path in CHANGES] == [
            status
        ] * 2, changes
        rrsets = [{"name": f"{name}.dyn.test.", "type": rrtype, "changetype": "DELETE"}]
        if rrtype:
            assert await request_status("PATCH", API, {"rrsets": rrsets}) == {200: 204, 403: 422}[status], (
                name,
                rrtype,
            )
    assert (await dyndns_node.put("/v1/views/lan", b"{}")).status == 200
    nas = {"changes": [{"op": "add", "name": "nas", "type": "A", "data": ["10.0.0.1"]}]}
    assert (await dyndns_node.request("POST", f"{ZONE}..lan/records", json.dumps(nas).encode())).status == 200
    other = {"name": "other.dyn.test.", "type": "A", "ttl": 60, "data": ["192.0.2.9"]}
    bodies = {"paste": b"other A 192.0.2.9", "source": json.dumps({"before": [], "after": [other]}).encode()}
    dyndns_node.commands.clear()
    for route in dyndns_node.node.http.router.handlers:
        path = route.path.format_map({part.name: "dyn.test" for part in route.in_path} | {"view": "lan"})
        is_allowed = f"{route.method} {path.replace('..lan', '')}" in ALLOWED
        if route.method != "GET" and "/zones" in path and not is_allowed:
            body = bodies.get(path.rpartition("/")[2], b"{}")
            assert (
                "may not" in (await dyndns_node.request(route.method, path, body, **bearer)).body.decode()
            ), path
    assert not dyndns_node.commands
    assert await request_status("PUT", API + "/notify") == 200
    assert await request_status("GET", ZONE + "/export") == 200
    for invalid in ({"read": ["zone:*"], "only": ["a.test"]}, {"write": ["zone:*"], "only": ["a.*.test"]}):
        assert (await dyndns_node.put("/v1/tokens/wrong", json.dumps(invalid).encode())).error == (
            400,
            "bad_request",
        )
