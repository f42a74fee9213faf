"""A description of a name server in Aspen's terms. Each source produces one, and `apply` consumes it."""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Self

from msgspec import UNSET
from msgspec.structs import asdict, replace

from aspen.base.limits import ZONE_SETTING_ENTRIES
from aspen.dns.dnssec.keys import StoredKey, ZoneKey
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import ALIAS, SOA
from aspen.dns.wire.name import name_from_text, name_to_text, relative_to
from aspen.dns.wire.tsig import TsigKey
from aspen.dns.zones.annotation import comment_to_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.tsig_keys import make_key
from aspen.dns.zones.update_rules import has_self_rule
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, soa_serial
from aspen.dns.zones.zone_file import record_text
from aspen.errors import InputError
from aspen.operations.zone_data import Comment, ZoneSettings
from aspen.tools.migrate.core.findings import Consequence, Finding, messages

RRsetKey = tuple[bytes, int]
"""An owner name in lower-cased wire format, and a type."""
Progress = Callable[[str, int, int], None]
"""Receives the current step, such as `reading example.com.`, its position and the number of such steps."""


def ignore_progress(_step: str, _position: int, _total: int) -> None:
    """The default `Progress`."""


@dataclass
class KeyDescription:
    """A TSIG key."""

    name: str
    """The absolute, lower-cased name."""
    algorithm: str
    secret: str = field(repr=False)
    """The secret in base64."""
    update_rules: tuple[str, ...] = ()
    """The names and types that the key may update. If empty, only the zones' settings restrict it."""

    def to_key(self) -> TsigKey:
        """Validate the key. Raises `InputError`."""
        try:
            secret = base64.b64decode(self.secret, validate=True)
        except ValueError:
            raise InputError("the key's secret is not base64") from None
        return make_key(self.name, self.algorithm, secret, self.update_rules, allow_short_secret=True)


@dataclass
class ViewDescription:
    """A view, with the lists that `aspen view set` takes."""

    name: str
    networks: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    secondaries: tuple[str, ...] = ()


@dataclass
class ForwardDescription:
    """A forwarding rule."""

    suffix: str
    servers: tuple[str, ...]
    view: str = ""
    findings: list[Finding] = field(default_factory=list)
    """How the rule differs from what the old server does."""


@dataclass
class ZoneDescription:
    """A zone with its content and settings, or all that one view shows of a zone."""

    apex: bytes
    settings: ZoneSettings = field(default_factory=ZoneSettings)
    chosen_settings: Mapping[str, Any] | None = None
    """If the old server's settings can't be read, these replace `settings`. All others are left alone."""
    primaries: tuple[str, ...] = ()
    """The primaries of a secondary zone, as `ADDRESS:PORT[#KEY]`. A primary zone has none."""
    records: list[ZoneRecord] = field(default_factory=list, repr=False)
    """The served records. They include DNSSEC records only if the zone is presigned."""
    disabled: list[ZoneRecord] = field(default_factory=list, repr=False)
    comments: dict[RRsetKey, list[Comment]] = field(default_factory=dict, repr=False)
    source: str = ""
    """Where the records were read: `transfer`, `files` or `api`."""
    signing_keys: tuple[StoredKey, ...] = field(default=(), repr=False)
    presigned: bool = False
    """True if the zone is signed, but its keys can't be moved."""
    is_exact_copy: bool = True
    """False if Aspen will transfer other records than the old server does, such as its own signatures."""
    announced_serials: tuple[int, ...] = ()
    """The serials that the old server shows to its secondaries, if they differ from the one in `records`."""
    credentials: tuple[str | None, ...] = (None,)
    """The TSIG keys with which the old server may show us this zone. None stands for unsigned requests."""
    problems: list[str] = field(default_factory=list)
    """The messages of `findings` as the reader left them. A caller may add its own to the report."""
    error: str = ""
    """If set, the zone can't be moved at all, for this reason."""
    view: str = ""
    """The view, if this describes a variant. A variant has the settings of its zone."""
    variants: list[ZoneDescription] = field(default_factory=list)
    """What other views show of this zone, even if that is the same."""
    reference: Literal["server", "files", "none"] = "server"
    """What the result is compared with. `files` means `records`, for a view that we can't query."""
    uncompared: tuple[int, ...] = ()
    """The types at the apex that are known to differ from the old server's, as `findings` explains."""
    is_signed_by_server: bool = False
    """True if the old server is configured to sign the zone, whether or not `records` show it."""
    active_dnskeys: tuple[bytes, ...] | None = None
    """The DNSKEY data of the keys that sign the zone. If None, the signatures in `records` tell."""
    key_records: list[ZoneRecord] = field(default_factory=list, repr=False)
    """The DNSKEY, CDS and CDNSKEY records to publish beside those that Aspen generates."""
    uses_nsec3: bool = False
    """True if `signing_keys` are to sign the zone with NSEC3."""
    nsec3_changes: set[str] = field(default_factory=set)
    """How Aspen's NSEC3 chain will differ from the old server's."""
    findings: list[Finding] = field(default_factory=list)
    """What can't be carried over."""
    commented_rdatas: dict[RRsetKey, list[bytes]] = field(default_factory=dict, repr=False)
    """The data of the record that each of an RRset's `comments` is about, as far as that is known."""

    @property
    def name(self) -> str:
        return f"{name_to_text(self.apex)}.{self.view}" if self.view else name_to_text(self.apex)

    @property
    def serial(self) -> int | None:
        return find_serial(self.apex, self.records)

    @property
    def dnskeys(self) -> list[ZoneRecord]:
        """The DNSKEY records of a zone whose keys are moved."""
        own = [ZoneRecord(self.apex, DNSKEY, 0, ZoneKey(key).dnskey) for key in self.signing_keys]
        return own + self.other_dnskeys

    @property
    def other_dnskeys(self) -> list[ZoneRecord]:
        return [record for record in self.key_records if record.rrtype == DNSKEY]

    def with_added_problems(self) -> Self:
        variants = [variant.with_added_problems() for variant in self.variants]
        return dataclasses.replace(self, findings=_all_findings(self), variants=variants)

    def zone_file(self, serial: int) -> Iterator[str]:
        """Yield the lines of a zone file that has this serial, including comments and disabled records."""
        remaining = {rrset: dict(enumerate(comments)) for rrset, comments in self.comments.items()}

        def line(record: ZoneRecord) -> str:
            """A comment on a record's line stays with that record."""
            rrset = (record.owner, record.rrtype)
            rdatas = self.commented_rdatas.get(rrset, [])
            comment = None
            if record.rrtype not in (SOA, ALIAS) and record.rdata in rdatas:
                comment = remaining.get(rrset, {}).pop(rdatas.index(record.rdata), None)
            ending = "" if comment is None else " " + comment_to_text(comment)
            return f"{record_text(record)}{ending}\n"

        for record in self.records:
            if record.rrtype == SOA:
                record = record._replace(rdata=_with_serial(record.rdata, serial))
            yield line(record)
        for record in self.disabled:
            yield f";aspen-disabled {line(record)}"
        for (owner, rrtype), comments in remaining.items():
            for comment in comments.values():
                yield f";aspen-comment {name_to_text(owner)} {type_name(rrtype)} {comment_to_text(comment)}\n"


@dataclass
class ServerDescription:
    """Everything that a migration moves, and what it can't."""

    address: tuple[str, int]
    """The host and port at which the old server answers DNS queries."""
    zones: list[ZoneDescription] = field(default_factory=list)
    keys: dict[str, KeyDescription] = field(default_factory=dict)
    """The TSIG keys by name."""
    problems: list[str] = field(default_factory=list)
    """The messages of `findings` as the reader left them. A caller may add its own to the report."""
    views: list[ViewDescription] = field(default_factory=list)
    forwards: list[ForwardDescription] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    """What can't be carried over, apart from the findings of the zones that are moved."""
    omits_views: bool = False
    """True if the operator has selected one of several views."""

    def fill_problems(self) -> None:
        """Copy the messages of all findings to `problems`. This is the last step of each reader."""
        self.problems = messages(self.findings)
        for zone in self.zones:
            for each in (zone, *zone.variants):
                each.problems = messages(each.findings)

    def with_added_problems(self) -> Self:
        """Return a copy that has a finding for each message that the caller has added to `problems`."""
        zones = [zone.with_added_problems() for zone in self.zones]
        return dataclasses.replace(self, findings=_all_findings(self), zones=zones)

    def narrow_to_selection(self) -> None:
        """Account for the operator's choice of some zones: all others are meant to stay behind."""
        self.drop_unused_keys()
        self.findings = [
            finding.as_note() if finding.consequence is Consequence.NOT_MOVED else finding
            for finding in self.findings
        ]

    def drop_unused_keys(self) -> None:
        """Leave out the keys that none of the zones and views needs."""
        used = {name for zone in self.zones for name in (*key_names(zone), *zone.credentials)}
        used.update(name for zone in self.zones for variant in zone.variants for name in variant.credentials)
        used.update(name for view in self.views for name in view.keys)
        for name in self.keys.keys() - used:
            if not any(has_self_access(zone.settings, zone.apex, name) for zone in self.zones):
                del self.keys[name]


def absolute_name(text: str) -> str:
    """Normalize the name of a zone or a key. Raises `DnsWireError`."""
    return name_to_text(name_from_text(text).lower())


def is_within(name: bytes, ancestor: bytes) -> bool:
    """Return True if `name` is `ancestor` or a name below it."""
    return relative_to(name, ancestor) is not None


def find_serial(apex: bytes, records: Iterable[ZoneRecord]) -> int | None:
    soas = (record for record in records if record.rrtype == SOA and record.owner == apex)
    return next((soa_serial(soa.rdata) for soa in soas), None)


def _with_serial(soa: bytes, serial: int) -> bytes:
    names = soa[:-SOA_NUMBERS_BYTES]
    timers = soa[4 - SOA_NUMBERS_BYTES :]  # The serial is the first of the 32-bit numbers.
    return names + serial.to_bytes(4, "big") + timers


def _all_findings(description: ServerDescription | ZoneDescription) -> list[Finding]:
    known = set(messages(description.findings))
    added = (problem for problem in description.problems if problem not in known)
    return [*description.findings, *(Finding(Consequence.UNCHECKED, problem) for problem in added)]


def format_target(host: str, port: int, key: str | None = None) -> str:
    """Format a primary or a NOTIFY target as zone settings have it."""
    endpoint = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return endpoint if key is None else f"{endpoint}#{key}"


def bounded(entries: Sequence[str], what: str, findings: list[Finding]) -> tuple[str, ...]:
    """Return as many distinct entries as a zone setting can hold, and report the rest."""
    distinct = tuple(dict.fromkeys(entries))
    if omitted := distinct[ZONE_SETTING_ENTRIES:]:
        findings.append(
            Finding(
                Consequence.REFUSED,
                f"{what} needs {len(distinct)} entries, but the limit is {ZONE_SETTING_ENTRIES}; "
                f"{omitted[0]} and the entries after it were left out, so they are no longer served",
            )
        )
    return distinct[:ZONE_SETTING_ENTRIES]


def settings_to_json(settings: ZoneSettings) -> dict[str, Any]:
    """Return all settings as the HTTP API does, including those that have their default."""
    values = {name: value for name, value in asdict(settings).items() if value is not UNSET}
    return {name: list(value) if isinstance(value, tuple) else value for name, value in values.items()}


def key_of(entry: str) -> str:
    """Return the key in an entry of the form `…#KEY`, or an empty string if there is none."""
    return entry.partition("#")[2]


def update_key_names(update_keys: Sequence[str], update_acl: Sequence[str]) -> set[str]:
    """Return the keys that a zone's settings list for dynamic updates."""
    names = (*update_keys, *map(key_of, update_acl))
    return {absolute_name(name) for name in names if name}


def key_names(zone: ZoneDescription) -> set[str]:
    """Return the keys that a zone refers to by name."""
    settings = zone.settings
    entries = (*settings.transfer_acl, *settings.update_acl, *settings.notify, *zone.primaries)
    return {*filter(None, map(key_of, entries)), *settings.transfer_keys, *settings.update_keys}


def has_self_access(settings: ZoneSettings, apex: bytes, key: str) -> bool:
    """Return True if the self rules of a zone let a key update some name in it."""
    name = name_from_text(key)
    is_related = is_within(name, apex) or is_within(apex, name)
    return is_related and has_self_rule(settings, apex, name)


def without_update_keys(settings: ZoneSettings, keys: Collection[str]) -> ZoneSettings:
    """Remove the permission of these keys to update the zone."""
    return replace(
        settings,
        update_acl=tuple(entry for entry in settings.update_acl if key_of(entry) not in keys),
        update_keys=tuple(key for key in settings.update_keys if key not in keys),
    )


def without_keys(settings: ZoneSettings, keys: Collection[str]) -> ZoneSettings:
    """Remove every entry that refers to one of these keys."""
    settings = without_update_keys(settings, keys)
    return replace(
        settings,
        transfer_acl=tuple(entry for entry in settings.transfer_acl if key_of(entry) not in keys),
        transfer_keys=tuple(key for key in settings.transfer_keys if key not in keys),
        notify=tuple(entry for entry in settings.notify if key_of(entry) not in keys),
    )


def select_zones(names: Collection[str], wanted: Collection[str]) -> set[str]:
    """Return the `wanted` zones, or all of `names` if none is wanted. Raises `InputError`."""
    selected = set(map(absolute_name, wanted))
    if unknown := sorted(selected - set(names)):
        raise InputError(f"the old server has no zone {unknown[0]} that can be moved")
    return selected or set(names)
