"""A connection that a front-end worker passes on has the permissions of its client, never the worker's.

The worker runs as root on the node's machine, so it would count as an administrator.
"""

import os
import re
import socket
import ssl

import pytest

from aspen.client import NodeClient
from aspen.config import SsoConfig
from tests.support.http.front_end import start_with_workers
from tests.support.http.http2_client import Http2
from tests.support.http.http_fakes import Client, Connection
from tests.support.net.proxy_headers import proxy_header

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can open sockets of other users"),
    pytest.mark.both_loops,
]

TOKEN = "the admin token of these tests"
STATUS = "/v1/cluster/status"
BALANCER = "127.0.0.9"
OTHER_USER = 3_001
STRANGERS = [
    {"uid": OTHER_USER},
    {"uid": OTHER_USER, "source": "127.0.0.7"},
    {"source": BALANCER, "behind_balancer": "192.0.2.1"},
    {"source": BALANCER, "behind_balancer": "127.0.0.1"},
]
PROTOCOLS = ("plain", "http/1.1", "h2")


async def connect(node, protocol, uid=0, source="127.0.0.1", behind_balancer=None):
    """Return a function that sends a request on a new connection, and returns the response."""
    os.seteuid(uid)
    try:
        sock = socket.socket()
    finally:
        os.seteuid(0)
    sock.bind((source, 0))
    sock.connect(node.address if protocol == "plain" else node.https_address)
    if behind_balancer is not None:
        sock.sendall(proxy_header(behind_balancer, sock.getsockname()[1]))
    context = ssl.create_default_context(cafile=node.node.config.data_path / "tls" / "self-signed.pem")
    context.set_alpn_protocols([protocol])
    tls = {} if protocol == "plain" else {"ssl": context, "server_hostname": "localhost"}
    conn = await Connection.open(sock=sock, **tls)
    if protocol == "h2":
        http2 = Http2(conn)
        return lambda method, path, **headers: http2.request(path, method, **headers)
    client = Client(("localhost", node.address[1]))
    client.conn = conn
    return client.request


async def admin_statuses(node, request, **headers) -> set[int]:
    """Request every admin route, and return the statuses."""
    operations = [
        each for each in node.node.http.router.handlers if each.right.name not in ("PUBLIC", "PAGE")
    ]
    assert len(operations) > 100
    return {
        (await request(operation.method, re.sub(r"{.*?}", "a", operation.path), **headers)).status
        for operation in operations
    }


async def test_without_a_token_only_a_local_administrator_gets_in(nodes):
    node = await start_with_workers(nodes, proxy_from=[BALANCER])
    assert (await node.get(STATUS)).status == 200
    for stranger in STRANGERS:
        assert await admin_statuses(node, await connect(node, "plain", **stranger)) <= {401, 403}, stranger
    for protocol in "http/1.1", "h2":
        # HTTPS has no admin routes here. Some of their paths match public routes with other methods.
        assert await admin_statuses(node, await connect(node, protocol)) <= {404, 405}


async def test_only_the_real_sign_on_proxy_can_name_a_user(nodes):
    sso = SsoConfig(proxies=["127.0.0.1"], proxy_accounts=["0"], user_header="Remote-User")
    node = await start_with_workers(nodes, proxy_from=[BALANCER], admin_token=TOKEN, sso=sso)
    async with NodeClient(node.url, token=TOKEN) as client:
        await client.grant_put("user:alice", admin=True)
    for protocol in PROTOCOLS:
        request = await connect(node, protocol)
        assert (await request("GET", STATUS, remote_user="alice")).status == 200
        for stranger in (*STRANGERS, {"source": "127.0.0.7"}):
            request = await connect(node, protocol, **stranger)
            assert await admin_statuses(node, request, remote_user="alice") == {401}, (protocol, stranger)
            assert (await request("GET", STATUS, authorization=f"Bearer {TOKEN}")).status == 200
