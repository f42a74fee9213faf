"""Who is an administrator without a token: the accounts of a machine, and those whom a proxy speaks for."""

import grp
import os
import pwd
import socket
import struct

import pytest
import structlog

from tests.support.http.http_fakes import Client, within

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can open sockets of other users")

OTHER, NODE, LISTED, BY_PRIMARY_GROUP, PROMETHEUS = range(3_001, 3_006)
NAMES = {"root": 0, "www": OTHER, "listed": LISTED, "primary": BY_PRIMARY_GROUP, "prometheus": PROMETHEUS}
GROUPS = {"sudo": (27, ["listed", "deleted"]), "wheel": (10, [])}
PUT = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv"
V4 = "127.0.0.1"
ADDRESS = "127.0.0.77"  # where no other program takes a port
RESET = struct.pack("ii", 1, 0)
MONITORED = ("/metrics", "/v1/prometheus/members", "/v1/prometheus/services")
ROUTES = ("/v1/cluster/status", *MONITORED)


@pytest.fixture(autouse=True)
def accounts(monkeypatch):
    """Those of the machine."""
    entries = {
        name: pwd.struct_passwd((name, "x", uid, 10 if uid == BY_PRIMARY_GROUP else 100, "", "/", "/bin/sh"))
        for name, uid in NAMES.items()
    }
    groups = {name: grp.struct_group((name, "x", gid, members)) for name, (gid, members) in GROUPS.items()}
    monkeypatch.setattr(pwd, "getpwall", lambda: list(entries.values()))
    monkeypatch.setattr(pwd, "getpwnam", entries.__getitem__)
    monkeypatch.setattr(grp, "getgrnam", groups.__getitem__)


@pytest.mark.parametrize("asks", [True, False], ids=["sock_diag", "proc"])
@pytest.mark.parametrize(("listen", "client"), [(V4, V4), ("[::1]", "::1"), (V4, f"::ffff:{V4}")])
async def test_the_accounts_of_this_machine(nodes, monkeypatch, listen, client, asks):
    monkeypatch.setattr(os, "geteuid", lambda: NODE)
    address = (client, (await nodes.start(http_addr=f"{listen}:0")).address[1])
    if not asks:
        monkeypatch.setattr(socket, "AF_NETLINK", 255)  # a family that no kernel has
    rights = dict.fromkeys((0, NODE, LISTED, BY_PRIMARY_GROUP), ROUTES) | {PROMETHEUS: MONITORED, OTHER: ()}
    for uid, allowed in rights.items():
        user = await Client.of_user(uid, address)
        for path in ROUTES:
            answer = await user.get(path)
            if path in allowed:
                assert answer.status == 200, (uid, path)
            else:
                assert answer.error == (403, "no_operator"), (uid, path)
                assert "use sudo, or set ASPEN_ADMIN_TOKEN" in answer.json["reason"]
        assert (await user.get("/healthz")).status == 200


async def test_a_proxy_s_header_makes_root_a_stranger(node):
    with structlog.testing.capture_logs() as told:
        for name in ("Forwarded", "via", "X_Forwarded_For", "x_forwarded_proto", "X_Real_IP"):
            for _ in range(2):
                assert (await node.get(ROUTES[0], **{name: "x"})).error == (403, "no_operator")
        assert (await node.get(ROUTES[0], X_Forward="x", Viable="x")).status == 200
    assert [event["header"] for event in told if "header" in event] == [
        "Forwarded",
        "Via",
        "X-Forwarded-For",
        "X-Real-IP",
    ]


async def test_the_log_names_each_refused_user_once(node):
    with structlog.testing.capture_logs() as told:
        for uid in (OTHER, OTHER, 4_000):
            assert (await (await Client.of_user(uid, node.address)).get(ROUTES[0])).status == 403
    refusals = [event for event in told if event["event"] == "admin_request_denied"]
    assert [event["user"] for event in refusals] == ["www", "4000"]


async def test_whoever_has_the_port_next_is_another_client(node):
    other = await Client.of_user(OTHER, node.address, ADDRESS)
    await within(30, lambda: node.connections == 1)
    end = other.line.writer.get_extra_info("socket")
    with socket.socket() as root:
        os.write(end.fileno(), PUT)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        port = end.getsockname()[1]
        await other.close()
        root.bind((ADDRESS, port))
        root.connect(node.address)
        assert (await node.put("/v1/kv/later", b"v")).status == 200
    assert (await node.get("/v1/kv/k")).status == 404


async def test_nobody_owns_a_closed_socket(node):
    """The kernel may say that it is root's."""
    with socket.create_connection(node.address) as client:  # the server sees it when it is closed
        client.sendall(PUT)
    assert (await node.put("/v1/kv/later", b"v")).status == 200
    assert (await node.get("/v1/kv/k")).status == 404
