"""The log of nodes that run inside another program, which owns the process and its logging.

If the program has configured structlog, Aspen's entries take that route like any others. Otherwise, they are
diverted to the standard library's loggers below `aspen`, or to standard error while these have no handler.

structlog has one configuration for the whole process, which the program may use with its defaults. The
diversion therefore leaves other entries alone, and ends if the program later sets its own processors or
logger factory.
"""

from __future__ import annotations

import logging
import sys
from typing import Final

import structlog
from structlog.typing import EventDict, WrappedLogger

from aspen.base.telemetry import LogFormat, LogLevel
from aspen.base.telemetry.logs import create_renderer, create_timestamper, drop_if_muted, redact_event

_ROOT: Final = "aspen"
_LEVELS: Final = logging.getLevelNamesMapping()


class _AspenLogger(structlog.PrintLogger):
    """Marks an entry as Aspen's. It prints, like structlog's default, only after the diversion has ended."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name


def _create_logger(name: object = "", *_: object) -> structlog.PrintLogger:
    is_aspen = str(name).partition(".")[0] == _ROOT
    return _AspenLogger(str(name)) if is_aspen else structlog.PrintLogger()


class _Diversion:
    """A structlog processor that writes Aspen's entries itself, and keeps them from later processors."""

    log_format = LogFormat.AUTO
    log_level = LogLevel.INFO

    def __call__(self, source: WrappedLogger, method: str, event: EventDict) -> EventDict:
        if not isinstance(source, _AspenLogger):
            return event
        drop_if_muted(source, method, event)
        logger = logging.getLogger(source.name)
        level = _LEVELS["ERROR" if method == "exception" else method.upper()]
        if logger.hasHandlers():
            if logger.isEnabledFor(level):
                fields = _complete(event)
                logger.log(level, _format_message(fields), extra={"fields": fields})
        elif level >= self._lowest_printed_level(logger) and level > logger.manager.disable:
            self._print(logger.name, logging.getLevelName(level).lower(), _complete(event))
        raise structlog.DropEvent

    def _lowest_printed_level(self, logger: logging.Logger) -> int:
        """A level that the program has set overrides the setting. The root's default doesn't."""
        while logger.parent is not None:
            if logger.level:
                return logger.level
            if not logger.propagate:
                return logging.WARNING  # This is what `logging` prints of any logger that is cut off.
            logger = logger.parent
        if logger.level != logging.WARNING:
            return logger.level
        return _LEVELS[self.log_level.value.upper()]

    def _print(self, name: str, level: str, fields: EventDict) -> None:
        fields = create_timestamper(self.log_format)(None, level, {**fields, "level": level, "logger": name})
        line = create_renderer(self.log_format)(None, level, fields)
        # Unlike `print`, a handler doesn't raise an error into the node if the stream is closed.
        logging.StreamHandler(sys.stderr).emit(logging.makeLogRecord({"msg": line}))


def _complete(event: EventDict) -> EventDict:
    """Add the node's ID and any traceback to an entry, and redact its secrets."""
    event = structlog.contextvars.merge_contextvars(None, "", event)
    event = structlog.processors.format_exc_info(None, "", event)
    return redact_event(None, "", event)


def _format_message(fields: EventDict) -> str:
    pairs = [f"{name}={value!r}" for name, value in fields.items() if name not in ("event", "exception")]
    line = " ".join([fields["event"], *pairs])
    return f"{line}\n{fields['exception']}" if "exception" in fields else line


_DIVERSION: Final = _Diversion()


def divert_log(log_format: LogFormat | None = None, log_level: LogLevel | None = None) -> None:
    """Divert Aspen's entries, unless structlog is configured. The arguments apply to standard error."""
    _DIVERSION.log_format = log_format or _DIVERSION.log_format
    _DIVERSION.log_level = log_level or _DIVERSION.log_level
    processors = structlog.get_config()["processors"]
    if structlog.is_configured() or _DIVERSION in processors:
        return
    structlog.configure(processors=[_DIVERSION, *processors], logger_factory=_create_logger)
    # Otherwise, structlog would ignore the program's later `configure_once`. It has no public way to do this.
    structlog._config._CONFIG.is_configured = False
