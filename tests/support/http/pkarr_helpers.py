"""Sends packets to the pkarr relay of a node in this process."""

from tests.support.http.http_fakes import Answer
from tests.support.node_handle import NodeHandle
from tests.support.state.signed_packets import PATH


def put(payload: bytes, path: str = PATH, fields: str = "") -> bytes:
    head = f"PUT {path} HTTP/1.1\r\nHost: relay.test\r\n{fields}Content-Length: {len(payload)}\r\n\r\n"
    return head.encode() + payload


def proposed_payloads(handle: NodeHandle) -> list[bytes]:
    return [command.payload for command in handle.commands]


async def send_together(handle: NodeHandle, *requests: bytes) -> list[Answer]:
    """Send the requests so that the node reads them in one event loop iteration. Return the responses."""
    conns = [await handle.wait_for_admission() for _ in requests]
    for conn, request in zip(conns, requests, strict=True):
        conn.writer.write(request)
    return [await conn.response() for conn in conns]


async def metric_value(handle: NodeHandle, name: str) -> float:
    return float((await handle.get("/metrics")).body.decode().split(f"\naspen_{name} ")[1].split()[0])
