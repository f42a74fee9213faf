"""Reads a BIND server: its configuration, its zones and its DNSSEC keys.

Records come from the running server by zone transfer. If it doesn't allow that, or if it has views, they come
from its files, and BIND's own `named-compilezone` applies the journals.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
from collections import ChainMap
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspen.base.files import describe_os_error, read_bounded
from aspen.dns.dnssec.keys import DNSKEY_ALGORITHM_OFFSET, key_tag
from aspen.dns.dnssec.records import DNSKEY
from aspen.errors import ConfigError, MasterFileError, NetworkError, ZoneError
from aspen.limits import MIGRATE_READ_BYTES, MIGRATE_READ_MS, MIGRATE_SERVER_ADDRESSES
from aspen.migrate import machine
from aspen.migrate.core import content
from aspen.migrate.core.access import Addresses
from aspen.migrate.core.bind import (
    BindHost,
    BindTranslation,
    BindZone,
    ZoneFiles,
    candidate_addresses,
    translate_views,
)
from aspen.migrate.core.bind_views import merge_views
from aspen.migrate.core.description import (
    Progress,
    ServerDescription,
    ZoneDescription,
    ignore_progress,
    select_zones,
)
from aspen.migrate.core.findings import Consequence, Finding
from aspen.migrate.core.named_conf import Statement, parse_configuration
from aspen.migrate.core.zone_checks import check_zone
from aspen.migrate.key_files import read_key_directory, read_key_text
from aspen.migrate.remote import RemoteServer, find_addresses, parse_address

_PROGRAM_DIRECTORIES: Final = ("/usr/sbin", "/usr/local/sbin")
_NO_CHECKS: Final = "-i none -k ignore -m ignore -M ignore -n ignore -r ignore -S ignore"
"""The options that make `named-compilezone` accept every zone that `named` can be configured to load."""
_INCLUDE: Final = re.compile(rb"^\$INCLUDE\b", re.IGNORECASE | re.MULTILINE)
_KEYWORD: Final = re.compile(r"[a-z][a-z0-9-]*")
_QUOTED_INPUT: Final = re.compile(r" near '.*")
"""The part of BIND's error messages that quotes the configuration, and may therefore contain a secret."""


async def read_bind(
    named_conf: Path,
    *,
    server: str | None = None,
    view: str | None = None,
    zones: Collection[str] = (),
    key_directory: Path | None = None,
    progress: Progress = ignore_progress,
) -> ServerDescription:
    """Describe a BIND server. Run this on its machine, as a user who can read its files.

    `server` is its DNS address, which defaults to one in `listen-on`. `view` selects a single view instead of
    all, and `zones` selects zones. `key_directory` has DNSSEC keys that the configuration doesn't lead to.
    Raises `ConfigError`, `InputError` or `OSError`.
    """
    named_conf = await asyncio.to_thread(named_conf.resolve, strict=True)
    configuration = await _read_configuration(named_conf)
    views = await asyncio.to_thread(_translate, configuration, await _version(), server, view)
    names = [zone.name for each in views for zone in each.server.zones]
    names += [rule.suffix for each in views for rule in each.server.forwards]
    selected = select_zones(names, zones)
    other_keys = await asyncio.to_thread(read_key_directory, key_directory)
    for translation in views:
        await _read_view(translation, selected, named_conf.parent, other_keys, progress)
    description = (
        views[0].server if len(views) == 1 else await asyncio.to_thread(merge_views, views, selected)
    )
    description.forwards = [rule for rule in description.forwards if rule.suffix in selected]
    if zones:
        description.narrow_to_selection()
    return description


async def _read_view(
    translation: BindTranslation,
    selected: Collection[str],
    base: Path,
    other_keys: content.PrivateKeys,
    progress: Progress,
) -> None:
    """Read the content and the NOTIFY targets of a view's selected zones, and drop its other zones."""
    description = translation.server
    bind_zones = [zone for zone in translation.zones if zone.description.name in selected]
    description.zones = [zone.description for zone in bind_zones]
    remote = RemoteServer(description.address, description.keys)
    suffix = f" in view {translation.name}" if translation.has_views else ""
    for position, zone in enumerate(bind_zones, 1):
        progress(f"reading {zone.description.name}{suffix}", position, len(bind_zones))
        # If there are views, only the files tell for certain which view the records belong to.
        await _read_zone(zone, base, None if translation.has_views else remote, other_keys)
    hosts = {name for zone in bind_zones for name in translation.notified_hosts(zone)}
    addresses = await find_addresses(hosts, description.zones, remote)
    for zone in bind_zones:
        translation.set_notify(zone, addresses)


async def _read_configuration(named_conf: Path) -> Statement:
    """Return the configuration with its includes. Raises `ConfigError`."""
    # `named-checkconf` prints its warnings to standard output, before the configuration. They would become
    # part of the first statement, which might be an ACL. A run without `-p` prints only the warnings.
    warnings = await _run("named-checkconf", str(named_conf), directory=named_conf.parent)
    printed = await _run("named-checkconf", "-p", str(named_conf), directory=named_conf.parent)
    configuration = parse_configuration(printed.removeprefix(warnings).decode(errors="replace"))
    if not all(
        statement.words and _KEYWORD.fullmatch(statement.words[0]) for statement in configuration.block
    ):
        raise ConfigError("named-checkconf -p prints more than the configuration: fix its warnings first")
    if configuration.find("options") is None:
        raise ConfigError(
            f"{named_conf} has no `options` block. If it is only a part of the configuration, its zones "
            "would lose the access rules that they inherit: give the main file, or else add `options {};`"
        )
    return configuration


def _translate(
    configuration: Statement, version: tuple[int, int], server: str | None, view: str | None
) -> list[BindTranslation]:
    """Translate the configuration for the address at which BIND shows this machine the most zones."""
    interfaces = machine.interfaces()
    builtin_acls = {
        "localhost": Addresses.parse_all(interfaces.addresses),
        "localnets": Addresses.parse_all(interfaces.networks),
    }
    if server is None:
        candidates = candidate_addresses(configuration, interfaces.addresses)[:MIGRATE_SERVER_ADDRESSES]
    else:
        candidates = [parse_address(server)]
    translations = []
    for address in candidates:
        known_acls = builtin_acls if machine.is_local(address[0]) else {}
        host = BindHost(address, version, machine.source_address(address), known_acls)
        translations.append(translate_views(configuration, host, view))
        if not _hidden_zones(translations[-1]):
            break
    return min(translations, key=_hidden_zones)


def _hidden_zones(views: Sequence[BindTranslation]) -> int:
    return sum(not zone.is_visible for view in views for zone in view.zones)


async def _read_zone(
    bind_zone: BindZone, base: Path, remote: RemoteServer | None, other_keys: content.PrivateKeys
) -> None:
    """Read a zone's content. Relative paths start at `base`."""
    zone = bind_zone.description
    files = bind_zone.files
    if remote is not None:
        with suppress(NetworkError, ZoneError.TransferFailed):  # The files have the same records.
            zone.records = await remote.transfer(zone.apex, zone.credentials)
    zone.source = "transfer" if zone.records else "files"
    try:
        zone.records = zone.records or content.read_zone_file(zone.apex, await _compile(zone, files, base))
    except (ConfigError, MasterFileError) as error:
        if not zone.primaries:
            zone.error = f"BIND doesn't transfer it to us, and its file can't be read: {error}"
        elif bind_zone.notifies_name_servers:  # Aspen gets the records from the primaries.
            zone.findings.append(
                Finding(
                    Consequence.DIFFERENT_ANSWERS,
                    "its name servers are unknown, so only also-notify was carried over",
                )
            )
    if not (zone.error or zone.primaries):
        await asyncio.to_thread(_read_comments, zone, files, base)
    own_keys = await asyncio.to_thread(content.read_private_keys, _private_files(zone, files, base))
    check_zone(zone, ChainMap(own_keys, other_keys))


async def _compile(zone: ZoneDescription, files: ZoneFiles, base: Path) -> bytes:
    """Return the zone as BIND would load it, in zone file format. Raises `ConfigError`."""
    if files.file is None:
        raise ConfigError("the zone has no file")
    file = base / files.file
    file_format = files.file_format
    journal = f"{file}.jnl" if files.journal is None else str(base / files.journal)
    signed_file = Path(f"{file}.signed")
    has_signed_file = await asyncio.to_thread(signed_file.exists)
    if files.inline_signing and not has_signed_file:
        raise ConfigError(f"{signed_file} is missing: run `rndc sync`")
    if has_signed_file and files.inline_signing is not False:
        file = signed_file
        file_format = "raw"
        journal = f"{signed_file}.jnl"
    options = (*_NO_CHECKS.split(), "-J", journal, "-f", file_format, "-F", "text", "-s", "full", "-o", "-")
    return await _run(
        "named-compilezone", *options, "--", zone.name, str(file), directory=base / files.directory
    )


def _read_comments(zone: ZoneDescription, files: ZoneFiles, base: Path) -> None:
    if files.file is None or files.file_format != "text":
        return
    try:
        text = read_bounded(base / files.file, MIGRATE_READ_BYTES)
        zone.comments = content.read_comments(zone, text)
        if _INCLUDE.search(text):
            zone.findings.append(Finding(Consequence.NOTE, "comments in its $INCLUDE files were not moved"))
    except OSError as error:
        zone.findings.append(
            Finding(
                Consequence.NOTE, f"the comments in {files.file} can't be read: {describe_os_error(error)}"
            )
        )
    except MasterFileError as error:
        zone.findings.append(
            Finding(Consequence.NOTE, f"the comments in {files.file} can't be read: {error}")
        )


def _private_files(zone: ZoneDescription, files: ZoneFiles, base: Path) -> Iterator[str]:
    """Yield the private key files of the zone's DNSKEY records, as far as they can be read."""
    directories = {base / files.key_directory, (base / (files.file or "")).parent}
    for dnskey in content.apex_rdatas(zone, DNSKEY):
        algorithm = dnskey[DNSKEY_ALGORITHM_OFFSET]
        name = f"K{zone.name.replace('/', '%2F')}+{algorithm:03}+{key_tag(dnskey):05}.private"
        for directory in directories:
            with suppress(OSError):  # `check_zone` reports missing keys.
                yield read_key_text(directory / name)


# --- BIND's programs ----------------------------------------------------------------------------


async def _run(program: str, *arguments: str, directory: Path | None = None) -> bytes:
    """Run one of BIND's programs and return its output. Raises `ConfigError`."""
    path = shutil.which(program, path=os.pathsep.join((*os.get_exec_path(), *_PROGRAM_DIRECTORIES)))
    if path is None:
        raise ConfigError(f"{program} is not installed; it is part of BIND (Debian: bind9-utils)")
    try:
        result = await asyncio.to_thread(
            subprocess.run,
            [path, *arguments],
            cwd=directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=MIGRATE_READ_MS / 1_000,
        )
    except subprocess.TimeoutExpired:
        raise ConfigError(f"{program} didn't finish within {MIGRATE_READ_MS // 1_000} seconds") from None
    except OSError as error:
        raise ConfigError(f"{program} can't run in {directory}: {describe_os_error(error)}") from None
    if result.returncode:
        lines = (result.stderr or result.stdout).decode(errors="replace").splitlines()
        raise ConfigError(f"{program} failed: {'; '.join(_QUOTED_INPUT.sub('', line) for line in lines[:3])}")
    return result.stdout


async def _version() -> tuple[int, int]:
    version = re.match(rb"(\d+)\.(\d+)", await _run("named-checkconf", "-v"))
    if version is None:
        raise ConfigError("named-checkconf -v doesn't print a version")
    return int(version[1]), int(version[2])
