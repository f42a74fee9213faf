"""Takes responses apart, and joins their records into one reply to a client.

A forwarded reply can have several sources. For example, a CNAME in one of our zones may lead to a name that a
resolver answers. Compression pointers are valid only within their own message, so each response is parsed
into RRsets, and the reply is written anew. Decompression changes nothing that a signature covers.

The additional section of a response is dropped. Clients that ask for recursion don't need it, and a resolver
could use it to supply addresses for names that the cluster holds. For the same reason, `relevant_part` drops
the records of the other sections that don't belong to the answer (RFC 5452 §6).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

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
    WireRecord,
    is_data_type,
    opt_record,
    read_records,
    reply_header,
    section_counts,
    uncompressed_rdata,
)
from aspen.dns.wire.name import HEADER_BYTES, read_name, relative_to
from aspen.dns.wire.writer import Records, ReplyWriter
from aspen.errors import DnsWireError
from aspen.limits import DNS_UPSTREAM_RECORDS

_RRSIG: Final = 46
_DENIAL_TYPES: Final = frozenset({47, 50})  # NSEC and NSEC3.
_TYPE_BYTES: Final = 2
_SIGNER_OFFSET: Final = 18  # The position of the signer's name in an RRSIG.
_EXTENDED_RCODE_SHIFT: Final = 24  # The upper bits of the response code are the top byte of the OPT's TTL.


class Response(NamedTuple):
    """The parts of a response that may be passed on to a client."""

    rcode: int
    """The response code, including its extended bits."""
    answer: Sequence[Records] = ()
    authority: Sequence[Records] = ()
    is_authoritative: bool = False
    options: bytes = b""
    """The RDATA of the OPT record."""

    @property
    def is_referral(self) -> bool:
        """Whether the response only names other servers, as opposed to being NODATA (RFC 2308 §2.2)."""
        types = {records.rrtype for records in self.authority}
        is_empty = self.rcode == Rcode.NOERROR and not self.answer
        return is_empty and NS in types and SOA not in types and not self.is_authoritative


def parse_response(message_untrusted: bytes) -> Response:
    """Parse a complete response. Raises `DnsWireError` if it is malformed or has too many records."""
    message = message_untrusted
    _, answer_count, authority_count, additional_count = section_counts(message)
    if answer_count + authority_count + additional_count > DNS_UPSTREAM_RECORDS:
        raise DnsWireError(f"the response has more than {DNS_UPSTREAM_RECORDS} records")
    records = list(read_records(message, sections=3))
    additional_start = answer_count + authority_count
    opts = [record for record in records[additional_start:] if record.rrtype == OPT]
    if len(opts) > 1:
        raise DnsWireError("the response has several OPT records")
    rcode = message[RCODE_OFFSET] & RCODE_MASK
    options = b""
    if opts:
        rcode |= (opts[0].ttl >> _EXTENDED_RCODE_SHIFT) << RCODE_BITS
        options = uncompressed_rdata(message, opts[0])
    return Response(
        rcode,
        answer=_read_rrsets(message, records[:answer_count]),
        authority=_read_rrsets(message, records[answer_count:additional_start]),
        is_authoritative=bool(message[FLAGS_OFFSET] & FLAG_AA),
        options=options,
    )


def _read_rrsets(message_untrusted: bytes, section: list[WireRecord]) -> list[Records]:
    """Group a section into RRsets. Signatures are grouped by the type that they cover."""
    groups: dict[tuple[bytes, int, int, bytes], list[bytes]] = {}
    for record in section:
        if record.rrclass != CLASS_IN or not is_data_type(record.rrtype):
            raise DnsWireError("the response has a record of another class, or a misplaced meta record")
        rdata = uncompressed_rdata(message_untrusted, record)
        covered = rdata[:_TYPE_BYTES] if record.rrtype == _RRSIG else b""
        groups.setdefault((record.owner, record.rrtype, record.ttl, covered), []).append(rdata)
    return [Records(owner, rrtype, ttl, tuple(rdatas)) for (owner, rrtype, ttl, _), rdatas in groups.items()]


def alias_targets(response: Response, name: bytes) -> Iterator[bytes]:
    """Follow the CNAMEs of a response from a lower-cased name, and yield each target in lower case.

    A DNAME needs no special treatment, because it comes with a synthesized CNAME (RFC 6672 §3.1).
    """
    targets = {
        records.owner.lower(): records.rdatas[0].lower()
        for records in response.answer
        if records.rrtype == CNAME
    }
    while name in targets:
        name = targets.pop(name)  # Removing the link ends a loop.
        yield name


def claimed_domains(response: Response, chain: Sequence[bytes]) -> list[bytes]:
    """Return the ancestors of a chain's names for which a response has a DNAME, an SOA or a signed proof."""
    rrsets = (*response.answer, *response.authority)
    domains = [records.owner.lower() for records in rrsets if records.rrtype in (DNAME, SOA)]
    domains += _proof_signers(response).values()
    return [domain for domain in dict.fromkeys(domains) if any(_is_within(name, domain) for name in chain)]


def relevant_part(
    response: Response, chain: Sequence[bytes], rrtype: int, domains: Collection[bytes]
) -> Response:
    """Reduce a response to the records that answer its question, with their signatures and proofs.

    `chain` has the queried name and its alias targets. `domains` are the `claimed_domains` to believe.
    """
    *aliases, last = chain
    signers = _proof_signers(response)

    def is_answer(records: Records) -> bool:
        owner = records.owner.lower()
        signed_type = _signed_type(records)
        if owner == last and rrtype in (ANY, records.rrtype, signed_type):
            return True
        if signed_type == DNAME:
            return owner in domains and any(relative_to(name, owner) for name in chain)
        return signed_type == CNAME and owner in aliases

    def is_authority(records: Records) -> bool:
        owner = records.owner.lower()
        if _signed_type(records) == SOA:
            return owner in domains and _is_within(last, owner)
        # The owner of a proof is just a neighbor, and may be one of our names. Its zone is what counts.
        return _signed_type(records) in _DENIAL_TYPES and signers.get(owner) in domains

    answer = list(filter(is_answer, response.answer))
    return response._replace(answer=answer, authority=list(filter(is_authority, response.authority)))


def soa_moved_to(response: Response, domain: bytes) -> list[Records]:
    """Return a response's SOA record with `domain` as its owner, if it is that of a zone above the domain."""
    for records in response.authority:
        if records.rrtype == SOA and relative_to(domain, records.owner.lower()):
            return [records._replace(owner=domain)]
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
        return int.from_bytes(records.rdatas[0][:_TYPE_BYTES], "big")
    return records.rrtype


def join(first: Response, second: Response) -> Response:
    """Append the response for an alias target to the response that ends with the alias.

    The response code refers to the last name of the chain (RFC 6604 §3), and AA to the first (§2.1). The
    options are those of `first`, because EDNS options apply to a single hop.
    """
    answer = dict.fromkeys([*first.answer, *second.answer])
    authority = dict.fromkeys([*first.authority, *second.authority])
    return first._replace(rcode=second.rcode, answer=list(answer), authority=list(authority))


def write_reply(query_bytes: bytes, query: Query, response: Response, limit: int) -> bytes:
    """Build the reply to a query. If it would exceed `limit` bytes, it has no records, and TC is set.

    RA is set and CD is copied from the query. AD is never set, because Aspen validates nothing.
    """
    question = query_bytes[HEADER_BYTES : query.question_end]
    opt = b"" if query.edns is None else opt_record(query.edns, response.rcode, response.options)
    flags = FLAG_AA if response.is_authoritative else 0
    writer = ReplyWriter(question, limit - len(opt))
    opt_count = 1 if opt else 0
    if all(writer.add(records) for records in _in_case_of(question, response)):
        counts = (1, _count_records(response.answer), _count_records(response.authority), opt_count)
        body = writer.finish()
    else:
        flags |= FLAG_TC
        counts = (1, 0, 0, opt_count)
        body = question
    header = bytearray(reply_header(query_bytes, response.rcode, flags, counts))
    header[RCODE_OFFSET] |= FLAG_RA | (query_bytes[RCODE_OFFSET] & FLAG_CD)
    return bytes(header) + body + opt


def _in_case_of(question: bytes, response: Response) -> Iterator[Records]:
    """Yield the RRsets of both sections. The queried name gets the letter case that the client used."""
    name = question[:-QUESTION_FIXED_BYTES]
    canonical = name.lower()
    for records in (*response.answer, *response.authority):
        yield records._replace(owner=name) if records.owner.lower() == canonical else records


def _count_records(section: Sequence[Records]) -> int:
    return sum(len(records.rdatas) for records in section)
