"""Turns a URL into one of Apprise's services, and finds URLs that can't work. Only the worker imports this.

Apprise drops what it doesn't understand in a URL, and still returns a service. No refusal quotes the URL.
"""

from __future__ import annotations

import logging
import re
import smtplib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from typing import Any, Final
from urllib.parse import parse_qsl

import apprise
from apprise.plugins import url_to_dict

from aspen.base import limits
from aspen.base.addresses import MAX_PORT

_INVALID: Final = (
    "Apprise can't use this URL: use a form such as mailtos://USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS, "
    "ntfys://HOST/TOPIC or, for a plain webhook, jsons://HOST/PATH"
)
_AMBIGUOUS_LOGIN: Final = (
    "the URL's user name and password must be percent-encoded: "
    "write %40 for @, %3A for :, %2F for /, %3F for ? and %23 for #"
)
_WEBHOOKS: Final = frozenset({"JSON", "XML", "Form"})
_UNENCODED_LOGIN: Final = re.compile(
    r"""\w+://(
        [^/?#@]*@[^/?#]*@                             # A second @,
      | [^/?#:]*:[^/?#:]*:[^/?#]*@                    # a second colon,
      | [^/?#@:[]*:(?!\d+[/?#])[^/?#@]*[/?#].*@       # or a password that ends before its @.
    )""",
    re.VERBOSE,
)
_WITH_LOGIN: Final = _WEBHOOKS | {"E-Mail", "ntfy"}
_WITH_KNOWN_OPTIONS: Final = _WITH_LOGIN | {"Slack", "Discord", "Telegram"}
_UNDECLARED_OPTIONS: Final = {"E-Mail": ["name"], "ntfy": ["tags"], "Discord": ["botname"]}
"""Apprise reads these options, and `_LOGIN_OPTIONS` for all services, without listing them."""
_LOGIN_OPTIONS: Final = ("user", "pass", "password", "port")
_PAGERS: Final = frozenset({"Jira", "Opsgenie"})
"""Unless these open an alert, they look for an earlier one in Apprise's storage, and send nothing."""


@contextmanager
def listening(handler: logging.Handler, level: int) -> Iterator[None]:
    """Pass Apprise's log to a handler."""
    log = logging.getLogger("apprise")
    log.setLevel(level)
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.setLevel(logging.NOTSET)


def load(url: str) -> tuple[Any, str | None]:
    """Return the service, or None, and the reason to refuse the URL as a new destination, or None."""
    asset = apprise.AppriseAsset(
        app_id="Aspen",
        app_desc="Aspen",
        image_url_mask="",
        image_url_logo="",
        async_mode=False,
        service_timeout=0,  # With a timeout, Apprise would send from a thread that delays the exit.
        allow_path="",  # Some URLs can name a template. The API must give no access to the node's files.
    )
    complaints = BufferingHandler(limits.NOTIFICATION_URL_CHARS)
    with listening(complaints, logging.WARNING):
        service = apprise.Apprise.instantiate(url, asset=asset)
    if service is None:
        return None, _AMBIGUOUS_LOGIN if _UNENCODED_LOGIN.match(url) else _INVALID
    options = url_to_dict(url).get("qsd", {})  # type: ignore[no-untyped-call]
    refusal = next(_faults(url, service, options), None)
    if refusal is None and any(record.levelno == logging.WARNING for record in complaints.buffer):
        refusal = "Apprise would ignore a part of the URL: correct its recipients and its options' values"
    _configure(service, options)
    return service, refusal


def follows_all_redirects(url: str) -> bool:
    """Return whether the URL has the option `redirect=yes`, in any spelling that Apprise accepts."""
    return bool((url_to_dict(url) or {}).get("redirect"))  # type: ignore[no-untyped-call]


def _configure(service: Any, options: Collection[str]) -> None:
    service.optional = False
    if "rto" not in options:
        service.socket_read_timeout = limits.NOTIFICATION_RESPONSE_MS / 1_000
    # By default, a long message goes to the service as it is, or as a file, and may be refused.
    if "overflow" not in options or service.overflow_mode == apprise.OverflowMode.UPSTREAM:
        service.overflow_mode = apprise.OverflowMode.TRUNCATE
    if str(service.service_name) in _PAGERS:
        service.action = "new"


def _faults(url: str, service: Any, options: Collection[str]) -> Iterator[str]:
    name = str(service.service_name)
    if name in _WITH_LOGIN and _UNENCODED_LOGIN.match(url):
        yield _AMBIGUOUS_LOGIN
    if service.port and not 0 < service.port <= MAX_PORT:
        yield f"the URL's port must be 1 to {MAX_PORT}"
    names = [option for option, _ in parse_qsl(url.partition("?")[2])]
    if len(set(names)) < len(names):
        yield "the URL repeats an option, and only the last would count: write a list as in to=A,B"
    if service.optional:
        yield "the URL's option `optional` would hide failures: remove it"
    if name in _WITH_KNOWN_OPTIONS and _has_unknown_option(service, options):
        yield (
            "the URL's query wouldn't reach the webhook: put a hyphen before each name, as in ?-sig=VALUE"
            if name in _WEBHOOKS
            else f"the URL has an option that Apprise doesn't know for {name}: correct or remove it"
        )
    if name == "E-Mail":
        yield from _mail_faults(service)
    if name == "ntfy" and not service.topics:
        yield "the URL has no valid topic: use the form ntfys://HOST/TOPIC"
    if name in _PAGERS and "action" in options and service.action != "new":
        yield "the URL's action needs an earlier alert, which Aspen doesn't remember: remove `action`"
    if name == "Matrix" and service.e2ee and service.secure and service.mode == "off" and not service.user:
        yield "every message would replace the keys of the token's device: add e2ee=no to the URL"


def _mail_faults(service: Any) -> Iterator[str]:
    if not service.smtp_host:
        yield "the URL names no mail server: use the form mailtos://USER:PASSWORD@HOST:PORT"
    if not f"{service.user}{service.password}".isascii():
        yield "Apprise can log in to a mail server only with ASCII: choose another user name or password"
    if service.invalid_targets:
        yield "the URL has a recipient that isn't a mail address: write to=ADDRESS,ADDRESS"
    if service.port == smtplib.SMTP_SSL_PORT and service.secure_mode != "ssl":
        yield "port 465 expects TLS from the start: add mode=ssl to the URL"


def _has_unknown_option(service: Any, options: Collection[str]) -> bool:
    known = {*service.template_args, *_LOGIN_OPTIONS, *_UNDECLARED_OPTIONS.get(str(service.service_name), ())}
    prefixes = tuple(each["prefix"] for each in service.template_kwargs.values())
    return any(option not in known and not option.startswith(prefixes) for option in options)
