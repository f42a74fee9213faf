"""Reads and writes `<data_dir>/received-settings.json`: the settings that a node has from its cluster.

The store has the shared values too. The file adds what only this node knows, and can be read while the node
is stopped or its store is still empty. Released versions would reject these keys in `joined.toml`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import msgspec

from aspen.base.files import DECODE_ERRORS, describe_os_error, read_bounded, replace_file
from aspen.base.limits import STATE_FILE_BYTES
from aspen.errors import ConfigError

RECEIVED_FILE: Final = "received-settings.json"


class Received(msgspec.Struct, frozen=True, kw_only=True):
    inherited: dict[str, Any] = {}
    """The own settings of the member that admitted this node, at that time."""
    shared: dict[str, Any] = {}
    """The cluster's values, as last seen."""
    adopted: dict[str, Any] = {}
    """The last values of either kind that this node could use."""

    def is_inherited(self, name: str) -> bool:
        """Return True if the adopted value of a setting is the inherited one."""
        value = self.adopted[name]
        return (name, value) in self.inherited.items() and (name, value) not in self.shared.items()


def read_received(data_dir: Path) -> Received:
    """A missing file counts as empty. Raises `ConfigError` if the file is unreadable or damaged."""
    file = data_dir / RECEIVED_FILE
    try:
        return msgspec.json.decode(read_bounded(file, STATE_FILE_BYTES), type=Received)
    except FileNotFoundError, NotADirectoryError:
        return Received()
    except OSError as error:
        raise ConfigError(f"can't read {file}: {describe_os_error(error)}") from None
    except DECODE_ERRORS as error:
        raise ConfigError(
            f"{file} is damaged ({error}): delete it, which loses only the inherited settings"
        ) from None


def write_received(data_dir: Path, received: Received) -> None:
    """Write the file atomically and durably. Raises `OSError`."""
    replace_file(data_dir / RECEIVED_FILE, msgspec.json.encode(received) + b"\n")
