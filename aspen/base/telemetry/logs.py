"""Logging to standard error, as text on a terminal and as JSON lines otherwise.

To log, call `structlog.get_logger("aspen.component").info("event", key=value)`. Messages from libraries such
as aiohttp, aioquic and asyncio go through the same pipeline.

Secrets are redacted. This applies to values whose names suggest a secret, at any nesting depth, and to every
string that was passed to `register_secrets`.
"""

from __future__ import annotations

import json
import logging
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final
from urllib.parse import quote

from aspen.base.telemetry import LogFormat, LogLevel

if "structlog" in sys.modules or "rich" in sys.modules:
    import structlog
else:
    # structlog imports the `rich` library, if it can, in order to render exceptions. `configure` formats them
    # as plain text, so that import is wasted. A None entry in `sys.modules` makes it fail.
    sys.modules["rich"] = None  # type: ignore[assignment]
    import structlog

    del sys.modules["rich"]

# Minimum length of a secret that is redacted from the log. Shorter secrets could be ordinary words.
_LOG_SECRET_CHARS: Final = 8

REDACTED: Final = "[redacted]"
# A value is redacted if its name contains one of these words, as in `admin_token`, `X-Cookie` or `secretKey`.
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
# Splits a name in snake_case, kebab-case or camelCase into its words.
_WORD: Final = re.compile(r"[A-Z]?[a-z0-9]+|[A-Z]+(?![a-z])")
# Matches `Bearer …`, `cookie=…` and `token: …` in free text, such as an exception message. Group 1 is the
# label, which is kept. Group 2 is the quoted or bare value, which is redacted.
#
# The lookarounds exclude ordinary prose: "bearer token", "without a token: …", and a colon that is followed
# by a sentence, as in "token: No such file" or "cookie: it is empty".
_SECRET_IN_TEXT: Final = re.compile(
    r"""(?ix)
    \b( bearer\s+ (?!token\b)
      | (?<!without\ a\ )(?:admin_token|token|cluster_secret|cookie|secret_key|secret|password) ["']?\s*
        (?: = \s* | : \s* (?!(?-i:[A-Za-z]+(?:'[a-z]+)?\ [a-z]+\b)) )
    )
    ( "[^"]*" | '[^']*' | [^\s,;)}\]]+ )
    """
)
_secrets: set[str] = set()
"""This process's secrets, which are redacted wherever they appear."""
_member_names: dict[int, str] = {}
_process_fields: dict[str, int] = {}
_MAX_DEPTH: Final = 6  # Values that are nested more deeply are redacted without being inspected.

# Below the warning level, these libraries log only internal details, so those levels are suppressed. Those
# of hpack include every HTTP/2 header and path, and with them tokens.
_QUIET_LIBRARIES: Final = ("aiohttp.access", "asyncio", "hpack", "quic")


def is_secret_name(name: str) -> bool:
    """Return True if a value with this name must be redacted."""
    return any(word.lower() in _SECRET_WORDS for word in _WORD.findall(name))


def register_secrets(secrets: Iterable[str]) -> None:
    """Redact these strings from all future log entries, unless they are short enough to be ordinary words."""
    for text in secrets:
        if len(text) >= _LOG_SECRET_CHARS:
            _secrets.update(_escaped_forms(text))


def _escaped_forms(text: str) -> set[str]:
    """Return the string and its Python, JSON and URL escapings, any of which may appear in a message."""
    python_str = repr(text)[1:-1]  # without the quotes
    python_bytes = repr(text.encode())[2:-1]  # without b'…'
    json_str = json.dumps(text)[1:-1]
    return {text, python_str, python_bytes, json_str, quote(text, safe="")}


def redact(value: Any, depth: int = 0) -> Any:
    """Return a copy of `value` with all secrets redacted."""
    if isinstance(value, str):
        for secret in sorted(_secrets, key=len, reverse=True):
            value = value.replace(secret, REDACTED)
        return _SECRET_IN_TEXT.sub(rf"\1{REDACTED}", value)
    if depth > _MAX_DEPTH:
        return REDACTED
    if isinstance(value, dict):
        return {
            redact(str(key)): REDACTED if is_secret_name(str(key)) else redact(item, depth + 1)
            for key, item in value.items()
        }
    if isinstance(value, list | tuple | set | frozenset):
        return [redact(item, depth + 1) for item in value]
    if isinstance(value, bytes | bytearray | memoryview):
        return f"{len(value)} bytes"  # Raw bytes could be a key.
    if value is None or isinstance(value, int | float):
        return value
    return redact(str(value))  # For example, an exception.


def redact_event(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Apply `redact` as a structlog processor. This must run after exceptions have been formatted."""
    for key, value in event.items():
        event[key] = REDACTED if is_secret_name(key) else redact(value)
    return event


def set_member_names(names: Mapping[int, str]) -> None:
    """Set the members' names by node ID. Log entries that refer to a member then include its name."""
    _member_names.clear()
    _member_names.update(names)


def _add_member_name(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    node_id = event.get("node_id") or event.get("leader") or 0  # No member has the ID 0.
    if name := _member_names.get(node_id):
        event.setdefault("name", name)
    return event


def set_node_id(node_id: int) -> None:
    """Name the node that this whole process belongs to. The ID is 0 until a new node has been given one."""
    _process_fields["node"] = node_id


def _add_node_id(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    if not event.get("node"):
        event.update(_process_fields)
    return event


def _uses_console(log_format: LogFormat) -> bool:
    return log_format is LogFormat.CONSOLE or (log_format is LogFormat.AUTO and sys.stderr.isatty())


def create_timestamper(log_format: LogFormat) -> structlog.processors.TimeStamper:
    if _uses_console(log_format):
        return structlog.processors.TimeStamper(fmt="%H:%M:%S.%f", utc=False)
    return structlog.processors.TimeStamper(fmt="iso", utc=True)


def create_renderer(log_format: LogFormat) -> structlog.typing.Processor:
    if _uses_console(log_format):
        return structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), pad_event_to=32)
    return structlog.processors.JSONRenderer(default=str)


_IS_MUTED: Final = ContextVar("aspen_muted", default=False)


@contextmanager
def muted() -> Iterator[None]:
    """Drop the entries of the current task, which only pretends to change something."""
    with _IS_MUTED.set(True):
        yield


def drop_if_muted(
    _logger: object, _method: str, event: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    if _IS_MUTED.get():
        raise structlog.DropEvent
    return event


def configure(log_format: LogFormat, level: LogLevel) -> None:
    """Configure structlog and the standard library's logging. Call this once, when the process starts."""
    shared_processors: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        _add_node_id,
        _add_member_name,
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        create_timestamper(log_format),
        structlog.processors.StackInfoRenderer(),
    ]
    rendering: list[structlog.typing.Processor] = [
        structlog.stdlib.ProcessorFormatter.remove_processors_meta,
        structlog.processors.format_exc_info,
        redact_event,
        create_renderer(log_format),
    ]
    handler = logging.StreamHandler(sys.stderr)
    library_processors: list[structlog.typing.Processor] = [*shared_processors, structlog.stdlib.ExtraAdder()]
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(foreign_pre_chain=library_processors, processors=rendering)
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.value.upper())
    for name in _QUIET_LIBRARIES:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))
    logging.captureWarnings(True)
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            drop_if_muted,
            structlog.stdlib.PositionalArgumentsFormatter(),
            *shared_processors,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=True,
    )
