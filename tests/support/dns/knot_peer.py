"""Serves zones from Knot DNS as a reference, and normalizes responses for comparison with Knot's."""

import contextlib
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from aspen.dns.wire.message import read_record, section_counts, skip_questions
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rdata import read_rdata
from tests.support.peers.knot import KnotPeer
from tests.support.waiting import wait_until

_ZONE_OPTIONS = """
    semantic-checks: off
    zonefile-sync: -1
    journal-content: none
    dnssec-signing: {signing}
"""


class Sections(NamedTuple):
    """A response, normalized to ignore case and the order of records within a section."""

    rcode: int
    flags: int
    """QR, AA, TC, RD and the opcode; RA, Z, AD and CD."""
    question: bytes
    answer: frozenset[tuple[bytes, int, int, bytes]]
    authority: frozenset[tuple[bytes, int, int, bytes]]
    additional: frozenset[tuple[bytes, int, int, bytes]]


def sections_of(message: bytes) -> Sections:
    questions, *counts = section_counts(message)
    offset = skip_questions(message, questions)
    question = message[12:offset]
    sections = []
    rcode = message[3] & 15
    for count in counts:
        records = set()
        for _ in range(count):
            record = read_record(message, offset)
            fields = read_rdata(message, record.rrtype, record.rdata_start, record.rdata_end)
            rdata = b"".join(octets.lower() if kind != -5 else octets for kind, octets in fields)
            if record.rrtype == 41:
                rcode |= record.ttl >> 24 << 4
            else:
                records.add((record.owner.lower(), record.rrtype, record.ttl, rdata))
            offset = record.rdata_end
        sections.append(frozenset(records))
    flags = message[2] << 8 | message[3] & 0xF0
    return Sections(rcode, flags, question, *sections)


class Knot:
    """A running knotd; `ask` sends a datagram and waits for the answer."""

    def __init__(self, port: int) -> None:
        self.port = port
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.connect(("127.0.0.1", port))
        self._socket.settimeout(2.0)
        self.close = self._socket.close

    def ask(self, query: bytes) -> bytes:
        for _ in range(3):
            self._socket.send(query)
            try:
                while True:
                    reply = self._socket.recv(65_535)
                    if reply[:2] == query[:2]:
                        return reply
            except TimeoutError:
                continue
        raise TimeoutError("Knot does not answer")


@contextlib.contextmanager
def knot_serving(folder: Path, zones: Iterable[tuple[str, str]], *, signing: bool = False) -> Iterator[Knot]:
    """Run Knot with the given zones, each a pair of apex and complete zone file."""
    folder.mkdir(parents=True)
    options = _ZONE_OPTIONS.format(signing="on" if signing else "off")
    settings = "zone:\n"
    for apex, text in zones:
        (folder / f"{apex}zone").write_text(f"$ORIGIN {apex}\n$TTL 300\n{text}")
        settings += f"  - domain: {apex}\n    file: {apex}zone{options}"
    with KnotPeer(folder, settings).start() as peer, contextlib.closing(Knot(peer.port)) as knot:
        wait_until(lambda: not peer.alive or _has_loaded(knot, apex), f"Knot serves {apex}")
        assert peer.alive, peer.log()
        yield knot


def _has_loaded(knot: Knot, apex: str) -> bool:
    """Return True once the zone is served. Knot loads zones in the background and refuses queries until
    then."""
    query = b"\x00\x01\x00\x00\x00\x01" + bytes(6) + name_from_text(apex) + b"\x00\x06\x00\x01"
    with contextlib.suppress(TimeoutError):
        return knot.ask(query)[3] & 15 == 0
    return False
