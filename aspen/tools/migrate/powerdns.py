"""Reads a PowerDNS Authoritative Server through its HTTP API, which works with every backend."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import Final
from urllib.parse import quote

import aiohttp
import msgspec
from yarl import URL

from aspen.base.bodies import read_body
from aspen.base.limits import CLIENT_CONNECT_MS, MIGRATE_READ_BYTES, MIGRATE_READ_MS
from aspen.client.calls import check_header_value, with_scheme
from aspen.dns.client import parse_server
from aspen.dns.dnssec.records import KEY_TYPES
from aspen.dns.text.presentation import format_rdata, type_number
from aspen.dns.text.svcb import remove_automatic_hints
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_from_text
from aspen.errors import AspenError, ConfigError, NetworkError, ZoneError
from aspen.tools.migrate import machine
from aspen.tools.migrate.core import content
from aspen.tools.migrate.core.description import (
    KeyDescription,
    Progress,
    ServerDescription,
    ZoneDescription,
    absolute_name,
    ignore_progress,
    select_zones,
)
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.powerdns import (
    ApiCryptokey,
    ApiRecord,
    ApiRRset,
    ApiZone,
    GlobalSettings,
    ZoneTranslation,
    read_zone,
    reason_to_skip,
)
from aspen.tools.migrate.core.signing import can_move_keys
from aspen.tools.migrate.core.zone_checks import check_zone
from aspen.tools.migrate.remote import RemoteServer, find_addresses, parse_address

_SERVER_PATH: Final = "/api/v1/servers/localhost"
_WILDCARD_ADDRESSES: Final = ("0.0.0.0", "::")  # noqa: S104  They are recognized, not bound.
_UNSUPPORTED_SWITCHES: Final = {
    "autosecondary": "Aspen doesn't create zones on NOTIFY, but it can consume a catalog zone",
    "superslave": "Aspen doesn't create zones on NOTIFY, but it can consume a catalog zone",
    "views": "views and their networks aren't moved: create them with `aspen view set`",
}


class _Setting(msgspec.Struct):
    name: str
    value: str


class _Metadata(msgspec.Struct):
    kind: str
    metadata: list[str]


class _TsigKey(msgspec.Struct):
    id: str
    name: str
    algorithm: str
    key: str = ""


class _InternalServerError(NetworkError):
    """The API has responded with status 500."""


class _Api:
    """Sends GET requests to the API."""

    def __init__(self, session: aiohttp.ClientSession, base: URL) -> None:
        self._session = session
        self._base = str(base).rstrip("/").removesuffix(_SERVER_PATH).removesuffix("/api/v1")

    async def get[T](self, kind: type[T], *segments: str) -> T:
        """Return a resource below the server's. Raises `NetworkError`, which never quotes the response."""
        path = "/".join((_SERVER_PATH, *(quote(segment, safe="=") for segment in segments)))
        try:
            async with self._session.get(
                URL(self._base + path, encoded=True), allow_redirects=False
            ) as response:
                if response.status in (401, 403):
                    raise NetworkError("powerdns_refused", f"{self._base} rejects the API key")
                if response.status != 200:
                    failure = _InternalServerError if response.status == 500 else NetworkError
                    raise failure("powerdns_failed", f"GET {path} returned HTTP status {response.status}")
                body = await read_body(response, MIGRATE_READ_BYTES)
            if len(body) > MIGRATE_READ_BYTES:
                raise NetworkError("powerdns_failed", f"the response to GET {path} is too large")
            return msgspec.json.decode(body, type=kind)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            reason = f"no PowerDNS API answers at {self._base} ({type(error).__name__})"
            raise NetworkError(
                "powerdns_unreachable", f"{reason}: check `api` and `webserver-allow-from`"
            ) from None
        except msgspec.DecodeError, UnicodeDecodeError:
            raise NetworkError("powerdns_failed", f"GET {path} didn't return what PowerDNS does") from None


async def read_powerdns(
    url: str,
    api_key: str,
    *,
    server: str | None = None,
    zones: Collection[str] = (),
    progress: Progress = ignore_progress,
) -> ServerDescription:
    """Describe the PowerDNS server whose web server is at `url`.

    `server` is its DNS address, which defaults to the one in its configuration. `zones` selects zones.
    Raises `ConfigError`, `InputError` or `NetworkError`.
    """
    base = _parse_url(url)
    headers = {"X-API-Key": check_header_value("the API key", api_key)}
    timeout = aiohttp.ClientTimeout(total=MIGRATE_READ_MS / 1_000, sock_connect=CLIENT_CONNECT_MS / 1_000)
    async with aiohttp.ClientSession(headers=headers, timeout=timeout) as session:
        api = _Api(session, base)
        settings = GlobalSettings({item.name: item.value for item in await api.get(list[_Setting], "config")})
        address = _default_address(base, settings) if server is None else parse_address(server)
        description = ServerDescription(address, keys=await _read_tsig_keys(api))
        for name, reason in _UNSUPPORTED_SWITCHES.items():
            if settings.is_on(name):
                description.findings.append(Finding(Consequence.NOT_MOVED, f"{name}: {reason}"))
        documents = await _list_zones(api, description, zones)
        remote = RemoteServer(address, description.keys)
        translations = []
        for position, document in enumerate(documents, 1):
            progress(f"reading {document.name}", position, len(documents))
            try:
                translations.append(await _read_zone(api, document, settings, remote))
            except AspenError as error:
                description.zones.append(read_zone(document))
                description.zones[-1].error = str(error)
    description.zones += [translation.zone for translation in translations]
    hosts = {host for translation in translations for host in translation.needed_hosts()}
    addresses = await find_addresses(hosts, description.zones, remote)
    own = await asyncio.to_thread(_own_addresses, address[0], settings)
    for translation in translations:
        translation.translate(addresses, own)
    if zones:
        description.narrow_to_selection()
    description.fill_problems()
    return description


def _parse_url(text: str) -> URL:
    with suppress(ValueError):
        url = URL(with_scheme(text))
        if url.scheme in ("http", "https") and url.host and not (url.user or url.password or url.query):
            return url
    raise ConfigError("the URL of PowerDNS must look like http://127.0.0.1:8081, without credentials")


def _default_address(base: URL, settings: GlobalSettings) -> tuple[str, int]:
    """Return the first address that PowerDNS listens on, or the web server's host for a wildcard address."""
    port = int(next(iter(settings.words("local-port")), "53"))
    listener = next(iter(settings.words("local-address")), "0.0.0.0")  # noqa: S104
    host, listener_port = parse_server(listener)
    has_port = listener.endswith(f":{listener_port}") and listener != host
    return (base.host or host) if host in _WILDCARD_ADDRESSES else host, listener_port if has_port else port


def _own_addresses(host: str, settings: GlobalSettings) -> set[str]:
    """Return the addresses that PowerDNS listens on, as far as they are known."""
    listeners = {parse_server(listener)[0] for listener in settings.words("local-address")}
    if listeners.intersection(_WILDCARD_ADDRESSES) and machine.is_local(host):
        listeners.update(machine.interfaces().addresses)
    return {host, *listeners}


async def _read_tsig_keys(api: _Api) -> dict[str, KeyDescription]:
    keys = {}
    for listed in await api.get(list[_TsigKey], "tsigkeys"):
        key = await api.get(_TsigKey, "tsigkeys", listed.id)  # The list omits the secrets.
        name = absolute_name(key.name)
        keys[name] = KeyDescription(name, key.algorithm.removesuffix("."), key.key)
    return keys


async def _list_zones(api: _Api, description: ServerDescription, wanted: Collection[str]) -> list[ApiZone]:
    movable = {}
    for document in await api.get(list[ApiZone], "zones"):
        if reason := reason_to_skip(document):
            description.findings.append(
                Finding(Consequence.NOT_MOVED, f"{document.name} was not moved, because {reason}")
            )
        else:
            movable[absolute_name(document.name)] = document
    return [movable[name] for name in sorted(select_zones(movable, wanted))]


async def _read_zone(
    api: _Api, listed: ApiZone, settings: GlobalSettings, remote: RemoteServer
) -> ZoneTranslation:
    metadata = {
        item.kind: item.metadata for item in await api.get(list[_Metadata], "zones", listed.id, "metadata")
    }
    try:
        document = await api.get(ApiZone, "zones", listed.id)
    except _InternalServerError as error:
        translation = ZoneTranslation(read_zone(listed), listed, metadata, settings)
        await _transfer_instead(translation.zone, remote, error)
    else:
        frozen = await _freeze_automatic_hints(document, remote)
        translation = ZoneTranslation(read_zone(document), document, metadata, settings)
        translation.zone.findings += [
            Finding(Consequence.NOTE, f"{rrset.name} {rrset.type}: `auto` hints became fixed addresses")
            for rrset in frozen
        ]
    check_zone(translation.zone, await _read_dnssec(api, listed.id, translation, remote))
    return translation


async def _transfer_instead(zone: ZoneDescription, remote: RemoteServer, api_error: NetworkError) -> None:
    """Read a zone that has a row which the API can't parse, such as a TXT record without quotes."""
    advice = "repair the row that `pdnsutil check-zone` reports, or any disabled row with invalid data"
    try:
        records = await remote.transfer(zone.apex, zone.credentials)
    except (NetworkError, ZoneError.TransferFailed) as error:
        raise NetworkError(
            "powerdns_failed",
            f"{api_error}, and a transfer failed too ({error}): {advice}, or allow this machine to transfer "
            "the zone",
        ) from None
    zone.source = "transfer"
    zone.records = [
        record._replace(rrtype=ALIAS) if record.rrtype == content.POWERDNS_ALIAS else record
        for record in records
    ]
    zone.is_exact_copy &= zone.records == records
    message = (
        "PowerDNS's API fails on it, so it was transferred, without comments and disabled records. To get "
        f"those, {advice}"
    )
    zone.findings.append(Finding(Consequence.NOTE, message))


async def _read_dnssec(
    api: _Api, zone_id: str, translation: ZoneTranslation, remote: RemoteServer
) -> content.PrivateKeys:
    """Describe how PowerDNS signs a zone, and return the private keys."""
    zone = translation.zone
    listed_keys = await api.get(list[ApiCryptokey], "zones", zone_id, "cryptokeys")
    zone.is_signed_by_server = not translation.is_presigned and any(key.active for key in listed_keys)
    if translation.is_secondary:
        return {}
    keys = [await api.get(ApiCryptokey, "zones", zone_id, "cryptokeys", str(key.id)) for key in listed_keys]
    private_keys = content.read_private_keys(key.privatekey for key in keys)
    if not translation.is_presigned:
        translation.set_keys(keys)
        if keys:
            await _read_key_records(zone, remote)
    if translation.is_presigned or not can_move_keys(zone, private_keys):
        # The zone needs the old server's signatures, which only a transfer has.
        with suppress(NetworkError, ZoneError.TransferFailed):  # `check_zone` reports the consequence.
            zone.records = await remote.transfer(zone.apex, zone.credentials)
            zone.source = "transfer"
    return private_keys


async def _read_key_records(zone: ZoneDescription, remote: RemoteServer) -> None:
    """Ask for the DNSKEY, CDS and CDNSKEY records, which depend on keys, rows, metadata and settings."""
    rrsets = [(zone.apex, rrtype) for rrtype in sorted(KEY_TYPES)]
    try:
        replies = await remote.query_all(zone.apex, rrsets, zone.credentials)
    except NetworkError as error:
        zone.findings.append(
            Finding(Consequence.NOT_COMPARED, f"its CDS and CDNSKEY records are unknown: {error}")
        )
        return
    zone.records = [record for record in zone.records if (record.owner, record.rrtype) not in rrsets]
    zone.records += [record for reply in replies for record in reply.records]


async def _freeze_automatic_hints(document: ApiZone, remote: RemoteServer) -> list[ApiRRset]:
    """Replace records that have `ipv4hint=auto` with those that PowerDNS serves, and return their RRsets."""
    rrsets = [
        rrset
        for rrset in document.rrsets
        if rrset.type in ("SVCB", "HTTPS") and any("hint=auto" in record.content for record in rrset.records)
    ]
    if not rrsets:
        return []
    questions = [(name_from_text(rrset.name).lower(), type_number(rrset.type)) for rrset in rrsets]
    try:
        replies = await remote.query_all(name_from_text(document.name).lower(), questions, (None,))
    except NetworkError:
        return []  # `read_zone` reports the records.
    for rrset, reply in zip(rrsets, replies, strict=True):
        served = [ApiRecord(format_rdata(record.rrtype, record.rdata)) for record in reply.records]
        disabled = [record.content for record in rrset.records if record.disabled]
        rrset.records = [*served, *(ApiRecord(remove_automatic_hints(text), True) for text in disabled)]
    return rrsets
