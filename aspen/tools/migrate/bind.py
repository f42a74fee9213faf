"""Reads a BIND server: its configuration, its zones and its DNSSEC keys.

Records come from the running server by zone transfer. If it doesn't allow that, or if it has views, they come
from its files, and BIND's own `named-compilezone` applies the journals.
"""

from __future__ import annotations

import asyncio
from collections import ChainMap
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspen.base.files import describe_os_error, read_bounded
from aspen.base.limits import MIGRATE_READ_BYTES
from aspen.dns.dnssec.keys import DNSKEY_ALGORITHM_OFFSET, key_tag
from aspen.dns.dnssec.records import DNSKEY
from aspen.errors import ConfigError, InputError, MasterFileError, NetworkError, ZoneError
from aspen.tools.migrate import bind_evidence, machine
from aspen.tools.migrate.bind_processes import named_processes
from aspen.tools.migrate.bind_programs import Installation, compile_zone, read_installation, read_version
from aspen.tools.migrate.bind_staging import ZONE_INCLUDE
from aspen.tools.migrate.core import content
from aspen.tools.migrate.core.access import Addresses
from aspen.tools.migrate.core.bind import (
    BindHost,
    BindTranslation,
    BindZone,
    ZoneFiles,
    translate_views,
)
from aspen.tools.migrate.core.bind_listeners import candidate_addresses
from aspen.tools.migrate.core.bind_views import merge_views
from aspen.tools.migrate.core.description import (
    Progress,
    ServerDescription,
    ZoneDescription,
    ignore_progress,
    select_zones,
)
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.zone_checks import check_zone
from aspen.tools.migrate.key_files import read_key_directory, read_key_text
from aspen.tools.migrate.remote import RemoteServer, find_addresses, parse_address
from aspen.tools.migrate.root import OUR_ROOT, TOP, Root

# To find the address at which BIND serves the most zones to its own machine, this many are evaluated.
_MIGRATE_SERVER_ADDRESSES: Final = 8


async def read_bind(
    named_conf: Path,
    *,
    root: Path | None = None,
    server: str | None = None,
    view: str | None = None,
    zones: Collection[str] = (),
    key_directory: Path | None = None,
    progress: Progress = ignore_progress,
) -> ServerDescription:
    """Describe a BIND server. Run this on its machine, as a user who can read its files.

    `server` is its DNS address, which defaults to one in `listen-on`. `view` selects a single view instead of
    all, and `zones` selects zones. `key_directory` has DNSSEC keys that the configuration doesn't lead to.
    `root` is the root directory of its chroot or container, in which `named_conf` is then looked up.

    Raises `ConfigError`, also if the running server contradicts the files, `InputError` or `OSError`.
    """
    bind = await asyncio.to_thread(_open, named_conf, root)
    views = await asyncio.to_thread(_translate, bind, server, view)
    names = [zone.name for each in views for zone in each.server.zones]
    names += [rule.suffix for each in views for rule in each.server.forwards]
    selected = select_zones(names, zones)
    other_keys = await asyncio.to_thread(read_key_directory, key_directory, bind.root)
    for translation in views:
        await _read_view(translation, selected, bind, other_keys, progress)
    description = (
        views[0].server if len(views) == 1 else await asyncio.to_thread(merge_views, views, selected)
    )
    description.forwards = [rule for rule in description.forwards if rule.suffix in selected]
    if zones:
        description.narrow_to_selection()
    description.fill_problems()
    return description


async def _read_view(
    translation: BindTranslation,
    selected: Collection[str],
    bind: Installation,
    other_keys: content.PrivateKeys,
    progress: Progress,
) -> None:
    """Read the content and the NOTIFY targets of a view's selected zones, and drop its other zones."""
    description = translation.server
    bind_zones = [zone for zone in translation.zones if zone.description.name in selected]
    description.zones = [zone.description for zone in bind_zones]
    remote = RemoteServer(description.address, description.keys)
    answers = bind_evidence.AnswerCheck(bind, translation, remote)
    suffix = f" in view {translation.name}" if translation.has_views else ""
    for position, zone in enumerate(bind_zones, 1):
        progress(f"reading {zone.description.name}{suffix}", position, len(bind_zones))
        # If there are views, only the files tell for certain which view the records belong to.
        await _read_records(zone, bind, None if translation.has_views else remote)
        await answers.check(zone)
        await asyncio.to_thread(_complete_zone, zone, bind, other_keys)
    hosts = {name for zone in bind_zones for name in translation.notified_hosts(zone)}
    addresses = await find_addresses(hosts, description.zones, remote)
    for zone in bind_zones:
        translation.set_notify(zone, addresses)


def _open(named_conf: Path, directory: Path | None) -> Installation:
    """Read the configuration, and check it against the running processes."""
    root = OUR_ROOT if directory is None else Root(directory.absolute())
    if not root.directory.is_dir():
        raise InputError(f"the root {directory} is not a directory")
    if root.is_ours:
        bind = read_installation(root, named_conf.resolve(strict=True))
    else:
        bind = read_installation(root, root.inner_path(named_conf) or TOP / named_conf)
    processes = named_processes()
    if directory is None:
        bind_evidence.check_chroots(bind, processes)
    bind_evidence.check_reloaded(bind, processes)
    return bind


def _has_our_interfaces(root: Root) -> bool:
    """A container may have a network of its own, even if it answers at one of our addresses."""
    return root.is_ours or any(
        each.shares_our_network and each.has_root(root.directory) for each in named_processes()
    )


def _translate(bind: Installation, server: str | None, view: str | None) -> list[BindTranslation]:
    """Translate the configuration for the address at which BIND shows this machine the most zones."""
    configuration = bind.configuration
    version = read_version()
    has_our_interfaces = _has_our_interfaces(bind.root)
    interfaces = machine.interfaces()
    builtin_acls = {
        "localhost": Addresses.parse_all(interfaces.addresses),
        "localnets": Addresses.parse_all(interfaces.networks),
    }
    if server is None:
        candidates = candidate_addresses(configuration, interfaces.addresses)[:_MIGRATE_SERVER_ADDRESSES]
    else:
        candidates = [parse_address(server)]
    translations = []
    for address in candidates:
        known_acls = builtin_acls if has_our_interfaces and machine.is_local(address[0]) else {}
        host = BindHost(address, version, machine.source_address(address), known_acls)
        translations.append(translate_views(configuration, host, view))
        if not _hidden_zones(translations[-1]):
            break
    return min(translations, key=_hidden_zones)


def _hidden_zones(views: Sequence[BindTranslation]) -> int:
    return sum(not zone.is_visible for view in views for zone in view.zones)


async def _read_records(bind_zone: BindZone, bind: Installation, remote: RemoteServer | None) -> None:
    zone = bind_zone.description
    if remote is not None:
        with suppress(NetworkError, ZoneError.TransferFailed):  # The files have the same records.
            zone.records = await remote.transfer(zone.apex, zone.credentials)
    zone.source = "transfer" if zone.records else "files"
    if zone.records:
        zone.reference = "server"
        return
    try:
        text = await asyncio.to_thread(compile_zone, bind, zone.name, bind_zone.files)
        zone.records = content.read_zone_file(zone.apex, text)
    except (ConfigError, MasterFileError) as error:
        zone.reference = "server"
        if not zone.primaries:
            zone.error = f"BIND doesn't transfer it to us, and its file can't be read: {error}"
        elif bind_zone.notifies_name_servers:  # Aspen gets the records from the primaries.
            zone.findings.append(
                Finding(
                    Consequence.DIFFERENT_ANSWERS,
                    "its name servers are unknown, so only also-notify was carried over",
                )
            )


def _complete_zone(bind_zone: BindZone, bind: Installation, other_keys: content.PrivateKeys) -> None:
    """Add the comments and the DNSSEC keys to a zone that has its records."""
    zone = bind_zone.description
    if not (zone.error or zone.primaries):
        _read_comments(zone, bind_zone.files, bind)
    if bind_zone.update_policy is not None:
        zone.findings += bind_zone.update_policy.type_findings(zone.records)
    own_keys = content.read_private_keys(_private_files(zone, bind_zone.files, bind))
    check_zone(zone, ChainMap(own_keys, other_keys))


def _read_comments(zone: ZoneDescription, files: ZoneFiles, bind: Installation) -> None:
    if files.file is None or files.file_format != "text":
        return
    try:
        text = read_bounded(bind.locate(files.file), MIGRATE_READ_BYTES)
        content.read_comments(zone, text)
        if ZONE_INCLUDE.search(text):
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


def _private_files(zone: ZoneDescription, files: ZoneFiles, bind: Installation) -> Iterator[str]:
    """Yield the private key files of the zone's DNSKEY records, as far as they can be read."""
    directories = {files.key_directory, files.file.parent if files.file else files.directory}
    for dnskey in content.apex_rdatas(zone, DNSKEY):
        algorithm = dnskey[DNSKEY_ALGORITHM_OFFSET]
        name = f"K{zone.name.replace('/', '%2F')}+{algorithm:03}+{key_tag(dnskey):05}.private"
        for directory in directories:
            with suppress(OSError):  # `check_zone` reports missing keys.
                yield read_key_text(bind.locate(directory / name))
