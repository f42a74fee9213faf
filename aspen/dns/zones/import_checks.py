"""Validates the records of an import, and collects its errors and warnings.

An import fails if there is any error. Errors are collected up to a limit, so that the user can fix several at
once. Warnings describe records that were skipped or corrected, or that look wrong.
"""

from __future__ import annotations

from typing import Final

from aspen.base.limits import DNS_LABEL_BYTES, DNS_NAME_BYTES, TTL_MAX_S, ZONE_FILE_ERRORS, ZONE_FILE_WARNINGS
from aspen.dns.text.lint import lint_record
from aspen.dns.wire.message import DNAME, NS, PTR, SOA
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text, relative_to, split_labels
from aspen.dns.zones.entry_checks import DNSSEC_TYPES, REVERSE_SUFFIX, SIGNED, ZONEMD, check_placement
from aspen.dns.zones.rules import ZoneRecord, check_target
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES
from aspen.dns.zones.zone_file import ZoneFileRecord, record_text
from aspen.errors import MasterFileError, Message, ZoneError, ZoneRuleError, with_advice
from aspen.operations.findings import ZoneFinding, file_problem, file_warning

# An import remembers this many of the DNSKEY records that it drops, to compare them with imported keys.
_DNSSEC_PREVIOUS_KEYS: Final = 32

_TYPES_WITH_NAMES: Final = frozenset({2, 5, 6, 12, 15, 33, 39, 64, 65})
"""NS, CNAME, SOA, PTR, MX, SRV, DNAME, SVCB, HTTPS."""
_DNSKEY: Final = 48
_NSEC3PARAM: Final = 51
_CDS_TYPES: Final = frozenset({59, 60})
"""CDS and CDNSKEY, which ask the parent zone to publish a DS record."""
_NS_AND_DNAME: Final = frozenset({NS, DNAME})
_NEVER_MATCHES: Final = bytes(DNS_NAME_BYTES)
"""A byte string that occurs in no name. It stands in for a pattern that should never match."""
_UNSIGNED_WARNING: Final = "while the parent zone has a DS record, resolvers will reject the zone"
_WHOLE_FILE: Final = 0
"""The line number of a remark that isn't about a particular line."""


class ImportValidator:
    """Checks the records of one import before they are sent to the cluster."""

    def __init__(
        self,
        apex: bytes,
        *,
        drop_dnssec: bool = False,
        presigned: bool = False,
        exact: bool = False,
        lint: bool = True,
    ) -> None:
        """By default, DNSSEC records are errors. `drop_dnssec` skips them, and `presigned` accepts them.

        With `exact`, a record that would otherwise be skipped or corrected with a warning is an error.
        Pass `lint=False` if nobody reads the warnings, which saves the search for likely mistakes.
        """
        self._apex = apex
        self._apex_twice = apex[:-1] + apex if apex != ROOT else _NEVER_MATCHES
        """The apex repeated, such as `example.com.example.com.`.

        A name ends like this if it was meant to be absolute but lacks its trailing dot.
        """
        self._reverse_apex = apex if apex.endswith(REVERSE_SUFFIX) else _NEVER_MATCHES
        self._drop_dnssec = drop_dnssec
        self.presigned = presigned
        self._exact = exact
        self._lint = lint
        self.is_variant = False
        """True for a variant, whose file may hold only the differences from its zone."""
        self._in_zone_count = 0
        self._out_of_zone_count = 0
        self._soa: ZoneFileRecord | None = None
        self._has_ns = False
        self._omits_trailing_dots = False
        """True if the SOA record shows that the file omits the trailing dot from absolute names."""
        self._foreign_soa: ZoneFileRecord | None = None
        """The first SOA record outside the zone, which suggests that this is another zone's file."""
        self._dnssec_count = 0
        self.dropped_dnskeys: list[bytes] = []
        """The RDATA of the zone's DNSKEY records, if `drop_dnssec` has skipped them."""
        self.has_dropped_nsec3 = False
        self._last_owners: dict[int, bytes] = {}
        """The owners of the most recent NS record and the most recent DNAME record."""
        self._errors: list[ZoneFinding] = []
        self._warnings: list[ZoneFinding] = []
        self._omitted_warnings = 0

    # --- errors -------------------------------------------------------------------------------

    def add_parse_error(self, error: MasterFileError) -> None:
        """Record an error that the zone file parser has found."""
        self._add_error(file_problem(error.line, Message(error.reason, error.summary), error.rule))

    def reject(self, entry: ZoneFileRecord, rule: str, reason: str | Message) -> None:
        """Record that a record violates a rule."""
        self._add_error(file_problem(entry.line, reason, rule, record_text(entry.record)))

    def _add_error(self, remark: ZoneFinding) -> None:
        self._errors.append(remark)
        if len(self._errors) == ZONE_FILE_ERRORS:
            self._raise_if_errors()

    def finish(self) -> None:
        """Run the checks that need the whole file. Raises `ZoneError.RuleBroken` if there were any errors."""
        zone = name_to_text(self._apex)
        if not self._in_zone_count and self._out_of_zone_count and not self._errors:
            reason = f"none of the file's {self._out_of_zone_count} records is in the zone {zone}"
            self._add_error(file_problem(_WHOLE_FILE, reason, "out-of-zone"))
        elif self._foreign_soa is not None and self._soa is None:
            other = name_to_text(self._foreign_soa.record.owner)
            self.reject(
                self._foreign_soa, "soa", f"this SOA record is for {other}, and there is none for {zone}"
            )
        elif self._in_zone_count and not self._errors and self._soa is None and not self.is_variant:
            reason = "the file has no SOA: add `@ SOA ns1.example.net. hostmaster 1 7200 900 1209600 300`"
            self._add_error(file_problem(_WHOLE_FILE, reason, "soa"))
        elif self._soa is not None and not self._errors and not self._has_ns:
            mname = record_text(self._soa.record).split()[4]  # It follows the owner, TTL, class and type.
            reason = f"the file has no NS: add a line for each of its name servers, such as `@ NS {mname}`"
            self._add_error(file_problem(_WHOLE_FILE, reason, "ns"))
        self._raise_if_errors()

    def _raise_if_errors(self) -> None:
        if self._errors:
            first = self._errors[0]
            raise ZoneError.RuleBroken(
                first.message,
                rule=first.rule,
                record=first.record,
                line=first.line or 0,
                mistakes=self._errors,
            )

    # --- records ------------------------------------------------------------------------------

    def correct(self, entry: ZoneFileRecord) -> ZoneFileRecord:
        """Correct two mistakes that occur in some providers' exports, and return the corrected record.

        1. If the SOA's owner is the zone's name without a trailing dot, all names in the file that end with
           the zone's name are treated as absolute.
        2. An `@` in the SOA's email address is converted to a label separator.
        """
        owner, rrtype, ttl, rdata = entry.record
        if rrtype == SOA:
            if owner == self._apex_twice:
                self._omits_trailing_dots = True
                twice = f"names that end in {name_to_text(self._apex)} twice"
                self._warn_changed(entry, f"{twice} are treated as if they had a trailing dot")
            if (mailbox := _fix_mailbox(rdata)) != rdata:
                self._warn_changed(entry, "the @ in the SOA's email address was replaced with a dot")
                rdata = mailbox
        elif not self._omits_trailing_dots:
            return entry
        if self._omits_trailing_dots and owner.endswith(self._apex_twice):
            owner = owner.removesuffix(self._apex_twice) + self._apex
        if self._omits_trailing_dots and rrtype in _TYPES_WITH_NAMES:
            rdata = rdata.replace(self._apex_twice, self._apex)
        return entry._replace(record=ZoneRecord(owner, rrtype, ttl, rdata))

    def accepts(self, entry: ZoneFileRecord) -> bool:
        """Check a record, noting any errors and warnings. Return True if it should be imported."""
        record = entry.record
        owner, rrtype, ttl, rdata = record
        if self._drop_dnssec and (rrtype in DNSSEC_TYPES or rrtype in _CDS_TYPES):
            self._dnssec_count += 1
            if (
                rrtype == _DNSKEY
                and owner == self._apex
                and len(self.dropped_dnskeys) < _DNSSEC_PREVIOUS_KEYS
            ):
                self.dropped_dnskeys.append(rdata)
            if rrtype == _NSEC3PARAM and owner == self._apex:
                self.has_dropped_nsec3 = True
            return False
        if relative_to(owner, self._apex) is None:
            self._out_of_zone_count += 1
            if rrtype == SOA:
                self._foreign_soa = self._foreign_soa or entry
            self._warn_changed(entry, "the record is outside the zone and was skipped")
            return False
        self._in_zone_count += 1
        if rrtype == SOA:
            self._soa = entry
        if rrtype == NS and owner == self._apex:
            self._has_ns = True
        if self.presigned and rrtype in DNSSEC_TYPES:
            return True
        if rrtype == ZONEMD and owner == self._apex and not self.presigned:
            self._warn_changed(
                entry, "the ZONEMD record was skipped, because any change would invalidate it (RFC 8976)"
            )
            return False
        try:
            check_placement(record, self._apex)
        except ZoneRuleError as error:
            # A signed file has DNSSEC records at every name, so report only the first one.
            if error.rule != SIGNED or not self._dnssec_count:
                self.reject(entry, error.rule, error.message)
            if error.rule == SIGNED:
                self._dnssec_count += 1
            return False
        if rrtype == SOA and owner.endswith(self._apex_twice):
            self.reject(entry, "soa", f"the SOA record must be at the apex; {self._missing_dot_hint()}")
            return False
        if self._lint:
            self._warn_of_likely_mistakes(entry)
        if ttl > TTL_MAX_S:
            self._warn_changed(
                entry, f"the TTL is more than {TTL_MAX_S} seconds and was set to 0 (RFC 2181 §8)"
            )
        return True

    def _warn_of_likely_mistakes(self, entry: ZoneFileRecord) -> None:
        owner, rrtype, _, rdata = entry.record
        if owner.endswith(self._apex_twice) or (
            rrtype in _TYPES_WITH_NAMES and rdata.lower().find(self._apex_twice) >= 0
        ):
            self._warn(entry, self._missing_dot_hint())
        elif rrtype == PTR and rdata.lower().endswith(self._reverse_apex) and b"_" not in owner:
            # Names with an underscore are exempt, because DNS-SD uses PTR records that stay in the zone.
            self._warn(
                entry, f"the host name ends in {name_to_text(self._apex)}: is its trailing dot missing?"
            )
        if reason := lint_record(owner, rrtype, rdata):
            self._warn(entry, reason)
        elif not owner.isascii():
            self._warn(entry, "the name is not ASCII, but clients will query its xn-- form (RFC 5890)")
        if rrtype in _NS_AND_DNAME:
            self._last_owners[rrtype] = owner
            has_both_types = self._last_owners.get(NS) == self._last_owners.get(DNAME)
            if owner != self._apex and has_both_types:
                self._warn(entry, "the name has both DNAME and NS: resolvers see only NS (RFC 6672 §2.3)")
        try:
            check_target(entry.record, self._apex)
        except ZoneRuleError as error:
            self._warn(entry, error.reason)

    def _missing_dot_hint(self) -> str:
        return f"a name ends in {name_to_text(self._apex)} twice: is its trailing dot missing?"

    # --- warnings -----------------------------------------------------------------------------

    def add_parse_warning(self, line: int, reason: str) -> None:
        """Record a correction that the zone file parser has made."""
        self._add_correction(file_warning(line, reason))

    def warn_ttl_mismatch(self, line: int) -> None:
        """Warn that the record on this line has a different TTL than the rest of its RRset."""
        reason = "the TTL differs from the rest of the RRset, so the lowest one is used (RFC 2181 §5.2)"
        self._add_correction(file_warning(line, reason, "rrset-ttl"))

    def warnings(self) -> tuple[ZoneFinding, ...]:
        warnings = sorted(self._warnings, key=lambda remark: remark.line or 0)
        if self._omitted_warnings:
            warnings.append(file_warning(_WHOLE_FILE, f"{self._omitted_warnings} more warnings"))
        if self._dnssec_count:
            summary = f"{self._dnssec_count} DNSSEC records were skipped: {_UNSIGNED_WARNING}"
            message = with_advice(summary, " until `aspen zone secure` has signed it with the same key")
            warnings.append(file_warning(_WHOLE_FILE, message, SIGNED))
        return tuple(warnings)

    def _warn(self, entry: ZoneFileRecord, reason: str) -> None:
        self._add_warning(file_warning(entry.line, reason, record=record_text(entry.record)))

    def _warn_changed(self, entry: ZoneFileRecord, reason: str) -> None:
        self._add_correction(file_warning(entry.line, reason, record=record_text(entry.record)))

    def _add_correction(self, remark: ZoneFinding) -> None:
        if self._exact:
            reason = Message(
                f"this would need a correction (`aspen zone import` reports: {remark.reason})",
                summary=f"this would need a correction ({remark.summary})",
            )
            self._add_error(file_problem(remark.line or 0, reason, remark.rule or "inexact", remark.record))
        else:
            self._add_warning(remark)

    def _add_warning(self, remark: ZoneFinding) -> None:
        if len(self._warnings) < ZONE_FILE_WARNINGS:
            self._warnings.append(remark)
        else:
            self._omitted_warnings += 1


def _fix_mailbox(soa: bytes) -> bytes:
    """Return SOA RDATA in which an RNAME such as `user@example.com.` is encoded as in RFC 1035 §8."""
    start = label_offsets(soa)[-1] + 1  # RNAME starts after the root label of MNAME.
    labels = split_labels(soa[start:])
    # The user part may contain dots, so it extends up to the first label that contains an `@`.
    user_labels = next((number for number, label in enumerate(labels, 1) if b"@" in label), 0)
    user, _, host = b".".join(labels[:user_labels]).partition(b"@")
    if not (host and 0 < len(user) <= DNS_LABEL_BYTES):
        return soa
    mailbox = b"".join(bytes((len(label),)) + label for label in (user, host, *labels[user_labels:]))
    return soa[:start] + mailbox + ROOT + soa[-SOA_NUMBERS_BYTES:]
