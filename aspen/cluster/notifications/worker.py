"""The process that runs Apprise. It reads a `Job` from standard input, and prints the `Outcome`."""

from __future__ import annotations

import logging
import os
import ssl
import sys
import threading
import traceback
from contextlib import redirect_stdout
from typing import Any, Final

import apprise
import msgspec
import requests
from apprise.conversion import convert_between

from aspen.cluster.notifications import urls
from aspen.cluster.notifications.core.messages import Message
from aspen.cluster.notifications.core.policy import Failure
from aspen.cluster.notifications.diagnosis import Diagnosis
from aspen.cluster.notifications.sender import Job, Outcome

# How much of `NOTIFICATION_SEND_MS` the delivery may take.
NOTIFICATION_DELIVERY_MS: Final = 25_000


_TEXT: Final = apprise.NotifyFormat.TEXT
_TEXT_IS_MARKDOWN: Final = frozenset({"Discord", "Guilded", "Mattermost", "Stoat", "Zulip"})
"""The services that render Markdown in what Apprise sends as plain text."""
_TITLE_MARKUP_CHARS: Final = 16
"""Room for what Apprise puts around a title that becomes part of the body."""


def run(job: Job) -> Outcome:
    service, refusal = urls.load(job.url)
    if service is None:
        return Outcome(failure=refusal)
    name = str(service.service_name)
    if job.message is None:
        return Outcome(name, refusal)
    # An earlier version may have stored a URL that would now be refused, and it may work in part.
    failure = _deliver(service, job.message)
    if failure is None:
        return Outcome(name)
    return Outcome(name, f"{failure.reason}, and {refusal}" if refusal else failure.reason, failure.reach)


def _deliver(service: Any, message: Message) -> Failure | None:
    diagnosis = Diagnosis(service)
    arguments = (_fitting_body(service, message), message.title, message.kind)
    is_delivered = False

    def send() -> None:
        nonlocal is_delivered
        is_delivered = bool(apprise.Apprise(service).notify(*arguments, body_format=_TEXT))

    # If the delivery hangs, this thread can still report how far it has come.
    sending = threading.Thread(target=send, name="delivery", daemon=True)
    with urls.listening(diagnosis, logging.DEBUG):
        sending.start()
        sending.join(NOTIFICATION_DELIVERY_MS / 1_000)
    if frame := sys._current_frames().get(sending.ident or 0):
        diagnosis.on_hanging(traceback.walk_stack(frame))
    return None if is_delivered else diagnosis.failure()


def _fitting_body(service: Any, message: Message) -> str:
    """Return the longest body that the service takes in one piece, or else the shortest."""
    bodies = [message.body, *message.shorter_bodies]
    if str(service.service_name) in _TEXT_IS_MARKDOWN and service.resolve_format(_TEXT) == _TEXT:
        bodies = [_convert(body, apprise.NotifyFormat.MARKDOWN) for body in bodies]
    if service.overflow_mode != apprise.OverflowMode.TRUNCATE:  # The URL asks for several parts, or a file.
        return bodies[0]
    return next((body for body in bodies if _fits(service, f"{message.title}\n{body}")), bodies[-1])


def _fits(service: Any, text: str) -> bool:
    """Apprise applies the limit both before and after it translates markup into the service's dialect."""
    markup = service.resolve_format(_TEXT)
    converted = _convert(text, markup)
    forms = (converted, service.dialect_convert(converted, markup))
    size = max(len(form.encode() if service.maxlen_in_bytes else form) for form in forms)
    has_too_many_lines = 0 < service.body_max_line_count <= text.count("\n")
    return bool(size + _TITLE_MARKUP_CHARS <= service.body_maxlen) and not has_too_many_lines


def _convert(text: str, markup: apprise.NotifyFormat) -> str:
    return str(convert_between(_TEXT, markup, text))  # type: ignore[no-untyped-call]


def _trust_system_cas() -> None:
    """Add Python's default CAs, which follow `SSL_CERT_FILE`, to the bundle that `requests` loads.

    `requests` takes either one file or one directory. Naming a private CA's file would lose the public CAs.
    """
    # Unless a bundle is named, `requests` 2.32.0 to 2.32.4 use the one that they have loaded on import.
    os.environ.setdefault("CURL_CA_BUNDLE", requests.utils.DEFAULT_CA_BUNDLE_PATH)
    load = ssl.SSLContext.load_verify_locations

    def load_with_defaults(context: ssl.SSLContext, *arguments: Any, **options: Any) -> None:
        load(context, *arguments, **options)
        context.set_default_verify_paths()

    ssl.SSLContext.load_verify_locations = load_with_defaults  # type: ignore[method-assign, assignment]


def main() -> None:
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=Job)
    if not os.environ.get("REQUESTS_CA_BUNDLE"):
        _trust_system_cas()
    if not urls.follows_all_redirects(job.url):
        # After other redirects, `requests` asks for the new URL without the message, which seems to succeed.
        requests.models.REDIRECT_STATI = (307, 308)  # type: ignore[misc]
    with redirect_stdout(sys.stderr):
        outcome = run(job)
    sys.stdout.buffer.write(msgspec.json.encode(outcome))


if __name__ == "__main__":
    main()
