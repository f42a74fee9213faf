"""A client of one node's HTTP interface. It raises kinds of `ClientError` and sends nothing twice: only the
caller knows whether a write that got no answer may be repeated.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Mapping
from contextlib import aclosing, asynccontextmanager
from typing import Self

import aiohttp
from yarl import URL

from aspen.client.calls import (
    DEFAULT_ADDR,
    NodeCalls,
    Query,
    no_tls,
    parse_url,
    query_of,
    read_event,
    refusal,
    sendable,
    target,
    unanswered,
    unreachable,
)
from aspen.errors import ClientError
from aspen.limits import CLIENT_CONNECT_MS, CLIENT_REQUEST_MS, CLIENT_RESPONSE_BYTES, CLIENT_SILENCE_MS
from aspen.operations import admin, kv
from aspen.operations.kv_types import Changes


def parse_addr(text: str) -> URL:
    """Read a node's base URL; `host:port` means http. Raises `ConfigError`."""
    return URL(str(parse_url(text)))


class NodeClient(NodeCalls):
    """Use as an async context manager: `async with NodeClient(addr) as client:`."""

    def __init__(
        self, addr: str = DEFAULT_ADDR, *, token: str | None = None, timeout_ms: int = CLIENT_REQUEST_MS
    ) -> None:
        self.base = parse_addr(addr)
        self._headers = {"Authorization": f"Bearer {sendable('the token', token)}"} if token else {}
        self._timeout = aiohttp.ClientTimeout(
            total=timeout_ms / 1_000, sock_connect=min(CLIENT_CONNECT_MS, timeout_ms) / 1_000
        )
        self._session: aiohttp.ClientSession | None = None
        self._streaming: aiohttp.ClientSession | None = None
        self._streams: set[aiohttp.ClientResponse] = set()

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(timeout=self._timeout, headers=self._headers)
        # aiohttp would send a PUT or DELETE again when the connection ends before the answer: a write
        # of unknown outcome, repeated behind the caller's back. It has no public switch for that.
        self._session._retry_connection = False
        # A stream occupies its connection while it lasts: other requests must not wait for one of these.
        unlimited = aiohttp.TCPConnector(limit=0)
        self._streaming = aiohttp.ClientSession(connector=unlimited, headers=self._headers)
        return self

    async def __aexit__(self, *_: object) -> None:
        for session in (self._session, self._streaming):
            if session is not None:
                await session.close()
        self._session = self._streaming = None

    async def exchange(
        self,
        method: str,
        path: str,
        query: Query | None,
        body: bytes | AsyncIterable[bytes] | None,
        headers: Mapping[str, str] | None,
        timeout_ms: int | None,
    ) -> tuple[int, bytes, str]:
        timeout = self._timeout
        if timeout_ms is not None:
            timeout = aiohttp.ClientTimeout(total=timeout_ms / 1_000, sock_connect=timeout.sock_connect)
        async with self._sent(self._session, method, target(path, query), body, headers, timeout) as response:
            revision = response.headers.get("Aspen-Revision", "")
            return response.status, await _read_bounded(response), revision

    async def stream(
        self,
        path: str,
        query: Query | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        silence_ms: int | None = None,
    ) -> AsyncGenerator[bytes, None]:
        """The lines of a stream as they arrive. Raises as `parts` does."""
        rest = bytearray()
        async with aclosing(self.parts(path, query, headers=headers, silence_ms=silence_ms)) as parts:
            async for part in parts:
                rest += part
                *lines, last = rest.split(b"\n")
                for line in lines:
                    yield bytes(line)
                rest = last
                if len(rest) > CLIENT_RESPONSE_BYTES:
                    raise ClientError(200, "answer_too_large", "the node's answer is too large")

    async def parts(
        self,
        path: str,
        query: Query | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        silence_ms: int | None = None,
    ) -> AsyncGenerator[bytes, None]:
        """The bytes of an answer of any length, as they arrive. Raises a kind of `ClientError`:
        `ClientUnavailable` when the connection breaks or is silent for `silence_ms`."""
        silence_s = (silence_ms or CLIENT_SILENCE_MS) / 1_000
        timeout = aiohttp.ClientTimeout(sock_connect=self._timeout.sock_connect, sock_read=silence_s)
        async with self._sent(
            self._streaming, "GET", target(path, query), None, headers, timeout
        ) as response:
            if response.status != 200:
                raise refusal(response.status, await _read_bounded(response), False, path)
            self._streams.add(response)
            try:
                async for part in response.content.iter_any():
                    yield part
            finally:
                self._streams.discard(response)

    def end_streams(self) -> None:
        for response in tuple(self._streams):
            response.close()

    async def kv_watch(
        self,
        prefix: bytes = b"",
        *,
        key: bytes | None = None,
        start: int | None = None,
        silence_ms: int | None = None,
    ) -> AsyncGenerator[Changes, None]:
        """Every change under `prefix`, or of `key` alone, from revision `start` on or from now on. `Changes`
        without changes, the first of them at once, say how far the watch has come. Raises `ClientUnavailable`
        when the connection breaks, `ClientCompacted` if the history no longer has `start`."""
        query = query_of(kv.WATCH, prefix=prefix if key is None else None, key=key, from_=start)
        name, data = "message", b""
        async with aclosing(self.stream(kv.WATCH.path, query, silence_ms=silence_ms)) as lines:
            async for line in lines:
                if line.startswith(b"event: "):
                    name = line[7:].decode("ascii", "replace")
                elif line.startswith(b"data: "):
                    data = line[6:]
                elif not line and data:
                    yield read_event(name, data)
                    name, data = "message", b""

    def backup(self) -> AsyncGenerator[bytes, None]:
        """A backup of the node's state, in pieces. Its trailer shows whether it is complete."""
        return self.parts(admin.BACKUP.path)

    @asynccontextmanager
    async def _sent(
        self,
        session: aiohttp.ClientSession | None,
        method: str,
        path_and_query: str,
        body: bytes | AsyncIterable[bytes] | None,
        headers: Mapping[str, str] | None,
        times: aiohttp.ClientTimeout,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        if session is None:
            raise RuntimeError("use the client as an async context manager")
        url = URL(str(self.base) + path_and_query, encoded=True)
        all_headers = {"Accept": "*/*"}
        for name, text in (headers or {}).items():
            all_headers[name] = sendable(name, text)
        try:
            async with session.request(
                method, url, data=body, headers=all_headers, allow_redirects=False, timeout=times
            ) as response:
                yield response
        except aiohttp.ClientConnectorCertificateError as error:
            raise no_tls(self.base, error.certificate_error) from None
        except aiohttp.ClientConnectorSSLError as error:
            raise no_tls(self.base, error.os_error) from None
        except aiohttp.ClientConnectorError as error:
            raise unreachable(self.base, error.os_error) from None
        except aiohttp.ConnectionTimeoutError as error:
            raise unreachable(self.base, OSError(str(error))) from None
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise unanswered(self.base, method, error) from None


async def _read_bounded(response: aiohttp.ClientResponse) -> bytes:
    parts: list[bytes] = []
    size = 0
    async for part in response.content.iter_any():
        size += len(part)
        if size > CLIENT_RESPONSE_BYTES:
            raise ClientError(response.status, "answer_too_large", "the node's answer is too large")
        parts.append(part)
    return b"".join(parts)
