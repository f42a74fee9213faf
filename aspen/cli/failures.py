"""Turns the exceptions that commands raise into a message on standard error and an exit code."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Any, Final, NoReturn

from aspen.cli.table import printable, text_or_escaped
from aspen.errors import (
    AspenError,
    BindError,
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
from aspen.operations import UNKNOWN_PARAMETER

EXIT_CODES: Final = (
    "Exit codes: 0 success, 1 failed or rejected, 2 invalid usage or configuration, 3 not found, "
    "4 no reachable node or no leader (nothing was changed), "
    "5 a write was sent but its outcome is unknown, 6 a precondition failed (nothing was changed)."
)
_UNKNOWN_INPUT: Final = f"{UNKNOWN_PARAMETER}|unknown field|Invalid enum value"
"""How a node rejects a query parameter, a field or a field's value that it doesn't know."""
_MAX_VALUE_CHARS: Final = 60
_EXIT_INTERRUPTED: Final = 130  # 128 + SIGINT, by shell convention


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
    """Only for `aspen node run`: the node can no longer be a member and must not be restarted."""


class SourcesUnavailable(ClientUnavailable):
    """A pkarr relay, the DHT or a DNS server couldn't be queried. No node is involved."""


class ExitCodeError(AspenError):
    """A failure with a given exit code, such as that of a child process. `code` identifies it in JSON."""

    def __init__(self, exit_code: int, reason: str, *, code: str = "command_failed") -> None:
        super().__init__(reason)
        self.exit_code = exit_code
        self.code = code


def already_exists(what: str, command: str) -> ExitCodeError:
    return ExitCodeError(Exit.FAILED, f"{what} already exists: to change it, use `{command}`", code="exists")


@contextmanager
def report_errors(*, as_json: bool) -> Iterator[None]:
    """Exit with a message and an exit code if the block raises an expected error. Bugs propagate."""
    try:
        yield
    except AspenError as error:
        _exit_with_error(error, as_json)
    except BrokenPipeError:
        raise  # The reader closed the pipe. `run_command` exits without a message.
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError) as error:
        # A bad path is a usage error.
        _exit_with_error(InputError(f"{error.filename}: {error.strerror}"), as_json)
    except OSError as error:
        # The error may have come from standard output itself. In that case this flush raises it again, and
        # `run_command` reports it instead.
        sys.stdout.flush()
        _exit_with_error(
            AspenError(f"{error.filename or 'input or output'}: {error.strerror or error}"), as_json
        )
    except UnicodeEncodeError:
        if sys.getfilesystemencoding() == "utf-8":
            _exit_with_error(InputError("an argument is not UTF-8 text"), as_json)
        _exit_with_error(InputError("the locale supports only ASCII: set LC_ALL=C.UTF-8"), as_json)
    except KeyboardInterrupt:
        raise SystemExit(_EXIT_INTERRUPTED) from None


def _exit_with_error(error: AspenError, as_json: bool) -> NoReturn:
    problems = error.problems if isinstance(error, ConfigError) else ()
    if as_json:
        code = (
            error.code if isinstance(error, ClientError | JoinError | ExitCodeError) else type(error).__name__
        )
        document: dict[str, Any] = {"error": code, "reason": str(error)}
        if isinstance(error, ClientCompareFailed):
            document["current"] = error.current
        if isinstance(error, ClientOutcomeUnknown) and error.idempotency_key is not None:
            document["idempotency_key"] = error.idempotency_key
        if problems:
            document["problems"] = problems
        lines = [json.dumps(document)]
    elif len(problems) > 1:
        lines = [f"aspen: {len(problems)} problems with the configuration:", *problems]
    else:
        lines = [f"aspen: {error}", _hint(error)]
    print(*filter(None, lines), sep="\n  ", file=sys.stderr)
    raise SystemExit(error.exit_code if isinstance(error, ExitCodeError) else exit_code(error))


def exit_code(error: AspenError) -> Exit:
    match error:
        case ClientNotFound():
            return Exit.NOT_FOUND
        case ClientCompareFailed():
            return Exit.COMPARE_FAILED
        case ClientUnavailable() | JoinError(code="unreachable"):
            return Exit.UNAVAILABLE
        case ClientOutcomeUnknown() | JoinError(code="unanswered"):  # The node may have been added.
            return Exit.OUTCOME_UNKNOWN
        case StorageSetBack() | RemovedError() | DuplicateNodeError():  # rolled back, removed or cloned
            return Exit.NO_MEMBER
        case BindError(is_transient=True):  # systemd doesn't restart a node after `USAGE`.
            return Exit.FAILED
        case ConfigError() | InputError() | JoinError(code="malformed"):
            return Exit.USAGE
        case _:
            return Exit.FAILED


def _hint(error: AspenError) -> str:
    """Return advice on how to fix the error, or an empty string."""
    match error:
        case SourcesUnavailable():
            return "Check the sources' addresses and this machine's network. The DHT needs outgoing UDP."
        case ClientError(code="unreachable"):
            return f"{_how_to_start()}, or select another node with --addr or ASPEN_ADDR."
        case ClientError(code="limit_mismatch"):
            return "Pass the same -n everywhere. To change it, first let all holders and waiters finish."
        case ClientError(code="key_exists"):
            return "Add --replace to overwrite it."
        case ClientError(code="request_reused"):
            return (
                "If this is the same command, its first attempt has run, and the data has changed since. "
                "Check the result before you use a new key."
            )
        case ClientError(code="bad_query" | "bad_json") if re.search(_UNKNOWN_INPUT, str(error)):
            return "Check the spelling. If it is right, the node runs an older version without this feature."
        case ClientError(code="certificate"):
            return "Aspen trusts the system CAs and those in the file named by SSL_CERT_FILE."
        case ClientError(code="no_right"):  # The token lacks a permission.
            return "Pass a token with this permission, or the admin token, in --token or ASPEN_TOKEN."
        case ClientError(code="denied"):  # The message may be nothing but the operator's reason.
            return "The key can't publish until the relay's operator takes it off the deny list."
        case ClientError(code="not_allowed"):
            return "The relay's operator can add it with `aspen pkarr allow add KEY`."
        # For `reserved_key` and `no_operator`, the admin token would not help.
        case ClientError(status=401 | 403) if error.code not in ("reserved_key", "no_operator"):
            return "Pass the node's admin token in --token or ASPEN_TOKEN."
        case ClientCompareFailed():
            return _describe_current(error.current)
        case ClientOutcomeUnknown(is_resumable=True):
            return (
                "This step may have been applied. Run the command again: it does only what is still missing."
            )
        case ClientOutcomeUnknown(idempotency_key=str(key)):
            import shlex

            return (
                "The write may have been applied, or may still be applied. To apply it exactly once, repeat "
                "the command within five minutes of its first attempt "
                f"with --idempotency-key {shlex.quote(key)}"
            )
        case ClientOutcomeUnknown():
            return (
                "The write may have been applied, or may still be applied, even if a read doesn't show it "
                "yet. Repeat the command only if applying it twice does no harm."
            )
    return ""


def _how_to_start() -> str:
    from aspen.base.systemd import unit_file

    if unit_file("aspen.service") is not None:
        return "Check the node's service with `systemctl status aspen`"
    return "Start a node with `aspen dev`"


def _describe_current(entry: dict[str, Any] | None) -> str:
    """Describe the current value of a key after a conditional write has failed."""
    import base64

    if entry is None:
        return "The key does not exist."
    value = text_or_escaped(base64.b64decode(entry.get("value", "")))
    shown = value if len(value) <= _MAX_VALUE_CHARS else f"{value[:_MAX_VALUE_CHARS]}…"
    return f"The current value is {printable(shown)!r}, last changed at revision {entry.get('mod_revision')}."
