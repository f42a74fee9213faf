"""Reads the TSIG key files and the directories of DNSSEC keys that the operator names."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from aspen.base.files import read_text
from aspen.base.limits import MIGRATE_KEY_FILE_BYTES, TSIG_FILE_BYTES
from aspen.errors import ConfigError, InputError
from aspen.tools.migrate.core.content import PrivateKeys, read_private_keys
from aspen.tools.migrate.core.description import KeyDescription, absolute_name
from aspen.tools.migrate.core.named_conf import parse_configuration, read_keys
from aspen.tools.migrate.root import OUR_ROOT, Root

_PRIVATE_SUFFIXES: Final = (".private", ".pem")


def read_tsig_key(file: Path) -> KeyDescription:
    """Read a file with one key, as BIND's `key` clause or as `ALGORITHM:NAME:SECRET`, which Knot's tools use.

    Raises `InputError` or `OSError`. No error quotes the file.
    """
    keys: list[KeyDescription] = []
    text = read_text(file, TSIG_FILE_BYTES)
    with suppress(ConfigError):
        keys = list(read_keys(parse_configuration(text)).values()) if "{" in text else _parse_triple(text)
    if len(keys) != 1:
        raise InputError(f"{file} must have one TSIG key, as BIND's `key` clause or as ALGORITHM:NAME:SECRET")
    keys[0].to_key()  # Validate it.
    return keys[0]


def _parse_triple(text: str) -> list[KeyDescription]:
    """`keymgr -t` prints the triple as a comment, followed by the same key in YAML."""
    lines = (line.strip("# \t").split(":") for line in text.splitlines())
    triples = (fields for fields in lines if len(fields) == 3 and fields[0].lower().startswith("hmac-"))
    return [
        KeyDescription(absolute_name(name), algorithm.lower(), secret) for algorithm, name, secret in triples
    ]


def read_key_directory(directory: Path | None, root: Root = OUR_ROOT) -> PrivateKeys:
    """Return the supported DNSSEC keys in a directory. Raises `OSError`."""
    if directory is None:
        return {}
    files = [
        root.follow(file) for file in root.follow(directory).iterdir() if file.suffix in _PRIVATE_SUFFIXES
    ]
    return read_private_keys(map(read_key_text, files))


def read_key_text(file: Path) -> str:
    """A file that isn't text has no key. `check_zone` reports the keys that are missing."""
    try:
        return read_text(file, MIGRATE_KEY_FILE_BYTES)
    except InputError:
        return ""
