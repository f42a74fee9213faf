"""Finds out why a delivery has failed, and whether the message may have arrived all the same.

Apprise returns only success or failure. It logs the rest, in words that may include secrets, so the reasons
are derived from the exception that is being handled at that moment, or from the status in the log's line.
"""

from __future__ import annotations

import logging
import os
import re
import smtplib
import socket
import ssl
import sys
import traceback
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any, Final

from aspen.cluster.notifications.core.policy import Failure

_LATE: Final = "the server didn't answer in time"
_REFUSED_RECIPIENT: Final = "the mail server refused the recipient"
_CONNECTING: Final = frozenset({"create_connection", "connect", "starttls", "login"})
"""The functions of `socket`, `urllib3` and `smtplib` that run before any of the message is sent."""
_OPEN_STATUSES: Final = ("2", "302", "303", "504", "524")
"""The server may have acted before it redirected, or a proxy has given up waiting for it."""


class Diagnosis(logging.Handler):
    """Follows one delivery through Apprise's log."""

    def __init__(self, service: Any) -> None:
        super().__init__()
        self._failures: list[Failure] = []
        self._has_reached_some = False
        service.mark_delivered = self._on_delivered  # A service calls this for each recipient.

    def _on_delivered(self, _key: object, per_message: bool = False) -> None:
        if not per_message:  # That would be something beside the text, such as an icon.
            self._has_reached_some = True

    def emit(self, record: logging.LogRecord) -> None:
        errors = list(_chain(sys.exception()))
        line = record.getMessage() if record.levelno >= logging.WARNING else ""
        if reason := next(filter(None, map(_explain, errors)), None):
            self._failures.append(Failure(reason, "nobody" if any(map(_is_definite, errors)) else "unknown"))
        elif status := re.search(r"error=(\d{3})(\d\d)?\b", line):  # ntfy appends two digits of its own.
            reason = f"the server answered with HTTP status {status[1]}"
            self._failures.append(
                Failure(reason, "unknown" if status[1].startswith(_OPEN_STATUSES) else "nobody")
            )
        elif line.startswith("SMTP recipient"):  # With `cc` or `bcc`, the others have got the mail.
            self._has_reached_some = True
            self._failures.append(Failure(_REFUSED_RECIPIENT))

    def on_hanging(self, stack: Iterable[tuple[FrameType, int]]) -> None:
        self._failures.append(Failure(_LATE, "nobody" if _is_connecting(stack) else "unknown"))

    def failure(self) -> Failure:
        """Return the verdict on a delivery that hasn't succeeded."""
        failures = self._failures or [Failure("the service didn't accept the message", "unknown")]
        failure = next((each for each in failures if each.reach == "unknown"), failures[-1])
        if self._has_reached_some:
            return Failure(f"only some recipients got the message: {failure.reason}", "some")
        return failure


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def _is_definite(error: BaseException) -> bool:
    """Return True if an error proves that the message hasn't arrived."""
    is_refusal = isinstance(error, smtplib.SMTPResponseException | smtplib.SMTPRecipientsRefused)
    return is_refusal or _is_connecting(traceback.walk_tb(error.__traceback__))


def _is_connecting(stack: Iterable[tuple[FrameType, int]]) -> bool:
    return any(frame.f_code.co_name in _CONNECTING for frame, _ in stack)


def _explain(error: BaseException) -> str | None:
    match error:
        case smtplib.SMTPAuthenticationError():
            return "the mail server refused the user name or the password"
        case smtplib.SMTPRecipientsRefused():
            return _REFUSED_RECIPIENT
        case smtplib.SMTPNotSupportedError():
            return "the mail server doesn't offer STARTTLS or authentication"
        case smtplib.SMTPResponseException():
            return f"the mail server answered with status {error.smtp_code}"
        case ssl.SSLCertVerificationError():
            return "the server's certificate isn't trusted"
        case ssl.SSLError():
            return "the TLS handshake failed"
        case socket.gaierror():
            return "the server's name couldn't be resolved"
        case TimeoutError():
            return _LATE
        case OSError(errno=int(number)):
            return f"the server couldn't be reached ({os.strerror(number).lower()})"
        case OSError(__cause__=None, __context__=None):
            return "the server or a proxy ended the connection"
    return None
