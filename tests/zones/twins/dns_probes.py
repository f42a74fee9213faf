"""What an outsider can learn over DNS. Each probe yields pairs of a question and its normalized answer.

The normalization may remove only the differences that docs/explanation/security.md lists.
"""

import asyncio
import base64
import re
import ssl
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import closing
from functools import partial
from itertools import product
from typing import Any

import aiohttp
import dns.asyncquery
import dns.dnssec
import dns.edns
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.quic
import dns.rcode
import dns.rrset
import dns.update
import pytest
from dns.rdatatype import RdataType

from tests.support.dns.loopback import framed, next_message
from tests.support.real_node import HOST
from tests.zones.twins.operations import (
    ACL_CHILD,
    ACL_ZONE,
    CATALOG,
    COPIES,
    PUBLIC_ZONES,
    SECONDARY_ZONE,
    SIGNED,
    VIEW_ONLY_ZONES,
    VIEW_ORIGIN,
)
from tests.zones.twins.twin import BALANCER, GUEST, INSIDER, KEYS, OUTSIDER, PROXY, TIMEOUT_S, Twin

Observations = AsyncIterator[tuple[str, Any]]
_KEY_TYPES = (RdataType.DNSKEY, RdataType.CDNSKEY, RdataType.CDS, RdataType.DS)
_HIDDEN_ZONES = (*VIEW_ONLY_ZONES, VIEW_ORIGIN, SECONDARY_ZONE, ACL_CHILD, *COPIES)
_CATALOG_LABELS = 60
_NSEC3_GUESSES = 1_000_000


def _records(rrsets: Iterable[dns.rrset.RRset]) -> list[str]:
    """Return the distinct records without serials, keys, signatures and the catalog's member numbers."""
    lines = set()
    for rrset in rrsets:
        owner = re.sub(r"^\d+\.zones\.", "N.zones.", str(rrset.name))
        for rdata in rrset:
            if rrset.rdtype == RdataType.SOA:
                data = rdata.replace(serial=0)
            elif rrset.rdtype == RdataType.RRSIG:
                data = f"{rdata.type_covered.name} {rdata.signer}"
            else:
                data = "" if rrset.rdtype in _KEY_TYPES else rdata
            lines.add(f"{owner} {rrset.ttl} {rrset.rdtype.name} {data}")
    return sorted(lines)


def _summary(reply: dns.message.Message) -> Any:
    sections = [_records(section) for section in reply.sections[1:]]
    if str(reply.question[0].name).endswith(f"{ACL_ZONE}."):  # It refuses with its own code and reason.
        return sections[0]
    errors = [error.to_text() for error in reply.extended_errors()]
    return reply.rcode().name, dns.flags.to_text(reply.flags), sections, errors


def _query(name: str, rrtype: str = "A", key: str = "", **options: Any) -> dns.message.Message:
    query = dns.message.make_query(name, rrtype, want_dnssec=True, **options)
    if key:
        query.use_tsig(KEYS[key])
    return query


async def plain_queries(twin: Twin, names: Sequence[str]) -> Observations:
    udp = partial(dns.asyncquery.udp, where=HOST, timeout=TIMEOUT_S, port=twin.dns_port)
    for name in names:
        for source, rrtype in product((OUTSIDER, GUEST), ("A", "DS")):
            yield (
                f"UDP {name} {rrtype} from {source}",
                _summary(await udp(_query(name, rrtype), source=source)),
            )
        forged = _query(name, options=[dns.edns.ECSOption(INSIDER, 32)])
        yield f"UDP {name} with a subnet", _summary(await udp(forged, source=OUTSIDER))
        yield f"TCP {name} TXT", _summary(await twin.exchange(_query(name, "TXT"), GUEST))
        yield f"TCP {name} signed", _summary(await twin.exchange(_query(name, key="outside"), OUTSIDER))


async def tls_queries(twin: Twin, names: Sequence[str]) -> Observations:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(HOST, twin.tls_port, ssl=context, local_addr=(OUTSIDER, 0))
    with closing(writer):
        for name in names:
            writer.write(framed(_query(name).to_wire()))
            yield name, _summary(dns.message.from_wire(await next_message(reader)))
    await writer.wait_closed()


async def quic_queries(twin: Twin, names: Sequence[str]) -> Observations:
    for source in (OUTSIDER, BALANCER):
        async with dns.quic.AsyncioQuicManager(verify_mode=False) as manager:
            connection = manager.connect(HOST, twin.tls_port, source)
            for name in names:
                reply = await dns.asyncquery.quic(_query(name), HOST, TIMEOUT_S, connection=connection)
                yield f"{name} from {source}", _summary(reply)


def http_session(twin: Twin, listener: str, source: str) -> aiohttp.ClientSession:
    http = twin.node.http
    _, port = {"http": http.address, "https": http.https_address, "admin": http.admin_address}[listener]
    scheme = "https" if listener == "https" else "http"
    connector = aiohttp.TCPConnector(ssl=False, local_addr=(source, 0))
    return aiohttp.ClientSession(f"{scheme}://{HOST}:{port}", connector=connector)


async def https_queries(twin: Twin, names: Sequence[str]) -> Observations:
    for description, listener, source, headers in (
        ("directly", "https", OUTSIDER, {}),
        ("with a forged header", "http", OUTSIDER, {"X-Forwarded-For": INSIDER}),
        ("through the proxy", "http", PROXY, {"X-Forwarded-For": OUTSIDER}),
        ("with two headers", "http", PROXY, {"X-Forwarded-For": OUTSIDER, "Forwarded": f"for={INSIDER}"}),
        ("through the dashboard's proxy", "admin", PROXY, {"Authorization": f"Bearer {twin.token}"}),
    ):
        headers["Content-Type"] = "application/dns-message"
        async with http_session(twin, listener, source) as session:
            for name in names:
                async with session.post("/dns-query", data=_query(name).to_wire(), headers=headers) as reply:
                    yield f"{name} {description}", _summary(dns.message.from_wire(await reply.read()))


async def chain_walk(twin: Twin, _names: Sequence[str]) -> Observations:
    """Collect every link of the signed zone's denial chain."""
    reply = await twin.exchange(_query(SIGNED, "NSEC3PARAM"), OUTSIDER)
    async for observation in _nsec3_walk(twin) if reply.answer else _nsec_walk(twin):
        yield observation


def nsec3_hash(name: str) -> str:
    return dns.dnssec.nsec3_hash(name, salt=None, iterations=0, algorithm=1).lower()


async def _nsec3_walk(twin: Twin) -> Observations:
    """Ask for names whose hashes no known link covers, until the ring is closed."""
    links: dict[str, str] = {}
    for number in range(_NSEC3_GUESSES):
        name = f"guess{number}.{SIGNED}"
        if _is_covered(nsec3_hash(name), links):
            continue
        for rrset in (await twin.exchange(_query(name), OUTSIDER)).authority:
            if rrset.rdtype == RdataType.NSEC3:
                links[rrset.name[0].decode()] = base64.b32hexencode(rrset[0].next).decode().lower()
                yield str(rrset.name), _records([rrset])
        assert _is_covered(nsec3_hash(name), links), name
        if set(links.values()) <= links.keys():
            return
    pytest.fail(f"the NSEC3 records form no ring: {links}")


def _is_covered(hashed: str, links: dict[str, str]) -> bool:
    return any(
        start < hashed < end if start < end else not end <= hashed <= start for start, end in links.items()
    )


async def _nsec_walk(twin: Twin) -> Observations:
    """Ask for DS records, because any other query at a delegation would go to the child."""
    apex = dns.name.from_text(SIGNED)
    chain = [apex]
    while chain.count(chain[-1]) == 1:
        name = chain[-1]
        reply = await twin.exchange(_query(str(name), "NSEC" if name == apex else "DS"), OUTSIDER)
        if name != apex and reply.answer:
            reply = await twin.exchange(_query(str(name.successor(apex, prefix_ok=False))), OUTSIDER)
        rrsets = reply.answer + reply.authority
        (nsec,) = [rrset for rrset in rrsets if (rrset.name, rrset.rdtype) == (name, RdataType.NSEC)]
        yield str(name), _records([nsec])
        chain.append(nsec[0].next)


async def transfers(twin: Twin, _names: Sequence[str]) -> Observations:
    for zone in (*PUBLIC_ZONES, CATALOG, *_HIDDEN_ZONES, ACL_ZONE):
        whole = await _transfer(twin, _query(zone, "AXFR", "outside"))
        yield f"AXFR {zone}", _summary(whole)
        query = _query(zone, "IXFR", "outside")
        serial = twin.serials.get(zone, 0)
        query.authority.append(dns.rrset.from_text(f"{zone}.", 0, "IN", "SOA", f". . {serial} 0 0 0 0"))
        # One twin may answer with a full transfer, so compare what both transfers reveal together.
        yield f"IXFR {zone}", _records(whole.answer + (await _transfer(twin, query)).answer)
        assert whole.answer or zone not in twin.serials


async def _transfer(twin: Twin, query: dns.message.Message) -> dns.message.Message:
    """Return the first message of a transfer, with the records of all messages."""
    reader, writer = await asyncio.open_connection(HOST, twin.dns_port, local_addr=(OUTSIDER, 0))
    parse = partial(dns.message.from_wire, keyring=False, one_rr_per_rrset=True)
    with closing(writer):
        writer.write(framed(query.to_wire()))
        reply = parse(await next_message(reader))
        while not _is_complete(reply.answer):
            reply.answer += parse(await next_message(reader)).answer
    return reply


def _is_complete(records: list[dns.rrset.RRset]) -> bool:
    """The current SOA record occurs twice in a full transfer, and three times in an incremental one."""
    return len(records) < 2 or records.count(records[0]) == (3 if records[1].rdtype == RdataType.SOA else 2)


async def catalog_queries(twin: Twin, _names: Sequence[str]) -> Observations:
    for key in ("", "outside"):
        members = []
        for label in range(_CATALOG_LABELS):
            members += (await twin.exchange(_query(f"{label}.zones.{CATALOG}", "PTR", key), OUTSIDER)).answer
        assert members or not key
        yield f"members with the key {key!r}", _records(members)


async def other_opcodes(twin: Twin, _names: Sequence[str]) -> Observations:
    for zone in (*PUBLIC_ZONES, *_HIDDEN_ZONES):
        update = dns.update.UpdateMessage(zone, keyring=KEYS["outside"])
        update.use_edns()
        update.present("dc1")
        yield f"UPDATE {zone}", _summary(await twin.exchange(update, OUTSIDER))
        notify = _query(zone, "SOA")
        notify.set_opcode(dns.opcode.NOTIFY)
        yield f"NOTIFY {zone}", _summary(await twin.exchange(notify, OUTSIDER))


async def outgoing_messages(twin: Twin, _names: Sequence[str]) -> Observations:
    """Report what the node has sent to public servers. This must be the first probe of a round."""
    assert f"{SIGNED}." in twin.secondary.notified
    yield "NOTIFY", sorted(twin.secondary.notified)
    resolved = {str(query.question[0].name) for query in twin.resolver.queries}
    yield "resolver", sorted(name for name in resolved if "secret" in name)
