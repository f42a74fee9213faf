"""The admin routes: access control, health checks, membership changes and backups."""

import os
import socket
from contextlib import suppress
from itertools import product
from unittest.mock import ANY, AsyncMock

import pytest

from aspen.base.limits import CONTROL_MAX_MS, CONTROL_MS, HASH_CHECK_TIMEOUT_MS, HTTP_CONTROL_BYTES
from aspen.base.z32 import encode_key
from aspen.errors import ConfigError, ControlPlaneError
from tests.support.http.http_fakes import Client, get
from tests.support.http.node_helpers import abort_reads, record_membership_changes, set_keys

pytestmark = pytest.mark.both_loops

STATUS = "/v1/cluster/status"
TOKEN = "correct horse battery staple"
LOOPBACK = "127.0.0.1:0"
ALL_INTERFACES = "0.0.0.0:0"


async def test_a_loopback_listener_serves_admin_routes(empty_node):
    response = await empty_node.get(STATUS)
    assert (response.status, response.json["leader_id"]) == (200, 1)
    (member,) = response.json["members"]
    addresses = ["{}:{}".format(*empty_node.node.quic_address)]
    local_node = {
        "node_id": 1,
        "endpoint_id": empty_node.node.identity.z32,
        "role": "voter",
        "addresses": addresses,
    }
    assert member == local_node | {
        "reachable": True,
        "disk_fault": "",
        "diverged": False,
        "currency": "current",
        "dashboard": "",
        "name": ANY,
        "version": ANY,
    }
    assert "access-control-allow-origin" not in response.headers
    assert (await empty_node.get(f"{STATUS}?verbose=1")).error == (400, "bad_query")


async def test_a_listener_open_to_the_network_serves_no_admin_routes(nodes):
    node = await nodes.start(http_addr=ALL_INTERFACES)
    for method, path in product(("GET", "PUT", "POST", "DELETE", "PATCH"), (STATUS, "/v1/kv/a", "/ui/")):
        response = await node.request(method, path)
        assert (response.error, "admin_addr" in response.json["reason"]) == ((404, "no_admin_routes"), True)
    assert "admin_addr" not in (await node.get("/v2")).json["reason"]
    assert ((await node.get("/healthz")).status, node.admin_address) == (200, None)


@pytest.mark.parametrize("listen", [LOOPBACK, ALL_INTERFACES])
async def test_admin_token_is_required_on_any_listener(nodes, listen):
    node = await nodes.start(http_addr=listen, admin_token=TOKEN)
    bearer = f"Bearer {TOKEN}"
    for wrong in (None, "Bearer wrong", f"Basic {TOKEN}", TOKEN, "Bearer", "Bearer \xff", f"{bearer}x"):
        response = await node.get(STATUS, **({"Authorization": wrong} if wrong else {}))
        assert (response.error, response.headers["www-authenticate"][:6]) == ((401, "unauthorized"), "Bearer")
        assert TOKEN.encode() not in response.body
    assert (await node.post("/v1/cluster/remove", {"node_id": 1})).error == (401, "unauthorized")
    assert (await node.get(STATUS, Authorization=f"bearer  {TOKEN}")).status == 200
    assert (await node.get(STATUS, Authorization=bearer, Host="aspen.example")).status == 200
    response = await node.get(STATUS, Authorization=bearer, Origin="https://example.org")
    assert response.error == (403, "cross_origin")
    assert (await node.get("/healthz")).status == 200


@pytest.mark.parametrize("listen", [LOOPBACK, ALL_INTERFACES])
async def test_admin_listener_takes_the_routes_off_the_public_one(nodes, listen):
    node = await nodes.start(http_addr=listen, admin_addr=LOOPBACK)
    assert (await node.get(STATUS)).error == (404, "no_admin_routes")
    for path in (STATUS, "/healthz"):
        assert (await Client(node.admin_address).get(path)).status == 200


async def test_unprotected_admin_listener_and_port_in_use_are_errors(nodes, empty_node):
    with pytest.raises(ConfigError, match="admin_token"):
        await nodes.start(admin_addr=ALL_INTERFACES)
    with (
        socket.create_server(("0.0.0.0", 0)) as bound_socket,
        pytest.raises(ConfigError, match="admin_token"),
    ):
        await nodes.start_with_admin_socket(bound_socket)
    await nodes.start(admin_addr=ALL_INTERFACES, admin_token=TOKEN)
    with pytest.raises(ConfigError, match="can't listen"):
        await nodes.start(http_addr=empty_node.url[7:])


async def test_cross_origin_requests_are_rejected(empty_node):
    changes = record_membership_changes(empty_node)
    writes = ("PUT", "/v1/kv/a", b"x"), ("POST", "/v1/kv", b"{}"), ("POST", "/v1/cluster/init", b"")
    for code, header, *values in (
        ("forbidden_host", "Host", "aspen.example", "127.0.0.1.example.org:8080", ""),  # DNS rebinding
        ("cross_origin", "Origin", "https://example.org", "null", "http://localhost:1"),
        ("cross_origin", "Sec-Fetch-Site", "cross-site", "same-site"),
    ):
        for value, request in product(values, (("GET", STATUS), *writes)):
            response = await empty_node.request(*request, **{header: value})
            assert (response.error, response.headers.get("access-control-allow-origin")) == (
                (403, code),
                None,
            )
    assert empty_node.commands == changes == []
    response = await empty_node.get(f"http://aspen.example{STATUS}", Host="localhost")
    assert response.error == (403, "forbidden_host"), "an absolute target overrides the Host header"


async def test_same_origin_requests_to_loopback_hosts_are_allowed(empty_node):
    for status, host, headers in (
        (200, "localhost:81", {"Origin": "http://localhost:81", "Sec_Fetch_Site": "same-origin"}),
        (200, "[::1]:80", {"Sec_Fetch_Site": "none"}),
        (200, "localhost:443", {"Origin": "https://localhost"}),
        (200, "localhost", {"Origin": "https://localhost:443"}),
        (200, "localhost:80", {"Origin": "http://localhost"}),
        (403, "localhost:443", {"Origin": "http://localhost"}),
    ):
        assert (await empty_node.get(STATUS, Host=host, **headers)).status == status, (host, headers)
    names = "localhost", "LOCALHOST:8080", "localhost.:1"
    loopback = [*names, "127.0.0.1", "127.1.2.3:99", "[::1]", "[::1]:8080", "::1"]
    others = "", ":8080", "0.0.0.0:80", "::", "192.168.0.1", "localhost.example", "127.0.0.1.nip.io"
    malformed = "[]", "127.0.0.1@example.org", "[::1]@example.org", "[::1].example.org:80"
    for host in (*loopback, *others):
        assert (await empty_node.get(STATUS, Host=host)).status == (200 if host in loopback else 403), host
    for host in malformed:
        assert (await empty_node.get(STATUS, Host=host)).status == 400, host


async def test_health_endpoints_reflect_the_checks(nodes):
    nodes.fake_health()
    node = await nodes.start()
    healthy = ("disk_writer", "healthy", "")
    dead = {"alive": False, "answers": False}
    no_leader = ("leader", "degraded", "no leader is known")
    full = ("disk", "unhealthy", "the disk is full")
    paths = "/healthz", "/readyz", "/readyz?for=dns", "/health"
    for checks, flags, state, *statuses in (
        ([healthy], {}, "healthy", 200, 200, 200, 200),
        ([no_leader], {"ready": False}, "degraded", 200, 503, 200, 200),
        ([full, no_leader], {"ready": False}, "unhealthy", 200, 503, 200, 503),
        ([full], {"ready": False, **dead}, "unhealthy", 503, 503, 503, 503),
        ([healthy, no_leader], {}, "degraded", 200, 200, 200, 200),
    ):
        nodes.fake_health(*checks, **flags)
        reasons = [reason for _, _, reason in checks if reason]
        for path, status in zip(paths, statuses, strict=True):
            response = await node.get(path)
            code = "not_ready" if "ready" in path else "unhealthy"
            assert (response.status, response.json["status"], response.json["reasons"]) == (
                status,
                state,
                reasons,
            )
            assert status == 200 or (response.error[1], response.json["reason"]) == (code, "; ".join(reasons))
    fields = "name", "status", "reason"
    assert response.json["checks"] == [
        dict(zip(fields, check, strict=True)) for check in (healthy, no_leader)
    ]
    assert (await node.get("/readyz?for=mail")).error == (400, "bad_query")


# --- Membership changes -----------------------------------------------------------------------------

KEY = bytes(range(32))
MALFORMED = ("h", "h:65536", "2001:db8::1", "[::1")
MEMBER = {"node_id": 4, "endpoint_id": encode_key(KEY), "addresses": ["192.0.2.4:7300", "[2001:db8::4]:7300"]}
ADDRESSES = (("192.0.2.4", 7300), ("2001:db8::4", 7300))


async def test_control_requests_are_forwarded_and_return_the_status(empty_node):
    changes = record_membership_changes(empty_node)
    local_node = (1, empty_node.node.identity.endpoint_id, (empty_node.node.quic_address,))
    named = {"node_id": 1, "endpoint_id": local_node[1].hex(), "addresses": ["127.0.0.1:9"]}
    for action, body, *expected_args in (
        ("init", b"", [local_node]),
        ("init", {"members": [named]}, [local_node]),  # The node itself isn't added twice.
        ("init", {"members": [MEMBER]}, [local_node, (4, KEY, ADDRESSES)]),
        ("add-learner", MEMBER, 4, KEY, ADDRESSES, CONTROL_MS),
        ("add-learner", {"node_id": 4, "endpoint_id": KEY.hex(), "timeout_ms": 7}, 4, KEY, (), 7),
        ("promote", {"node_id": 4}, 4, CONTROL_MS),
        ("remove", {"node_id": 4, "timeout_ms": 0}, 4, 0),
        ("change-membership", {"members": [3, 1, 2]}, frozenset({1, 2, 3}), CONTROL_MS),
        ("transfer-leader", {"node_id": 2}, 2, CONTROL_MS),
    ):
        response = await empty_node.post(f"/v1/cluster/{action}", body)
        assert (response.status, response.json["members"][0]["node_id"]) == (200, 1)
        assert changes.pop() == (action, *expected_args)
    empty_node.node.compact = AsyncMock(return_value=40)
    snapshot = (await empty_node.post("/v1/cluster/snapshot", b"")).json
    assert snapshot == {"node_id": 1, "applied_index": ANY, "first_index": 40}
    before = response.json["applied_index"]
    after = (await empty_node.get(STATUS)).json["applied_index"]
    assert before <= snapshot["applied_index"] <= after
    for body in ({"timeout_ms": 5}, b""):
        report = (await empty_node.post("/v1/cluster/check", body)).json
        assert (report["index"], report["consistent"]) == (42, False)
        assert report["members"][1] == {"node_id": 2, "state": "no_hash_yet", "hash": None, "reached": True}
    assert changes == [("check", 5, 0), ("check", HASH_CHECK_TIMEOUT_MS, 0)]


async def test_control_errors_map_to_status_codes(empty_node):
    record_membership_changes(empty_node)
    for empty_node.failure, status, code in (
        (ControlPlaneError.InvalidRequest("no"), 400, "invalid_request"),
        (ControlPlaneError.NotInitialized("not yet"), 409, "not_initialized"),
        (ControlPlaneError.Failed("busy"), 409, "failed"),
        (ControlPlaneError.NotLeader("elsewhere"), 503, "not_leader"),
        (ControlPlaneError.OutcomeUnknown("who knows"), 503, "outcome_unknown"),
        (ControlPlaneError.Timeout("late"), 503, "timeout"),
    ):
        response = await empty_node.post("/v1/cluster/promote", {"node_id": 2})
        assert (response.error, response.json["reason"]) == ((status, code), str(empty_node.failure))
        assert ("retry-after" in response.headers) is (status == 503)
    timed_out = await empty_node.post("/v1/cluster/init", b"")
    assert timed_out.error == (503, "outcome_unknown"), "the bootstrap may have taken effect"


async def test_invalid_control_requests_are_rejected_early(empty_node):
    changes = record_membership_changes(empty_node)
    one = {"node_id": 1}
    for status, code, action, *bodies in (
        (400, "bad_json", "promote", b"", b"{", b"\xff", {"node_id": 0}, {"node_id": 2**53}),
        (400, "bad_json", "promote", one | {"why": "not"}, one | {"timeout_ms": CONTROL_MAX_MS + 1}),
        (400, "bad_json", "change-membership", {"members": "1"}),
        (400, "bad_query", "promote?node_id=1", one),
        (400, "invalid_request", "add-learner", MEMBER | {"endpoint_id": "no key"}),
        (400, "invalid_request", "add-learner", *(MEMBER | {"addresses": [a]} for a in MALFORMED)),
        (413, "too_large", "promote", b" " * (HTTP_CONTROL_BYTES + 1)),
    ):
        for body in bodies:
            assert (await empty_node.post(f"/v1/cluster/{action}", body)).error == (status, code), body
    assert (await empty_node.get("/v1/cluster/promote")).error == (405, "method_not_allowed")
    assert changes == []


async def test_backup_is_streamed_and_rejected_or_aborted_on_failure(empty_node):
    path = "/v1/cluster/backup"
    for _ in range(2):  # The connection stays usable.
        response = await empty_node.get(path)
        assert (response.status, response.headers["content-type"]) == (200, "application/octet-stream")
        assert await empty_node.conn.chunks()
    assert (await empty_node.get(f"{path}?x=1")).status == 400
    for key in "abcdefghijkl":  # More data than the socket buffers hold.
        await set_keys(empty_node, **{key: os.urandom(2**20)})
    first_backup = await empty_node.wait_for_admission(get(path))
    assert (await empty_node.get(path)).error == (503, "overloaded")
    assert (await empty_node.request("HEAD", path)).status == 200
    await first_backup.close()
    aborted = await empty_node.wait_for_admission(get(path))
    abort_reads(empty_node)
    with suppress(ConnectionError):
        assert not (await aborted.reader.read()).endswith(b"\r\n0\r\n\r\n"), (
            "an aborted backup has no final chunk"
        )
