"""How a command fails: what it raises becomes a message on standard error and an exit code."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Any, Final, NoReturn

from aspen.cli.table import printable, text_or_escaped
from aspen.errors import (
    AspenError,
    ClientCompareFailed,
    ClientError,
    ClientNotFound,
    ClientOutcomeUnknown,
    ClientUnavailable,
    ConfigError,
    DuplicateNodeError,
    InputError,
    JoinError,
    RemovedError,
    StorageSetBack,
)

EXIT_CODES: Final = (
    "Exit codes: 0 done, 1 failed or refused, 2 wrong usage or configuration, 3 not found, "
    "4 no node answers or no leader is known (nothing was changed), "
    "5 a write was sent but its outcome is unknown, 6 a key is not as expected (nothing was changed)."
)
_SHOWN_CHARS: Final = 60


class Exit(IntEnum):
    """The codes that `EXIT_CODES` describes."""

    OK = 0
    FAILED = 1
    USAGE = 2
    NOT_FOUND = 3
    UNAVAILABLE = 4
    OUTCOME_UNKNOWN = 5
    COMPARE_FAILED = 6
    NO_MEMBER = 7
    """`aspen node run` only: the node can't continue as a member. A service manager must not restart it."""


@contextmanager
def reported(*, as_json: bool) -> Iterator[None]:
    """If the block fails in a way that is no defect, end the process with a message and an exit code."""
    try:
        yield
    except AspenError as error:
        _end(error, as_json)
    except BrokenPipeError:
        raise  # the reader of the results has ended: this process ends without a message
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError) as error:
        _end(InputError(f"{error.filename}: {error.strerror}"), as_json)  # a wrong argument
    except OSError as error:
        sys.stdout.flush()  # if this is what fails, `main` reports it, and only once
        _end(AspenError(f"{error.filename or 'input or output'}: {error.strerror or error}"), as_json)
    except UnicodeEncodeError:
        if sys.getfilesystemencoding() == "utf-8":
            _end(InputError("an argument is not UTF-8 text"), as_json)
        _end(InputError("the locale has only ASCII characters: set LC_ALL=C.UTF-8"), as_json)
    except KeyboardInterrupt:
        raise SystemExit(130) from None


def _end(error: AspenError, as_json: bool) -> NoReturn:
    problems = error.problems if isinstance(error, ConfigError) else ()
    if as_json:
        code = error.code if isinstance(error, ClientError | JoinError) else type(error).__name__
        current = {"current": error.current} if isinstance(error, ClientCompareFailed) else {}
        each = {"problems": problems} if problems else {}
        lines = [json.dumps({"error": code, "reason": str(error), **current, **each})]
    elif len(problems) > 1:
        lines = [f"aspen: {len(problems)} problems with the configuration:", *problems]
    else:
        lines = [f"aspen: {error}", _hint(error)]
    print(*filter(None, lines), sep="\n  ", file=sys.stderr)
    raise SystemExit(exit_code(error))


def exit_code(error: AspenError) -> Exit:
    match error:
        case ClientNotFound():
            return Exit.NOT_FOUND
        case ClientCompareFailed():
            return Exit.COMPARE_FAILED
        case ClientUnavailable() | JoinError(code="unreachable"):
            return Exit.UNAVAILABLE
        case ClientOutcomeUnknown() | JoinError(code="unanswered"):
            return Exit.OUTCOME_UNKNOWN
        case StorageSetBack() | RemovedError() | DuplicateNodeError():
            return Exit.NO_MEMBER
        case ConfigError() | InputError() | JoinError(code="malformed"):
            return Exit.USAGE
        case _:
            return Exit.FAILED


def _hint(error: AspenError) -> str:
    """What to do; empty if there is nothing to add."""
    match error:
        case ClientError(code="unreachable"):
            return "Start a node with `aspen dev`, or name another one with --addr or ASPEN_ADDR."
        case ClientError(code="key_exists"):
            return "Add --replace to replace it."
        case ClientError(code="certificate"):
            return "The system's certificate authorities are trusted, and those in the file SSL_CERT_FILE."
        case ClientError(code="no_right"):
            return "Give a token with this right, or the admin token: --token or ASPEN_ADMIN_TOKEN."
        case ClientError(status=401 | 403) if error.code not in ("reserved_key", "no_operator"):
            return "This route needs the node's admin token: --token or ASPEN_ADMIN_TOKEN."
        case ClientCompareFailed():
            return _current(error.current)
        case ClientOutcomeUnknown():
            return (
                "The write may have happened, or may still happen. Read the value, and write again only "
                "if it is as you saw it."
            )
    return ""


def _current(entry: dict[str, Any] | None) -> str:
    """The present value of a key that a write expected to be different."""
    import base64

    if entry is None:
        return "There is no such key."
    value = text_or_escaped(base64.b64decode(entry.get("value", "")))
    shown = value if len(value) <= _SHOWN_CHARS else f"{value[:_SHOWN_CHARS]}…"
    return f"It is {printable(shown)!r}, last changed at revision {entry.get('mod_revision')}."
