"""Encodes calls of etcd's gRPC interface, which is the one that its clients use, and makes single calls.

The field numbers are those of etcd's `rpc.proto`.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable

import hpack
from h2.connection import H2Connection
from h2.events import ResponseReceived, TrailersReceived
from h2.exceptions import ProtocolError

from bench.load import Script
from bench.nodes import HOST


def message(fields: dict[int, int | bytes]) -> bytes:
    """Encode a Protobuf message, given the values of its fields by number."""
    encoded = b""
    for number, value in fields.items():
        if isinstance(value, int):
            encoded += _varint(number << 3) + _varint(value)
        else:
            encoded += _varint(number << 3 | 2) + _varint(len(value)) + value
    return encoded


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def _with_prefix(request: bytes) -> bytes:
    """Prepend the flag of an uncompressed message, and the length."""
    return b"\0" + len(request).to_bytes(4, "big") + request


def _headers(method: str) -> list[tuple[str, str]]:
    return [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", f"/etcdserverpb.{method}"),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ]


def script(
    method: str, requests: Iterable[bytes], expected: bytes = b"", *, standing: bool = False
) -> Script:
    """Prepare calls of a method, such as `KV/Put`, for the load generator."""
    encoder = hpack.Encoder()
    headers = [encoder.encode(_headers(method)), encoder.encode(_headers(method))]
    return Script([_with_prefix(request) for request in requests], expected, headers, standing)


def call(port: int, method: str, request: bytes, timeout_s: float = 10.0) -> None:
    """Make one call with a small response, on a new connection. Raises `OSError` if it fails."""
    connection = H2Connection()
    connection.initiate_connection()
    connection.send_headers(1, _headers(method))
    connection.send_data(1, _with_prefix(request), end_stream=True)
    with socket.create_connection((HOST, port), timeout_s) as link:
        link.sendall(connection.data_to_send())
        while received := link.recv(4_096):
            try:
                events = connection.receive_data(received)
            except ProtocolError as error:  # h2 accepts nothing after the GOAWAY of a stopping member.
                raise ConnectionAbortedError(error) from error
            for event in events:
                if isinstance(event, ResponseReceived | TrailersReceived) and event.stream_ended:
                    trailers = dict(event.headers)
                    if trailers[b"grpc-status"] != b"0":
                        raise OSError(f"{method} failed: {trailers}")
                    return
    raise ConnectionResetError(f"{method} got no response")


def put(port: int, key: bytes, value: bytes, timeout_s: float = 10.0) -> None:
    call(port, "KV/Put", message({1: key, 2: value}), timeout_s)
