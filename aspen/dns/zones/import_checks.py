"""Finds the mistakes of a master file, for which an import is refused, and makes warnings."""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.dns.text.lint import doubt
from aspen.dns.wire.message import DNAME, NS, SOA
from aspen.dns.wire.name import ROOT, label_offsets, labels_of, name_to_text, relative_to
from aspen.dns.zones.entry_checks import PTR, REVERSE, SIGNED, SIGNED_TYPES, ZONEMD, check_place
from aspen.dns.zones.rules import ZoneRecord, check_target
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES
from aspen.dns.zones.zone_file import MasterRecord, record_text
from aspen.errors import MasterFileError, ZoneError, ZoneRuleError
from aspen.limits import DNS_LABEL_BYTES, DNS_NAME_BYTES, MASTER_MISTAKES, MASTER_WARNINGS, TTL_MAX_S

_WITH_NAMES: Final = frozenset({2, 5, 6, 12, 15, 33, 39, 64, 65})
"""NS, CNAME, SOA, PTR, MX, SRV, DNAME, SVCB, HTTPS."""
_FOR_THE_PARENT: Final = frozenset({59, 60})
"""CDS and CDNSKEY, which ask the parent for a DS."""
_DELEGATING: Final = frozenset({NS, DNAME})
_NOWHERE: Final = bytes(DNS_NAME_BYTES)
"""Octets that aren't in a name."""
_UNSIGNED: Final = (
    "as long as the parent zone has a DS, resolvers refuse the zone until `aspen zone secure` has signed it "
    "with the same key"
)


class Remark(msgspec.Struct, frozen=True, omit_defaults=True):
    line: int
    """0 if it concerns the whole file."""
    reason: str
    rule: str = ""
    record: str = ""


class ImportReview:
    """Checks the records of a file before they are staged."""

    def __init__(self, apex: bytes, *, drop_dnssec: bool = False, presigned: bool = False) -> None:
        """`drop_dnssec` leaves DNSSEC records out, `presigned` takes them. Otherwise they are mistakes."""
        self._apex = apex
        self._apex_twice = apex[:-1] + apex if apex != ROOT else _NOWHERE
        self._reverse = apex if apex.endswith(REVERSE) else _NOWHERE
        self._drop_dnssec = drop_dnssec
        self.presigned = presigned
        self._taken = 0
        self._outside = 0
        self._soa: MasterRecord | None = None
        self._has_ns = False
        self._without_dots = False
        """Whether the file's full names lack their final dots."""
        self._other_soa: MasterRecord | None = None
        self._signed = 0
        self._last: dict[int, bytes] = {}
        """NS and DNAME → the owner of the last record of this type."""
        self._mistakes: list[Remark] = []
        self._warnings: list[Remark] = []
        self._more_warnings = 0

    # --- mistakes -----------------------------------------------------------------------------

    def mistake(self, error: MasterFileError) -> None:
        self._refuse(Remark(error.line, error.reason, error.rule))

    def refuse(self, each: MasterRecord, rule: str, reason: str) -> None:
        self._refuse(Remark(each.line, reason, rule, record_text(each.record)))

    def _refuse(self, remark: Remark) -> None:
        self._mistakes.append(remark)
        if len(self._mistakes) == MASTER_MISTAKES:
            self._end_if_refused()

    def end(self) -> None:
        """Raises `ZoneError.RuleBroken` if there are mistakes."""
        zone = name_to_text(self._apex)
        if not self._taken and self._outside and not self._mistakes:
            reason = f"none of the file's {self._outside} records is in the zone {zone}"
            self._refuse(Remark(0, reason, "out-of-zone"))
        elif self._other_soa is not None and self._soa is None:
            other = name_to_text(self._other_soa.record.owner)
            self.refuse(self._other_soa, "soa", f"this is the SOA of {other}, and the zone {zone} has none")
        elif self._taken and not self._mistakes and self._soa is None:
            reason = "the file has no SOA: add `@ SOA ns1.example.net. hostmaster 1 7200 900 1209600 300`"
            self._refuse(Remark(0, reason, "soa"))
        elif self._soa is not None and not self._mistakes and not self._has_ns:
            first = record_text(self._soa.record).split()[4]
            reason = f"the file has no NS: add a line for each of its name servers, such as `@ NS {first}`"
            self._refuse(Remark(0, reason, "ns"))
        self._end_if_refused()

    def _end_if_refused(self) -> None:
        if self._mistakes:
            first = self._mistakes[0]
            raise ZoneError.RuleBroken(
                first.reason, rule=first.rule, record=first.record, line=first.line, mistakes=self._mistakes
            )

    # --- records ------------------------------------------------------------------------------

    def meant(self, each: MasterRecord) -> MasterRecord:
        """The record, or what it means in files of providers whose SOA has an owner without its final dot, or
        a mail address with an `@`: neither can mean anything else."""
        owner, rrtype, ttl, rdata = each.record
        if rrtype == SOA:
            if owner == self._apex_twice:
                self._without_dots = True
                twice = f"names that end in {name_to_text(self._apex)} twice"
                self._warn(each, f"{twice} are read as if they had their final dot")
            if (mailbox := _with_mailbox(rdata)) != rdata:
                self._warn(each, "an SOA has its mail address as a name, with a dot for the @: it is read so")
                rdata = mailbox
        elif not self._without_dots:
            return each
        if self._without_dots and owner.endswith(self._apex_twice):
            owner = owner.removesuffix(self._apex_twice) + self._apex
        if self._without_dots and rrtype in _WITH_NAMES:
            rdata = rdata.replace(self._apex_twice, self._apex)
        return each._replace(record=ZoneRecord(owner, rrtype, ttl, rdata))

    def takes(self, each: MasterRecord) -> bool:
        """Whether a record is to be staged."""
        record = each.record
        owner, rrtype, ttl, rdata = record
        if self._drop_dnssec and (rrtype in SIGNED_TYPES or rrtype in _FOR_THE_PARENT):
            self._signed += 1
            return False
        if not owner.endswith(self._apex) or relative_to(owner, self._apex) is None:
            self._outside += 1
            if rrtype == SOA:
                self._other_soa = self._other_soa or each
            self._warn(each, "it is outside the zone, and was left out")
            return False
        self._taken += 1
        if rrtype == SOA:
            self._soa = each
        self._has_ns |= rrtype == NS and owner == self._apex
        if self.presigned and rrtype in SIGNED_TYPES:
            return True
        if rrtype == ZONEMD and owner == self._apex and not self.presigned:
            self._warn(each, "the digest was left out: the next change would make it wrong (RFC 8976)")
            return False
        try:
            check_place(record, self._apex)
        except ZoneRuleError as error:
            if error.rule != SIGNED or not self._signed:
                self.refuse(each, error.rule, error.reason)
            self._signed += error.rule == SIGNED
            return False
        if owner.endswith(self._apex_twice):
            if rrtype == SOA:
                self.refuse(each, "soa", f"the SOA stands at the apex; {self._missing_dot()}")
                return False
            self._warn(each, self._missing_dot())
        elif rrtype in _WITH_NAMES and self._apex_twice in rdata.lower():
            self._warn(each, self._missing_dot())
        elif rrtype == PTR and rdata.lower().endswith(self._reverse) and b"_" not in owner:
            self._warn(each, f"a host's name ends in {name_to_text(self._apex)}: is its final dot missing?")
        if reason := doubt(owner, rrtype, rdata):
            self._warn(each, reason)
        elif not owner.isascii():
            self._warn(each, "the name isn't ASCII: programs ask for its form with xn-- (RFC 5890)")
        if rrtype in _DELEGATING:
            self._last[rrtype] = owner
            if owner != self._apex and len(self._last) == 2 and len(set(self._last.values())) == 1:
                self._warn(each, "the name has both DNAME and NS: resolvers see only NS (RFC 6672 §2.3)")
        try:
            check_target(record, self._apex)
        except ZoneRuleError as error:
            self._warn(each, error.reason)
        if ttl > TTL_MAX_S:
            self._warn(each, f"its TTL is more than {TTL_MAX_S} seconds, and becomes 0 (RFC 2181 §8)")
        return True

    def _missing_dot(self) -> str:
        return f"a name ends in {name_to_text(self._apex)} twice: is its final dot missing?"

    # --- warnings -----------------------------------------------------------------------------

    def other_ttl(self, line: int) -> None:
        reason = "its TTL isn't that of its RRset, which takes the lowest (RFC 2181 §5.2)"
        self._add_warning(Remark(line, reason, "rrset-ttl"))

    def warnings(self) -> tuple[Remark, ...]:
        warnings = sorted(self._warnings, key=lambda remark: remark.line)
        if self._more_warnings:
            warnings.append(Remark(0, f"{self._more_warnings} more warnings"))
        if self._signed:
            warnings.append(Remark(0, f"{self._signed} records of DNSSEC were left out: {_UNSIGNED}", SIGNED))
        return tuple(warnings)

    def _warn(self, each: MasterRecord, reason: str) -> None:
        self._add_warning(Remark(each.line, reason, record=record_text(each.record)))

    def _add_warning(self, remark: Remark) -> None:
        if len(self._warnings) < MASTER_WARNINGS:
            self._warnings.append(remark)
        else:
            self._more_warnings += 1


def _with_mailbox(soa: bytes) -> bytes:
    """The data of an SOA, without an `@` in its RNAME (RFC 1035 §8)."""
    start = label_offsets(soa)[-1] + 1
    labels = labels_of(soa[start:])
    count = next((number for number, label in enumerate(labels, 1) if b"@" in label), 0)
    user, _, host = b".".join(labels[:count]).partition(b"@")
    if not (host and 0 < len(user) <= DNS_LABEL_BYTES):
        return soa
    mailbox = b"".join(bytes((len(label),)) + label for label in (user, host, *labels[count:]))
    return soa[:start] + mailbox + ROOT + soa[-SOA_NUMBERS_BYTES:]
