"""Admin access without a token: local accounts may have it, proxied requests never do."""

import grp
import os
import pwd
import socket
import struct

import pytest
import structlog

from tests.support.http.http_fakes import Client
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can open sockets of other users"),
    pytest.mark.both_loops,
]

OTHER, NODE, LISTED, BY_PRIMARY_GROUP, PROMETHEUS = range(3_001, 3_006)
NAMES = {"root": 0, "www": OTHER, "listed": LISTED, "primary": BY_PRIMARY_GROUP, "prometheus": PROMETHEUS}
GROUPS = {"sudo": (27, ["listed", "deleted"]), "wheel": (10, [])}
PUT = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv"
V4 = "127.0.0.1"
ADDRESS = "127.0.0.77"  # No other program uses ports on this address.
RESET = struct.pack("ii", 1, 0)
MONITORED = ("/metrics", "/v1/prometheus/members", "/v1/prometheus/services")
ROUTES = ("/v1/cluster/status", *MONITORED)


@pytest.fixture(autouse=True)
def accounts(monkeypatch):
    """Replace the machine's user and group databases."""
    entries = {
        name: pwd.struct_passwd((name, "x", uid, 10 if uid == BY_PRIMARY_GROUP else 100, "", "/", "/bin/sh"))
        for name, uid in NAMES.items()
    }
    groups = {name: grp.struct_group((name, "x", gid, members)) for name, (gid, members) in GROUPS.items()}
    monkeypatch.setattr(pwd, "getpwall", lambda: list(entries.values()))
    monkeypatch.setattr(pwd, "getpwnam", entries.__getitem__)
    monkeypatch.setattr(grp, "getgrnam", groups.__getitem__)


@pytest.mark.parametrize("has_sock_diag", [True, False], ids=["sock_diag", "proc"])
@pytest.mark.parametrize(("listen", "client"), [(V4, V4), ("[::1]", "::1"), (V4, f"::ffff:{V4}")])
async def test_local_accounts_get_their_permissions(nodes, monkeypatch, listen, client, has_sock_diag):
    monkeypatch.setattr(os, "geteuid", lambda: NODE)
    address = (client, (await nodes.start(http_addr=f"{listen}:0")).address[1])
    if not has_sock_diag:
        monkeypatch.setattr(socket, "AF_NETLINK", 255)  # An address family that no kernel supports.
    permissions = dict.fromkeys((0, NODE, LISTED, BY_PRIMARY_GROUP), ROUTES) | {
        PROMETHEUS: MONITORED,
        OTHER: (),
    }
    for uid, allowed in permissions.items():
        user = await Client.of_user(uid, address)
        for path in ROUTES:
            response = await user.get(path)
            if path in allowed:
                assert response.status == 200, (uid, path)
            else:
                assert response.error == (403, "no_operator"), (uid, path)
                assert "use sudo, or set ASPEN_TOKEN" in response.json["reason"]
        assert (await user.get("/healthz")).status == 200


async def test_proxy_headers_revoke_root_access(empty_node):
    with structlog.testing.capture_logs() as logs:
        for name in ("Forwarded", "via", "X_Forwarded_For", "x_forwarded_proto", "X_Real_IP"):
            for _ in range(2):
                assert (await empty_node.get(ROUTES[0], **{name: "x"})).error == (403, "no_operator")
        assert (await empty_node.get(ROUTES[0], X_Forward="x", Viable="x")).status == 200
    assert [event["header"] for event in logs if "header" in event] == [
        "Forwarded",
        "Via",
        "X-Forwarded-For",
        "X-Real-IP",
    ]


async def test_the_log_names_each_refused_user_once(empty_node):
    with structlog.testing.capture_logs() as logs:
        for uid in (OTHER, OTHER, 4_000):
            assert (await (await Client.of_user(uid, empty_node.address)).get(ROUTES[0])).status == 403
    refusals = [event for event in logs if event["event"] == "admin_request_denied"]
    assert [event["user"] for event in refusals] == ["www", "4000"]


async def test_port_reuse_does_not_inherit_permissions(empty_node):
    other = await Client.of_user(OTHER, empty_node.address, ADDRESS)
    await eventually(lambda: empty_node.connections == 1)
    client_socket = other.conn.writer.get_extra_info("socket")
    with socket.socket() as root:
        os.write(client_socket.fileno(), PUT)
        client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        port = client_socket.getsockname()[1]
        await other.close()
        root.bind((ADDRESS, port))
        root.connect(empty_node.address)
        assert (await empty_node.put("/v1/kv/later", b"v")).status == 200
    assert (await empty_node.get("/v1/kv/k")).status == 404


async def test_closed_socket_has_no_permissions(empty_node):
    """The kernel may report root as the owner of a closed socket."""
    # The socket is closed before the server accepts it.
    with socket.create_connection(empty_node.address) as client:
        client.sendall(PUT)
    assert (await empty_node.put("/v1/kv/later", b"v")).status == 200
    assert (await empty_node.get("/v1/kv/k")).status == 404
