"""Stops a migration if the files that were read evidently aren't those that the running BIND has loaded.

Access rules come from the files alone, so the wrong files could make a private zone public. BIND doesn't
reveal its configuration, but its process and its answers can contradict the files.

All checks raise `ConfigError`.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path, PurePath
from typing import Final

from aspen.base.files import read_bounded
from aspen.base.limits import MIGRATE_QUERY_MS, ZONE_TTL_DEFAULT_S
from aspen.dns.exchange import TcpSession
from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.wire.message import AXFR, RCODE_MASK, RCODE_OFFSET, SOA, Rcode, build_query, matches_query
from aspen.errors import ConfigError, MasterFileError
from aspen.tools.migrate.bind_processes import NamedProcess
from aspen.tools.migrate.bind_programs import Installation, read_installation
from aspen.tools.migrate.core.access import EVERYWHERE, Addresses
from aspen.tools.migrate.core.bind import BindHost, BindTranslation, BindZone
from aspen.tools.migrate.core.description import find_serial
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.named_conf import Scope
from aspen.tools.migrate.remote import RemoteServer
from aspen.tools.migrate.root import Root

# This much of a file is read to find a zone's serial or a process ID.
_MIGRATE_FILE_HEAD_BYTES: Final = 65_536

_DEFAULT_PID_FILE: Final = "/run/named/named.pid"
_RELOAD: Final = "Run `rndc reload` first, or restart BIND if it can't rewrite its PID file"
_RELOAD_OR_ROOT: Final = (
    "If they were edited, run `rndc reload`. If BIND runs in a chroot or a container, give its root in "
    "--root. Otherwise, select the other zones with --zone, and move this one with `aspen migrate axfr`"
)


def _contradiction(evidence: str, advice: str = _RELOAD_OR_ROOT) -> ConfigError:
    return ConfigError(f"these aren't the files that BIND has loaded: {evidence}. {advice}")


# --- the process --------------------------------------------------------------------------------


def check_chroots(bind: Installation, processes: Sequence[NamedProcess]) -> None:
    """Stop if the main file, which was read without a root, means something else to a BIND in a chroot."""
    main = Path(bind.files[0])
    for process in processes:
        if process.chroot is None:
            continue
        root = Root(process.chroot.resolve())
        inner = root.inner_path(main)
        if inner is None and main not in process.configurations:
            continue
        with suppress(ConfigError):  # What can't be read isn't known to be the same.
            if read_installation(root, inner or main).configuration == bind.configuration:
                continue  # Red Hat mounts the same files in the chroot.
        raise _contradiction(
            f"it runs in the chroot {process.chroot}",
            f"Add `--root {process.chroot}`, or `--root /` if you mean another BIND",
        )


def check_reloaded(bind: Installation, processes: Sequence[NamedProcess]) -> None:
    """Stop if the configuration is newer than the PID file, which BIND writes whenever it loads it."""
    options = Scope(tuple(bind.configuration.find_all("options")))
    with suppress(OSError):  # There may be no PID file.
        pid_file = bind.locate(
            PurePath(options.value("directory"), options.value("pid-file", _DEFAULT_PID_FILE))
        )
        pid = read_bounded(pid_file, _MIGRATE_FILE_HEAD_BYTES).decode(errors="replace").strip()
        loaded = [bind.locate(path) for each in processes if each.pid == pid for path in each.configurations]
        if not any(file.exists() and file.samefile(bind.locate(bind.files[0])) for file in loaded):
            return
        for file in map(bind.locate, bind.files):
            if pid_file.stat().st_mtime < file.stat().st_mtime <= time.time():
                raise _contradiction(f"{file} was changed after the last reload", _RELOAD)


# --- the answers --------------------------------------------------------------------------------


class AnswerCheck:
    """Holds the answers of the running server against the files of one view."""

    def __init__(self, bind: Installation, view: BindTranslation, remote: RemoteServer) -> None:
        self._bind = bind
        self._view = view
        self._remote = remote
        self._has_timed_out = False

    async def check(self, zone: BindZone) -> None:
        """Stop if BIND's answers for a zone, whose records have been read, contradict the files."""
        description = zone.description
        queries, transfers, _ = zone.access
        probes = [("queries", SOA, queries)]
        if description.source != "transfer" or description.credentials != (None,):
            probes.append(("transfers", AXFR, transfers))
        for kind, rrtype, access in probes:
            if _includes_us(access.unsigned, self._view.host) and await self._refuses(
                description.apex, rrtype
            ):
                raise _contradiction(
                    f"they allow us {kind} of {description.name}, which {self._remote} refuses"
                )
        may_reach_other_view = self._view.has_views and not self._view.host.shares_our_network
        if description.primaries or may_reach_other_view:
            return
        if description.source == "transfer":
            served = description.serial
        else:
            served = await self._remote.serial(description.apex, description.credentials)
        if served is not None:
            await asyncio.to_thread(_check_zone_file, self._bind, self._view.host, zone, served)

    async def _refuses(self, apex: bytes, rrtype: int) -> bool:
        """Silence and server failures don't count, because they have other causes too."""
        if self._has_timed_out:
            return False
        query = build_query(secrets.randbits(16), apex, rrtype, 0)
        try:
            async with asyncio.timeout(MIGRATE_QUERY_MS / 1_000):
                with closing(await TcpSession.open(self._view.host.address)) as session:
                    session.send(query)
                    reply = await session.receive()
        except (OSError, UnicodeError) as error:
            self._has_timed_out = isinstance(error, TimeoutError)
            return False
        return matches_query(reply, query) and reply[RCODE_OFFSET] & RCODE_MASK == Rcode.REFUSED


def _includes_us(addresses: Addresses, host: BindHost) -> bool:
    """On the way to another machine or into a container, our address may be translated into any other."""
    if host.shares_our_network and host.client_address is not None:
        return host.client_address in addresses
    return addresses == EVERYWHERE


def _check_zone_file(bind: Installation, host: BindHost, zone: BindZone, served: int) -> None:
    files = zone.files
    description = zone.description
    if files.file is None:
        return
    with suppress(OSError, MasterFileError):  # An unreadable file is no evidence, and is reported elsewhere.
        file = bind.locate(files.file)
        if not file.exists():
            if not _is_copied_configuration(bind, host):
                raise _contradiction(f"it serves {description.name}, but {file} doesn't exist")
            message = "its file isn't here, so check that BIND has loaded this copy of the configuration"
            description.findings.append(Finding(Consequence.UNCHECKED, message))
        elif files.file_format == "text" and files.inline_signing is False:
            stored = _serial_in(file, description.apex)
            if stored not in (None, served) and not bind.locate(files.journal).exists():
                raise _contradiction(
                    f"it serves {description.name} with the serial {served}, but {file} has {stored}"
                )


def _is_copied_configuration(bind: Installation, host: BindHost) -> bool:
    """Return True for another machine's configuration that includes nothing outside its own directory."""
    is_self_contained = all(file.is_relative_to(bind.base) for file in bind.files)
    return bind.root.is_ours and not host.shares_our_network and is_self_contained


def _serial_in(file: Path, apex: bytes) -> int | None:
    reader = ZoneFileReader(apex, ZONE_TTL_DEFAULT_S, on_error=lambda _error: None)
    with file.open("rb") as stream:
        return find_serial(
            apex, (entry.record for entry in reader.feed(stream.read(_MIGRATE_FILE_HEAD_BYTES)))
        )
