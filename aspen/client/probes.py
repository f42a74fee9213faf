"""TCP and HTTP health probes. Instances that register themselves use them, and so do the voters."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import string
from base64 import b64encode
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes, urljoin, urlsplit

from aspen import __version__
from aspen.base import limits
from aspen.base.happy_eyeballs import DIAL_NEXT_S
from aspen.client.probe_response import ProbeFailed, Request, ResponseReader
from aspen.operations.check_grammar import DEFAULT_PORTS, ParsedCheck

_FIRST_ERROR_STATUS: Final = 400
_HTTP1: Final = "http/1.1"
_HTTP2: Final = "h2"
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_REDIRECTS_WITH_METHOD: Final = frozenset({307, 308})


class HttpOptions(NamedTuple):
    follow_redirects: bool = False
    method: str = "GET"
    headers: tuple[tuple[str, str], ...] = ()
    """Further headers, with names as in `User-Agent`. They are sent only to the server of the first URL."""
    body: bytes = b""


_PLAIN_GET: Final = HttpOptions()


class _Origin(NamedTuple):
    scheme: str
    host: str
    port: int

    @property
    def authority(self) -> str:
        host = f"[{self.host.partition('%')[0]}]" if ":" in self.host else self.host
        return host if self.port == DEFAULT_PORTS[self.scheme] else f"{host}:{self.port}"


class Probes:
    """Runs network checks. They share its TLS contexts, which are large and slow to load."""

    def __init__(self) -> None:
        self._http = {insecure: HttpProber(insecure=insecure) for insecure in (False, True)}

    async def run(
        self,
        check: ParsedCheck,
        timeout_s: float,
        *,
        address: str,
        insecure: bool,
        contains: str = "",
        options: HttpOptions = _PLAIN_GET,
    ) -> str | None:
        """Return None if a check passes, or else the reason. Raises `OSError`.

        If `address` is given, the check's own host is never resolved or connected to.
        """
        http = self._http[insecure]
        if check.kind == "https":
            await http.load_tls_context()  # This must not use up the server's time.
        try:
            async with asyncio.timeout(timeout_s):
                if check.kind != "tcp":
                    return await http.probe(check.text, address=address, contains=contains, options=options)
                transport = await _connect(asyncio.Protocol(), address or check.host, check.port)
        except TimeoutError:
            return describe_timeout(timeout_s)
        transport.close()
        return None


def describe_timeout(timeout_s: float) -> str:
    return f"no answer within {timeout_s:g} s"


def describe_status(status: int) -> str:
    return f"status {status}"


def describe_error(error: OSError) -> str:
    """Return the reason why a probe's connection has failed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"invalid certificate: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        detail = getattr(error, "reason", None) or "unknown"
        return f"TLS error: {detail.lower().replace('_', ' ')}"
    if isinstance(error, socket.gaierror):
        return f"the host name can't be resolved: {error.strerror}"
    if error.errno:
        return os.strerror(error.errno).lower()
    return str(error) or "the server closed the connection"


async def _connect(protocol: asyncio.Protocol, host: str, port: int, **options: Any) -> asyncio.Transport:
    loop = asyncio.get_running_loop()
    is_address = ":" in host or host.replace(".", "").isdigit()
    if not is_address and isinstance(loop, asyncio.BaseEventLoop):  # uvloop lacks this option.
        options["happy_eyeballs_delay"] = DIAL_NEXT_S
    transport, _ = await loop.create_connection(lambda: protocol, host, port, **options)
    return transport


class HttpProber:
    """Sends requests, each on a new connection. With `insecure`, it accepts any certificate."""

    def __init__(self, *, insecure: bool = False) -> None:
        self._insecure = insecure
        self._tls: dict[str, asyncio.Future[ssl.SSLContext]] = {}

    async def load_tls_context(self, protocol: str = _HTTP1) -> ssl.SSLContext:
        if protocol not in self._tls:
            # Loading the system's CA certificates takes too long for the event loop.
            self._tls[protocol] = asyncio.get_running_loop().run_in_executor(
                None, self._build_tls_context, protocol
            )
        return await asyncio.shield(self._tls[protocol])

    def _build_tls_context(self, protocol: str) -> ssl.SSLContext:
        """Accept the same certificates and ciphers as curl. Python's defaults are stricter."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_ciphers("DEFAULT")
        context.set_alpn_protocols([protocol])
        if self._insecure:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        else:
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            context.load_default_certs()
        return context

    async def probe(
        self, url: str, *, address: str = "", contains: str = "", options: HttpOptions = _PLAIN_GET
    ) -> str | None:
        """Return None if `url` is answered with 2xx, or else the reason. Raises `OSError`.

        The start of the body must contain the text `contains`. Without that, only the status line is read.
        """
        try:
            await self._fetch(url, address, contains.encode(), options)
        except ProbeFailed as failure:
            return str(failure)
        return None

    async def _fetch(self, url: str, address: str, text: bytes, options: HttpOptions) -> None:
        # A redirect must not reveal one server's password or cookies to another.
        credentials: dict[_Origin, bytes] = {}
        cookies: defaultdict[str, dict[bytes, bytes]] = defaultdict(dict)
        own_headers = {_parse_origin(url): dict(options.headers)}
        method, body = options.method, options.body
        for _ in range(limits.CHECK_REDIRECTS + 1):
            origin = _parse_origin(url)
            credentials[origin] = _parse_credentials(url) or credentials.get(origin, b"")
            request = _build_request(url, origin, credentials[origin], cookies[origin.host].values())
            request = _customize(request, method, own_headers.get(origin, {}), body)
            async with self._request(request, origin, address) as (response, status):
                if status // 100 == 2:
                    if text:
                        await response.require_text(status, text)
                    return
                if not options.follow_redirects or status not in _REDIRECTS:
                    raise ProbeFailed(describe_status(status))
                headers = await response.read_headers()
            if not headers[b"location"]:
                raise ProbeFailed(f"status {status} without a Location header")
            url = _resolve_redirect(url, headers[b"location"][0])
            if status not in _REDIRECTS_WITH_METHOD and method != "HEAD":
                method, body = "GET", b""
            for header in headers[b"set-cookie"]:
                cookie = header.partition(b";")[0]
                cookies[origin.host][cookie.partition(b"=")[0]] = cookie
        raise ProbeFailed(f"more than {limits.CHECK_REDIRECTS} redirects")

    @asynccontextmanager
    async def _request(
        self, request: Request, origin: _Origin, address: str
    ) -> AsyncIterator[tuple[ResponseReader, int]]:
        """Send a request, and yield the response with its status.

        HTTP/1.1 comes first. If that fails, and the server hasn't agreed to it in the TLS handshake, it may
        speak only HTTP/2. Such servers abort the handshake, close the connection, or send an error status.
        """
        with ExitStack() as connections:
            response = ResponseReader()
            may_need_http2 = origin.scheme == "https"
            try:
                transport = await self._open(connections, response, origin, address, _HTTP1)
                may_need_http2 = may_need_http2 and _agreed_protocol(transport) != _HTTP1
                status = await _exchange(transport, response, request)
                if status >= _FIRST_ERROR_STATUS:
                    raise ProbeFailed(describe_status(status))
            except ConnectionRefusedError, ssl.SSLCertVerificationError:
                raise
            except ProbeFailed, ssl.SSLError, ConnectionError:
                connections.close()
                opened = await self._open_http2(connections, origin, address) if may_need_http2 else None
                if opened is None:
                    raise
                transport, response = opened
                status = await _exchange(transport, response, request)
            yield response, status

    async def _open_http2(
        self, connections: ExitStack, origin: _Origin, address: str
    ) -> tuple[asyncio.Transport, ResponseReader] | None:
        from aspen.client.probe_http2 import Http2ResponseReader  # Few servers need it.

        response = Http2ResponseReader()
        with suppress(OSError):
            transport = await self._open(connections, response, origin, address, _HTTP2)
            if _agreed_protocol(transport) == _HTTP2:
                return transport, response
        return None

    async def _open(
        self, connections: ExitStack, response: ResponseReader, origin: _Origin, address: str, protocol: str
    ) -> asyncio.Transport:
        options = {}
        if origin.scheme == "https":
            options = {
                "ssl": await self.load_tls_context(protocol),
                "server_hostname": origin.host.removesuffix("."),
            }
        transport = await _connect(response, address or origin.host, origin.port, **options)
        connections.callback(transport.abort)  # With TLS, `close` would wait for the server.
        return transport


def _agreed_protocol(transport: asyncio.Transport) -> str | None:
    tls: ssl.SSLObject | None = None if transport.is_closing() else transport.get_extra_info("ssl_object")
    return None if tls is None else tls.selected_alpn_protocol()


async def _exchange(transport: asyncio.Transport, response: ResponseReader, request: Request) -> int:
    if not transport.is_closing():
        response.send(transport, request)
    return await response.read_status()


def _parse_origin(url_untrusted: str) -> _Origin:
    try:
        url = urlsplit(url_untrusted)
        host = (url.hostname or "").encode("idna").decode()
        port = url.port
    except ValueError:
        raise ProbeFailed("the URL has an invalid host or port") from None
    if not host or url.scheme not in DEFAULT_PORTS:
        raise ProbeFailed("the URL must start with http:// or https:// and a host")
    return _Origin(url.scheme, host, DEFAULT_PORTS[url.scheme] if port is None else port)


def _parse_credentials(url: str) -> bytes:
    parts = urlsplit(url)
    return b"" if parts.username is None else unquote_to_bytes(f"{parts.username}:{parts.password or ''}")


def _resolve_redirect(url: str, location_untrusted: bytes) -> str:
    try:
        target = urljoin(url, _escape(location_untrusted))
        _parse_origin(target)
    except ValueError, ProbeFailed:
        raise ProbeFailed("the redirect doesn't lead to a valid HTTP or HTTPS URL") from None
    return target


def _escape(text: bytes) -> str:
    """Percent-encode only what a request can't contain: spaces, control characters and non-ASCII bytes."""
    return quote(text, safe=string.punctuation)


def _build_request(url: str, origin: _Origin, credentials: bytes, cookies: Iterable[bytes]) -> Request:
    location, separator, query = url.partition("#")[0].partition("?")
    target = (urlsplit(location).path or "/") + separator + query
    headers = {"User-Agent": f"aspen-check/{__version__}", "Accept": "*/*", "Accept-Encoding": "identity"}
    if credentials:
        headers["Authorization"] = f"Basic {b64encode(credentials).decode()}"
    if cookie := "; ".join(map(_escape, cookies)):
        headers["Cookie"] = cookie
    return Request(origin.authority, _escape(target.encode(errors="surrogateescape")), headers)


def _customize(request: Request, method: str, own_headers: dict[str, str], body: bytes) -> Request:
    headers = request.headers | own_headers
    if body or method in ("POST", "PUT", "PATCH"):
        headers["Content-Length"] = str(len(body))
    return Request(headers.pop("Host", request.authority), request.target, headers, method, body)
