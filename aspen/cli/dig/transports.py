"""Sends one query over UDP, TCP (RFC 7766), TLS (RFC 7858) or HTTPS (RFC 8484), without an event loop."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import IO, TYPE_CHECKING, Final, NamedTuple

from aspen.base.limits import DNS_TCP_MESSAGE_BYTES, ZONE_RECORDS
from aspen.cli.dig.query_options import QueryOptions
from aspen.dns.text.inspect import FormattedResponse, decode_response
from aspen.dns.wire.message import is_reply
from aspen.errors import AspenError, ClientUnavailable, DnsWireError, InputError

if TYPE_CHECKING:
    import ssl

_LENGTH_BYTES: Final = 2
"""In a stream, each message is preceded by its length (RFC 1035 §4.2.2)."""
_MEDIA_TYPE: Final = "application/dns-message"


class Server(NamedTuple):
    host: str
    """The host as the user gave it, which is the name that its certificate must have."""
    address: str
    port: int

    def __str__(self) -> str:
        return f"{self.address} port {self.port}"


class Exchange:
    """One query to one server."""

    def __init__(self, server: Server, query: bytes, options: QueryOptions, *, is_transfer: bool) -> None:
        self._server = server
        self._query = query
        self._options = options
        self._is_transfer = is_transfer
        self._tls_context = _tls_context(options) if options.uses_tls else None
        self.transport = ""
        """The name of the transport that was used last."""

    def run(self) -> FormattedResponse:
        """Return the response. Raises `ClientUnavailable` if there is none."""
        enabled = self._options.enabled
        if self._options.http:
            return self._retry("HTTPS" if self._options.uses_tls else "HTTP", self._over_http)
        if "tls" in enabled:
            return self._retry("TLS", self._over_stream)
        if "tcp" not in enabled and not self._is_transfer:
            response = self._retry("UDP", self._over_udp)
            if not response.truncated or "ignore" in enabled:
                return response
        return self._retry("TCP", self._over_stream)

    def _retry(self, transport: str, attempt: Callable[[], FormattedResponse]) -> FormattedResponse:
        self.transport = transport
        problem = ""
        for _ in range(self._options.tries):
            try:
                return attempt()
            except OSError as error:
                problem = error.strerror or str(error)
            except DnsWireError as error:
                problem = f"invalid response: {error}"
        reason = f"no DNS server answers at {self._server} over {transport}: {problem}"
        raise ClientUnavailable(status=0, code="unreachable", reason=reason)

    def _decode(self, reply_untrusted: bytes) -> FormattedResponse:
        if not is_reply(reply_untrusted, self._query):
            raise DnsWireError("it doesn't match the query")
        return decode_response(reply_untrusted)

    def _over_udp(self) -> FormattedResponse:
        family = socket.AF_INET6 if ":" in self._server.address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.settimeout(self._options.timeout_s)
            sock.connect((self._server.address, self._server.port))
            sock.send(self._query)
            return self._decode(sock.recv(DNS_TCP_MESSAGE_BYTES))

    def _over_stream(self) -> FormattedResponse:
        with self._connect() as sock, sock.makefile("rb") as stream:
            sock.sendall(len(self._query).to_bytes(_LENGTH_BYTES) + self._query)
            response = self._decode(_read_message(stream))
            if self._is_transfer and response.rcode == "NOERROR":
                self._read_rest_of_transfer(stream, response)
            return response

    def _read_rest_of_transfer(self, stream: IO[bytes], first: FormattedResponse) -> None:
        """Add further messages to `first`, up to the SOA record that ends the zone (RFC 5936 §2.2)."""
        records = first.sections["answer"]
        while len(records) == 1 or (records and records[-1].rrtype != "SOA"):
            response = self._decode(_read_message(stream))
            if response.rcode != "NOERROR" or not response.sections["answer"]:
                raise AspenError(f"the server aborted the transfer with status {response.rcode}")
            if len(records) > ZONE_RECORDS:
                raise AspenError(f"the zone has more than {ZONE_RECORDS} records")
            records += response.sections["answer"]

    def _over_http(self) -> FormattedResponse:
        import base64
        import http.client
        from contextlib import closing

        path = self._options.http_path
        headers = {"Accept": _MEDIA_TYPE}
        host = self._options.tls_hostname or self._server.host
        with closing(http.client.HTTPConnection(host, self._server.port)) as connection:
            connection.sock = self._connect()
            try:
                if self._options.http.endswith("-get"):
                    encoded = base64.urlsafe_b64encode(self._query).decode().rstrip("=")
                    connection.request("GET", f"{path}?dns={encoded}", headers=headers)
                else:
                    connection.request("POST", path, self._query, {**headers, "Content-Type": _MEDIA_TYPE})
                with connection.getresponse() as response:
                    if response.status != http.client.OK:
                        raise AspenError(f"{self._server} answers {path} with HTTP status {response.status}")
                    return self._decode(response.read(DNS_TCP_MESSAGE_BYTES))
            except http.client.HTTPException as error:
                raise ConnectionError(f"no valid HTTP/1.1 response ({type(error).__name__})") from None

    def _connect(self) -> socket.socket:
        sock = socket.create_connection((self._server.address, self._server.port), self._options.timeout_s)
        if self._tls_context is None:
            return sock
        import ssl

        hostname = self._options.tls_hostname or self._server.host
        with sock:  # On success, the TLS socket has taken over its descriptor.
            try:
                return self._tls_context.wrap_socket(sock, server_hostname=hostname)
            except ssl.SSLCertVerificationError as error:
                reason = f"the certificate of {self._server} is not trusted: {error.verify_message}"
                raise AspenError(reason) from None
            except ValueError:
                raise InputError(f"{hostname!r} is not a valid host name") from None


def _read_message(stream: IO[bytes]) -> bytes:
    size = int.from_bytes(stream.read(_LENGTH_BYTES))
    message = stream.read(size)
    if not message or len(message) < size:
        raise ConnectionError("the server closed the connection")
    return message


def _tls_context(options: QueryOptions) -> ssl.SSLContext:
    """Like dig, verify the certificate only on request (opportunistic privacy, RFC 7858 §4.1)."""
    import ssl

    if options.verifies_certificate:
        try:
            context = ssl.create_default_context(cafile=options.ca_file)
        except OSError as error:
            raise InputError(f"+tls-ca: can't load {options.ca_file}: {error.strerror}") from None
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["http/1.1" if options.http else "dot"])
    return context
