"""Complete responses, and their form in HTTP/1.1."""

from __future__ import annotations

import re
import time
from http import HTTPStatus
from typing import Final
from wsgiref.handlers import format_date_time

from aiohttp import web

from aspen.base.limits import HTTP_HEAD_CACHE_SIZE
from aspen.operations import OCTETS

_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")  # RFC 9110 §5.5 allows a tab in a value
_DATES: Final[dict[int, str]] = {}
_STATUS_TEXTS: Final = {status.value: f" {status.value} {status.phrase}" for status in HTTPStatus}


class Reply:
    """A response whose body is known. It owns its `headers`, whose names are spelled in the usual case."""

    def __init__(self, body: bytes = b"", status: int = 200, headers: dict[str, str] | None = None) -> None:
        self.body = body
        self.status = status
        self.headers = {} if headers is None else headers
        self.closes = False
        """True if the connection must be closed afterwards."""

    def has_body(self) -> bool:
        return self.status != 204 and self.status != 304

    def header_texts(self, common_headers: dict[str, str]) -> list[str]:
        """Return the name and the value of each header in turn. Raises `ValueError` for a bad one."""
        texts: list[str] = []
        for name, value in self.headers.items():
            texts.append(name)
            texts.append(value)
        text = "".join(texts)
        if text and not text.isprintable() and _CONTROL_CHARACTER.search(text):  # The pattern is much slower.
            raise ValueError("a response header contains a control character")
        for name, value in common_headers.items():
            texts.append(name)
            texts.append(value)
        if self.has_body():
            texts.append("Content-Length")
            texts.append(str(len(self.body)))
            if self.body and "Content-Type" not in self.headers:
                texts.append("Content-Type")
                texts.append(OCTETS)
        texts.append("Date")
        texts.append(http_date(int(time.time())))
        return texts

    def serialize(self, common_headers: dict[str, str], version: str = "HTTP/1.1") -> bytes:
        parts = [version, _STATUS_TEXTS[self.status]]
        for position, text in enumerate(self.header_texts(common_headers)):
            parts.append(": " if position % 2 else "\r\n")
            parts.append(text)
        parts.append("\r\n\r\n")
        head = "".join(parts).encode()
        return head + self.body if self.has_body() else head

    def for_aiohttp(self) -> web.Response:
        response = web.Response(body=self.body or None, status=self.status, headers=self.headers)
        if self.closes:
            response.force_close()
        return response


type Response = Reply | web.StreamResponse
"""What a request is answered with. Only an operation that `streams` may use aiohttp's kind."""


def http_date(seconds: int) -> str:
    text = _DATES.get(seconds)
    if text is None:
        if len(_DATES) >= HTTP_HEAD_CACHE_SIZE:
            _DATES.clear()
        text = _DATES[seconds] = format_date_time(seconds)
    return text


def text_reply(text: str, status: int = 200, headers: dict[str, str] | None = None) -> Reply:
    return Reply(text.encode(), status, {**(headers or {}), "Content-Type": "text/plain; charset=utf-8"})
