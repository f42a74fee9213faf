"""Takes responses apart, and joins their records into one reply to a client.

A forwarded reply can have several sources. For example, a CNAME in one of our zones may lead to a name that a
resolver answers. Compression pointers are valid only within their own message, so each response is parsed
into RRsets, and the reply is written anew. Decompression changes nothing that a signature covers.

The additional section of a response is dropped. Clients that ask for recursion don't need it, and a resolver
could use it to supply addresses for names that the cluster holds. For the same reason, `relevant_part` drops
the records of the other sections that don't belong to the answer (RFC 5452 §6).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from aspen.base.limits import DNS_UPSTREAM_RECORDS
from aspen.dns.wire.message import (
    ANY,
    CLASS_IN,
    CNAME,
    DNAME,
    FLAG_AA,
    FLAG_CD,
    FLAG_RA,
    FLAG_TC,
    FLAGS_OFFSET,
    NS,
    OPT,
    QUESTION_FIXED_BYTES,
    RCODE_BITS,
    RCODE_MASK,
    RCODE_OFFSET,
    SOA,
    Query,
    Rcode,
    is_data_type,
    opt_record,
    read_record_fields,
    read_u16,
    reply_header,
    section_counts,
    skip_questions,
)
from aspen.dns.wire.name import HEADER_BYTES, read_name, relative_to
from aspen.dns.wire.rdata import decompress_rdata
from aspen.dns.wire.writer import Records, ReplyWriter
from aspen.errors import DnsWireError

_RRSIG: Final = 46
_DENIAL_TYPES: Final = frozenset({47, 50})  # NSEC and NSEC3.
_SIGNER_OFFSET: Final = 18  # The position of the signer's name in an RRSIG.
_EXTENDED_RCODE_SHIFT: Final = 24  # The upper bits of the response code are the top byte of the OPT's TTL.


class Response:
    """The parts of a response that may be passed on to a client. Clients share it, so it is never changed."""

    def __init__(
        self,
        rcode: int,
        answer: list[Records],
        authority: list[Records],
        is_authoritative: bool = False,
        options: bytes = b"",
    ) -> None:
        self.rcode = rcode
        """The response code, including its extended bits."""
        self.answer = answer
        self.authority = authority
        self.is_authoritative = is_authoritative
        self.options = options
        """The RDATA of the OPT record."""

    @property
    def is_referral(self) -> bool:
        """Whether the response only names other servers, as opposed to being NODATA (RFC 2308 §2.2)."""
        if self.answer or self.is_authoritative or self.rcode != Rcode.NOERROR:
            return False
        return self.has_authority(NS) and not self.has_authority(SOA)

    def has_authority(self, rrtype: int) -> bool:
        return any(records.rrtype == rrtype for records in self.authority)


def parse_response(message_untrusted: bytes) -> Response:
    """Parse a complete response. Raises `DnsWireError` if it is malformed or has too many records."""
    message = message_untrusted
    question_count, answer_count, authority_count, additional_count = section_counts(message)
    if answer_count + authority_count + additional_count > DNS_UPSTREAM_RECORDS:
        raise DnsWireError(f"the response has more than {DNS_UPSTREAM_RECORDS} records")
    answer, offset = _read_rrsets(message, skip_questions(message, question_count), answer_count)
    authority, offset = _read_rrsets(message, offset, authority_count)
    rcode = message[RCODE_OFFSET] & RCODE_MASK
    options: bytes | None = None
    for _ in range(additional_count):
        _owner, rrtype, _rrclass, ttl, start, offset = read_record_fields(message, offset)
        if rrtype == OPT:
            if options is not None:
                raise DnsWireError("the response has several OPT records")
            rcode |= (ttl >> _EXTENDED_RCODE_SHIFT) << RCODE_BITS
            options = decompress_rdata(message, OPT, start, offset) if start < offset else b""
    return Response(rcode, answer, authority, message[FLAGS_OFFSET] & FLAG_AA != 0, options or b"")


def _read_rrsets(message_untrusted: bytes, offset: int, count: int) -> tuple[list[Records], int]:
    """Return the RRsets of a section, and its end. Signatures are grouped by the type that they cover."""
    if not count:
        return [], offset
    groups: dict[tuple[bytes, int, int, int], list[bytes]] = {}
    for _ in range(count):
        owner, rrtype, rrclass, ttl, start, offset = read_record_fields(message_untrusted, offset)
        if rrclass != CLASS_IN or not is_data_type(rrtype):
            raise DnsWireError("the response has a record of another class, or a misplaced meta record")
        rdata = decompress_rdata(message_untrusted, rrtype, start, offset)
        covered = read_u16(rdata, 0) if rrtype == _RRSIG else 0
        groups.setdefault((owner, rrtype, ttl, covered), []).append(rdata)
    rrsets = [
        Records(owner, rrtype, ttl, tuple(rdatas)) for (owner, rrtype, ttl, _), rdatas in groups.items()
    ]
    return rrsets, offset


def alias_targets(response: Response, name: bytes) -> list[bytes]:
    """Follow the CNAMEs of a response from a lower-cased name, and return the targets in lower case.

    A DNAME needs no special treatment, because it comes with a synthesized CNAME (RFC 6672 §3.1).
    """
    links = {
        records.owner.lower(): records.rdatas[0].lower()
        for records in response.answer
        if records.rrtype == CNAME
    }
    targets = []
    while name in links:
        name = links.pop(name)  # Removing the link ends a loop.
        targets.append(name)
    return targets


def claimed_domains(response: Response, chain: list[bytes]) -> list[bytes]:
    """Return the ancestors of a chain's names for which a response has a DNAME, an SOA or a signed proof."""
    rrsets = response.answer + response.authority
    claims = [records.owner.lower() for records in rrsets if records.rrtype in (DNAME, SOA)]
    if response.has_authority(_RRSIG):
        claims += _proof_signers(response).values()
    domains: list[bytes] = []
    for domain in claims:
        if domain not in domains and any(_is_within(name, domain) for name in chain):
            domains.append(domain)
    return domains


def relevant_part(response: Response, chain: list[bytes], rrtype: int, domains: list[bytes]) -> Response:
    """Reduce a response to the records that answer its question, with their signatures and proofs.

    `chain` has the queried name and its alias targets. `domains` are the `claimed_domains` to believe.
    """
    signers = _proof_signers(response)
    answer = [records for records in response.answer if _is_answer(records, chain, rrtype, domains)]
    authority = [records for records in response.authority if _is_proof(records, chain[-1], signers, domains)]
    return Response(response.rcode, answer, authority)


def _is_answer(records: Records, chain: list[bytes], rrtype: int, domains: list[bytes]) -> bool:
    owner = records.owner.lower()
    signed_type = _signed_type(records)
    if owner == chain[-1] and rrtype in (ANY, records.rrtype, signed_type):
        return True
    if signed_type == DNAME:
        return owner in domains and any(relative_to(name, owner) for name in chain)
    return signed_type == CNAME and owner in chain[:-1]


def _is_proof(records: Records, name: bytes, signers: dict[bytes, bytes], domains: list[bytes]) -> bool:
    """Return True for the SOA record of a name's zone, and for the NSEC and NSEC3 records of `domains`."""
    owner = records.owner.lower()
    if _signed_type(records) == SOA:
        return owner in domains and _is_within(name, owner)
    # The owner of a proof is just a neighbor, and may be one of our names. Its zone is what counts.
    return _signed_type(records) in _DENIAL_TYPES and signers.get(owner) in domains


def soa_moved_to(response: Response, domain: bytes) -> list[Records]:
    """Return a response's SOA record with `domain` as its owner, if it is that of a zone above the domain."""
    for records in response.authority:
        if records.rrtype == SOA and relative_to(domain, records.owner.lower()):
            return [Records(domain, SOA, records.ttl, records.rdatas)]
    return []


def _proof_signers(response: Response) -> dict[bytes, bytes]:
    """Return the zone that has signed each NSEC or NSEC3 record, by owner. Both are in lower case."""
    signers = {}
    for records in response.authority:
        if records.rrtype == _RRSIG and _signed_type(records) in _DENIAL_TYPES:
            try:
                signer, _ = read_name(records.rdatas[0], _SIGNER_OFFSET)
            except DnsWireError:
                continue  # A malformed signature proves nothing.
            if _is_within(records.owner.lower(), signer.lower()):
                signers[records.owner.lower()] = signer.lower()
    return signers


def _is_within(name: bytes, domain: bytes) -> bool:
    return relative_to(name, domain) is not None


def only_aliases(response: Response, names: Collection[bytes]) -> Response:
    """Reduce a response to the aliases of some lower-cased names, with their signatures and proofs."""

    def is_alias(records: Records) -> bool:
        owner = records.owner.lower()
        if _signed_type(records) == DNAME:
            return any(relative_to(name, owner) for name in names)
        return _signed_type(records) == CNAME and owner in names

    answer = [records for records in response.answer if is_alias(records)]
    # An alias that comes from a wildcard needs the proof that no closer name exists (RFC 4035 §3.1.3.3).
    proofs = [records for records in response.authority if _signed_type(records) in _DENIAL_TYPES]
    return Response(Rcode.NOERROR, answer, proofs)


def _signed_type(records: Records) -> int:
    """Return the type of an RRset or, for signatures, the type that they cover."""
    if records.rrtype == _RRSIG:
        return read_u16(records.rdatas[0], 0)
    return records.rrtype


def join(first: Response, second: Response) -> Response:
    """Append the response for an alias target to the response that ends with the alias.

    The response code refers to the last name of the chain (RFC 6604 §3), and AA to the first (§2.1). The
    options are those of `first`, because EDNS options apply to a single hop.
    """
    answer = _union(first.answer, second.answer)
    authority = _union(first.authority, second.authority)
    return Response(second.rcode, answer, authority, first.is_authoritative, first.options)


def _union(first: list[Records], second: list[Records]) -> list[Records]:
    if not first:
        return second
    return list({(each.owner, each.rrtype, each.ttl, each.rdatas): each for each in first + second}.values())


def write_reply(query_bytes: bytes, query: Query, response: Response, limit: int) -> bytes:
    """Build the reply to a query. If it would exceed `limit` bytes, it has no records, and TC is set.

    RA is set and CD is copied from the query. AD is never set, because Aspen validates nothing.
    """
    question = query_bytes[HEADER_BYTES : query.question_end]
    opt = b"" if query.edns is None else opt_record(query.edns, response.rcode, response.options)
    flags = FLAG_AA if response.is_authoritative else 0
    writer = ReplyWriter(question, limit - len(opt))
    opt_count = 1 if opt else 0
    if _add_all(writer, question[:-QUESTION_FIXED_BYTES], response.answer + response.authority):
        counts = (1, _count_records(response.answer), _count_records(response.authority), opt_count)
        body = writer.finish()
    else:
        flags |= FLAG_TC
        counts = (1, 0, 0, opt_count)
        body = question
    header = bytearray(reply_header(query_bytes, response.rcode, flags, counts))
    header[RCODE_OFFSET] |= FLAG_RA | (query_bytes[RCODE_OFFSET] & FLAG_CD)
    return bytes(header) + body + opt


def _add_all(writer: ReplyWriter, name: bytes, rrsets: list[Records]) -> bool:
    """Write RRsets, and return True if all fit. The queried name gets the letter case of `name`."""
    for records in rrsets:
        owner = records.owner
        if owner != name and owner.lower() == name.lower():
            records = Records(name, records.rrtype, records.ttl, records.rdatas)
        if not writer.add(records):
            return False
    return True


def _count_records(section: list[Records]) -> int:
    return sum(len(records.rdatas) for records in section)
