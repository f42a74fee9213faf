"""The messages between the node and a front-end worker.

A worker begins with `Started`. The node replies with `Setup`, `Certificate` and a `Listen` for each port, and
then sends a `Poll` every second, which the worker answers with a `Report`. To stop a worker, the node sends
`Drain`, waits for `Drained`, finishes its own requests, and sends `Exit`.
"""

from __future__ import annotations

from typing import Any

import msgspec

from aspen.config import LogFormat, LogLevel
from aspen.transport.tls.contexts import ClusterOffer


class _Message(msgspec.Struct, tag=True, array_like=True, gc=False):
    pass


class WithSocket(_Message):
    """The base of the messages that are accompanied by a socket."""

    port: str
    """The name of the listener: `http`, `https` or `dot`."""


class SocketCredit(_Message):
    """The receiver has taken this many sockets out of the channel."""

    count: int


# --- The life of a worker ---------------------------------------------------------------------


class Started(_Message):
    """The worker has imported its modules.

    It gets the listening sockets only now. During the imports, it wouldn't notice that the node has died, and
    would keep the ports from the node's successor.
    """


class Setup(_Message):
    node_id: int
    log_format: LogFormat
    log_level: LogLevel
    proxy_from: list[str]
    trusted_proxies: list[str]
    connections_per_client: int
    head_ms: int
    send_ms: int
    keepalive_ms: int
    socket_window: int


class Certificate(_Message):
    chain_pem: bytes
    key_pem: bytes
    library: str
    cluster_offer: ClusterOffer | None


class Listen(WithSocket):
    is_http: bool
    alpn: tuple[str, ...]
    """The protocols to offer in TLS handshakes. A port without TLS has none."""


class CloseHttpsPort(_Message):
    """Close the HTTPS listener's sockets that have this port number."""

    number: int


class Poll(_Message):
    max_connections: int
    """The worker's share of the connections that the node isn't using itself."""
    client_limits: dict[str, int]
    """The same share of the limit per client, for the clients that have the most connections to the node."""
    health_checkers: list[str]


class Report(_Message):
    """A worker's open connections and handshakes, and the events since its previous report."""

    connections: int = 0
    idle_connections: int = 0
    handshakes: int = 0
    evicted_connections: int = 0
    dropped_handshakes: int = 0
    rejected_proxy_headers: int = 0
    internal_errors: tuple[str, ...] = ()


class Drain(_Message):
    """Stop accepting, and close each connection once its PUT is answered. Tunnels stay open."""


class Drained(_Message):
    pass


class Exit(_Message):
    """Give clients a moment to read their last responses, and exit."""


# --- PUTs -------------------------------------------------------------------------------------


class Put(_Message):
    """A small request whose packet the worker has verified."""

    put_id: int
    port: str
    host: str
    head: bytes
    public_key: bytes
    payload: bytes
    received_s: float
    """A value of `time.monotonic`, which is the same clock in all processes."""
    expects_more: bool
    """Whether the worker is busy with handshakes, whose PUTs could share a log entry with this one."""


class Answer(_Message):
    put_id: int
    response: bytes


class ClientClosed(_Message):
    """The client of an unanswered PUT has closed its connection."""

    put_id: int
    may_be_reading: bool
    """Whether it may have closed only its sending side."""


# --- Connections that are passed on -----------------------------------------------------------


class Handover(WithSocket):
    """The receiver takes over a TCP connection."""

    peer: tuple[Any, ...]
    proxy: tuple[Any, ...] | None
    """The load balancer whose PROXY header named `peer`, if any."""
    received: bytes


class OpenTunnel(WithSocket):
    """The node serves a TLS connection, whose encryption stays with the worker."""

    tunnel_id: int
    peer: tuple[Any, ...]
    proxy: tuple[Any, ...] | None
    alpn: str | None


class TunnelMessage(_Message):
    tunnel_id: int


class Data(TunnelMessage):
    data: bytes
    """Plaintext, which is empty if the client has closed its sending side."""


class Credit(TunnelMessage):
    """The receiver has consumed this much data, so the sender may send as much again."""

    size_bytes: int


class Close(TunnelMessage):
    is_abort: bool


_EitherWay = SocketCredit | Handover | Data | Credit | Close
ToWorker = Setup | Certificate | Listen | CloseHttpsPort | Poll | Drain | Exit | Answer | _EitherWay
ToNode = Started | Report | Drained | Put | ClientClosed | OpenTunnel | _EitherWay
