"""Fast answers to frequent forms of queries.

Most queries differ from earlier ones only in their name. Everything else (type, flags, EDNS, the size of the
reply) is their *form*, which is worked out once. The data of a name then takes one read:

- A name under a key: the key's packet contains the finished answer (`packet_answers`).
- A name in a zone: names with the same parent share the zone, its settings, cuts and wildcard. They are
  remembered as a *place* until the zone changes. Only the name's own node is read.

Types whose data contains names, aliases, delegations and wildcards are left to the pipeline (`respond`). An
answer from here is the same as the pipeline's, octet for octet.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from aspen.base.z32 import ALPHABET, KEY_CHARS, TO_DIGITS
from aspen.dns.answer.layers import ServedZone
from aspen.dns.answer.lookup import KeySource, View, locate, parent_of
from aspen.dns.answer.online_templates import SignedKeyAnswers
from aspen.dns.answer.packet_answers import (
    DEFAULT_MARK,
    DEFAULT_TYPE,
    ENTRY,
    INDEX_OFFSET,
    READY_VERSION,
    Outcome,
)
from aspen.dns.answer.respond import DnsTransport, size_limit
from aspen.dns.answer.settings import Staleness
from aspen.dns.dnssec.proofs import Proofs
from aspen.dns.dnssec.records import RRSIG, seconds_left
from aspen.dns.wire.message import (
    AAAA,
    ANY,
    AXFR,
    CLASS_IN,
    DNAME,
    FLAG_AA,
    FLAG_QR,
    ID_BYTES,
    IXFR,
    META_QTYPES,
    NS,
    NXNAME,
    OPCODE_MASK,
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
from aspen.dns.wire.writer import Records, ReplyWriter
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, WILDCARD, Node, SignedZone, ZoneReader, negative_ttl
from aspen.errors import DnsWireError
from aspen.limits import DNS_LABEL_BYTES, DNS_NAME_BYTES, DNS_PLACES, DNS_PLANS, DNS_PROOFS

_SAMPLE_NAME: Final = b"\x01x\x00"
_SAMPLE_KEY: Final = bytes((KEY_CHARS,)) + ALPHABET[:1].encode() * KEY_CHARS
_PREFIX: Final = bytes((READY_VERSION,)) + DEFAULT_MARK
_NEVER: Final = _PREFIX + bytes(64)  # no packet's answers begin so
_KEY_LABEL_BYTES: Final = 1 + KEY_CHARS
_UNPACK_ENTRY: Final = ENTRY.unpack_from
_DIGITS: Final = bytes(range(256)).lower().translate(TO_DIGITS)  # of either case
# Type 0, too: it would find the entry for types a name has not.
_SPECIAL_QTYPES: Final = META_QTYPES | {0, NS, NXNAME, ANY, AXFR, IXFR}
_PLAIN_TYPES: Final = frozenset({A, AAAA, TXT, 13, 29, 44, 52, 61, 256, 257})
"""Beside those: HINFO, LOC, SSHFP, TLSA, OPENPGPKEY, URI, CAA."""
_PARENT_BYTES: Final = DNS_NAME_BYTES - 1 - DNS_LABEL_BYTES
"""A longer name may have names below it that are too long."""
_NO_NAMES: Final[Mapping[bytes, Node]] = {}
_NO_SOA: Final = Records(ROOT, SOA, 0, ())
_RRSIG: Final = b"\xc0\x0c\x00\x2e\x00\x01"  # a pointer to the question's name, type, class
_TTL_AT: Final = 6  # in a record with such an owner


class _Form:
    """What queries have in common that differ in id and name only."""

    def __init__(self, query_bytes: bytes, query: Query) -> None:
        self.qtype = query.qtype
        self.in_zones = query.qtype in _PLAIN_TYPES
        self.dnssec_ok = False if query.edns is None else query.edns.dnssec_ok
        self.opt = opt_record(query.edns) if query.edns is not None else b""
        self.limit = size_limit(query.edns, DnsTransport.UDP) - ID_BYTES
        additional = 1 if self.opt else 0
        head = reply_header(query_bytes, Rcode.NOERROR, FLAG_AA, (1, 0, 0, additional))[ID_BYTES:]
        self._start, self._end = head[:4], head[6:]
        self._heads: dict[int, bytes] = {}
        counts = (1, 0, 1, additional)
        self.no_data = reply_header(query_bytes, Rcode.NOERROR, FLAG_AA, counts)[ID_BYTES:]
        self.no_name = reply_header(query_bytes, Rcode.NXDOMAIN, FLAG_AA, counts)[ID_BYTES:]

    def head(self, count: int) -> bytes:
        """The header of a reply with so many records that answer."""
        head = self._heads.get(count)
        if head is None:
            head = self._heads[count] = self._start + count.to_bytes(2, "big") + self._end
        return head


class _KeyForm:
    """What queries have in common that differ in id and key only."""

    def __init__(self, form: _Form, relative: bytes, authority: bytes, tail_bytes: int) -> None:
        """`relative` is the folded name before the key, `authority` the SOA of negative answers."""
        self.form = form
        name = DEFAULT_MARK + bytes((len(relative),)) + relative
        self.entry = name + form.qtype.to_bytes(2, "big")
        """How the entry for what is asked begins in a packet's ready-made answers."""
        self.any_type = name + DEFAULT_TYPE
        self.authority = authority + form.opt
        self.tail_bytes = tail_bytes
        """Behind the question."""
        # Packets that the same program made mostly have their records at the same places: how the last one
        # began, up to the entry that was found in it, and what that entry said.
        self.found, self.head, self.start, self.end = _NEVER, b"", 0, 0

    def find(self, answers: bytes) -> bool:
        """Whether a packet has an entry for what is asked."""
        at = answers.find(self.entry, INDEX_OFFSET)
        if at < 0:
            return False
        at += len(self.entry)
        count, _, self.start, self.end = _UNPACK_ENTRY(answers, at)
        self.found, self.head = answers[: at + ENTRY.size], self.form.head(count)
        return True


class _Place:
    """What is known of the names one label below a name."""

    def __init__(self, edition: object, seen: int) -> None:
        self.edition = edition
        """Of the zone, when all this was found out."""
        self.seen = seen
        """The last round in which the edition was looked at."""
        self.is_open = False
        """Whether anybody may ask, and each name's own node decides."""
        self.has_wildcard = False
        self.is_signed = False
        self.apex = b""
        self.zone: ZoneReader | None = None
        """None for a zone of the replica: its reader must not be kept."""
        self.names = _NO_NAMES
        """Those of the cluster's nodes."""
        self.soa: Records = _NO_SOA
        self.soa_names = b""
        """MNAME and RNAME, folded: the SOA of a negative answer would point to a question whose name is in
        here. As octets, because a set of names for each of 10,000 zones takes 8 MB."""
        self.denials: dict[int, bytes] = {}
        """This SOA by the length of the first label, because its compression pointers lead behind that."""

    def denial(self, length: int, parent: bytes) -> bytes:
        octets = self.denials[length] = _behind_question(_any_name(length, parent), [self.soa])
        return octets


def _negative_soa(zone: SignedZone | ZoneReader) -> Records:
    soa = (zone.node(zone.apex) or {})[SOA]
    return Records(zone.apex, SOA, negative_ttl(soa), soa.rdatas)


def _any_name(length: int, parent: bytes) -> bytes:
    """It stands for all names with a first label of this length: no pointer leads to these octets."""
    return bytes((length,)) + b"\xff" * length + parent


def _behind_question(name: bytes, section: list[Records]) -> bytes:
    """The octets of records that follow a question for this name."""
    question = name + bytes(4)
    writer = ReplyWriter(question, size_limit(None, DnsTransport.TCP))
    for records in section:
        writer.add(records)
    return writer.finish()[len(question) :]


class Templates:
    """Answers datagrams from one view, where that can be done by template."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._apexes = {*view.origins, *[keys.apex for keys in view.keys]}
        """Of the zones that are made from settings."""
        # The two steps of `packet_of`, which saves a call.
        self._packet_answers, self._blocks = view.records.packet_answers, view.live.blocks
        self._zone_of, self._has_zone = view.zones.get, view.zones.has
        self._forms: dict[bytes, _Form | None] = {}
        self._key_forms: dict[bytes, _KeyForm | None] = {}
        self._places: dict[bytes, _Place] = {}
        self._proofs: dict[tuple[_Place, bytes, int], tuple[tuple[int, bytes], int]] = {}
        """Authority sections of negative answers from signed zones, with the time when they expire."""
        self._signed_keys = SignedKeyAnswers(view)
        self._round = 0
        self.packets: tuple[bytes, ...] = ()
        """The public key of the packet that the last answer was made from; none if it was a zone."""

    def look_again(self, *, origins: bool) -> None:
        """Zones may have changed. What is known of each is looked at again before it is used; with `origins`,
        what negative answers for names under keys say is forgotten, too."""
        self._round += 1
        if origins:
            self._key_forms.clear()
            self._signed_keys.clear()

    def answer(self, query_untrusted: bytes) -> bytes | None:
        """The reply but for its id, to a query without EDNS options; None for what the pipeline is to
        answer."""
        query, name_end = query_untrusted, HEADER_BYTES
        try:
            while (length := query[name_end]) != 0:
                if length == KEY_CHARS:
                    return self._from_packet(query, name_end)
                if length > DNS_LABEL_BYTES:
                    return None
                name_end += 1 + length
        except IndexError:
            return None
        name_end += 1
        form = self._form(query, name_end)
        return self._from_zone(query, name_end, form) if form is not None and form.in_zones else None

    def _form(self, query: bytes, name_end: int) -> _Form | None:
        """The form of a query; None if it isn't plain."""
        forms = self._forms
        around = query[ID_BYTES:HEADER_BYTES] + query[name_end:]
        form = forms.get(around)
        if form is None and around not in forms:
            if len(forms) >= DNS_PLANS:
                forms.clear()
            # Whatever is wrong with this name is not wrong with the next one.
            form = forms[around] = self._form_of(query[:HEADER_BYTES] + _SAMPLE_NAME + query[name_end:])
        return form

    def _form_of(self, query: bytes) -> _Form | None:
        """None unless everybody may ask such a query, and it says nothing but its question: neither options
        nor records beside it."""
        view = self._view
        if view.policy.clients is not None or view.status.staleness is not Staleness.FRESH:
            return None
        if query[2] & (FLAG_QR | OPCODE_MASK) or query[6:11] != bytes(5):
            return None
        try:
            asked = parse_query(query)
        except DnsWireError:
            return None
        edns = asked.edns
        if (
            query[11] != (0 if edns is None else 1)
            or asked.qclass != CLASS_IN
            or asked.qtype in _SPECIAL_QTYPES
        ):
            return None
        # An OPT record whose owner is a pointer depends on the name that it points into.
        if edns is not None and (edns.version or edns.options or query[asked.question_end]):
            return None
        return _Form(query, asked)

    # --- names under keys ---------------------------------------------------------------------

    def _from_packet(self, query: bytes, key_at: int) -> bytes | None:
        key_end = key_at + _KEY_LABEL_BYTES
        # The key's length octet stays in: it marks where the key was taken out.
        around = query[ID_BYTES : key_at + 1] + query[key_end:]
        asked = self._key_forms.get(around)
        if asked is None:
            if around not in self._key_forms:
                asked = self._learn_key_form(around, query, key_at)
            if asked is None:
                return self._from_signed_origin(around, query, key_at)
        try:
            number = int(query[key_at + 1 : key_end].translate(_DIGITS), 32)
        except ValueError:
            return None
        if number & 15:
            return None
        public_key = (number >> 4).to_bytes(32, "big")
        answers = self._packet_answers(public_key)
        form, question = asked.form, query[HEADER_BYTES : len(query) - asked.tail_bytes]
        if answers is None and (answers := self._blocks.get(public_key)) is None:
            reply = form.no_name + question + asked.authority
        elif answers.startswith(asked.found) or (answers.startswith(_PREFIX) and asked.find(answers)):
            reply = asked.head + question + answers[asked.start : asked.end] + form.opt
        elif not answers.startswith(_PREFIX):
            return None
        elif (at := answers.find(asked.any_type, INDEX_OFFSET)) < 0:
            reply = form.no_name + question + asked.authority
        elif _UNPACK_ENTRY(answers, at + len(asked.any_type))[:2] == (0, Outcome.NODATA):
            reply = form.no_data + question + asked.authority
        else:
            return None
        if len(reply) > form.limit:
            return None
        self.packets = (public_key,)
        return reply

    def _learn_key_form(self, around: bytes, query: bytes, key_at: int) -> _KeyForm | None:
        if len(self._key_forms) >= DNS_PLANS:
            self._key_forms.clear()
            self._signed_keys.clear()
        asked = self._key_forms[around] = self._key_form_of(around, query, key_at)
        return asked

    def _key_form_of(self, around: bytes, query: bytes, key_at: int) -> _KeyForm | None:
        """None unless the label at `key_at` stands for a key, and the query is plain."""
        name_end = origin_at = key_at + _KEY_LABEL_BYTES
        while name_end < len(query) and 0 < query[name_end] <= DNS_LABEL_BYTES:
            name_end += 1 + query[name_end]
        name_end += 1
        relative, origin = query[HEADER_BYTES:key_at].lower(), query[origin_at:name_end].lower()
        name = relative + _SAMPLE_KEY + origin
        if not origin.endswith(ROOT) or len(name) > DNS_NAME_BYTES:
            return None
        form, source = self._form(query, name_end), locate(self._view, name, A)
        # The key's label may be part of a longer origin, which wins.
        if form is None or not isinstance(source, KeySource) or source.key_offset != len(relative):
            return None
        if form.dnssec_ok and source.origin.name in self._view.online.zones:
            if form.in_zones:
                self._signed_keys.learn(around, relative, form.qtype, len(query) - name_end - 4)
            return None
        authority = source.origin.authority(HEADER_BYTES + source.origin_offset)
        return _KeyForm(form, relative, authority, len(query) - name_end - 4)

    def _from_signed_origin(self, around: bytes, query: bytes, key_at: int) -> bytes | None:
        reply = self._signed_keys.find(around, query, key_at)
        if reply is not None:
            self.packets = (self._signed_keys.public_key,)
        return reply

    # --- names in zones -----------------------------------------------------------------------

    def _from_zone(self, query: bytes, name_end: int, form: _Form) -> bytes | None:
        name = query[HEADER_BYTES:name_end]
        owner = name.lower()
        parent = owner[1 + owner[0] :]  # empty for the root
        place = self._places.get(parent)
        if place is None or place.seen != self._round:
            place = self._look_at(parent, place)
        if not place.is_open or owner in self._apexes or self._has_zone(owner):
            return None  # closed, or a zone of its own
        zone = self._zone_of(place.apex) if place.zone is None else place.zone
        found = None if zone is None else zone.ready(owner, form.qtype)
        if zone is None or found is None:
            return None  # deleted just now; an alias or a delegation
        signed = None
        if form.dnssec_ok:
            if place.apex in self._view.online.zones:
                return None
            signed = zone.signed if place.is_signed else None
        count, records = found
        if count > 0:
            if signed is not None:
                rrsig = signed.rrsig(owner, form.qtype)
                if not rrsig or seconds_left(rrsig, self._view.status.now_s) < 0:
                    return None
                signature = _RRSIG + records[_TTL_AT : _TTL_AT + 4] + len(rrsig).to_bytes(2, "big") + rrsig
                count, records = count + 1, records + signature
            head = form.head(count)
        elif (
            (count < 0 and place.has_wildcard)
            or owner in place.names
            or owner in place.soa_names
            or (name != owner and (signed is not None or parent_of(name) != parent))
        ):
            return None
        else:
            head = form.no_name if count < 0 else form.no_data
            if signed is None:
                records = place.denials.get(owner[0]) or place.denial(owner[0], parent)
            else:
                proof = self._proof(signed, place, owner, count == 0)
                if proof is None:
                    return None
                count, records = proof
                head = head[:6] + count.to_bytes(2, "big") + head[8:]
        reply = head + query[HEADER_BYTES : name_end + 4] + records + form.opt
        if len(reply) > form.limit:
            return None
        self.packets = ()
        return reply

    def _proof(self, zone: SignedZone, place: _Place, owner: bytes, exists: bool) -> tuple[int, bytes] | None:
        """Number and octets of the records that deny a folded name or its type; None if they have expired.

        The NSEC of an existing name is its own. Other names are denied by the NSEC records around them and
        around the wildcard, so those of a place in one gap of the chain have the same proof. Its octets
        depend on the length of their first label alone.
        """
        now_s = self._view.status.now_s
        key = (place, owner, 0) if exists else (place, zone.gap(owner), owner[0])
        known = self._proofs.get(key)
        if known is not None and now_s < known[1]:
            return known[0]
        proofs = Proofs(zone, now_s)
        section = list(proofs.authority((_negative_soa(zone),), owner, exists=exists))
        if proofs.expired:
            return None
        if len(self._proofs) >= DNS_PROOFS:
            self._proofs.clear()
        name = owner if exists else _any_name(owner[0], parent_of(owner))
        proof = sum([len(each.rdatas) for each in section]), _behind_question(name, section)
        rrsigs = [rdata for each in section if each.rrtype == RRSIG for rdata in each.rdatas]
        left_s = min([seconds_left(rrsig, now_s) for rrsig in rrsigs], default=0)
        self._proofs[key] = proof, now_s + left_s
        return proof

    def _look_at(self, parent: bytes, known: _Place | None) -> _Place:
        """The place below a name as it is now."""
        # The edition first: what is read after it may be newer, not older.
        at = self._view.zones.find(parent or ROOT)
        edition = b"" if at is None else at.edition
        if known is not None and known.edition == edition:
            known.seen = self._round
            return known
        if len(self._places) >= DNS_PLACES:
            self._places.clear()
        place = self._places[parent] = _Place(edition, self._round)
        found = locate(self._view, parent, 0) if 0 < len(parent) <= _PARENT_BYTES else None
        if found is None or isinstance(found, KeySource) or found.reads_keys:
            return place  # with keys, nothing that is known here would hold
        zone, origin = found.own, self._view.origins.get(found.apex)
        settings = zone.settings
        is_plain = settings.consistency == "stale" and not settings.query_acl and not zone.expired
        place.is_open = is_plain and _is_open(found, parent)
        place.has_wildcard = found.node(WILDCARD + parent) is not None
        place.apex = zone.apex
        place.is_signed = zone.signed is not None
        place.soa = _negative_soa(zone)
        place.soa_names = place.soa.rdatas[0][:-SOA_NUMBERS_BYTES].lower()
        if origin is not None:
            place.names = self._view.live.names(origin.name)
            place.zone = zone if zone is origin.zone else None
        return place


def _is_open(zone: ServedZone, parent: bytes) -> bool:
    """Whether a name in the zone exists, with neither cut nor DNAME at it or between it and the apex."""
    while True:
        node = zone.node(parent)
        if node is None or DNAME in node:
            return False
        if len(parent) <= len(zone.apex):
            return True
        if NS in node:
            return False
        parent = parent_of(parent)
