"""The process that runs Apprise. It reads a `Job` from standard input, and prints the `Outcome`."""

from __future__ import annotations

import logging
import os
import re
import smtplib
import socket
import ssl
import sys
from contextlib import redirect_stdout
from typing import Final

import apprise
import msgspec
from apprise.conversion import convert_between

from aspen.notifications.core.messages import Message
from aspen.notifications.sender import Job, Outcome

_INVALID_URL: Final = (
    "Apprise can't use this URL: use a form such as mailtos://USER:PASSWORD@HOST?to=ADDRESS, "
    "ntfys://HOST/TOPIC or, for a plain webhook, jsons://HOST/PATH"
)
_TEXT_IS_MARKDOWN: Final = frozenset({"Discord", "Guilded", "Mattermost", "Stoat", "Zulip"})
"""The services that render Markdown in what Apprise sends as plain text."""


class _Diagnosis(logging.Handler):
    """Finds out why a delivery fails. Apprise only logs that, in words that may include secrets."""

    reason = "the service didn't accept the message"

    def emit(self, record: logging.LogRecord) -> None:
        if reason := _explain(sys.exception()):
            self.reason = reason
        elif status := re.search(r"error=(\d{3})\b", record.getMessage()):
            self.reason = f"the server answered with HTTP status {status[1]}"


def _explain(error: BaseException | None) -> str | None:
    match error:
        case None:
            return None
        case smtplib.SMTPAuthenticationError():
            return "the mail server refused the user name or the password"
        case smtplib.SMTPRecipientsRefused():
            return "the mail server refused the recipient"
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
            return "the server didn't answer in time"
        case OSError(errno=int(number)):
            return f"the server couldn't be reached ({os.strerror(number).lower()})"
    return _explain(error.__cause__ or error.__context__)


def run(job: Job) -> Outcome:
    # Some URLs can name a local file as a template. The API must give no access to the node's files.
    asset = apprise.AppriseAsset(
        app_id="Aspen",
        app_desc="Aspen",
        image_url_mask="",
        image_url_logo="",
        async_mode=False,
        allow_path="",
    )
    service = apprise.Apprise.instantiate(job.url, asset=asset)
    if service is None:
        return Outcome(failure=_INVALID_URL)
    return Outcome(str(service.service_name), None if job.message is None else _deliver(service, job.message))


def _deliver(service: apprise.NotifyBase, message: Message) -> str | None:
    text = apprise.NotifyFormat.TEXT
    body = message.body
    if str(service.service_name) in _TEXT_IS_MARKDOWN and service.resolve_format(text) == text:
        body = convert_between(text, apprise.NotifyFormat.MARKDOWN, body)  # type: ignore[no-untyped-call]
    if service.overflow_mode == apprise.OverflowMode.UPSTREAM:  # The service would refuse a long message.
        service.overflow_mode = apprise.OverflowMode.TRUNCATE
    diagnosis = _Diagnosis(logging.WARNING)
    log = logging.getLogger("apprise")
    log.addHandler(diagnosis)
    try:
        is_delivered = apprise.Apprise(service).notify(body, message.title, message.kind, body_format=text)
    finally:
        log.removeHandler(diagnosis)
    return None if is_delivered else diagnosis.reason


def main() -> None:
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=Job)
    with redirect_stdout(sys.stderr):
        outcome = run(job)
    sys.stdout.buffer.write(msgspec.json.encode(outcome))


if __name__ == "__main__":
    main()
