"""Logging to standard error: as text on a terminal, else as JSON lines.

Code calls `structlog.get_logger("aspen.part").info("event", key=value)`. Libraries (aiohttp, aioquic,
asyncio) log the same way. Secrets are replaced: values whose names suggest a secret, at any depth, and all
texts that were passed to `never_show`.
"""

from __future__ import annotations

import json
import logging
import re
import sys
from collections.abc import Iterable, Mapping, MutableMapping
from typing import Any, Final
from urllib.parse import quote

from aspen.config import LogFormat, LogLevel
from aspen.limits import LOG_SECRET_CHARS

if "structlog" in sys.modules or "rich" in sys.modules:
    import structlog
else:
    # structlog would load rich to print exceptions, which `configure` turns into text before.
    sys.modules["rich"] = None  # type: ignore[assignment]
    import structlog

    del sys.modules["rich"]

REDACTED: Final = "[redacted]"
# A value is secret if one of these words is in its name: `admin_token`, `X-Cookie`, `secretKey`.
_SECRET_WORDS: Final = frozenset(
    {
        "authorization",
        "cookie",
        "credential",
        "credentials",
        "hmac",
        "passphrase",
        "passwd",
        "password",
        "private",
        "secret",
        "seed",
        "signing",
        "ticket",
        "token",
        "tsig",
    }
)
_WORD: Final = re.compile(r"[A-Z]?[a-z0-9]+|[A-Z]+(?![a-z])")
# `Bearer …`, `cookie=…` and `token: …` in free text, such as an exception's message. A sentence after a colon
# is no secret: "token: No such file", "cookie: it is empty".
_IN_TEXT: Final = re.compile(
    r"""(?ix)
    \b( bearer\s+ (?!token\b)
      | (?<!without\ a\ )(?:admin_token|token|cluster_secret|cookie|secret_key|secret|password) ["']?\s*
        (?: = \s* | : \s* (?!(?-i:[A-Za-z]+(?:'[a-z]+)?\ [a-z]+\b)) )
    )
    ( "[^"]*" | '[^']*' | [^\s,;)}\]]+ )
    """
)
_known: set[str] = set()
"""The secrets of this process, which are replaced everywhere."""
_members: dict[int, str] = {}
_DEPTH: Final = 6  # of nested values looked into; anything deeper is replaced

# Below the level of warnings, they log their own internals.
_QUIET_LIBRARIES: Final = ("aiohttp.access", "asyncio", "quic")


def is_secret_name(name: str) -> bool:
    """Whether a value under this name must not be shown."""
    return any(word.lower() in _SECRET_WORDS for word in _WORD.findall(name))


def never_show(secrets: Iterable[str]) -> None:
    """Replace these texts in all later log entries, except those that are short enough to be an ordinary
    word."""
    for text in secrets:
        if len(text) >= LOG_SECRET_CHARS:
            _known.update(_spellings(text))


def _spellings(text: str) -> set[str]:
    """The text, and its forms in Python, JSON and URLs, which messages may contain."""
    return {text, repr(text)[1:-1], repr(text.encode())[2:-1], json.dumps(text)[1:-1], quote(text, safe="")}


def redact(value: Any, depth: int = 0) -> Any:
    """The value without secrets."""
    if isinstance(value, str):
        for secret in sorted(_known, key=len, reverse=True):
            value = value.replace(secret, REDACTED)
        return _IN_TEXT.sub(rf"\1{REDACTED}", value)
    if depth > _DEPTH:
        return REDACTED
    if isinstance(value, dict):
        return {
            redact(str(key)): REDACTED if is_secret_name(str(key)) else redact(item, depth + 1)
            for key, item in value.items()
        }
    if isinstance(value, list | tuple | set | frozenset):
        return [redact(item, depth + 1) for item in value]
    if isinstance(value, bytes | bytearray | memoryview):
        return f"{len(value)} bytes"  # raw bytes may be a key
    if value is None or isinstance(value, int | float):
        return value
    return redact(str(value))  # for instance an exception


def redact_event(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """A structlog processor that applies `redact`. It must run after exceptions were turned into text."""
    for key, value in event.items():
        event[key] = REDACTED if is_secret_name(key) else redact(value)
    return event


def members_are(names: Mapping[int, str]) -> None:
    """Add the names of the cluster's members, by node id, to all later log entries that concern one."""
    _members.clear()
    _members.update(names)


def _name_member(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    if name := _members.get(event.get("node_id") or event.get("leader") or 0):
        event.setdefault("name", name)
    return event


def configure(log_format: LogFormat, level: LogLevel) -> None:
    """Set up structlog and the standard library's logging. Call this once, at the start of a process."""
    stream = sys.stderr
    people = log_format is LogFormat.CONSOLE or (log_format is LogFormat.AUTO and stream.isatty())
    shared: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        _name_member,
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.processors.TimeStamper(fmt="%H:%M:%S.%f" if people else "iso", utc=not people),
        structlog.processors.StackInfoRenderer(),
    ]
    rendering: list[structlog.typing.Processor] = [
        structlog.stdlib.ProcessorFormatter.remove_processors_meta,
        structlog.processors.format_exc_info,
        redact_event,
    ]
    if people:
        rendering.append(structlog.dev.ConsoleRenderer(colors=stream.isatty(), pad_event_to=32))
    else:
        rendering.append(structlog.processors.JSONRenderer(default=str))
    handler = logging.StreamHandler(stream)
    foreign: list[structlog.typing.Processor] = [*shared, structlog.stdlib.ExtraAdder()]
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(foreign_pre_chain=foreign, processors=rendering))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.value.upper())
    for name in _QUIET_LIBRARIES:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))
    logging.captureWarnings(True)
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            structlog.stdlib.PositionalArgumentsFormatter(),
            *shared,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=True,
    )
