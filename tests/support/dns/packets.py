"""pkarr packets built with dnspython, and an in-memory store for them."""

import struct
from dataclasses import dataclass, field

import dns.flags
import dns.message
import dns.name
import dns.rrset

from aspen.base.z32 import encode_key
from aspen.dns.answer.packet_zone import build_answer_block
from aspen.dns.wire.message import validate_message

KEY = bytes(range(32))
Z32 = encode_key(KEY)
OTHER_Z32 = encode_key(bytes(32))


def make_packet(records: str, z32: str = Z32, *, authority: str = "", compress: bool = True) -> bytes:
    """Build the DNS message of a pkarr packet.

    Each line is `owner ttl type rdata`. Owners are relative to the key's name, and `KEY` in RDATA is replaced
    by that name.
    """
    message = dns.message.Message(id=0)
    message.flags = dns.flags.QR
    for section, lines in ((message.answer, records), (message.authority, authority)):
        for line in filter(None, map(str.strip, lines.splitlines())):
            owner, ttl, rrtype, rdata = line.split(None, 3)
            name = dns.name.from_text(owner, dns.name.from_text(z32))
            rdata = rdata.replace("KEY", z32)
            rrset = dns.rrset.from_text(name, int(ttl), "IN", rrtype, rdata)
            section.append(rrset)
    if compress:
        return message.to_wire(max_size=65_535)
    whole = message.to_wire(max_size=65_535)[:12]
    for rrset in (*message.answer, *message.authority):
        rdata = rrset[0].to_wire()
        whole += rrset.name.to_wire() + struct.pack(">HHIH", rrset.rdtype, 1, rrset.ttl, len(rdata)) + rdata
    return whole


@dataclass
class MemoryRecords:
    """An in-memory implementation of `Records`."""

    packets: dict[bytes, bytes] = field(default_factory=dict)

    def put(self, message: bytes, key: bytes = KEY) -> None:
        validate_message(message)
        self.packets[key] = build_answer_block(message, encode_key(key).encode())

    def packet_answers(self, public_key: bytes) -> bytes | None:
        return self.packets.get(public_key)
