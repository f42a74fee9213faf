"""Questions with DO through delv and Unbound. An anchor is `DS <data>` or `DNSKEY <data>`."""

import asyncio
from contextlib import AbstractContextManager
from pathlib import Path

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import pytest

from tests.dns.test_unbound import ask, unbound
from tests.support.dns.signed_world import found, run


def outline(reply: dns.message.Message) -> str:
    """The types in the answer section, a slash, and those in the authority section."""
    sections = reply.answer, reply.authority
    return "/".join(" ".join(dns.rdatatype.to_text(each.rdtype) for each in section) for section in sections)


async def delv(folder: Path, port: int, zone: str, anchors: list[str], name: str, rrtype: str) -> str:
    lines = []
    for kind, *numbers, data in (anchor.split(None, 4) for anchor in anchors):
        lines.append(f'"{zone}" static-{"ds" if kind == "DS" else "key"} {" ".join(numbers)} "{data}";')
    (folder / "anchors").write_text(f"trust-anchors {{ {' '.join(lines)} }};\n")
    options = "-a", "anchors", "@127.0.0.1", "-p", str(port), f"+root={zone}"
    return await asyncio.to_thread(run, folder, "delv", *options, name, rrtype)


def strict_unbound(folder: Path, zone: str, anchors: list[str], *lines: str) -> AbstractContextManager[int]:
    """Its port. It uses what it knows of missing names for others (RFC 8198)."""
    if not found("unbound"):
        pytest.skip("unbound is not installed")
    strict = "  aggressive-nsec: yes", "  harden-below-nxdomain: yes", "  harden-algo-downgrade: yes"
    trusted = [f'  trust-anchor: "{zone} IN {anchor}"' for anchor in anchors]
    return unbound(folder, '  module-config: "validator iterator"', *strict, *trusted, *lines)


def stub(zone: str, port: int) -> str:
    return f'stub-zone:\n  name: "{zone}"\n  stub-addr: 127.0.0.1@{port}'


async def resolved(resolver: int, name: str, rrtype: str) -> tuple[str, bool, int]:
    """The response code, whether the answer is secure, and how many RRsets of data it has."""
    reply = await ask(resolver, name, rrtype, want_dnssec=True)
    data = [rrset for rrset in reply.answer if rrset.rdtype != dns.rdatatype.RRSIG]
    return dns.rcode.to_text(reply.rcode()), bool(reply.flags & dns.flags.AD), len(data)
