"""The file through which the node process passes changed DNS settings to the UDP workers."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

from aspen.base.files import DECODE_ERRORS, read_bounded
from aspen.base.limits import STATE_FILE_BYTES
from aspen.dns.answer.settings import DnsSettings
from aspen.errors import StorageError

_FILE: Final = "dns-settings"


def write_settings(data_dir: Path, settings: DnsSettings) -> None:
    """Replace the file atomically. Raises `OSError`, in which case the old file is left intact."""
    temporary = data_dir / f"{_FILE}.new"
    temporary.write_bytes(msgspec.json.encode(settings))
    os.replace(temporary, data_dir / _FILE)


def read_settings(data_dir: Path) -> DnsSettings:
    """Raises `StorageError`."""
    try:
        return msgspec.json.decode(read_bounded(data_dir / _FILE, STATE_FILE_BYTES), type=DnsSettings)
    except (OSError, *DECODE_ERRORS) as error:
        raise StorageError(f"can't read {data_dir / _FILE}: {error}") from None
