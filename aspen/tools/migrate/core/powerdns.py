"""Translates the documents of the PowerDNS API into zone descriptions.

A zone's access rules are a combination of its metadata and the server's global settings. This module merges
the two into equivalent metadata, which `aspen.dns.zones.powerdns_metadata` turns into zone settings.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import Final

import msgspec
from msgspec.structs import replace

from aspen.base.limits import DNSSEC_DNSKEY_TTL_S
from aspen.dns.dnssec.records import DNSKEY, NSEC3PARAM
from aspen.dns.text.presentation import parse_rdata, type_number
from aspen.dns.text.tokens import decode_word, split_words
from aspen.dns.wire.message import ALIAS, DNAME, TXT
from aspen.dns.wire.name import ROOT, name_from_text, name_to_text
from aspen.dns.wire.notification import parse_target
from aspen.dns.wire.rdata import character_strings
from aspen.dns.zones import powerdns_metadata as kinds
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import ConfigError, InputError
from aspen.operations.zone_data import Comment
from aspen.tools.migrate.core import content
from aspen.tools.migrate.core.access import NOWHERE, Addresses
from aspen.tools.migrate.core.description import ZoneDescription, absolute_name, bounded, format_target
from aspen.tools.migrate.core.findings import Consequence, Finding

_AUTO_NS: Final = "AUTO-NS"
_PRIMARY: Final = ("Master", "Primary")
_SECONDARY: Final = ("Slave", "Secondary")
_DNSSEC_KINDS: Final = ("PRESIGNED", "NSEC3PARAM", "NSEC3NARROW", "PUBLISH-CDS", "PUBLISH-CDNSKEY")
"""The kinds of metadata that are handled together with the zone's keys."""
_LOST_METADATA: Final = {
    kinds.TRANSFER_NETWORKS: Consequence.REFUSED,
    kinds.TRANSFER_KEYS: Consequence.REFUSED,
    kinds.UPDATE_NETWORKS: Consequence.REFUSED,
    "FORWARD-DNSUPDATE": Consequence.REFUSED,
    "GSS-ACCEPTOR-PRINCIPAL": Consequence.REFUSED,
    "GSS-ALLOW-AXFR-PRINCIPAL": Consequence.REFUSED,
    kinds.ALSO_NOTIFY: Consequence.DIFFERENT_ANSWERS,
    "LUA-AXFR-SCRIPT": Consequence.DIFFERENT_ANSWERS,
    "SIGNALING-ZONE": Consequence.DIFFERENT_ANSWERS,
}
"""The kinds of metadata that clients miss if they can't be carried over."""
_EVALUATING_SWITCHES: Final = {DNAME: "dname-processing", ALIAS: "expand-alias"}
"""PowerDNS follows records of these types only if a switch is on."""
_TEXT_TYPES: Final = (TXT, 99)  # TXT and SPF
_CATALOG_HINTS: Final = {
    "Producer": "create a catalog with `aspen zone catalog`",
    "Consumer": "its member zones become ordinary secondary zones (see also `aspen zone consume`)",
}


class ApiRecord(msgspec.Struct):
    content: str
    disabled: bool = False


class ApiComment(msgspec.Struct):
    content: str
    account: str = ""
    modified_at: int = 0


class ApiRRset(msgspec.Struct):
    name: str
    type: str
    ttl: int = 0
    records: list[ApiRecord] = []
    comments: list[ApiComment] = []


class ApiZone(msgspec.Struct):
    id: str
    name: str
    kind: str
    account: str = ""
    masters: list[str] = []
    edited_serial: int = 0
    """The serial after `SOA-EDIT`."""
    notified_serial: int = 0
    rrsets: list[ApiRRset] = []


class ApiCryptokey(msgspec.Struct):
    id: int
    dnskey: str
    active: bool = False
    published: bool = True
    privatekey: str = ""

    def __repr__(self) -> str:
        return f"ApiCryptokey({self.id})"  # Leave out the private key.


class GlobalSettings:
    """The settings in `pdns.conf`, including those that have their default."""

    def __init__(self, values: Mapping[str, str]) -> None:
        self._values = values

    def is_on(self, *names: str) -> bool:
        """Return True if a switch is on under any of its names."""
        return any(self._values.get(name, "no") not in ("no", "off") for name in names)

    def words(self, name: str) -> list[str]:
        return self._values.get(name, "").replace(",", " ").split()


def reason_to_skip(zone: ApiZone) -> str:
    """Return why a zone can't be moved, or an empty string."""
    if ".." in zone.name:
        return (
            "it is a variant: create its view with `aspen view set`, and use `aspen zone import ZONE..VIEW`"
        )
    if zone.kind not in ("Native", *_PRIMARY, *_SECONDARY):
        return f"it is of kind {zone.kind}: {_CATALOG_HINTS.get(zone.kind, 'Aspen has no such zones')}"
    return ""


def read_zone(document: ApiZone) -> ZoneDescription:
    """Return a zone with its records, disabled records and comments."""
    zone = ZoneDescription(name_from_text(document.name).lower(), source="api")
    zone.announced_serials = tuple(filter(None, (document.edited_serial, document.notified_serial)))
    for rrset in document.rrsets:
        try:
            _read_rrset(zone, rrset)
        except InputError as error:
            reason = "Aspen doesn't run scripts" if rrset.type == "LUA" else error
            is_served = not all(record.disabled for record in rrset.records)
            consequence = Consequence.DIFFERENT_ANSWERS if is_served else Consequence.NOTE
            zone.findings.append(Finding(consequence, f"{rrset.name} {rrset.type} was left out: {reason}"))
            zone.is_exact_copy = False
    return zone


def _read_rrset(zone: ZoneDescription, rrset: ApiRRset) -> None:
    owner = name_from_text(rrset.name).lower()
    rrtype = ALIAS if rrset.type == "ALIAS" else type_number(rrset.type)
    rdatas = [_parse_content(rrtype, record.content) for record in rrset.records]
    for record, rdata in zip(rrset.records, rdatas, strict=True):
        (zone.disabled if record.disabled else zone.records).append(
            ZoneRecord(owner, rrtype, rrset.ttl, rdata)
        )
    if rrset.comments:
        comments = [Comment(item.content, item.account, item.modified_at) for item in rrset.comments]
        zone.comments[owner, rrtype] = comments
        zone.commented_rdatas[owner, rrtype] = rdatas  # PowerDNS-Admin pairs the lists by position.
    if rrtype == ALIAS:
        zone.is_exact_copy = False  # Aspen transfers the target's addresses instead.


def _parse_content(rrtype: int, text: str) -> bytes:
    if rrtype == ALIAS:
        return name_from_text(text)
    if rrtype in _TEXT_TYPES:  # PowerDNS splits strings that are too long when it serves them.
        return b"".join(character_strings(decode_word(word)) for word in split_words(text))
    return parse_rdata(rrtype, split_words(text), ROOT)


def _netmask_group(entries: Iterable[str], findings: list[Finding]) -> Addresses:
    """Evaluate a list of networks, in which `!` negates and the longest matching prefix decides."""
    try:
        networks = [(ip_network(entry.strip("! "), strict=False), "!" in entry) for entry in entries]
    except ValueError as error:
        findings.append(
            Finding(Consequence.REFUSED, f"a list of networks allows nothing, because it is invalid: {error}")
        )
        return NOWHERE
    allowed = NOWHERE
    for network, is_negated in sorted(networks, key=lambda entry: (entry[0].prefixlen, entry[1])):
        addresses = Addresses.parse(str(network))
        allowed = allowed - addresses if is_negated else allowed | addresses
    return allowed


class ZoneTranslation:
    """Translates the settings of one zone."""

    def __init__(
        self, zone: ZoneDescription, document: ApiZone, metadata: kinds.Metadata, settings: GlobalSettings
    ) -> None:
        self.zone = zone
        self._document = document
        self._metadata = {kind.upper(): list(values) for kind, values in metadata.items()}
        self._settings = settings
        self.is_secondary = document.kind in _SECONDARY
        transfer_keys = map(absolute_name, self._values(kinds.TRANSFER_KEYS))
        zone.credentials = (None, *transfer_keys)
        if self._values(kinds.SOA_EDIT) or settings.words("default-soa-edit"):
            zone.is_exact_copy = False  # The served serial depends on the time.
        if self.is_secondary:
            self._translate_primaries()

    def _values(self, kind: str) -> list[str]:
        return self._metadata.get(kind, [])

    @property
    def is_presigned(self) -> bool:
        return self._values("PRESIGNED") == ["1"]

    def set_keys(self, keys: Collection[ApiCryptokey]) -> None:
        """Add the records that PowerDNS generates from its keys and metadata. Raises `InputError`."""
        zone = self.zone
        zone.active_dnskeys = tuple(_parse_content(DNSKEY, key.dnskey) for key in keys if key.active)
        generated = [(DNSKEY, key.dnskey) for key in keys if key.published]
        generated += [(NSEC3PARAM, text) for text in self._values("NSEC3PARAM")]
        for rrtype, text in generated:
            zone.records.append(
                ZoneRecord(zone.apex, rrtype, DNSSEC_DNSKEY_TTL_S, _parse_content(rrtype, text))
            )
        if self._values("NSEC3NARROW") == ["1"]:
            zone.nsec3_changes.add("narrow NSEC3 becomes a full chain whose hashes can be collected")

    @property
    def _sends_notify(self) -> bool:
        if not self.is_secondary:
            return self._document.kind in _PRIMARY and self._settings.is_on("primary", "master")
        if renotify := self._values("SLAVE-RENOTIFY"):
            return renotify == ["1"]
        return self._settings.is_on("secondary-do-renotify", "slave-renotify")

    @property
    def _has_auto_ns(self) -> bool:
        return _AUTO_NS in map(str.upper, self._values(kinds.TRANSFER_NETWORKS))

    def needed_hosts(self) -> list[bytes]:
        """Return the name servers whose addresses `translate` needs."""
        notifies_name_servers = self._sends_notify and self._settings.words("only-notify")
        return content.name_servers(self.zone) if notifies_name_servers or self._has_auto_ns else []

    def translate(self, addresses: Mapping[bytes, Sequence[str]], own: Collection[str]) -> None:
        """Set the zone's settings. The old server's `own` addresses are not notified."""
        zone = self.zone
        name_servers = list(content.addresses_of(self.needed_hosts(), addresses, zone.findings))
        metadata: dict[str, Sequence[str]] = {
            kind: values for kind, values in self._metadata.items() if kind not in _DNSSEC_KINDS
        }
        metadata |= self._transfer_metadata(name_servers)
        metadata |= self._update_metadata()
        metadata[kinds.ALSO_NOTIFY] = self._notify_targets(name_servers, own)
        document = self._document
        settings, problems = kinds.settings_from_metadata(
            metadata, kind=document.kind, account=document.account
        )
        for kind, reason in problems.items():
            consequence = _LOST_METADATA.get(kind, Consequence.NOTE)
            zone.findings.append(Finding(consequence, f"metadata was left out: {reason}"))
        zone.settings = replace(settings, rotate_addresses=not self._settings.is_on("no-shuffle"))
        if not self._settings.is_on("send-signed-notify"):
            zone.settings = replace(zone.settings, notify=tuple(metadata[kinds.ALSO_NOTIFY]))
        self._report_stranded_secondaries()
        zone.findings += self._evaluation_findings()

    def _evaluation_findings(self) -> Iterator[Finding]:
        """Report the records that only one of the servers follows."""
        for owner, rrtype, _, _ in self.zone.records:
            switch = _EVALUATING_SWITCHES.get(rrtype)
            if switch is not None and not self._settings.is_on(switch):
                record = f"the {'ALIAS' if rrtype == ALIAS else 'DNAME'} at {name_to_text(owner)}"
                yield Finding(
                    Consequence.DIFFERENT_ANSWERS,
                    f"Aspen follows {record}, which PowerDNS ignores because {switch} is off: disable the "
                    "record, or turn the setting on",
                )
        if self.zone.source == "transfer" and self._settings.is_on("outgoing-axfr-expand-alias"):
            yield Finding(
                Consequence.DIFFERENT_ANSWERS,
                "any ALIAS records became fixed addresses, because the zone had to be transferred and "
                "outgoing-axfr-expand-alias is on",
            )

    def _transfer_metadata(self, name_servers: Sequence[str]) -> kinds.Metadata:
        if self._settings.is_on("disable-axfr"):
            return {kinds.TRANSFER_NETWORKS: (), kinds.TRANSFER_KEYS: ()}
        findings = self.zone.findings
        entries = [entry for entry in self._values(kinds.TRANSFER_NETWORKS) if entry.upper() != _AUTO_NS]
        allowed = _netmask_group([*entries, *(name_servers if self._has_auto_ns else ())], findings)
        allowed |= _netmask_group(self._settings.words("allow-axfr-ips"), findings)
        return {kinds.TRANSFER_NETWORKS: bounded(allowed.networks(), kinds.TRANSFER_NETWORKS, findings)}

    def _update_metadata(self) -> kinds.Metadata:
        findings = self.zone.findings
        closed = {kinds.UPDATE_NETWORKS: (), kinds.UPDATE_KEYS: ()}
        if self.is_secondary or not self._settings.is_on("dnsupdate"):
            return closed
        if self._settings.words("lua-dnsupdate-policy-script"):
            findings.append(
                Finding(
                    Consequence.REFUSED, "a Lua script decides who may update the zone, so updates are off"
                )
            )
            return closed
        if self._settings.is_on("dnsupdate-require-tsig") and not self._values(kinds.UPDATE_KEYS):
            findings.append(
                Finding(
                    Consequence.REFUSED,
                    f"dnsupdate-require-tsig is set and {kinds.UPDATE_KEYS} is not, so updates are off",
                )
            )
            return closed
        entries = [*self._values(kinds.UPDATE_NETWORKS), *self._settings.words("allow-dnsupdate-from")]
        networks = _netmask_group(entries, findings).networks()
        return {kinds.UPDATE_NETWORKS: bounded(networks, kinds.UPDATE_NETWORKS, findings)}

    def _notify_targets(self, name_servers: Sequence[str], own: Collection[str]) -> tuple[str, ...]:
        findings = self.zone.findings
        targets = list(self._values(kinds.ALSO_NOTIFY))
        if self._sends_notify:
            only_notify = _netmask_group(self._settings.words("only-notify"), findings)
            targets += self._settings.words("also-notify")
            targets += [address for address in name_servers if address in only_notify and address not in own]
        return bounded(self._endpoints(targets), "notify", findings)

    def _endpoints(self, texts: Iterable[str], key: str | None = None) -> list[str]:
        endpoints = []
        for text in texts:
            try:
                target = parse_target(text, "server")
                endpoints.append(format_target(target.host, target.port, key))
            except ConfigError as error:
                self.zone.findings.append(Finding(Consequence.DIFFERENT_ANSWERS, str(error)))
        return endpoints

    def _report_stranded_secondaries(self) -> None:
        """PowerDNS lets any server transfer a zone just after notifying it, whatever the ACL says."""
        settings = self.zone.settings
        if settings.transfer_keys or self._settings.is_on("disable-axfr"):
            return
        allowed = Addresses.parse_all(settings.transfer_acl)
        for target in map(parse_target, settings.notify):
            if target.host not in allowed:
                self.zone.findings.append(
                    Finding(
                        Consequence.REFUSED,
                        f"{target.host} could transfer the zone only right after a NOTIFY: add it with "
                        "`aspen zone configure --transfer-acl`",
                    )
                )

    def _translate_primaries(self) -> None:
        zone = self.zone
        key = next(map(absolute_name, self._values(kinds.PRIMARY_KEY)), None)
        zone.primaries = tuple(self._endpoints(self._document.masters, key))
        if not zone.primaries:
            zone.error = "none of its primaries can be used"
