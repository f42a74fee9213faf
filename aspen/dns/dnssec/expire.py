"""The EXPIRE in the SOA of a signed zone (RFC 6781 §4.4.1).

A secondary that can't reach a primary answers until EXPIRE has passed. It has to stop before its signatures
expire: resolvers refuse expired ones, but ask another server if this one has no answer.
"""

from __future__ import annotations

from shlex import quote

from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import soa_timers
from aspen.limits import DNSSEC_EXPIRE_S


def fitting_soa(rdata: bytes) -> bytes:
    """An SOA's RDATA with an EXPIRE that signatures outlast."""
    return rdata[:-8] + DNSSEC_EXPIRE_S.to_bytes(4, "big") + rdata[-4:]


def expire_fault(apex: bytes, soa: RRset) -> str:
    """Says that EXPIRE is too long, and which command shortens it; empty if it isn't."""
    (rdata,) = soa.rdatas
    *_, expire_s = soa_timers(rdata)
    if expire_s <= DNSSEC_EXPIRE_S:
        return ""
    name, data = quote(name_to_text(apex)), quote(format_rdata(SOA, fitting_soa(rdata)))
    return (
        f"the SOA's EXPIRE is {expire_s} seconds, but signatures last {DNSSEC_EXPIRE_S} for a secondary that "
        f"is cut off: `aspen record set --zone {name} @ SOA {data} --ttl {soa.ttl}`"
    )
