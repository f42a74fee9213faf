"""Fast path for common UDP queries: assemble the reply from precomputed bytes.

The general pipeline (`aspen.dns.answer.respond`) parses a query, looks up the name and serializes the reply.
The fast path skips most of this work. It either returns exactly the bytes that the pipeline would have
produced, or returns None, in which case the caller falls back to the pipeline.

Theory of operation
-------------------

Most queries differ from earlier ones only in their ID and name. We call the remaining bytes (flags, section
counts, type, class and OPT record) the *query shape*::

    offset  0    2       4         6         8         10        12      name_end
            | ID | flags | QDCOUNT | ANCOUNT | NSCOUNT | ARCOUNT | QNAME | QTYPE | QCLASS | OPT |
                 <-------------------- shape -------------------->       <------- shape -------->

The first query of each shape is parsed and validated in full, and the reply headers and OPT record for that
shape are stored in a *template*. Later queries find the template with one dictionary lookup. Their reply is a
concatenation of four byte strings::

    header (template) + question (query) + records (one database read) + OPT record (template)

The records can be copied unchanged because they are stored in wire format, with a compression pointer to the
question as their owner name. Replies don't include the ID: the UDP server writes each reply over its query
and leaves the first two bytes in place.

The records come from one of two sources:

- **A pkarr packet**, if the name contains a public key. The packet's answers were serialized when it was
  stored, into an *answer block* (see `packet_answers`). For these queries, only the key is cut out, so the
  shape also includes the labels before and after it. `online_templates` handles signed pkarr origins.
- **A zone.** Names with the same parent have the same zone, zone settings, delegations and wildcard, so
  these are looked up once per parent and cached until the zone changes (`_ZoneLookup`). Each query then reads
  only the records of its own name. If the zone rotates addresses, the records are rotated as byte strings.

Example
-------

An iroh client queries `_iroh.<key>.example.` for TXT, with EDNS::

    offset  0    2                12         18          71               80         84    95
            | ID | flags, counts | 5 _iroh  | 52 <key>  | 7 example 0    | TXT, IN  | OPT |

1. `answer` walks the labels and finds one with 52 characters at offset 18.
2. The shape is `query[2:19] + query[71:]`. Its template contains the search string for "`_iroh`, TXT".
3. The label is decoded from z-base-32, and the answers stored for that public key are read from the replica.
4. Searching them yields the number of TXT records and their byte range.
5. The reply is the header for that number of records, `query[12:84]`, the records, and the OPT record.

Queries that fall back to the pipeline
--------------------------------------

- Queries with EDNS options or extra records, and queries for a meta type or a class other than IN.
- In zones: aliases, delegations, wildcard matches, and types whose RDATA may contain names.
- Queries that are subject to an ACL or need a consistent read, and all queries while the node's data may be
  stale.
- Names in zones, while the node is behind its cluster (see `withholding`).
- With forwarding enabled, names under the pkarr origin `.` that aren't public keys, and the names that a
  forwarding rule takes out of a zone.
- Replies that exceed the client's UDP payload size.

This module is compiled by mypyc, which inlines `Final` integer literals.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from aspen.base.z32 import ALPHABET, KEY_CHARS, TO_DIGITS
from aspen.dns.answer.denial_templates import (
    DenialTemplates,
    negative_soa,
    placeholder_name,
    serialize_records,
)
from aspen.dns.answer.layers import ServedZone
from aspen.dns.answer.lookup import (
    AnswerContext,
    PacketLocation,
    find_governor,
    get_parent_name,
    is_hidden_by_rule,
    is_root_origin,
    is_unrestricted,
    locate,
)
from aspen.dns.answer.online_templates import SignedReplyCache
from aspen.dns.answer.packet_answers import (
    ANSWER_BLOCK_VERSION,
    DEFAULT_MARKER,
    DEFAULT_TYPE_WIRE,
    ENTRY,
    INDEX_OFFSET,
    Outcome,
)
from aspen.dns.answer.respond import DnsTransport, size_limit
from aspen.dns.answer.settings import Staleness
from aspen.dns.dnssec.records import seconds_left
from aspen.dns.wire.message import (
    AAAA,
    ANCOUNT_OFFSET,
    ANY,
    ARCOUNT_LOW_OFFSET,
    AXFR,
    CLASS_IN,
    DNAME,
    FLAG_AA,
    FLAG_QR,
    FLAGS_OFFSET,
    ID_BYTES,
    IXFR,
    META_QTYPES,
    NO_ID_ANCOUNT_OFFSET,
    NO_ID_ARCOUNT_OFFSET,
    NO_ID_NSCOUNT_OFFSET,
    NS,
    NXNAME,
    OPCODE_MASK,
    QUESTION_FIXED_BYTES,
    SOA,
    TXT,
    A,
    Query,
    Rcode,
    opt_record,
    parse_query,
    reply_header,
)
from aspen.dns.wire.name import HEADER_BYTES, ROOT
from aspen.dns.wire.writer import Records
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, WILDCARD, Node, ZoneReader, ZoneSettings
from aspen.errors import DnsWireError
from aspen.limits import DNS_LABEL_BYTES, DNS_NAME_BYTES, DNS_TEMPLATES, DNS_ZONE_LOOKUPS

# Placeholders for the variable part of a query. They are used when a template is built.
_SAMPLE_NAME: Final = b"\x01x\x00"
_SAMPLE_KEY: Final = bytes((KEY_CHARS,)) + ALPHABET[:1].encode() * KEY_CHARS

# The fast path reads only answer blocks that start with this version and entry marker. Nearly all do.
_BLOCK_PREFIX: Final = bytes((ANSWER_BLOCK_VERSION,)) + DEFAULT_MARKER
# The initial value of `matched_prefix`. It matches no block, because no index starts with this many zeros.
_IMPOSSIBLE_PREFIX: Final = _BLOCK_PREFIX + bytes(64)
_UNPACK_ENTRY: Final = ENTRY.unpack_from

# A key's label is decoded by translating its characters, in either case, to the digits of `int(text, 32)`.
# The 52 characters hold 260 bits: the 256 bits of the key, then 4 padding bits that must be zero.
_Z32_TO_DIGITS: Final = bytes(range(256)).lower().translate(TO_DIGITS)
_Z32_BASE: Final = 32
_KEY_PADDING_BITS: Final = 4
_KEY_PADDING_MASK: Final = 0b1111
_PUBLIC_KEY_BYTES: Final = 32
_KEY_LABEL_BYTES: Final = 1 + KEY_CHARS

# Query types that always go to the pipeline. Type 0 is among them because answer blocks use it for a name's
# default entry, which answers queries for the types that the name doesn't have.
_SPECIAL_QTYPES: Final = META_QTYPES | {0, NS, NXNAME, ANY, AXFR, IXFR}
# Types whose RDATA contains no names, so it needs neither compression nor additional section processing.
_PLAIN_TYPES: Final = frozenset(
    {
        A,
        AAAA,
        TXT,
        13,  # HINFO
        29,  # LOC
        44,  # SSHFP
        52,  # TLSA
        61,  # OPENPGPKEY
        256,  # URI
        257,  # CAA
    }
)

# Any label can be prepended to a parent of at most this length without making the name too long.
_MAX_PARENT_BYTES: Final = DNS_NAME_BYTES - 1 - DNS_LABEL_BYTES
_NO_NAMES: Final[Mapping[bytes, Node]] = {}
_NO_SOA: Final = Records(ROOT, SOA, 0, ())

# The start of an RRSIG record for the queried name: a pointer to the question, type RRSIG, class IN.
_RRSIG_PREFIX: Final = b"\xc0\x0c\x00\x2e\x00\x01"
# The position of the TTL in a record whose owner name is a compression pointer.
_TTL_START: Final = 6
_TTL_END: Final = 10

# `ZoneReader.ready` returns this record count if the name doesn't exist, and 0 if it only lacks the type.
_NXDOMAIN_COUNT: Final = -1


class _Template:
    """The precomputed parts of the reply for one query shape. Headers are stored without the ID."""

    def __init__(self, query_bytes: bytes, query: Query) -> None:
        self.qtype = query.qtype
        self.is_plain_type = query.qtype in _PLAIN_TYPES
        self.dnssec_ok = query.edns is not None and query.edns.dnssec_ok
        self.opt = opt_record(query.edns) if query.edns is not None else b""
        self.max_reply_bytes = size_limit(query.edns, DnsTransport.UDP) - ID_BYTES

        arcount = 1 if self.opt else 0
        header = reply_header(query_bytes, Rcode.NOERROR, FLAG_AA, (1, 0, 0, arcount))[ID_BYTES:]
        self._before_ancount = header[:NO_ID_ANCOUNT_OFFSET]
        self._after_ancount = header[NO_ID_NSCOUNT_OFFSET:]
        self._answer_headers: dict[int, bytes] = {}

        # A negative answer has the question, no answer records, and the SOA in the authority section.
        counts = (1, 0, 1, arcount)
        self.nodata_header = reply_header(query_bytes, Rcode.NOERROR, FLAG_AA, counts)[ID_BYTES:]
        self.nxdomain_header = reply_header(query_bytes, Rcode.NXDOMAIN, FLAG_AA, counts)[ID_BYTES:]

    def answer_header(self, ancount: int) -> bytes:
        """Return the header of a positive reply with `ancount` records in the answer section."""
        header = self._answer_headers.get(ancount)
        if header is None:
            header = self._before_ancount + ancount.to_bytes(2, "big") + self._after_ancount
            self._answer_headers[ancount] = header
        return header


class _PacketTemplate:
    """The template for pkarr queries that differ only in their ID and public key."""

    def __init__(self, base: _Template, relative_name: bytes, soa: bytes, trailer_bytes: int) -> None:
        """Precompute the search strings and the end of a negative reply.

        `relative_name` is the lower-cased part of the name before the key. `soa` is the record for negative
        answers, in wire format. `trailer_bytes` is the length of the query after its question section.
        """
        self.base = base
        self.negative_sections = soa + base.opt
        self.trailer_bytes = trailer_bytes

        # The strings that locate the queried RRset, and the name's default entry, in an answer block.
        entry_prefix = DEFAULT_MARKER + bytes((len(relative_name),)) + relative_name
        self.rrset_entry = entry_prefix + base.qtype.to_bytes(2, "big")
        self.default_entry = entry_prefix + DEFAULT_TYPE_WIRE

        # The result of the last successful search. Packets published by the same program usually have the
        # same layout. If the next block starts with `matched_prefix`, which ends with the entry that was
        # found, then the header and the byte range are still correct and the search can be skipped.
        self.matched_prefix = _IMPOSSIBLE_PREFIX
        self.header = b""
        self.records_start = 0
        self.records_end = 0

    def find_rrset(self, block: bytes) -> bool:
        """Search an answer block for the queried RRset. If it exists, store its location and return True."""
        offset = block.find(self.rrset_entry, INDEX_OFFSET)
        if offset < 0:
            return False
        offset += len(self.rrset_entry)
        count, _, self.records_start, self.records_end = _UNPACK_ENTRY(block, offset)
        self.matched_prefix = block[: offset + ENTRY.size]
        self.header = self.base.answer_header(count)
        return True


class _ZoneLookup:
    """A cached zone lookup, shared by all names directly below one parent name."""

    def __init__(self, edition: object, generation: int) -> None:
        self.edition = edition
        """An opaque value that changes whenever the zone does. The lookup is valid until then."""
        self.generation = generation
        """The value of `Templates._generation` when `edition` was last checked."""
        self.allows_fast_path = False
        """True if every client may query these names and each answer depends only on the name's records."""
        self.has_wildcard = False
        self.is_signed = False
        self.rotates_addresses = False
        self.apex = b""
        self.zone: ZoneReader | None = None
        """The zone, if it is built from settings.

        This is None for a stored zone, because a reader of the replica must not outlive a query.
        """
        self.member_names = _NO_NAMES
        """Names synthesized for cluster members under this origin."""
        self.soa: Records = _NO_SOA
        self.soa_names = b""
        """The SOA's MNAME and RNAME, lower-cased and concatenated.

        If the queried name occurs in them, the pipeline compresses the SOA differently, so the cached record
        can't be used. A substring search detects this case. A set of the names and their suffixes would also
        work, but would take 8 MB for 10,000 zones.
        """
        self.soa_by_label_length: dict[int, bytes] = {}
        """The SOA in wire format, by the length of the query's first label.

        That length determines the offsets that the SOA's compression pointers refer to.
        """

    def build_soa(self, label_length: int, parent: bytes) -> bytes:
        """Serialize and cache the SOA for negative answers to names whose first label has this length."""
        record = serialize_records(placeholder_name(label_length, parent), [self.soa])
        self.soa_by_label_length[label_length] = record
        return record


class Templates:
    """Answers UDP queries from templates where possible. See the module docstring."""

    def __init__(self, context: AnswerContext) -> None:
        self._context = context
        self._configured_apexes = {*context.origins, *[subtree.apex for subtree in context.kv_subtrees]}
        """The apexes of the zones that are built from settings, and the suffixes of forwarding rules."""
        if context.policy.upstream_clients is not None:
            self._configured_apexes.update(context.forward_rules.by_suffix)

        # `_answer_from_packet` inlines the two steps of `get_answer_block` to save a call.
        self._packet_answers = context.packets.packet_answers
        self._member_blocks = context.members.blocks
        self._get_zone = context.zones.get
        self._has_zone = context.zones.has

        # Templates by query shape. None marks a shape that must go to the pipeline.
        self._templates: dict[bytes, _Template | None] = {}
        self._packet_templates: dict[bytes, _PacketTemplate | None] = {}
        self._signed_packets = SignedReplyCache(context)

        self._zone_lookups: dict[bytes, _ZoneLookup] = {}
        """Cached zone lookups by parent name."""
        self._governing_settings = _governing_settings(context)
        """The origins' settings, as the cached lookups reflect them."""
        self._denials = DenialTemplates()
        self._generation = 0
        """Incremented whenever a zone may have changed."""

        self.last_public_keys: tuple[bytes, ...] = ()
        """The key of the packet that the last reply came from, as a 1-tuple. Empty for a zone's reply."""
        self.last_was_rotated = False
        """True if the addresses in the last reply were rotated, so that it must not be cached."""

    def invalidate_zones(self, *, origins_changed: bool) -> None:
        """Revalidate each cached zone lookup before its next use, because zones may have changed.

        Set `origins_changed` if the SOA or the governing settings of a pkarr origin have changed. This drops
        the pkarr templates.
        """
        self._generation += 1
        if not origins_changed:
            return
        self._packet_templates.clear()
        self._signed_packets.clear()
        settings = _governing_settings(self._context)
        if settings != self._governing_settings:
            self._governing_settings = settings
            self._zone_lookups.clear()  # Their editions don't cover a hidden or disabled governing zone.

    def answer(self, query_untrusted: bytes) -> bytes | None:
        """Return the reply without its ID, or None if the pipeline must answer the query."""
        query = query_untrusted
        self.last_was_rotated = False
        offset = HEADER_BYTES
        try:
            while (label_length := query[offset]) != 0:
                if label_length == KEY_CHARS:
                    return self._answer_from_packet(query, offset)
                if label_length > DNS_LABEL_BYTES:
                    return None  # A compression pointer or a reserved label type.
                offset += 1 + label_length
        except IndexError:
            return None
        name_end = offset + 1
        template = self._get_template(query, name_end)
        if template is None or not template.is_plain_type:
            return None
        return self._answer_from_zone(query, name_end, template)

    def _get_template(self, query: bytes, name_end: int) -> _Template | None:
        """Return the template for the shape of `query`, or None if the fast path can't handle the shape."""
        templates = self._templates
        shape = query[ID_BYTES:HEADER_BYTES] + query[name_end:]
        template = templates.get(shape)
        if template is None and shape not in templates:
            if len(templates) >= DNS_TEMPLATES:
                templates.clear()
            # Substitute a valid name, so that one malformed name doesn't disqualify the whole shape.
            template = self._build_template(query[:HEADER_BYTES] + _SAMPLE_NAME + query[name_end:])
            templates[shape] = template
        return template

    def _build_template(self, query: bytes) -> _Template | None:
        """Validate a query and build the template for its shape.

        Return None unless every client may send the query and it consists of one ordinary question,
        optionally followed by an OPT record without options.
        """
        context = self._context
        if context.policy.allowed_clients is not None or context.status.staleness is not Staleness.FRESH:
            return None
        if query[FLAGS_OFFSET] & (FLAG_QR | OPCODE_MASK):
            return None
        # ANCOUNT, NSCOUNT and the high byte of ARCOUNT must all be zero.
        if query[ANCOUNT_OFFSET:ARCOUNT_LOW_OFFSET] != bytes(ARCOUNT_LOW_OFFSET - ANCOUNT_OFFSET):
            return None
        try:
            parsed = parse_query(query)
        except DnsWireError:
            return None
        edns = parsed.edns
        expected_arcount = 0 if edns is None else 1
        if query[ARCOUNT_LOW_OFFSET] != expected_arcount:
            return None
        if parsed.qclass != CLASS_IN or parsed.qtype in _SPECIAL_QTYPES:
            return None
        if edns is not None:
            # Reject an OPT record whose owner is a compression pointer. Its meaning would depend on the
            # queried name, which is not part of the shape.
            owner_is_pointer = query[parsed.question_end] != 0
            if edns.version or edns.options or owner_is_pointer:
                return None
        return _Template(query, parsed)

    # --- pkarr names --------------------------------------------------------------------------

    def _answer_from_packet(self, query: bytes, key_offset: int) -> bytes | None:
        """Answer a query whose name has a label with the length of a public key at `key_offset`."""
        key_end = key_offset + _KEY_LABEL_BYTES
        # The shape keeps the label's length byte, which marks where the key was cut out.
        shape = query[ID_BYTES : key_offset + 1] + query[key_end:]
        template = self._packet_templates.get(shape)
        if template is None:
            if shape not in self._packet_templates:
                template = self._add_packet_template(shape, query, key_offset)
            if template is None:
                return self._answer_from_signed_origin(shape, query, key_offset)

        try:
            key_bits = int(query[key_offset + 1 : key_end].translate(_Z32_TO_DIGITS), _Z32_BASE)
        except ValueError:
            return None
        if key_bits & _KEY_PADDING_MASK:  # The label isn't the encoding of a key.
            return None
        public_key = (key_bits >> _KEY_PADDING_BITS).to_bytes(_PUBLIC_KEY_BYTES, "big")

        block = self._packet_answers(public_key)
        if block is None:
            block = self._member_blocks.get(public_key)

        base = template.base
        question = query[HEADER_BYTES : len(query) - template.trailer_bytes]
        if block is None:
            # Nothing is published under this key.
            reply = base.nxdomain_header + question + template.negative_sections
        elif block.startswith(template.matched_prefix) or (
            block.startswith(_BLOCK_PREFIX) and template.find_rrset(block)
        ):
            # The packet contains the RRset.
            reply = (
                template.header + question + block[template.records_start : template.records_end] + base.opt
            )
        elif not block.startswith(_BLOCK_PREFIX):
            # The packet is stored as a zone, or its block uses a different entry marker.
            return None
        elif (offset := block.find(template.default_entry, INDEX_OFFSET)) < 0:
            # The packet doesn't contain the name.
            reply = base.nxdomain_header + question + template.negative_sections
        else:
            count, outcome, _, _ = _UNPACK_ENTRY(block, offset + len(template.default_entry))
            if count or outcome != Outcome.NODATA:
                return None  # The name is an alias.
            reply = base.nodata_header + question + template.negative_sections

        if len(reply) > base.max_reply_bytes:
            return None
        self.last_public_keys = (public_key,)
        return reply

    def _add_packet_template(self, shape: bytes, query: bytes, key_offset: int) -> _PacketTemplate | None:
        if len(self._packet_templates) >= DNS_TEMPLATES:
            self._packet_templates.clear()
            self._signed_packets.clear()
        template = self._build_packet_template(shape, query, key_offset)
        self._packet_templates[shape] = template
        return template

    def _build_packet_template(self, shape: bytes, query: bytes, key_offset: int) -> _PacketTemplate | None:
        """Build the template for a pkarr query.

        Return None if the label at `key_offset` is not directly below a pkarr origin, if the fast path can't
        handle the shape, if the origin's zone restricts the name, or if the reply must be signed.
        """
        origin_offset = key_offset + _KEY_LABEL_BYTES
        name_end = origin_offset
        while name_end < len(query) and 0 < query[name_end] <= DNS_LABEL_BYTES:
            name_end += 1 + query[name_end]
        name_end += 1
        relative_name = query[HEADER_BYTES:key_offset].lower()
        origin = query[origin_offset:name_end].lower()
        sample_name = relative_name + _SAMPLE_KEY + origin
        if not origin.endswith(ROOT) or len(sample_name) > DNS_NAME_BYTES:
            return None

        base = self._get_template(query, name_end)
        source = locate(self._context, sample_name, A)
        # `locate` may find that the label is part of a longer origin. The label then isn't a key.
        if base is None or not isinstance(source, PacketLocation) or source.key_offset != len(relative_name):
            return None
        governor = find_governor(self._context, source.origin)
        if governor is not None and not is_unrestricted(governor):
            return None

        trailer_bytes = len(query) - name_end - QUESTION_FIXED_BYTES
        if base.dnssec_ok and source.origin.name in self._context.online.zones:
            if base.is_plain_type:
                self._signed_packets.add_shape(shape, relative_name, base.qtype, trailer_bytes)
            return None
        soa = source.origin.negative_authority(HEADER_BYTES + source.origin_offset)
        return _PacketTemplate(base, relative_name, soa, trailer_bytes)

    def _answer_from_signed_origin(self, shape: bytes, query: bytes, key_offset: int) -> bytes | None:
        reply = self._signed_packets.answer(shape, query, key_offset)
        if reply is not None:
            self.last_public_keys = (self._signed_packets.last_public_key,)
        return reply

    # --- names in zones -----------------------------------------------------------------------

    def _answer_from_zone(self, query: bytes, name_end: int, template: _Template) -> bytes | None:
        qname = query[HEADER_BYTES:name_end]
        owner = qname.lower()
        label_length = owner[0]
        parent = owner[1 + label_length :]  # Empty if the query is for the root.

        lookup = self._zone_lookups.get(parent)
        if lookup is None or lookup.generation != self._generation:
            lookup = self._refresh_zone_lookup(parent, lookup)
        if not lookup.allows_fast_path:
            return None
        if owner in self._configured_apexes or self._has_zone(owner):
            return None  # The name is the apex of another zone.

        zone = self._get_zone(lookup.apex) if lookup.zone is None else lookup.zone
        if zone is None:
            return None  # The zone has just been deleted.
        stored_answer = zone.ready(owner, template.qtype)
        if stored_answer is None:
            return None  # The name is an alias or a delegation.
        count, records = stored_answer

        signed_zone = None
        if template.dnssec_ok:
            if lookup.apex in self._context.online.zones:
                return None
            if lookup.is_signed:
                signed_zone = zone.signed

        if count > 0:
            if lookup.rotates_addresses and count > 1 and template.qtype in (A, AAAA):
                # All address records of one type have the same size.
                start = self._context.rotation.next_index(count) * (len(records) // count)
                records = records[start:] + records[:start]
                self.last_was_rotated = True
            if signed_zone is not None:
                rrsig = signed_zone.rrsig(owner, template.qtype)
                if not rrsig or seconds_left(rrsig, self._context.status.now_s) < 0:
                    return None  # The signature is missing or has expired.
                ttl = records[_TTL_START:_TTL_END]
                records += _RRSIG_PREFIX + ttl + len(rrsig).to_bytes(2, "big") + rrsig
                count += 1
            header = template.answer_header(count)
        else:
            name_exists = count != _NXDOMAIN_COUNT
            if (lookup.has_wildcard and not name_exists) or owner in lookup.member_names:
                return None  # The pipeline may synthesize an answer.
            if owner in lookup.soa_names:
                return None  # The pipeline might compress the SOA with a pointer to the first label.
            # The cached authority sections were built for a lower-case name, so they don't suit a query in
            # mixed case. An unsigned SOA only points to the parent name, so there the first label may differ.
            if qname != owner and (signed_zone is not None or get_parent_name(qname) != parent):
                return None

            header = template.nodata_header if name_exists else template.nxdomain_header
            if signed_zone is None:
                records = lookup.soa_by_label_length.get(label_length) or lookup.build_soa(
                    label_length, parent
                )
            else:
                now_s = self._context.status.now_s
                proof = self._denials.authority(signed_zone, lookup, owner, name_exists, now_s)
                if proof is None:
                    return None
                nscount, records = proof
                header = (
                    header[:NO_ID_NSCOUNT_OFFSET] + nscount.to_bytes(2, "big") + header[NO_ID_ARCOUNT_OFFSET:]
                )

        reply = header + query[HEADER_BYTES : name_end + QUESTION_FIXED_BYTES] + records + template.opt
        if len(reply) > template.max_reply_bytes:
            return None
        self.last_public_keys = ()
        return reply

    def _refresh_zone_lookup(self, parent: bytes, cached: _ZoneLookup | None) -> _ZoneLookup:
        """Return an up-to-date lookup for the children of `parent`, reusing `cached` if it is still valid."""
        # Read the edition first. If the zone changes during the reads below, the entry has an old edition
        # and is rebuilt later. In the opposite order, old data could be cached under the new edition.
        stored_zone = self._context.zones.find(parent or ROOT)
        edition = b"" if stored_zone is None else stored_zone.edition
        if cached is not None and cached.edition == edition:
            cached.generation = self._generation
            return cached

        if len(self._zone_lookups) >= DNS_ZONE_LOOKUPS:
            self._zone_lookups.clear()
        lookup = _ZoneLookup(edition, self._generation)
        self._zone_lookups[parent] = lookup
        if self._context.status.is_behind or not 0 < len(parent) <= _MAX_PARENT_BYTES:
            return lookup
        source = locate(self._context, parent, qtype=0)
        # Packets and the key-value store can change without the zone's edition changing. A cached lookup
        # wouldn't notice, so leave the fast path disabled for their names.
        if source is None or isinstance(source, PacketLocation) or source.reads_kv_store:
            return lookup
        if self._context.policy.upstream_clients is not None and (
            is_root_origin(self._context, source) or is_hidden_by_rule(self._context, source, parent, qtype=0)
        ):
            return lookup  # Some clients get these names from a resolver.

        zone = source.base
        settings = zone.settings
        is_served_to_all = is_unrestricted(source.governor) and not zone.expired
        lookup.allows_fast_path = is_served_to_all and _is_ordinary_parent(source, parent)
        lookup.has_wildcard = source.node(WILDCARD + parent) is not None
        lookup.apex = zone.apex
        lookup.is_signed = zone.signed is not None
        lookup.rotates_addresses = settings.rotate_addresses
        lookup.soa = negative_soa(zone)
        lookup.soa_names = lookup.soa.rdatas[0][:-SOA_NUMBERS_BYTES].lower()
        origin = self._context.origins.get(source.apex)
        if origin is not None:
            lookup.member_names = self._context.members.names(origin.name)
            lookup.zone = zone if zone is origin.zone else None
        return lookup


def _governing_settings(context: AnswerContext) -> list[ZoneSettings | None]:
    return [origin.governing_settings for origin in context.origins.values()]


def _is_ordinary_parent(zone: ServedZone, parent: bytes) -> bool:
    """Return True if `parent` exists and there is no delegation or DNAME on the path from it to the apex."""
    while True:
        node = zone.node(parent)
        if node is None or DNAME in node:
            return False
        if len(parent) <= len(zone.apex):
            return True
        if NS in node:
            return False
        parent = get_parent_name(parent)
